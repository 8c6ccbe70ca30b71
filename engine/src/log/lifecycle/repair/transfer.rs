//! Fetches the batches of a sealed segment from other nodes and writes them to the local replica.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::exec;
use walrus_common::types::Epoch;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Phase, SegmentInfo};
use walrus_store::{BatchError, Segment, StoreError};

use super::limits::{FETCH_BYTES, Limits};
use super::{Job, Kind};
use crate::log::Log;
use crate::log::lifecycle::claim::Pin;
use crate::log::partition::Partition;
use crate::log::rpc::call;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// Pause before an append is retried while the write buffers are full.
const POOL_RETRY: Duration = Duration::from_millis(20);

/// Opens the local replica, which may be partial or missing, so that the remaining batches can be appended.
pub(super) async fn open(log: &Arc<Log>, partition: &Arc<Partition>, info: &SegmentInfo) -> io::Result<Segment> {
    let mut spec = segment_spec(partition.id, &partition.config(), info);
    if let Phase::Sealed { bytes, .. } = info.phase {
        // Preallocate only the final size: many small segments may wait for their fsync at the same time.
        spec.segment_bytes = spec.segment_bytes.min(bytes);
    }
    let opener = Arc::clone(log);
    let replica = blocking(move || opener.replicas.open(spec)).await?;
    if let Some(failure) = replica.segment.failure() {
        // This handle accepts no more writes; the next round reopens the file.
        log.replicas.remove(spec.uid);
        return Err(io::Error::other(failure));
    }
    if let Phase::Sealed { count, .. } = info.phase {
        replica.segment.end_at(count);
    }
    Ok(replica.segment)
}

/// Fetches and stores all batches that the local replica lacks.
pub(super) async fn pull(
    log: &Arc<Log>,
    limits: &Limits,
    partition: &Arc<Partition>,
    segment: &Segment,
    job: &Job,
) -> io::Result<()> {
    let count = segment.sealed_count().unwrap_or(0);
    while segment.local_end() < count {
        pull_next(log, limits, partition, segment, job).await?;
    }
    Ok(())
}

/// Fetches and stores the batches that follow the end of the local replica, up to [`FETCH_BYTES`].
pub(super) async fn pull_next(
    log: &Arc<Log>,
    limits: &Limits,
    partition: &Arc<Partition>,
    segment: &Segment,
    job: &Job,
) -> io::Result<()> {
    let (bytes, _) = fetch(log, partition, &job.info, segment.local_end()).await?;
    let length = bytes.len();
    let epoch = job.info.epoch.max(segment.fence_epoch());
    let segment = segment.clone();
    blocking(move || store(&segment, epoch, &bytes)).await?;
    // Pin only a copy that makes progress. One that keeps failing, as on a full disk, would stop every pass.
    if needs_pin(job) {
        job.pin.get_or_init(|| Pin::new(log, partition, job.info.number));
    }
    limits.throttle(length).await;
    Ok(())
}

/// Returns true if compaction could keep the job from ever finishing.
///
/// A listed replica receives the next output anyway. A file that compaction has not written is replaced only once, and
/// new ones keep appearing, so their pins could starve compaction.
fn needs_pin(job: &Job) -> bool {
    job.kind == Kind::Adopt && job.info.rewrite != 0 && !injected_bugs::is_on(Bug::CompactionStarvesRepair)
}

fn store(segment: &Segment, epoch: Epoch, bytes: &Bytes) -> Result<(), BatchError> {
    while let Err(error) = segment.append_batches(epoch, bytes) {
        match error {
            BatchError::Store(StoreError::PoolEmpty) => std::thread::sleep(POOL_RETRY),
            error => return Err(error),
        }
    }
    segment.start_writing();
    Ok(segment.wait_local_end_blocking(segment.next_index())?)
}

/// Fetches whole batches from index `from` on, from any other replica. Returns them with the index after their last
/// record.
async fn fetch(log: &Arc<Log>, partition: &Partition, info: &SegmentInfo, from: u64) -> io::Result<(Bytes, u64)> {
    let spec = segment_spec(partition.id, &partition.config(), info).into();
    let mut sources: Vec<_> =
        info.replicas.iter().filter(|replica| replica.node_id != log.context.config.node_id).collect();
    // Otherwise every fetch would wait for the timeout of an unreachable node.
    sources.sort_by_cached_key(|replica| log.is_unresponsive(replica.node_id));
    for replica in sources {
        let read = ReplicaRequest::Read { spec, from, max_bytes: FETCH_BYTES };
        if let Ok((ReplicaResponse::Batches { end_index, .. }, bytes)) =
            call(log, replica.node_id, read, &Bytes::new()).await
            && end_index > from
        {
            return Ok((bytes, end_index));
        }
    }
    Err(io::Error::new(io::ErrorKind::NotFound, "failed to read from any other replica"))
}

/// Repairs the corrupt records that readers have found.
pub(super) async fn repair_reported_corruption(log: &Arc<Log>, limits: &Limits) {
    let found = log.replicas.take_corruption();
    for (uid, index) in found {
        let Some(partition) = log.partitions.by_id(uid.partition_id) else { continue };
        let info = log.context.metadata.view(|state| state.segment(uid).cloned());
        let (Some(segment), Some(info)) = (partition.segment(uid), info) else { continue };
        // If the corruption extends further, later reads will report it.
        let range = index..index + 1;
        if let Err(error) = repair_ranges(log, limits, &partition, &segment, &info, vec![range]).await {
            tracing::warn!(
                partition = %log.partitions.name_of(uid), segment = %uid, index, %error,
                "failed to repair corrupt records"
            );
        }
    }
}

/// Overwrites the corrupt ranges with batches from another replica.
pub(super) async fn repair_ranges(
    log: &Arc<Log>,
    limits: &Limits,
    partition: &Partition,
    segment: &Segment,
    info: &SegmentInfo,
    corrupt: Vec<std::ops::Range<u64>>,
) -> io::Result<()> {
    for range in corrupt {
        let mut next = range.start;
        while next < range.end {
            let (bytes, end_index) = fetch(log, partition, info, next).await?;
            limits.throttle(bytes.len()).await;
            let handle = segment.clone();
            blocking(move || handle.repair(&bytes)).await?;
            next = end_index;
        }
        tracing::warn!(
            partition = %partition.name, segment = %segment.spec().uid, ?range,
            "repaired corrupt records from another replica"
        );
    }
    Ok(())
}

/// Runs `work` on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static, E: std::error::Error + Send + Sync + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> io::Result<T> {
    exec::spawn_blocking(work).await.map_err(io::Error::other)?.map_err(io::Error::other)
}
