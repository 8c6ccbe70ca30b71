//! Serves a compaction pass, which may run on another node: stores its output, and confirms that files are durable.
//!
//! *Invariant:* an output is written only through a handle that was registered while the chain named the output. The
//! reconciler changes the chain first, and then adopts or abandons that handle, so a delayed request leaves no file.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use walrus_common::platform::exec;
use walrus_common::types::SegmentUid;
use walrus_store::{BatchError, Boundary, Segment, SegmentSpec, StoreError};

use super::messages::ReplicaResponse;
use super::{READ_BYTES_MAX, store_batches};
use crate::Log;

/// Bounds of the disk space that an output must leave free. Within them, that space equals the amount by which the
/// output exceeds the store's reserve. A large output thus fails before it fills the disk for producers. An output that
/// fits in the reserve needs only the minimum, so compaction can still free space on a full disk.
const HEADROOM_BYTES: RangeInclusive<u64> = 1 << 20..=256 << 20;
/// How long a request waits for an fsync before it tells the caller to ask again.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// Appends batches to the local replica of an output. Blocks.
pub(super) fn write(log: &Log, spec: SegmentSpec, batches: &Bytes) -> Result<ReplicaResponse, BatchError> {
    let output_bytes = log.replicas.get(spec.uid).map_or(0, |output| output.segment.size_bytes());
    let reserve_bytes = log.store.reserve_bytes();
    let unreserved_bytes = output_bytes.saturating_sub(reserve_bytes);
    let headroom_bytes = unreserved_bytes.clamp(*HEADROOM_BYTES.start(), *HEADROOM_BYTES.end());
    let is_full = log.store.total_bytes().is_some() && log.store.free_bytes() < headroom_bytes + batches.len() as u64;
    // Ignore `DiskFull`. The store reports it to producers while its reserve is still free, and compaction may use the
    // reserve.
    let write_error = log.store.health().write_error().filter(|error| !error.is_lack_of_space());
    if let Some(error) = write_error.or(is_full.then_some(StoreError::DiskFull)) {
        return Err(error.into());
    }
    let segment = open_output(log, spec)?;
    let stored = store_batches(&segment, spec.epoch, batches)?;
    Ok(ReplicaResponse::Stored { stored, bytes: segment.size_bytes(), disk_id: log.local_replica().disk_id.clone() })
}

/// Responds with `Pong` once the local replica of an output or a sealed segment holds `count` records durably. An output
/// is also read back, because its inputs are deleted on the strength of the response.
pub(super) async fn sync(log: &Arc<Log>, spec: SegmentSpec, count: u64) -> ReplicaResponse {
    let confirm = async {
        let is_durable = make_durable(log, spec, count).await?;
        if is_durable {
            read_back(log, spec.uid, count).await?;
        }
        Ok::<_, StoreError>(is_durable)
    };
    match tokio::time::timeout(log.context.scaled(SYNC_TIMEOUT), confirm).await {
        Ok(Ok(true)) => ReplicaResponse::Pong,
        Ok(Ok(false)) => ReplicaResponse::Failed { reason: "the replica is incomplete, or failed to fsync".into() },
        Ok(Err(error)) => ReplicaResponse::Failed { reason: error.to_string() },
        Err(_) => ReplicaResponse::Syncing,
    }
}

async fn make_durable(log: &Arc<Log>, spec: SegmentSpec, count: u64) -> Result<bool, StoreError> {
    let sealed = log.partitions.by_id(spec.uid.partition_id).and_then(|partition| partition.segment(spec.uid));
    let segment = if let Some(sealed) = sealed {
        sealed
    } else {
        let log = Arc::clone(log);
        let output = blocking(move || open_output(&log, spec)).await?;
        if output.local_end() != count {
            return Ok(false);
        }
        output.end_at(count);
        output
    };
    if segment.sealed_count() != Some(count) || segment.is_being_finished() && !segment.finished().await {
        return Ok(false);
    }
    let store = log.store.clone();
    // Sync the store as well. When the store finishes a file, it only logs a failure to fsync the directory, so a
    // complete replica does not prove that its directory entry is durable.
    blocking(move || Ok(segment.is_complete()? && store.sync(&[]).map(|()| true)?)).await
}

/// Verifies the file if it is an output. Continues where the previous request has run out of time.
async fn read_back(log: &Arc<Log>, uid: SegmentUid, count: u64) -> Result<(), StoreError> {
    let partition = log.partitions.by_id(uid.partition_id).ok_or(StoreError::Closed)?;
    if partition.segment(uid).is_some() {
        return Ok(());
    }
    let output = log.replicas.get(uid).ok_or(StoreError::Closed)?.segment;

    let mut next = log.replicas.advance_read_back(uid, Boundary::FIRST);
    while next.index < count {
        let output = output.clone();
        let replicas = Arc::clone(&log.replicas);
        next = blocking(move || {
            let end = output.verify(next, READ_BYTES_MAX)?;
            if end == next {
                let reason = "the disk has damaged the output of a compaction".into();
                return Err(StoreError::Corrupt { uid, first_index: end.index, end_index: count, reason });
            }
            Ok(replicas.advance_read_back(uid, end))
        })
        .await?;
    }
    Ok(())
}

/// Returns the local replica of the output that the partition's pass is writing. Blocks.
fn open_output(log: &Log, spec: SegmentSpec) -> Result<Segment, StoreError> {
    let partition = log.partitions.by_id(spec.uid.partition_id).ok_or(StoreError::Closed)?;
    let is_output = || partition.chain().output == Some(spec.uid);
    if !is_output() {
        return Err(StoreError::Closed);
    }
    let opened = log.replicas.open(spec);
    if !is_output() {
        // The output was abandoned while the handle was being opened. The reconciler may have looked for the handle
        // before it existed, so remove it here. Otherwise it would never be closed.
        log.replicas.remove(spec.uid);
        return Err(StoreError::Closed);
    }
    Ok(opened?.segment)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    exec::spawn_blocking(work).await.unwrap_or(Err(StoreError::Closed))
}
