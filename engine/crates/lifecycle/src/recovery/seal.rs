//! Builds the seal of a recovered segment from the replicas' fence responses.

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::types::Offset;
use walrus_metadata::state::{Closing, Replica, SegmentAt};
use walrus_partitions::replication::quorum::{End, FenceResult};

use super::{Recovery, State};

/// Returns the seal if no write-back is needed, because a write quorum holds all records or the segment is empty. An
/// empty segment leaves the chain, so it needs no replicas.
pub(super) fn close_at_once(state: &State, end: End) -> Option<Closing> {
    let holders = holders(&state.recovery, &state.answers, end);
    let bytes = bytes_of(&state.answers, end);
    (end.count == 0 || holders.len() >= state.recovery.write_quorum)
        .then(|| closing(&state.recovery, end, bytes, holders))
}

/// Builds a seal without a write quorum. It lists every replica that has records, because an unlisted replica is
/// deleted, whereas repair can complete a listed one later.
pub(super) fn close_without_quorum(state: &State, end: End) -> Closing {
    let has_some =
        |answer: &Option<FenceResult>| matches!(answer, Some(FenceResult::Holds(fenced)) if fenced.length > 0);
    let pairs = state.recovery.replicas.iter().zip(&state.answers);
    let some: Vec<Replica> = pairs.filter(|(_, answer)| has_some(answer)).map(|(replica, _)| replica.clone()).collect();
    let complete = holders(&state.recovery, &state.answers, end);
    let incomplete = some.iter().filter(|replica| !complete.contains(replica)).map(|replica| replica.node_id).collect();
    Closing { incomplete, ..closing(&state.recovery, end, bytes_of(&state.answers, end), some) }
}

/// Returns the replicas known to hold all records before `end`. For an empty segment, that is every replica that
/// responded.
pub(super) fn holders(recovery: &Recovery, answers: &[Option<FenceResult>], end: End) -> Vec<Replica> {
    let holds = |answer: &Option<FenceResult>| match answer {
        Some(FenceResult::Holds(fenced)) => fenced.length >= end.count,
        Some(FenceResult::Unknown) => end.count == 0,
        None => false,
    };
    let pairs = recovery.replicas.iter().zip(answers);
    pairs.filter(|(_, answer)| holds(answer)).map(|(replica, _)| replica.clone()).collect()
}

pub(super) fn bytes_of(answers: &[Option<FenceResult>], end: End) -> u64 {
    let longest = answers.iter().flatten().filter_map(|answer| match answer {
        FenceResult::Holds(fenced) if fenced.length == end.count => Some(fenced.bytes),
        _ => None,
    });
    longest.max().unwrap_or(0)
}

pub(super) fn closing(recovery: &Recovery, end: End, bytes: u64, holders: Vec<Replica>) -> Closing {
    if end.possible_loss {
        tracing::error!(
            segment = %recovery.spec.uid, records = end.count,
            "acknowledged records past the end may be lost"
        );
    }
    Closing {
        possible_loss: end.possible_loss,
        index_limit: end.index_limit,
        holders: Some(holders),
        stable_before: injected_bugs::is_on(Bug::RecoveryAdvancesStable).then_some(Offset(u64::MAX)),
        ..Closing::new(SegmentAt { uid: recovery.spec.uid, epoch: recovery.spec.epoch }, end.count, bytes)
    }
}
