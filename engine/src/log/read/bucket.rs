//! Reads the records and summaries of evicted segments from the bucket. Every node does so by itself.
//!
//! *Invariant:* only a gap in the metadata makes a reader skip offsets. Whatever is wrong with the bucket gives an
//! error after which the reader tries the same offset again.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::time::{Instant, timeout, timeout_at};
use walrus_bucket::{BucketError, Manifest, SegmentObject};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::records::kafka::Decoder;
use walrus_common::types::{Offset, SegmentUid};
use walrus_metadata::state::Offloaded;
use walrus_store::{ReadBatch, Summary};

use super::local::{self, SourceError};
use super::{ReadRequest, Reader, Records};
use crate::error::{BrokerError, ErrorKind};
use crate::log::Log;
use crate::log::partition::Partition;
use crate::log::tiering::cache::RemoteStorage;
use crate::log::tiering::cache::chunks::{CHUNK_BYTES, Chunk, Lookup};

/// How long a reader waits for the bucket. A chunk goes on loading afterwards, for the reader's next attempt.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a load reports its failure. Consumers repeat a failed fetch at once, and would flood the bucket.
const FAILURE_DELAY: Duration = Duration::from_millis(500);
/// Number of chunks that are loaded ahead of a consumer, so that it is not limited to the speed of one request.
const CHUNKS_AHEAD: usize = 3;

/// Reads evicted records, up to the end of their chunk.
///
/// A Kafka consumer gets no records while the chunk is loading, so that it does not delay the other partitions of its
/// fetch. The end of the load counts as a change of the partition, which ends the consumer's wait.
pub(super) async fn read(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    request: ReadRequest,
) -> Result<Records, SourceError> {
    let chunks = storage(log).map_err(SourceError::Rejected)?.chunks();
    let deadline = Instant::now() + READ_TIMEOUT;
    loop {
        // Take this first. Otherwise the load could end between the lookup and the wait, and never wake this reader.
        let changes = partition.chain_changes();
        let Some(offset) = partition.chain().evicted_record(request.offset) else {
            // The records have just been deleted, which the local source reports.
            break;
        };
        if request.max_records == 0 {
            return Ok(Records::none(offset));
        }
        match chunks.find((partition.id, offset)) {
            Lookup::Ready(chunk) => match read_chunk(log, partition, chunk, offset, request).await? {
                Some(records) => return Ok(records),
                None => continue,
            },
            Lookup::Failed(_) if injected_bugs::is_on(Bug::BucketErrorSkips) => break,
            Lookup::Failed(error) => return Err(SourceError::Rejected(error)),
            Lookup::Missing => spawn_load(log, partition, offset, Need::Now),
            Lookup::Loading => {}
        }
        if request.reader.is_kafka_consumer() {
            return Ok(Records::none(request.offset));
        }
        let changed = partition.wait_for(|_| (partition.chain_changes() != changes).then_some(()));
        timeout_at(deadline, changed).await.map_err(|_| SourceError::Rejected(timed_out()))?;
    }
    let mut offset = request.offset;
    if injected_bugs::is_on(Bug::BucketErrorSkips) {
        offset = offset.max(partition.chain().segments[0].base_offset);
    }
    local::read(&log.reads, partition, ReadRequest { offset, ..request }).await
}

/// Returns the records from `offset` on. Returns `None`, and drops the chunk, if the first of them is corrupt.
async fn read_chunk(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    chunk: Arc<Chunk>,
    offset: Offset,
    request: ReadRequest,
) -> Result<Option<Records>, SourceError> {
    let chunks = storage(log).map_err(SourceError::Rejected)?.chunks();
    for next in chunk.ahead.iter().filter(|next| chunks.begin_prefetch((partition.id, **next))) {
        spawn_load(log, partition, *next, Need::Later);
    }
    let offsets = chunk.offsets();
    let copy = move |decoder: &mut Decoder| copy_records(&chunk, offset, request, decoder);
    let records = local::read_on_pool(&log.reads, request.reader != Reader::Internal, copy).await?;
    if records.next_offset == offset {
        chunks.discard((partition.id, offsets.start));
        return Ok(None);
    }
    if records.next_offset == offsets.end {
        chunks.release((partition.id, offset));
    }
    Ok(Some(records))
}

/// Copies records out of a chunk, so that a slow client's reply does not hold on to the cache's memory. Makes no
/// progress if the first one is corrupt.
fn copy_records(
    chunk: &Chunk,
    offset: Offset,
    request: ReadRequest,
    decoder: &mut Decoder,
) -> Result<Records, SourceError> {
    let from = offset - chunk.base_offset;
    let batches = chunk.extent.read(&chunk.bytes, from, request.max_records, request.max_bytes).unwrap_or_default();
    let mut copy = BytesMut::with_capacity(batches.iter().map(|batch| batch.records.len()).sum());
    let mut read = Records::none(offset);
    for batch in batches {
        copy.extend_from_slice(&batch.records);
        let batch = ReadBatch { records: copy.split().freeze(), ..batch };
        match read.add(batch.into(), chunk.base_offset, request, decoder) {
            Ok(true) => {}
            Err(error) if read.count == 0 => return Err(error),
            _ => break,
        }
    }
    Ok(read)
}

/// When a reader needs a chunk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Now,
    /// It is loaded only if there is memory to spare, and a failure is left for the reader to find.
    Later,
}

