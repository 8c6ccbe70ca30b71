//! The Raft messages for which Walrus defines the wire format itself. The format is part of a [feature
//! level](walrus_common::level), so it must not change with openraft's types.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, ConflictHint, VoteRequest};
use serde::{Deserialize, Serialize};

use super::types::{LeaderId, LogId, RaftId, SnapshotMeta, StoredMembership, TypeConfig, Vote};

/// Why a node's Raft gave no response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RaftFailure {
    Stopped,
    /// The chunk of a snapshot does not continue the transfer, which must start again.
    UnexpectedChunk,
}

impl RaftFailure {
    /// Converts any error of the local Raft to `Stopped`, because all of them are permanent. The cause is dropped here,
    /// since the node logs it as it exits.
    pub(super) fn stopped(_: impl std::error::Error) -> Self {
        RaftFailure::Stopped
    }
}

/// A request without entries, for a follower that holds exactly what is committed: the term, leader and index of that
/// last entry, which the sender has written. These are most of an idle cluster's messages, so the fields have no names.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Heartbeat(u64, RaftId, u64);

impl Heartbeat {
    /// Returns the short form of a request, if [`Heartbeat::request`] would restore all of it.
    pub(super) fn of(request: &AppendEntriesRequest<TypeConfig>) -> Option<Self> {
        let AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
        let LogId { leader_id, index } = (*prev_log_id)?;
        (entries.is_empty() && leader_commit == prev_log_id && *vote == Vote { leader_id, committed: true })
            .then_some(Heartbeat(leader_id.term, leader_id.node_id, index))
    }

    pub(super) fn request(self) -> AppendEntriesRequest<TypeConfig> {
        let Heartbeat(term, node_id, index) = self;
        let last = Some(LogId::new(LeaderId { term, node_id }, index));
        let vote = Vote::new_committed(term, node_id);
        AppendEntriesRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: last }
    }
}

/// A follower's response to entries or a heartbeat.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Appended {
    Success,
    /// The follower has accepted only the entries up to this one. See [`super::flow_control`].
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry that precedes the request's.
    Conflict {
        /// Some ids in the follower's log, which spare the leader most of its search. See [`ConflictHint`].
        hint: Option<Vec<LogId>>,
    },
    HigherVote(Vote),
}

impl Appended {
    /// Encodes the result of a request that ended at `last`.
    pub(super) fn new(result: AppendResult<TypeConfig>, last: Option<LogId>) -> Self {
        match result {
            Ok(accepted) if accepted == last => Appended::Success,
            Ok(accepted) => Appended::PartialSuccess(accepted),
            Err(AppendError::Conflict { hint, .. }) => Appended::Conflict { hint: hint.map(|hint| hint.log_ids) },
            Err(AppendError::HigherVote(vote)) => Appended::HigherVote(vote),
        }
    }

    /// Decodes the response to the entries after `previous`, up to `last`. Returns `None` if the response cannot belong
    /// to such a request, for example because it accepts an entry outside that range.
    pub(super) fn result(self, previous: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Appended::Success => Ok(last),
            Appended::PartialSuccess(accepted) => Ok((previous..=last).contains(&accepted).then_some(accepted)?),
            Appended::Conflict { hint } => {
                Err(AppendError::Conflict { log_id: previous?, hint: hint.map(ConflictHint::new) })
            }
            Appended::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Candidacy {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// The leader that has asked for this election. Only a leadership transfer sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leadership_transfer_from: Option<Vote>,
}

impl From<VoteRequest<TypeConfig>> for Candidacy {
    fn from(VoteRequest { vote, last_log_id, leadership_transfer_from }: VoteRequest<TypeConfig>) -> Self {
        Candidacy { vote, last_log_id, leadership_transfer_from }
    }
}

impl From<Candidacy> for VoteRequest<TypeConfig> {
    fn from(Candidacy { vote, last_log_id, leadership_transfer_from }: Candidacy) -> Self {
        VoteRequest { vote, last_log_id, leadership_transfer_from }
    }
}

/// What a snapshot covers, in its file and in each of its chunks.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SnapshotHeader {
    pub(super) last_log_id: Option<LogId>,
    last_membership: StoredMembership,
}

impl From<SnapshotMeta> for SnapshotHeader {
    fn from(SnapshotMeta { last_log_id, last_membership }: SnapshotMeta) -> Self {
        SnapshotHeader { last_log_id, last_membership }
    }
}

impl From<SnapshotHeader> for SnapshotMeta {
    fn from(SnapshotHeader { last_log_id, last_membership }: SnapshotHeader) -> Self {
        SnapshotMeta { last_log_id, last_membership }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SnapshotChunk {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotHeader,
    /// The CRC of the whole snapshot. Two snapshots that end at the same entry hold the same state, but not always in
    /// the same bytes, so a receiver could otherwise join chunks of both.
    pub(super) checksum: u32,
    /// The position of `data` in the snapshot, in bytes.
    pub(super) offset: u64,
    /// Follows the JSON.
    #[serde(skip)]
    pub(crate) data: Vec<u8>,
    pub(super) done: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_that_can_be_restored_is_shortened() {
        let changes: [fn(&mut AppendEntriesRequest<TypeConfig>); 5] = [
            |request| request.vote.leader_id.term += 1,
            |request| request.vote.leader_id.node_id += 1,
            |request| request.vote.committed = false,
            |request| request.leader_commit = None,
            |request| request.entries.push(openraft::entry::RaftEntry::new_blank(request.prev_log_id.unwrap())),
        ];
        for change in changes {
            let mut request = Heartbeat(1, 2, 3).request();
            assert!(matches!(Heartbeat::of(&request), Some(Heartbeat(1, 2, 3))));
            change(&mut request);
            assert!(Heartbeat::of(&request).is_none(), "{request:?}");
        }
    }

    #[test]
    fn the_result_of_an_append_survives_the_wire_and_an_impossible_one_is_refused() {
        let id = |index| LogId::new(LeaderId { term: 1, node_id: 1 }, index);
        let (previous, last) = (Some(id(3)), Some(id(5)));
        let conflict = AppendError::Conflict { log_id: id(3), hint: Some(ConflictHint::new(vec![id(1), id(2)])) };
        for result in [Ok(last), Ok(Some(id(4))), Err(conflict), Err(AppendError::HigherVote(Vote::new(2, 2)))] {
            assert_eq!(Appended::new(result.clone(), last).result(previous, last), Some(result));
        }
        assert_eq!(Appended::new(Ok(last), last), Appended::Success);
        assert_eq!(Appended::PartialSuccess(Some(id(6))).result(previous, last), None);
        assert_eq!(Appended::Conflict { hint: None }.result(None, last), None);
    }
}
