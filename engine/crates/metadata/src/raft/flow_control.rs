//! Flow control for the entries that a follower accepts.
//!
//! The leader rejects commands while its own log is full, but does not know how far a follower has purged. A
//! follower with a slow disk could outgrow its log file. It therefore accepts only the entries that fit and reports a
//! partial success, and the leader resumes from there.
//!
//! **Invariant:** no follower keeps the leader from purging its log, or one full disk or slow link would stop the
//! cluster. openraft purges no entry that it has yet to send on a stream that works, however slowly. So the leader fails
//! the request ([`crate::raft::network`]) if the response shows no progress, or if its own log is half full with such
//! entries. It then purges, and the follower catches up from a snapshot.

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
    let (last, count) = (request.last_log_id(), log.count_that_fit(&request.entries));
    if count < request.entries.len() {
        // Only a snapshot and a purge free space.
        log.wake_snapshots();
        request.entries.truncate(count);
    }
    Ok(Appended::new(&raft.append_entries(request).await.map_err(RaftFailure::stopped)?, last))
}
