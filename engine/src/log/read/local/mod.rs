//! Reads records by offset from local replicas, across segments and up to the high watermark.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use walrus_common::platform::exec;
use walrus_common::records::kafka::{Decoder, PayloadError, PayloadLimits};
use walrus_common::records::{RecordFormat, kafka};
use walrus_common::types::Offset;
use walrus_store::{ReadBatch, RecordBytes, Segment, StoreError};

use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::{Chain, Offsets, Partition, Route, SegmentEntry};
use crate::memory::decompression::{DecoderPermit, Decoders};

/// Maximum number of segments per read. Opening many small segments can take longer than filling a new one, and a read
/// that restarts after each rollover would then never finish.
const SEGMENTS_MAX: usize = 16;
/// Timeout for the leader's disk to store records that the followers have already committed.
const LOCAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of reads from this node's disk whose results have not been handed to their callers yet.
const READS_MAX: usize = 64;
/// Maximum number of those reads that belong to a backfill. Each keeps a core or the device busy, so more of them would
/// only delay writers. Prefetching keeps the device's queue filled.
const BACKFILLS_MAX: usize = 2;
/// A consumer that is further behind in an open segment is backfilling, like one that reads a sealed segment.
const BACKFILL_LAG_BYTES: u64 = 8 << 20;

/// Bounds the memory of reads on a node, until their callers account for the results.
pub struct ReadBudget {
    /// The memory budget for decompression.
    pub decoders: Decoders,
    reads: Semaphore,
    backfills: Semaphore,
}

impl Default for ReadBudget {
    fn default() -> Self {
        let (reads, backfills) = (Semaphore::new(READS_MAX), Semaphore::new(BACKFILLS_MAX));
        ReadBudget { decoders: Decoders::default(), reads, backfills }
    }
}

/// Consecutive records in the requested format.
#[derive(Debug, Default)]
pub struct Read {
    /// The offset after the last record. For an empty read, this is the requested offset, or a later one if only markers
    /// or lost, aborted or compacted records lie in between. The caller must then continue there.
    pub next_offset: Offset,
    /// Number of records. Kafka batches are returned whole, so the first may start before the requested offset, and
    /// their compacted offsets count too.
    pub count: u64,
    /// The encoded records. Only a zero-copy read leaves any of them in their files.
    pub chunks: Vec<RecordBytes>,
}

impl Read {
    /// Returns the offset of the first record, which is past the requested offset if the read skipped some.
    pub fn first_offset(&self) -> Offset {
        self.next_offset - self.count
    }

    /// Returns the total size of the chunks.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(RecordBytes::len).sum()
    }

    /// Returns the chunks of a read that copied its records.
    pub fn buffers(&self) -> impl Iterator<Item = &Bytes> {
        self.chunks.iter().map(|chunk| chunk.in_memory().expect("only replies to clients are read without copying"))
    }
}

/// The reason why a local read failed.
#[derive(Debug)]
pub enum ReadError {
    /// This node has no intact replica, or cannot tell whether the record exists. Another node must serve the read.
    Elsewhere {
        /// Number of the segment.
        number: u64,
        /// If true, any replica can serve the read. Otherwise only the leader can.
        sealed: bool,
        /// The error to return if no other node is available.
        rejection: BrokerError,
    },
    /// This node is the leader, and the offset is past its high watermark.
    PastTail(BrokerError),
    /// The records exceed the response size limit, and would have to be fetched from another node or decompressed.
    TooLarge {
        /// Size of the records.
        bytes: usize,
    },
    /// A read of values starts at a batch of a transaction. [`crate::log::read::committed`] must serve it.
    Transactional,
    /// The read was rejected, and trying another node would not help.
    Rejected(BrokerError),
}

