//! The one way in which this node removes copies of segments.
//!
//! A node that has just started acts on metadata that may lack their last entries, and one of these may
//! name the very copy that an older picture calls superfluous: it may be the only good one. So nothing is
//! removed without [`CaughtUp`], the proof that this run has caught up with a quorum, and what is removed
//! is decided by the metadata as they are *then*, not as they were when somebody thought of it. What had to
//! stay goes with the leftovers, once the node has caught up. A copy that this run has asked the metadata to
//! name stays until it has seen the outcome.

use walrus_common::types::SegmentUid;
use walrus_metadata::CaughtUp;
use walrus_metadata::state::{Replica, State};
use walrus_store::StoreError;

use crate::log::Log;

/// Ends this node's part in segments that are no longer wanted here, and removes its copies of them if
/// that may be decided yet. Blocks.
pub fn discard(log: &Log, uids: &[SegmentUid]) {
    for uid in uids.iter().filter(|uid| log.copies.is_offered(**uid)) {
        // A request to name it, of which nothing was heard, has no effect any more if the segment is gone.
        if log.metadata.view(|state| is_gone(state, *uid)) {
            log.copies.withdraw(*uid);
        }
    }
    let uids: Vec<SegmentUid> = uids.iter().copied().filter(|uid| !log.copies.is_offered(*uid)).collect();
    if uids.is_empty() {
        return;
    }
    for uid in &uids {
        if let Some(copy) = log.copies.remove(*uid) {
            copy.segment.abandon();
        }
        log.led.remove(*uid);
    }
    let Some(caught_up) = log.metadata.caught_up() else { return };
    let me = this_copy(log);
    // Asked again: the copies were waited for, and one may have been offered meanwhile.
    let is_unwanted = |state: &State, uid: SegmentUid| is_leftover(state, uid, &me) && !log.copies.is_offered(uid);
    let uids: Vec<SegmentUid> =
        log.metadata.view(|state| uids.iter().copied().filter(|uid| is_unwanted(state, *uid)).collect());
    remove_files(log, &uids, caught_up);
    if let Err(error) = log.store.forget_fences(&uids) {
        tracing::warn!(%error, "the promises for removed segments are kept");
    }
}

/// Removes what earlier runs have left of segments that the metadata show gone, or no longer on this node.
/// Once a run: before a repair fetches copies that the metadata do not name yet.
pub fn remove_leftovers(log: &Log, caught_up: CaughtUp) -> Result<(), StoreError> {
    let me = this_copy(log);
    let mut leftovers = log.store.list()?;
    log.metadata.view(|state| leftovers.retain(|uid| is_leftover(state, *uid, &me)));
    remove_files(log, &leftovers, caught_up);
    log.store.forget_fences_of(|uid| log.metadata.view(|state| is_leftover(state, uid, &me)))
}

/// What cannot be removed now is removed at the next start.
fn remove_files(log: &Log, segments: &[SegmentUid], _proof: CaughtUp) {
    for uid in segments {
        #[cfg(feature = "sim")]
        walrus_metadata::sim::replicas::removed(*uid, &this_copy(log));
        if let Err(error) = log.store.remove(*uid) {
            tracing::warn!(segment = %uid, %error, "a segment's file could not be removed");
        }
    }
}

fn this_copy(log: &Log) -> Replica {
    Replica { node_id: log.config.node_id, disk_id: log.disk_id() }
}

/// Does no topic have this segment any more?
fn is_gone(state: &State, uid: SegmentUid) -> bool {
    let topic = state.partition_by_id(uid.partition_id);
    topic.is_none_or(|(_, topic)| topic.segments.iter().all(|segment| segment.number != uid.number))
}

fn is_leftover(state: &State, uid: SegmentUid, me: &Replica) -> bool {
    let Some((_, topic)) = state.partition_by_id(uid.partition_id) else { return uid.partition_id <= state.commands };
    if uid.number >= topic.last().number {
        return false;
    }
    let found = topic.segments.iter().find(|segment| segment.number == uid.number);
    found.is_none_or(|segment| !segment.replicas.contains(me))
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
