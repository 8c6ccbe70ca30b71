//! Writes [fetched](super::fetch) batches to the local replica of a sealed segment. Records that no copy has become a
//! gap.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::exec;
use walrus_common::types::{Epoch, SegmentUid};
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Phase, SegmentInfo};
use walrus_partitions::claim::Pin;
use walrus_partitions::partition::Partition;
use walrus_partitions::{Log, throttle};
use walrus_store::{BatchError, Segment, StoreError};

use super::fetch::{Fetched, Fetcher};
use super::limits::Limits;
use super::{Kind, Repair};
use crate::data_loss;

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
    let replica = blocking(move || opener.replicas().open(spec)).await?;
    if let Some(failure) = replica.segment.failure() {
        // This handle accepts no more writes; the next round reopens the file.
        log.replicas().remove(spec.uid);
        return Err(io::Error::other(failure));
    }
    if let Phase::Sealed { count, .. } = info.phase {
        replica.segment.end_at(count);
    }
    Ok(replica.segment)
}

/// Whether a segment is still the one whose repair was planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(super) enum Repaired {
    Done,
    /// Its last records are lost. It has a new count and a new handle.
    Shortened,
    /// It can do without a replica on this node.
    Unwanted,
}

/// Fetches and stores all batches that the local replica lacks.
pub(super) async fn pull(
    log: &Arc<Log>,
    limits: &Limits,
    partition: &Arc<Partition>,
    segment: &Segment,
    repair: &Repair,
) -> io::Result<Repaired> {
    let count = segment.sealed_count().unwrap_or(0);
    let mut fetcher = Fetcher::default();
    while segment.local_end() < count {
        if !repair.is_wanted(log) {
            return Ok(Repaired::Unwanted);
        }
        match pull_next(log, limits, partition, segment, repair, &mut fetcher).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if give_up(log, partition, segment, &repair.info, segment.local_end()).await?.is_none() {
                    return Ok(Repaired::Shortened);
                }
            }
            pulled => pulled?,
        }
    }
    Ok(Repaired::Done)
}

/// Records the loss of the records that no copy has from the index `from` on, and writes placeholders for them. Returns
/// the index after them, or `None` if the segment now ends before them.
async fn give_up(
    log: &Arc<Log>,
    partition: &Partition,
    segment: &Segment,
    info: &SegmentInfo,
    from: u64,
) -> io::Result<Option<u64>> {
    let handle = segment.clone();
    // Shortening the segment would cut its summary, which tells how the transactions before the damage have ended. They
    // would all count as aborted. With placeholders up to its end, the segment keeps its count and its summary.
    let keeps_count = partition.is_transactional();
    let own = blocking(move || match handle.examine(from)?.next {
        None if keeps_count => handle.summarized_end(),
        next => Ok(next),
    });
    let own = own.await?;
    let Some(next) = data_loss::record(log, partition, info, from, own).await? else { return Ok(None) };
    let epoch = info.epoch.max(segment.fence_epoch());
    let segment = segment.clone();
    let write = move || {
        let appends = segment.local_end() == from;
        segment.placeholders(from, next)?.try_for_each(|placeholder| {
            if appends { store(&segment, epoch, &placeholder?) } else { segment.repair(&placeholder?) }
        })
    };
    blocking(write).await.map(|()| Some(next.index))
}