impl From<ReadError> for BrokerError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Elsewhere { rejection, .. }
            | ReadError::PastTail(rejection)
            | ReadError::Rejected(rejection) => rejection,
            ReadError::TooLarge { bytes } => {
                BrokerError::new(ErrorKind::Overloaded, format!("not enough memory for a response of {bytes} bytes"))
            }
            ReadError::Transactional => BrokerError::new(ErrorKind::Internal, "the read reached a transaction"),
        }
    }
}

/// How a read accesses segment files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Fails instead of waiting for the device.
    Cached,
    Blocking,
    /// Blocks too, but leaves large batches in their files.
    ZeroCopy,
}

/// Reads from the local replicas. A small read from the page cache runs on the calling thread, and any other on the
/// blocking thread pool.
pub async fn read(budget: &ReadBudget, partition: &Arc<Partition>, limits: Limits) -> Result<Read, ReadError> {
    read_as(budget, partition, limits, Access::Blocking, false).await
}

/// Like [`read`], for a consumer. A backfill waits for its turn, which recovery and other nodes must never do. With
/// `zero_copy`, large batches that need no conversion stay in their files.
pub async fn read_for_consumer(
    budget: &ReadBudget,
    partition: &Arc<Partition>,
    limits: Limits,
    zero_copy: bool,
) -> Result<Read, ReadError> {
    read_as(budget, partition, limits, if zero_copy { Access::ZeroCopy } else { Access::Blocking }, true).await
}

async fn read_as(
    budget: &ReadBudget,
    partition: &Arc<Partition>,
    limits: Limits,
    access: Access,
    is_consumer: bool,
) -> Result<Read, ReadError> {
    let offset = limits.offset;
    wait_for_local_replica(partition, offset).await?;
    // Fast path: most consumers are at the high watermark, where there is nothing to read.
    let (entry, next_offset) = locate(&partition.chain(), offset)?;
    if entry.end_offset() == next_offset {
        return Ok(Read { next_offset, ..Read::default() });
    }
    // A request for many partitions must not monopolize its thread.
    tokio::task::coop::consume_budget().await;
    if let read @ (Ok(_) | Err(ReadError::Transactional)) =
        read_local(partition, limits, Access::Cached, &mut Decoder::default())
    {
        return read;
    }
    let lag_bytes = entry.segment.as_ref().map_or(0, |segment| segment.bytes_from(next_offset - entry.base_offset));
    let is_backfill = is_consumer && (entry.sealed_count.is_some() || lag_bytes > BACKFILL_LAG_BYTES);
    drop(entry);
    // The semaphores are never closed.
    let backfill = if is_backfill { budget.backfills.acquire().await.ok() } else { None };
    let mut slot = Some((backfill, budget.reads.acquire().await.ok()));
    let mut permit = DecoderPermit::default();
    loop {
        let partition = Arc::clone(partition);
        let work = move || (read_local(&partition, limits, access, permit.decoder()), permit);
        let attempt = exec::spawn_blocking(work).await;
        let read;
        (read, permit) = attempt
            .map_err(|_| ReadError::Rejected(BrokerError::new(ErrorKind::Internal, "the read was cancelled")))?;
        if read.is_ok() || !permit.needs_upgrade() {
            return read;
        }
        // A read that waits for a decoder holds no records; it reads them again. The decoders limit it from here on.
        drop(slot.take());
        budget.decoders.upgrade(&mut permit).await;
    }
}

/// Waits until the leader's replica has stored the committed records at `offset`. Followers can commit a record before
/// the leader has written it, and a consumer must not get an empty result for an acknowledged record.
async fn wait_for_local_replica(partition: &Partition, offset: Offset) -> Result<(), ReadError> {
    let Some((segment, committed)) = lagging(&partition.chain(), offset) else { return Ok(()) };
    let _ = tokio::time::timeout(LOCAL_WRITE_TIMEOUT, segment.readable(committed - 1)).await;
    if segment.readable_end() >= committed || lagging(&partition.chain(), offset).is_none() {
        return Ok(());
    }
    let text = "the record is committed but not yet on this node's disk; try again";
    let rejection = BrokerError::new(ErrorKind::NotReady, text);
    if partition.route() == Route::Here {
        return Err(ReadError::Rejected(rejection));
    }
    Err(ReadError::Elsewhere { number: segment.spec().uid.number, sealed: false, rejection })
}

