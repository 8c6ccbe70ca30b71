//! Reads the records and summaries of evicted segments from the bucket. Every node does so by itself.
//!
//! *Invariant:* only a gap in the metadata makes a reader skip offsets. Whatever is wrong with the bucket gives an
//! error after which the reader tries the same offset again.

use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use walrus_bucket::{BucketError, SegmentObject, pool};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::records::kafka::Decoder;
use walrus_common::types::{Offset, SegmentUid};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::Offloaded;
use walrus_store::{ReadBatch, Summary};

use super::local::{self, SourceError};
use super::{ReadRequest, Reader, Records};
use crate::Log;
use crate::bucket_cache::chunks::{CHUNK_BYTES, Chunk, Lookup, Wanted, permits_for};
use crate::bucket_cache::{Listing, RemoteStorage};
use crate::partition::Partition;

/// How long a reader waits for the bucket. A chunk goes on loading afterwards, for the reader's next attempt.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a load reports its failure. Consumers repeat a failed fetch at once, and would flood the bucket.
const FAILURE_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of chunks that are loaded ahead of a consumer, so that it is not limited to the speed of one request.
const CHUNKS_AHEAD: usize = 3;

/// Reads evicted records, up to the end of their chunk.
///
/// A Kafka consumer gets no records while the chunk is loading, so that it does not delay the other partitions of its
/// fetch. The end of the load counts as a change of the partition, which ends the consumer's wait.
pub(super) fn read<'a>(
    log: &'a Arc<Log>,
    partition: &'a Arc<Partition>,
    request: ReadRequest,
) -> BoxFuture<'a, Result<Records, SourceError>> {
    Box::pin(async move {
        let chunks = storage(log).map_err(SourceError::Rejected)?.chunks();
        let deadline = Instant::now() + READ_TIMEOUT;

        loop {
            // Read the change counter before the lookup. Otherwise the load could finish between the lookup and the wait,
            // and this reader would wait for a change that has already happened.
            let changes = partition.chain_changes();
            let Some(offset) = partition.chain().evicted_record(request.offset) else {
                // The records have just been deleted, which the local source reports.
                break;
            };
            if request.max_records == 0 {
                return Ok(Records::none(offset));
            }

            match chunks.find((partition.id, offset), request.max_bytes) {
                Lookup::Ready(chunk) => match read_chunk(log, partition, chunk, offset, request).await? {
                    Some(records) => return Ok(records),
                    None => continue,
                },
                Lookup::Failed(_) if injected_bugs::is_on(Bug::BucketErrorSkips) => break,
                Lookup::Failed(error) => return Err(SourceError::Rejected(error)),
                Lookup::Missing(wanted) => spawn_load(log, partition, wanted, Need::Now),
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
    })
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
    for next in chunk.ahead.iter().filter(|next| chunks.begin_prefetch((partition.id, next.offset))) {
        spawn_load(log, partition, *next, Need::Later);
    }
    let offsets = chunk.offsets();
    let copy = move |decoder: &mut Decoder| copy_records(&chunk, offset, request, decoder);
    let records = local::read_on_pool(&log.reads, request.reader != Reader::Internal, copy).await?;
    if records.next_offset == offset {
        chunks.discard((partition.id, offsets.start));
        return Ok(None);
    }
    // Mark the whole chunk as read for an internal reader, such as a search by time. It will not come back for the
    // rest, which would otherwise stay in the cache as unread.
    let next = if request.reader == Reader::Internal { offsets.end } else { records.next_offset };
    chunks.record_read((partition.id, offset), next);
    Ok(Some(records))
}

/// Copies records out of a chunk, so that the response to a slow client does not keep the cache's memory in use. If the
/// first record is corrupt, returns an empty read whose `next_offset` is still `offset`.
fn copy_records(
    chunk: &Chunk,
    offset: Offset,
    request: ReadRequest,
    decoder: &mut Decoder,
) -> Result<Records, SourceError> {
    let from = offset - chunk.base_offset;
    let batches = chunk.extent.read(&chunk.bytes, from, request.max_records, request.max_bytes).unwrap_or_default();

    let mut copy = pool::take(batches.iter().map(|batch| batch.records.len()).sum());
    let mut rest = copy.as_mut();
    for batch in &batches {
        rest.split_off_mut(..batch.records.len()).expect("has room for all").copy_from_slice(&batch.records);
    }

    let mut copy = copy.freeze();
    let mut read = Records::none(offset);
    for batch in batches {
        let batch = ReadBatch { records: copy.split_to(batch.records.len()), ..batch };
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
    /// The chunk is prefetched. It is loaded only if there is memory to spare. A failure is ignored, because the reader
    /// loads the chunk again when it gets there.
    Later,
}

fn spawn_load(log: &Arc<Log>, partition: &Arc<Partition>, wanted: Wanted, need: Need) {
    let log = Arc::clone(log);
    let partition = Arc::clone(partition);
    tokio::spawn(async move {
        let storage = storage(&log).expect("the reader has found the cache");
        let result = match load(storage, &partition, wanted, need).await {
            Err(_) if need == Need::Later => Ok(None),
            Err(error) => {
                storage.update_status(|status| status.read_failures += 1);
                tokio::time::sleep(FAILURE_DELAY).await;
                Err(error.into())
            }
            Ok(chunk) => Ok(chunk),
        };
        storage.chunks().finish_load((partition.id, wanted.offset), result);
        partition.change(|_| ());
    });
}

/// Loads a chunk. Returns `None` if it is not needed after all, or if there is no memory for it now.
async fn load(
    storage: &RemoteStorage,
    partition: &Partition,
    wanted: Wanted,
    need: Need,
) -> Result<Option<Chunk>, BucketError> {
    let reserve = async |bytes| match need {
        Need::Now => storage.chunks().reserve(bytes).await,
        Need::Later => storage.chunks().try_reserve(bytes),
    };
    // Reserve the memory before any download. A load that gets no memory is given up and repeated, and each repetition
    // could otherwise download the manifest and the index again for nothing.
    let Some(mut memory) = reserve(wanted.bytes).await else { return Ok(None) };
    let _running = storage.chunks().running.acquire().await;
    let Wanted { offset, preceding_bytes, .. } = wanted;
    let evicted = {
        let chain = partition.chain();
        chain.evicted.as_ref().filter(|_| chain.evicted_record(offset) == Some(offset)).map(|evicted| evicted.manifest)
    };
    let Some(offloaded) = evicted else { return Ok(None) };
    let listing = storage.listing(partition.id, &offloaded).await?;
    let segment = holder(&listing, offset)?;
    // Collect the first chunks of the following segments for prefetching. Stop after a segment that has more than one
    // chunk, because only its trailer, which is not loaded, shows where its second chunk begins.
    let later = &listing.segments_from(offset)[1..];
    let known = later.iter().take(CHUNKS_AHEAD).take_while(|segment| segment.data_end <= CHUNK_BYTES).count() + 1;
    let later = later.iter().take(known).map(|segment| (segment.base_offset, segment.data_end.min(CHUNK_BYTES)));
    let later: Vec<(Offset, u64)> = later.collect();
    drop(listing);

    let trailer = storage.trailer(partition.id, &segment).await?;
    let from = offset - segment.base_offset;
    let extent = trailer.extents(from, wanted.bytes).next().expect("the segment has the record");
    let size = extent.bytes.end - extent.bytes.start;
    let following = trailer.extents(extent.records.end, CHUNK_BYTES).filter(|_| extent.records.end < segment.count);
    let following = following.map(|next| (segment.base_offset + next.records.start, next.bytes.end - next.bytes.start));
    let ahead = read_ahead(wanted, size, following.chain(later));
    drop(trailer);

    let fitting = memory.split(permits_for(size) as usize);
    drop(memory);
    // The chunk is larger than the reservation if a single batch exceeds the requested size. Reserve its full size
    // then.
    let fitting = if fitting.is_some() { fitting } else { reserve(size).await };
    let Some(memory) = fitting else { return Ok(None) };
    let bytes = storage.folder().extent(partition.id, &segment, &extent).await?;
    storage.update_status(|status| status.downloaded_bytes += size);
    // Verify the first batch here, so that corruption fails the load. Otherwise the reader would find it, drop the
    // chunk and load it again, in an endless loop.
    extent
        .read(&bytes, from, 1, 1)
        .map_err(|defect| storage.folder().corrupt(partition.id, segment.name(), &defect))?;
    Ok(Some(Chunk { base_offset: segment.base_offset, extent, bytes, preceding_bytes, ahead, _memory: memory }))
}

/// Chooses which of the `following` chunks, given as offsets and sizes, to prefetch after a chunk of `size` bytes. The
/// loaded chunks together are limited to what the reader has read so far or has asked for, whichever is more. That
/// bounds the downloads that are wasted if the reader stops.
fn read_ahead(wanted: Wanted, size: u64, following: impl Iterator<Item = (Offset, u64)>) -> Vec<Wanted> {
    let mut unread_bytes = size;
    let ahead = following.take(CHUNKS_AHEAD).map_while(|(offset, bytes)| {
        let next = Wanted { offset, bytes, preceding_bytes: wanted.preceding_bytes + unread_bytes };
        unread_bytes += bytes;
        (unread_bytes <= wanted.preceding_bytes.max(wanted.bytes)).then_some(next)
    });
    ahead.collect()
}

/// Returns the segment that has the record at `offset`.
fn holder(listing: &Listing, offset: Offset) -> Result<SegmentObject, BucketError> {
    let first = listing.segments_from(offset).first().filter(|segment| segment.base_offset <= offset);
    first.copied().ok_or_else(|| BucketError::NotFound(format!("with offset {offset}")))
}

/// Returns the segments of a partition's manifest. Fails with a retriable error if the bucket does not respond in time.
pub fn listing<'a>(
    log: &'a Log,
    partition: &'a Partition,
    offloaded: &'a Offloaded,
) -> BoxFuture<'a, Result<Arc<Listing>, BrokerError>> {
    Box::pin(async move {
        Ok(timeout(READ_TIMEOUT, storage(log)?.listing(partition.id, offloaded)).await.map_err(|_| timed_out())??)
    })
}

