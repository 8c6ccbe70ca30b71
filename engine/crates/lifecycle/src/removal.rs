//! Deletes local replicas. No other module does.
//!
//! After a restart, the local metadata may lack its latest entries. One of them could list a replica that looks
//! obsolete and is in fact the only intact one. Three rules prevent its deletion:
//!
//! - Deleting requires [`CaughtUp`], the proof that this incarnation has caught up with a Raft quorum. Replicas that
//!   were kept for lack of it are deleted by [`remove_leftovers`].
//! - The metadata is checked at the time of deletion, not when the deletion was requested.
//! - A replica that this node has proposed to add to a replica set is kept until the outcome is known.

use std::sync::Arc;

use walrus_common::platform::exec;
use walrus_common::types::SegmentUid;
use walrus_context::jobs::{JobKind, JobResult, Outcome, Subject};
use walrus_metadata::state::{Replica, SegmentInfo, State};
use walrus_partitions::Log;
use walrus_raft::CaughtUp;
use walrus_store::StoreError;

/// Closes the local replicas of segments that are no longer needed here, and deletes their files if that is safe.
/// Blocks.
pub(crate) fn discard(log: &Arc<Log>, uids: &[SegmentUid]) {
    for uid in uids.iter().filter(|uid| log.replicas().is_offered(**uid)) {
        // An offered replica is kept because a proposal to list it may still commit. Once the segment is gone, that
        // proposal can have no effect, so the protection can end.
        if log.context().metadata.view(|state| state.segment(*uid).is_none()) {
            log.replicas().withdraw(*uid);
        }
    }
    let uids: Vec<SegmentUid> = uids.iter().copied().filter(|uid| !log.replicas().is_offered(*uid)).collect();
    if uids.is_empty() {
        return;
    }
    for uid in &uids {
        if let Some(replica) = log.replicas().remove(*uid) {
            replica.segment.abandon();
        }
        log.led().remove(*uid);
    }
    let Some(caught_up) = log.context().metadata.caught_up() else { return };
    let me = log.local_replica();
    // Check the offers and the metadata again. Closing the replicas blocks, and meanwhile repair may have proposed to
    // add one of them to its replica set.
    let is_unwanted = |state: &State, uid: SegmentUid| is_leftover(state, uid, me) && !log.replicas().is_offered(uid);
    let uids: Vec<SegmentUid> =
        log.context().metadata.view(|state| uids.iter().copied().filter(|uid| is_unwanted(state, *uid)).collect());
    remove_files(log, &uids, caught_up);
    if let Err(error) = log.store().forget_fences(&uids) {
        tracing::warn!(%error, "failed to remove the fence entries of deleted segments");
    }
}

/// Deletes the files of segments that no longer exist or no longer have a replica here. Must run once at startup,
/// before repair fetches replicas that the metadata does not list yet.
pub fn remove_leftovers(log: &Arc<Log>, caught_up: CaughtUp) -> Result<(), StoreError> {
    let me = log.local_replica();
    let mut leftovers = log.store().list()?;
    log.context().metadata.view(|state| leftovers.retain(|uid| is_leftover(state, *uid, me)));
    if log.context().metadata.has_rejoined_with_records() {
        preserve_lost(log, &leftovers)?;
    }
    remove_files(log, &leftovers, caught_up);
    log.store().forget_fences_of(|uid| log.context().metadata.view(|state| is_leftover(state, uid, me)))?;
    log.mark_cleaned();
    Ok(())
}

/// Keeps the files that may have records which the cluster has given up while this directory was away.
fn preserve_lost(log: &Log, leftovers: &[SegmentUid]) -> Result<(), StoreError> {
    let may_have_lost = |state: &State, uid: SegmentUid| {
        let Some(partition) = state.partition_by_id(uid.partition_id) else { return false };
        // The segment may have left the chain, so its neighbours bound its offsets.
        let chain = &partition.segments;
        let earlier = chain.partition_point(|segment| segment.number < uid.position());
        let start = earlier.checked_sub(1).and_then(|index| chain[index].sealed_end()).unwrap_or_default();
        let next = chain.partition_point(|segment| segment.number <= uid.position());
        let end = chain[next.min(chain.len() - 1)].base_offset;
        partition.lost.iter().any(|gap| gap.from < end && start < gap.next)
    };
    for uid in leftovers.iter().filter(|uid| log.context().metadata.view(|state| may_have_lost(state, **uid))) {
        let path = log.store().keep_aside(*uid)?;
        tracing::warn!(
            partition = %log.partitions().name_of(*uid), path = %path.display(),
            "kept a file that may hold records which are reported lost; `walrus dump` can read it"
        );
    }
    Ok(())
}

/// Deletes segment files, and leaves those that cannot be deleted to the background job.
fn remove_files(log: &Arc<Log>, segments: &[SegmentUid], _proof: CaughtUp) {
    for uid in segments {
        #[cfg(feature = "sim")]
        walrus_metadata::sim::replicas::removed(*uid, log.local_replica());
        if log.store().remove(*uid).is_err() {
            log.context().jobs.submit(JobKind::Removal, Subject::Segment(*uid), (Arc::clone(log), *uid), remove_again);
        }
    }
}

async fn remove_again((log, uid): (Arc<Log>, SegmentUid)) -> JobResult {
    // The segment may be on its way back to this node. The lock keeps a repair from opening the file after the check.
    let _file = log.replicas().lock_file(uid).await;
    let is_in_use = log.replicas().get(uid).is_some() || log.replicas().is_offered(uid);
    if !is_in_use && log.context().metadata.view(|state| is_leftover(state, uid, log.local_replica())) {
        exec::spawn_blocking(move || log.store().remove(uid)).await??;
    }
    Ok(Outcome::Done)
}

fn is_leftover(state: &State, uid: SegmentUid, me: &Replica) -> bool {
    let Some(partition) = state.partition_by_id(uid.partition_id) else {
        return state.has_assigned(uid.partition_id);
    };
    if uid.position() >= partition.last().number {
        return false;
    }
    let output = partition.compaction.output().filter(|output| output.uid(partition.id) == uid);
    // If the replica set names another disk of this node, this one has just taken its place. The segment then lacks a
    // replica, and repair builds on the file.
    let is_listed = |segment: &SegmentInfo| segment.nodes().any(|node_id| node_id == me.node_id);
    !partition.segments.by_file(uid).or(output).is_some_and(is_listed)
}