/// Returns the open segment and its committed count if a read at `offset` must wait for the local replica. This applies
/// only while this node leads the partition or still owns its cursors.
fn lagging(chain: &Chain, offset: Offset) -> Option<(Segment, u64)> {
    let (last, offset) = chain.locate(offset)?;
    let leads = chain.route() == Route::Here || chain.cursors_here;
    let segment = last.segment.as_ref().filter(|_| last.sealed_count.is_none() && leads)?;
    let committed = segment.committed();
    let lacks = segment.readable_end() < committed && offset >= last.end_offset();
    (lacks && offset <= last.base_offset + committed).then(|| (segment.clone(), committed))
}

/// The start, size limits and format of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Offset of the first record.
    pub offset: Offset,
    pub max_records: u64,
    /// Soft limit in bytes. The first record is returned even if it is larger.
    pub max_bytes: usize,
    /// Hard limit in bytes for records fetched from another node, and for one record decompressed beyond `max_bytes`.
    pub reply_bytes_max: usize,
    /// The format in which the records are returned.
    #[serde(rename = "form")]
    pub format: RecordFormat,
}

impl Limits {
    /// Returns the limits with which the broker reads Kafka batches for its own use, and so without a hard limit.
    pub fn batches(offset: Offset, max_records: u64, max_bytes: usize) -> Self {
        Limits { offset, max_records, max_bytes, reply_bytes_max: usize::MAX, format: RecordFormat::Kafka }
    }
}

/// Reads about `max_bytes`, and at least one record if there is one. Corruption at the start offset is an error. Later
/// corruption or a gap ends the read early.
fn read_local(partition: &Partition, limits: Limits, access: Access, decoder: &mut Decoder) -> Result<Read, ReadError> {
    loop {
        let swaps = partition.swaps();
        let read = read_chain(partition, limits, access, decoder);
        // A file may have been deleted during the read, or its successor may span offsets that were read already.
        if !partition.has_swapped_since(swaps) {
            return read;
        }
    }
}

fn read_chain(partition: &Partition, limits: Limits, access: Access, decoder: &mut Decoder) -> Result<Read, ReadError> {
    let mut read = Read { next_offset: limits.offset, ..Read::default() };
    for _ in 0..SEGMENTS_MAX {
        if read.count >= limits.max_records {
            break;
        }
        let (entry, next_offset) = match locate(&partition.chain(), read.next_offset) {
            Ok(located) => located,
            Err(_) if read.count > 0 => break,
            Err(error) => return Err(error),
        };
        if read.count > 0 && next_offset != read.next_offset {
            break;
        }
        read.next_offset = next_offset;
        if entry.end_offset() == next_offset {
            break;
        }
        match read_segment(&entry, &mut read, limits, access, decoder) {
            Ok(()) => {}
            // The blocking read that follows gets further, or determines the cause.
            Err(error) if access == Access::Cached => return Err(error),
            Err(ReadError::Rejected(rejection)) if read.count == 0 => {
                let Offsets { log_start_offset, readable_end, .. } = partition.offsets();
                // Retention may have deleted the segment during the read.
                let gone = log_start_offset > next_offset;
                return Err(if gone {
                    ReadError::Rejected(BrokerError::out_of_range(log_start_offset, readable_end))
                } else {
                    redirect(&entry, rejection)
                });
            }
            Err(error) if read.count == 0 => return Err(error),
            Err(_) => break,
        }
        // Do not read the same segment twice: each read returns at least one record, even past the limit.
        let is_over =
            read.bytes() >= limits.max_bytes || entry.sealed_count.is_none() || entry.end_offset() > read.next_offset;
        // A read that has only skipped compacted offsets ends too, so that an error always concerns its first offset.
        if read.count == 0 || is_over {
            break;
        }
    }
    Ok(read)
}