/// Returns the evicted segment that has the record at `offset`.
pub(crate) fn segment_at<'a>(
    log: &'a Log,
    partition: &'a Partition,
    offset: Offset,
) -> BoxFuture<'a, Result<SegmentObject, BrokerError>> {
    Box::pin(async move {
        let removed = || BrokerError::not_ready("the records were just removed; try again");
        let offloaded = partition.chain().evicted.as_ref().map(|evicted| evicted.manifest).ok_or_else(removed)?;
        holder(&*listing(log, partition, &offloaded).await?, offset).map_err(|_| removed())
    })
}

/// Returns the evicted segment whose offsets include `offset`, even if that record is lost. Returns `None` if the manifest
/// lists none.
pub(super) async fn segment_around(
    log: &Log,
    partition: &Partition,
    offset: Offset,
) -> Result<Option<SegmentObject>, BrokerError> {
    let Some(offloaded) = partition.chain().evicted.as_ref().map(|evicted| evicted.manifest) else { return Ok(None) };
    let Ok(segment) = holder(&*listing(log, partition, &offloaded).await?, offset) else { return Ok(None) };
    let offsets = segment.offsets();
    if partition.chain().gaps.iter().any(|gap| gap.from < offsets.end && offsets.start < gap.next) {
        // Without its summary, the gap aborts the open transactions. Load that now, so that an outage of the bucket
        // fails the read instead of changing their outcome.
        let trailer = timeout(READ_TIMEOUT, storage(log)?.trailer(partition.id, &segment)).await;
        if let Some(error) = trailer.map_err(|_| timed_out())?.err().filter(|error| !error.is_damage()) {
            return Err(error.into());
        }
    }
    Ok(Some(segment))
}