fn spawn_load(log: &Arc<Log>, partition: &Arc<Partition>, offset: Offset, need: Need) {
    let log = Arc::clone(log);
    let partition = Arc::clone(partition);
    tokio::spawn(async move {
        let storage = storage(&log).expect("the reader has found the cache");
        let result = match load(storage, &partition, offset, need).await {
            Err(_) if need == Need::Later => Ok(None),
            Err(error) => {
                storage.update_status(|status| status.read_failures += 1);
                tokio::time::sleep(FAILURE_DELAY).await;
                Err(error.into())
            }
            Ok(chunk) => Ok(chunk),
        };
        storage.chunks().finish_load((partition.id, offset), result);
        partition.change(|_| ());
    });
}

/// Loads the chunk with the record at `offset`. Returns `None` if it is not needed after all.
async fn load(
    storage: &RemoteStorage,
    partition: &Partition,
    offset: Offset,
    need: Need,
) -> Result<Option<Chunk>, BucketError> {
    let _running = storage.chunks().running.acquire().await;
    let evicted = {
        let chain = partition.chain();
        chain.evicted.as_ref().filter(|_| chain.evicted_record(offset) == Some(offset)).map(|evicted| evicted.manifest)
    };
    let Some(offloaded) = evicted else { return Ok(None) };
    let manifest = storage.manifest(partition.id, &offloaded).await?;
    let segment = holder(storage, &manifest, offset)?;
    // Where the chunks of a later segment begin is not known without its trailer, unless it has only one.
    let later = &manifest.segments_from(offset)[1..];
    let known = later.iter().take(CHUNKS_AHEAD).take_while(|segment| segment.data_end <= CHUNK_BYTES).count() + 1;
    let later: Vec<Offset> = later.iter().take(known).map(|segment| segment.base_offset).collect();
    drop(manifest);

    let trailer = storage.trailer(partition.id, &segment).await?;
    let from = offset - segment.base_offset;
    let mut extents: Vec<_> = trailer.extents(from, CHUNK_BYTES).take(1 + CHUNKS_AHEAD).collect();
    drop(trailer);
    let extent = extents.remove(0);
    let following = extents.iter().map(|extent| segment.base_offset + extent.records.start);
    let ahead = following.chain(later).take(CHUNKS_AHEAD).collect();

    let size = extent.bytes.end - extent.bytes.start;
    let memory = match need {
        Need::Now => Some(storage.chunks().reserve(size).await),
        Need::Later => storage.chunks().try_reserve(size),
    };
    let Some(memory) = memory else { return Ok(None) };
    let bytes = storage.folder().extent(partition.id, &segment, &extent).await?;
    storage.update_status(|status| status.downloaded_bytes += size);
    // Without this check, a reader would drop the chunk and load it again without end.
    extent
        .read(&bytes, from, 1, 1)
        .map_err(|defect| storage.folder().corrupt(partition.id, segment.name(), &defect))?;
    Ok(Some(Chunk { base_offset: segment.base_offset, extent, bytes, ahead, _memory: memory }))
}

/// Returns the segment that has the record at `offset`.
fn holder(storage: &RemoteStorage, manifest: &Manifest, offset: Offset) -> Result<SegmentObject, BucketError> {
    let first = manifest.segments_from(offset).first().filter(|segment| segment.base_offset <= offset);
    first.copied().ok_or_else(|| {
        let name = walrus_bucket::ObjectName::Manifest(manifest.attempt);
        storage.folder().corrupt(manifest.partition_id, name, &format!("it lists no segment for offset {offset}"))
    })
}

/// Returns a partition's manifest. Fails with a retriable error if the bucket does not return it in time.
pub async fn manifest(log: &Log, partition: &Partition, offloaded: &Offloaded) -> Result<Arc<Manifest>, BrokerError> {
    Ok(timeout(READ_TIMEOUT, storage(log)?.manifest(partition.id, offloaded)).await.map_err(|_| timed_out())??)
}

/// Returns the evicted segment that has the record at `offset`.
pub async fn segment_at(log: &Log, partition: &Partition, offset: Offset) -> Result<SegmentObject, BrokerError> {
    let removed = || BrokerError::not_ready("the records were just removed; try again");
    let offloaded = partition.chain().evicted.as_ref().map(|evicted| evicted.manifest).ok_or_else(removed)?;
    let manifest = manifest(log, partition, &offloaded).await?;
    holder(storage(log)?, &manifest, offset).map_err(|_| removed())
}

/// Returns the summary of a segment, or `None` unless it is evicted and the bucket returns the summary in time.
pub(super) async fn summary(log: &Log, partition: &Partition, uid: SegmentUid) -> Option<Summary> {
    let offloaded = {
        let chain = partition.chain();
        chain.evicted.as_ref().filter(|_| uid.position() < chain.segments[0].number)?.manifest
    };
    let manifest = manifest(log, partition, &offloaded).await.ok()?;
    let index = manifest.segments.binary_search_by_key(&uid.position(), |segment| segment.number).ok()?;
    let segment = Some(manifest.segments[index]).filter(|segment| segment.uid(partition.id) == uid)?;
    let trailer = timeout(READ_TIMEOUT, storage(log).ok()?.trailer(partition.id, &segment)).await;
    Some(trailer.ok()?.ok()?.summary())
}

fn storage(log: &Log) -> Result<&RemoteStorage, BrokerError> {
    let text = "the records are in remote storage, but this node was started without --remote-storage";
    log.remote_storage().ok_or_else(|| BrokerError::new(ErrorKind::Timeout, text))
}

fn timed_out() -> BrokerError {
    BucketError::Unavailable("the bucket has not returned the records in time; try again".to_owned()).into()
}