/// Redirects the read to another node, whose replica may be intact.
fn redirect(entry: &SegmentEntry, rejection: BrokerError) -> ReadError {
    ReadError::Elsewhere { number: entry.number, sealed: entry.sealed_count.is_some(), rejection }
}

fn read_segment(
    entry: &SegmentEntry,
    read: &mut Read,
    limits: Limits,
    access: Access,
    decoder: &mut Decoder,
) -> Result<(), ReadError> {
    let from = read.next_offset - entry.base_offset;
    let number = entry.number;
    let corrupt = |text: String| ReadError::Rejected(BrokerError::new(ErrorKind::Corrupt, text));
    // A sealed replica can be incomplete after a crash. Repair fetches the rest or records the loss.
    let lacking = || {
        let text = format!("record {from} of segment {number} is missing here and is being repaired; try again");
        ReadError::Rejected(BrokerError::new(ErrorKind::NotReady, text))
    };
    let segment = entry.segment.as_ref().ok_or_else(|| corrupt(format!("segment {number} is not on this node")))?;
    let bytes_left = limits.max_bytes.saturating_sub(read.bytes());
    let records_left = limits.max_records - read.count;
    let copied = |batches: Vec<ReadBatch>| batches.into_iter().map(Into::into).collect();
    let batches = match access {
        Access::Cached => Ok(copied(segment.try_read(from, records_left, bytes_left).unwrap_or_default())),
        // `Fetch` must see the headers in a compacted segment, to omit the empty batches.
        Access::ZeroCopy if entry.rewrite == 0 => segment.read_zero_copy(from, records_left, bytes_left, limits.format),
        Access::Blocking | Access::ZeroCopy => segment.read(from, records_left, bytes_left).map(copied),
    };
    let batches = match batches {
        Err(StoreError::Io { error, .. }) if error.kind() == io::ErrorKind::NotFound => return Err(lacking()),
        batches => batches.map_err(|error| ReadError::Rejected(error.into()))?,
    };
    let Some(first) = batches.first() else { return Err(lacking()) };
    // Only the first batch of a read may exceed the byte limit.
    if read.count > 0 && first.records.len() > bytes_left {
        return Ok(());
    }
    let before = read.next_offset;
    for batch in batches {
        let expected = read.next_offset - entry.base_offset;
        if !(batch.base_index..batch.base_index + batch.count).contains(&expected) {
            // Consumers must never skip records silently.
            return Err(corrupt(format!("segment {number}: record {expected} is missing")));
        }
        if !read.add(batch, entry.base_offset, limits, decoder)? {
            break;
        }
    }
    assert!(read.next_offset > before || read.count > 0, "a read must make progress");
    Ok(())
}

impl Read {
    /// Adds a batch, converted to the requested format. Returns false if only part of it was added. `base_offset` is
    /// the segment's.
    fn add(
        &mut self,
        batch: ReadBatch<RecordBytes>,
        base_offset: Offset,
        limits: Limits,
        decoder: &mut Decoder,
    ) -> Result<bool, ReadError> {
        let start = base_offset + batch.base_index;
        let records = match (batch.form, limits.format) {
            (RecordFormat::Plain, RecordFormat::Kafka) => {
                Bytes::from(kafka::from_payloads(to_convert(&batch), batch.count, start, batch.time_ms)).into()
            }
            (RecordFormat::Kafka, RecordFormat::Plain) => {
                let bytes = to_convert(&batch);
                let ordinary = kafka::batches(bytes).take_while(|(header, _)| !header.is_transactional());
                let bytes = &bytes[..ordinary.map(|(header, _)| header.total_bytes).sum()];
                if bytes.is_empty() {
                    return if self.count == 0 { Err(ReadError::Transactional) } else { Ok(false) };
                }
                return self.add_payloads(bytes, start..start + batch.count, limits, decoder);
            }
            _ => batch.records,
        };
        self.count += batch.count;
        self.next_offset = start + batch.count;
        self.chunks.push(records);
        Ok(true)
    }

