//! Flow control for the entries that a follower accepts.
//!
//! The leader rejects commands while its own log is full, but does not know how far a follower has purged. A
//! follower with a slow disk could outgrow its log file. It therefore accepts only the entries that fit and reports a
//! partial success, and the leader resumes from there.
//!
//! **Invariant:** no follower keeps the leader from purging its log. Otherwise one full disk or slow link would fill
//! the leader's log and stop the cluster. openraft does not purge entries that it has yet to send to a follower,
//! however slow, until a request to that follower fails. So the leader fails the request ([`crate::raft::network`]) if
//! the response shows no progress, or if its own log is half full with unsent entries. It then purges, and the follower
//! catches up from a snapshot.

use openraft::raft::AppendEntriesRequest;

use super::log::RaftLog;
use super::messages::{Appended, RaftFailure};
use super::types::{Raft, TypeConfig};

/// Passes the leader's request to Raft, dropping the entries that do not fit in the log.
pub(crate) async fn append(
    raft: &Raft,
    log: &RaftLog,
    mut request: AppendEntriesRequest<TypeConfig>,
) -> Result<Appended, RaftFailure> {
    let last = request.last_log_id();
    let count = log.count_that_fit(&request.entries);
    if count < request.entries.len() {
        // Space is freed only by taking a snapshot and purging the log, so wake the task that does both.
        log.wake_snapshots();
        request.entries.truncate(count);
    }
    Ok(Appended::new(raft.append_entries(request).await.map_err(RaftFailure::stopped)?, last))
}
