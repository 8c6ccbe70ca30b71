//! What a follower takes of the entries that it is sent.
//!
//! The leader refuses commands while its own log is full, but it does not know how far a follower
//! has got with its snapshots: one with a slow disk would let its log outgrow the file. So a follower
//! takes what it has room for, says so, and the leader goes on from there.
//!
//! **Invariant:** no follower keeps the leader from purging its log, or one full disk would stop the cluster.
//! openraft does not purge entries that are in flight to a follower, and keeps them in flight after a partial
//! success. So the leader treats a response without progress as a failed request ([`crate::raft::network`]). It then
//! purges, and the follower catches up from a snapshot once it has space.

use openraft::error::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};

use super::log::RaftLog;
use super::types::{NodeId, Raft, TypeConfig};

/// Hands a leader's request to Raft, without the entries that there is no room for now.
pub(crate) async fn append(
    raft: &Raft,
    log: &RaftLog,
    mut request: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendEntriesResponse<NodeId>, RaftError<NodeId>> {
    let room = log.room_for(&request.entries);
    if room == request.entries.len() {
        return raft.append_entries(request).await;
    }
    // Room comes with a snapshot and the purge after it.
    log.look_again();
    request.entries.truncate(room);
    let taken = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    let response = raft.append_entries(request).await?;
    Ok(match response {
        AppendEntriesResponse::Success => AppendEntriesResponse::PartialSuccess(taken),
        refused => refused,
    })
}
