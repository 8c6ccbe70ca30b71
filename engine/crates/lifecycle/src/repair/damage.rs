//! Repairs the damage that reads and [verifications](crate::verification) have met.
//!
//! *Invariant:* nothing is written to a file that the device cannot read. A write that covers part of a bad block makes
//! the file system read that block, and with `errors=remount-ro` the error would stop all partitions on the disk. Such
//! a file is first replaced by a copy of its readable pages.

use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::platform::exec;
use walrus_common::types::{HandoverCause, SegmentUid};
use walrus_context::jobs::{JobError, JobKind, JobResult, Outcome, Subject};
use walrus_metadata::balance::Handover;
use walrus_metadata::state::{SegmentAt, SegmentInfo, State};
use walrus_partitions::partition::Partition;
use walrus_partitions::replication::local_replicas::LOST_AFTER;
use walrus_store::{Examined, Segment};

use super::transfer::{blocking, repair_ranges};
use super::{Repairs, attend_to};
use crate::balancer;

/// Submits a task for each replica in which a read has failed since the last call.
pub(super) fn submit_reported(repairs: &Arc<Repairs>) {
    for (uid, index) in repairs.log.replicas().take_corruption() {
        repairs.state.lock().damaged.insert((uid, index));
        let input = (Arc::clone(repairs), uid);
        repairs.log.context().jobs.submit(JobKind::Repair, Subject::Damage(uid), input, repair_around);
    }
}

/// Repairs the batches around the reported records. If the damage extends further, later reads report it.
async fn repair_around((repairs, uid): (Arc<Repairs>, SegmentUid)) -> JobResult {
    let log = &repairs.log;
    let _file = log.replicas().lock_file(uid).await;
    let reported: Vec<_> = repairs.state.lock().damaged.range((uid, 0)..=(uid, u64::MAX)).copied().collect();
    let mut result = Ok(Outcome::Done);
    for (_, index) in reported {
        let Some(partition) = log.partitions().by_id(uid.partition_id) else { break };
        let info = log.context().metadata.view(|state| state.segment(uid).cloned());
        let fetched = || Some(log.replicas().get(uid)?.segment);
        let Some((segment, info)) = partition.segment(uid).or_else(fetched).zip(info) else { break };
        if has_lost_its_end(&repairs, &segment, &info).await {
            check_again(&repairs, &partition, &segment);
            return Ok(Outcome::Done);
        }
        let Examined { damaged, .. } = examine(&repairs, &segment, &info, index).await?;
        if let Err(error) = repair_ranges(log, &repairs.limits, &partition, &segment, &info, damaged).await {
            if info.leader == log.context().config.node_id {
                // If no replica has the records, they must become a gap, which only a sealed segment can have.
                seal(&repairs, uid, &info).await;
            }
            result = Err(format!("segment {uid} is corrupt: {error}").into());
        } else {
            repairs.state.lock().damaged.remove(&(uid, index));
        }
    }
    result
}

/// Returns true if a file that was complete has been cut or deleted since, and another replica can restore it.
async fn has_lost_its_end(repairs: &Repairs, segment: &Segment, info: &SegmentInfo) -> bool {
    let log = &repairs.log;
    let is_other = |state: &State, replica| replica != log.local_replica() && state.exists(replica);
    let has_source = log.context().metadata.view(|state| info.replicas.iter().any(|replica| is_other(state, replica)));
    let was_complete = repairs.state.lock().verified.contains(&segment.spec().uid);
    if !has_source || !was_complete || !log.replicas().is_named(&info.replicas) {
        return false;
    }
    let segment = segment.clone();
    let is_complete = blocking(move || {
        segment.close_file();
        segment.is_complete()
    });
    matches!(is_complete.await, Ok(false))
}

/// Forgets all that is known about a sealed replica, and has it checked as after a start.
fn check_again(repairs: &Arc<Repairs>, partition: &Partition, segment: &Segment) {
    let log = &repairs.log;
    let spec = *segment.spec();
    partition.change(|chain| {
        if let Some(entry) = chain.entry_mut(spec.uid).filter(|entry| entry.segment.is_some()) {
            entry.segment = entry.sealed_count.map(|count| log.store().sealed(spec, count));
        }
    });

    let mut state = repairs.state.lock();
    state.verified.remove(&spec.uid);
    state.damaged.retain(|(uid, _)| *uid != spec.uid);
    drop(state);
    log.context().jobs.submit(JobKind::Repair, Subject::Segment(spec.uid), (Arc::clone(repairs), spec.uid), attend_to);
}

/// Like [`Segment::examine`], but salvages the file once the device has failed to read it for [`LOST_AFTER`]. The wait
/// outlasts a reset of the device, after which the records are readable again.
async fn examine(repairs: &Repairs, segment: &Segment, info: &SegmentInfo, index: u64) -> Result<Examined, JobError> {
    let uid = segment.spec().uid;
    let examine = || {
        let segment = segment.clone();
        exec::spawn_blocking(move || segment.examine(index))
    };
    let examined = match examine().await? {
        Err(error) if error.is_device_error() => {
            let since = *repairs.state.lock().unreadable_since.entry(uid).or_insert_with(Instant::now);
            if since.elapsed() >= LOST_AFTER / 2 {
                // The copy would lack the records that are appended while it is made.
                seal(repairs, uid, info).await;
            }
            if since.elapsed() < LOST_AFTER || !info.is_sealed() {
                return Err(error.into());
            }
            let partition = repairs.log.partitions().name_of(uid);
            tracing::error!(%partition, segment = %uid, "discarding the unreadable part of a replica");
            let store = repairs.log.store().clone();
            blocking(move || store.salvage(uid)).await?;
            examine().await??
        }
        examined => examined?,
    };
    repairs.state.lock().unreadable_since.remove(&uid);
    Ok(examined)
}

/// Asks the leader of an open segment to roll it over. If that fails, the next attempt asks again.
async fn seal(repairs: &Repairs, uid: SegmentUid, info: &SegmentInfo) {
    if !info.is_sealed() {
        let segment = SegmentAt { uid, epoch: info.epoch };
        let handover = Handover { segment, to: vec![info.leader], cause: HandoverCause::Repair };
        balancer::request(&repairs.log, [(info.leader, vec![handover])].collect_ordered()).await;
    }
}