    /// Adds the record values of Kafka batches that begin at `offsets.start`. Returns false unless the read has
    /// reached `offsets.end`. A read stops before an offset that has no record.
    pub(crate) fn add_payloads(
        &mut self,
        batches: &[u8],
        offsets: Range<Offset>,
        limits: Limits,
        decoder: &mut Decoder,
    ) -> Result<bool, ReadError> {
        let (skip, max_bytes) = (self.next_offset - offsets.start, limits.max_bytes.saturating_sub(self.bytes()));
        if self.count > 0 && max_bytes == 0 {
            return Ok(false);
        }
        let reserved_bytes = if self.count == 0 { limits.reply_bytes_max } else { 0 };
        let limits = PayloadLimits { max_records: limits.max_records - self.count, max_bytes, reserved_bytes };
        let found = kafka::payloads(batches, skip, limits, decoder).map_err(|error| match error {
            PayloadError::TooLarge(bytes) => ReadError::TooLarge { bytes },
            PayloadError::Unreadable(error) => {
                let text = format!("failed to decompress record {}: {error}", self.next_offset);
                ReadError::Rejected(BrokerError::new(ErrorKind::Corrupt, text))
            }
        })?;
        if self.count > 0 && found.next - found.count > skip {
            return Ok(false);
        }
        self.count += found.count;
        self.next_offset = offsets.start + found.next;
        self.chunks.extend((found.count > 0).then(|| Bytes::from(found.list).into()));
        Ok(self.next_offset == offsets.end)
    }
}

fn to_convert(batch: &ReadBatch<RecordBytes>) -> &[u8] {
    batch.records.in_memory().expect("the store copies batches of another format")
}

/// Returns the local segment to read from, and the offset of its first record at or after `offset`.
fn locate(chain: &Chain, offset: Offset) -> Result<(SegmentEntry, Offset), ReadError> {
    let tail = chain.last().end_offset();
    let leads = chain.route() == Route::Here;
    let rejection = BrokerError::out_of_range(chain.log_start_offset, tail);
    // The log start offset only grows, so any node may reject an offset below it.
    let Some((entry, offset)) = chain.locate(offset) else { return Err(ReadError::Rejected(rejection)) };
    let sealed = entry.sealed_count.is_some();
    if entry.segment.is_none() {
        let rejection =
            BrokerError::new(ErrorKind::NotReady, "the nodes that hold the records are unavailable; try again");
        return Err(ReadError::Elsewhere { number: entry.number, sealed, rejection });
    }
    // Only the leader knows the end of the open segment.
    if !sealed && !leads && offset >= tail {
        return Err(ReadError::Elsewhere { number: entry.number, sealed, rejection });
    }
    if offset <= tail { Ok((entry.clone(), offset)) } else { Err(ReadError::PastTail(rejection)) }
}

/// Waits until a record is readable at `offset`, the current high watermark, or the chain changes.
pub async fn wait_past(partition: &Partition, offset: Offset) {
    let (segment, wanted, number) = {
        let chain = partition.chain();
        let last = chain.last();
        (last.segment.clone(), offset.since(last.base_offset), last.number)
    };
    let is_open = segment.is_some();
    let rolled = partition.wait_for(|chain| {
        let moved = chain.last().number != number
            || chain.last().segment.is_some() != is_open
            || chain.last().end_offset() > offset
            || !matches!(chain.route(), Route::Here | Route::Wait);
        moved.then_some(())
    });
    let stored = async {
        match segment {
            Some(segment) => {
                segment.readable(wanted).await;
                if segment.readable_end() <= wanted {
                    // The segment ended before this offset, so wait for the rollover.
                    std::future::pending::<()>().await;
                }
            }
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = rolled => {}
        () = stored => {}
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