/// Returns the summary of a segment, or `None` unless it is evicted and the bucket returns the summary in time.
pub(super) fn summary<'a>(log: &'a Log, partition: &'a Partition, uid: SegmentUid) -> BoxFuture<'a, Option<Summary>> {
    Box::pin(async move {
        let offloaded = {
            let chain = partition.chain();
            chain.evicted.as_ref().filter(|_| uid.position() < chain.segments[0].number)?.manifest
        };
        let segment = listing(log, partition, &offloaded).await.ok()?.copy_of(uid)?;
        let trailer = timeout(READ_TIMEOUT, storage(log).ok()?.trailer(partition.id, &segment)).await;
        Some(trailer.ok()?.ok()?.summary())
    })
}

fn storage(log: &Log) -> Result<&RemoteStorage, BrokerError> {
    let text = "the records are in remote storage, but this node was started without --remote-storage";
    log.remote_storage().ok_or_else(|| BrokerError::new(ErrorKind::Timeout, text))
}

fn timed_out() -> BrokerError {
    BucketError::Unavailable("the bucket has not returned the records in time; try again".to_owned()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_is_loaded_ahead_than_a_reader_has_read_or_asked_for() {
        let ahead = |preceding_bytes, bytes| {
            let ahead =
                read_ahead(Wanted { offset: Offset(0), bytes, preceding_bytes }, 10, (1..9).map(|at| (Offset(at), 10)));
            ahead.iter().map(|next| next.preceding_bytes).collect::<Vec<_>>()
        };
        assert_eq!(
            [ahead(19, 10), ahead(20, 10), ahead(0, 30), ahead(90, 10)],
            [&[][..], &[30], &[10, 20], &[100, 110, 120]]
        );
    }
}