/// Stores one fetch of the batches that follow the end of the local replica. Stores nothing if a replication throttle
/// refuses the fetch or the disk is saturated, so that a move still ends its slice on time.
pub(super) async fn pull_next(
    log: &Arc<Log>,
    limits: &Limits,
    partition: &Arc<Partition>,
    segment: &Segment,
    repair: &Repair,
    fetcher: &mut Fetcher,
) -> io::Result<()> {
    // A copy shares the disk like any other writer. If it pushed the backlog past the limit, the others would get no
    // allowance until it ended, and the kernel would write everything at once, ahead of Raft's fsyncs.
    if segment.is_throttled() {
        log.store().wait_for_writeback().await;
        return Ok(());
    }

    let wanted_bytes = repair.bytes().saturating_sub(segment.size_bytes());
    let next = fetcher.fetch(log, limits, partition, &repair.info, segment.local_end(), wanted_bytes).await?;
    let Fetched::Batches { bytes, .. } = next else {
        return wait_for_throttle(log, repair.uid()).await;
    };
    let length = bytes.len();
    let epoch = repair.info.epoch.max(segment.fence_epoch());
    let segment = segment.clone();
    blocking(move || store(&segment, epoch, &bytes)).await?;
    // Pin the segment only after some bytes have been stored. A copy that fails every time, as on a full disk, would
    // otherwise stop every compaction pass without ever finishing.
    if needs_pin(repair) {
        repair.pin.get_or_init(|| Pin::new(log, partition, repair.info.number));
    }
    limits.throttle(length).await;
    Ok(())
}

/// Returns true if compaction could keep the repair from ever finishing.
///
/// That applies only to the adoption of a file that compaction has written, because every pass replaces such a file
/// again. A node that is already in the replica set needs no pin, since it receives the next output. An original file
/// is replaced only once, so at most one copy of it is wasted. Rollovers also keep creating original files, so pinning
/// those could block compaction indefinitely.
fn needs_pin(repair: &Repair) -> bool {
    repair.kind != Kind::Check && repair.info.rewrite != 0 && !injected_bugs::is_on(Bug::CompactionStarvesRepair)
}

fn store(segment: &Segment, epoch: Epoch, bytes: &[u8]) -> Result<(), BatchError> {
    while let Err(error) = segment.append_batches(epoch, bytes) {
        match error {
            BatchError::Store(StoreError::PoolEmpty) => std::thread::sleep(POOL_RETRY),
            error => return Err(error),
        }
    }
    segment.start_writing();
    Ok(segment.wait_local_end_blocking(segment.next_index())?)
}

/// Pauses before a throttled fetch is repeated. Fails if the segment is gone, because its partial file would otherwise
/// stay for as long as the throttle refuses.
async fn wait_for_throttle(log: &Log, uid: SegmentUid) -> io::Result<()> {
    tokio::time::sleep(throttle::RETRY).await;
    let exists = log.context().metadata.view(|state| state.segment(uid).is_some());
    if exists { Ok(()) } else { Err(io::Error::other("the segment was deleted or compacted during the repair")) }
}

/// Overwrites the corrupt ranges with batches from another copy, or with placeholders if there is none.
pub(super) async fn repair_ranges(
    log: &Arc<Log>,
    limits: &Limits,
    partition: &Partition,
    segment: &Segment,
    info: &SegmentInfo,
    corrupt: Vec<std::ops::Range<u64>>,
) -> io::Result<Repaired> {
    for range in corrupt {
        // The records past the sealed count are no part of the segment.
        let end = range.end.min(segment.sealed_count().unwrap_or(u64::MAX));
        let mut next = range.start;
        while next < end {
            // Most damage is shorter than one fetch, so nothing is read ahead.
            let Ok(fetched) = Fetcher::default().fetch(log, limits, partition, info, next, 0).await else {
                match give_up(log, partition, segment, info, next).await? {
                    Some(resumed) => next = resumed,
                    None => return Ok(Repaired::Shortened),
                }
                continue;
            };
            let Fetched::Batches { bytes, end_index } = fetched else {
                wait_for_throttle(log, segment.spec().uid).await?;
                continue;
            };

            limits.throttle(bytes.len()).await;
            let handle = segment.clone();
            blocking(move || handle.repair(&bytes)).await?;
            next = end_index;
            if next >= end {
                tracing::warn!(
                    partition = %partition.name, segment = %segment.spec().uid, ?range,
                    "repaired corrupt records from another copy"
                );
            }
        }
    }
    Ok(Repaired::Done)
}

/// Runs `work` on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static, E: std::error::Error + Send + Sync + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> io::Result<T> {
    exec::spawn_blocking(work).await.map_err(io::Error::other)?.map_err(io::Error::other)
}
