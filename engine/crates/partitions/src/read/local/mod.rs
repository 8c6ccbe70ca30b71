//! Reads records by offset from local replicas, across segments and up to the high watermark.

mod convert;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::exec;
use walrus_common::records::kafka::Decoder;
use walrus_common::types::Offset;
use walrus_context::budget::turns;
use walrus_context::budget::turns::Queue;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::memory::decompression::DecoderPermit;
use walrus_store::{ReadBatch, Segment, StoreError};

use super::budget::ReadBudget;
use super::request::{ReadError, ReadRequest, Reader, Records};
use crate::partition::{Chain, Offsets, Partition, Route, SegmentEntry};

/// Maximum number of segments per read. Opening many small segments can take longer than filling a new one, and a read
/// that restarts after each rollover would then never finish.
const SEGMENTS_MAX: usize = 16;
/// Timeout for the leader's disk to store records that the followers have already committed.
const LOCAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// A consumer that is further behind in an open segment is backfilling, like one that reads a sealed segment.
const BACKFILL_LAG_BYTES: u64 = 8 << 20;

/// The reason why a source of records failed.
#[derive(Debug)]
pub(super) enum SourceError {
    /// This node has no intact replica, or cannot tell whether the record exists. Another node must serve the read.
    Elsewhere {
        /// The segment's number if it is sealed, so that any replica can serve the read. Otherwise only the leader can.
        sealed: Option<u64>,
        /// The error to return if no other node is available.
        rejection: BrokerError,
    },
    /// The offset is past this node's high watermark, and the chain shows this node as the leader. The chain may be
    /// outdated, so `Log::read` confirms the leadership before it reports the offset as out of range.
    PastEnd(BrokerError),
    /// A read of values starts at a batch of a transaction, whose outcome must be looked up.
    Transactional,
    TooLarge {
        bytes: usize,
    },
    Rejected(BrokerError),
}

impl SourceError {
    pub(super) fn not_leader() -> Self {
        SourceError::Elsewhere { sealed: None, rejection: BrokerError::no_leader() }
    }
}

impl From<SourceError> for ReadError {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Elsewhere { rejection, .. } => ReadError::NotHere(rejection),
            SourceError::PastEnd(rejection) | SourceError::Rejected(rejection) => ReadError::Rejected(rejection),
            SourceError::TooLarge { bytes } => ReadError::TooLarge { bytes },
            SourceError::Transactional => {
                ReadError::Rejected(BrokerError::new(ErrorKind::Internal, "the read reached a transaction"))
            }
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
pub(super) async fn read(
    budget: &ReadBudget,
    partition: &Arc<Partition>,
    request: ReadRequest,
) -> Result<Records, SourceError> {
    wait_for_local_replica(partition, request.offset).await?;
    // Fast path: most consumers are at the high watermark, where there is nothing to read.
    let (entry, next_offset) = locate(&partition.chain(), request.offset, request.reader)?;
    if entry.end_offset() == next_offset {
        return Ok(Records::none(next_offset));
    }
    // A request for many partitions must not monopolize its thread.
    tokio::task::coop::consume_budget().await;
    if let read @ (Ok(_) | Err(SourceError::Transactional)) =
        read_local(partition, request, Access::Cached, &mut Decoder::default())
    {
        return read;
    }
    let lag_bytes = entry.segment.as_ref().map_or(0, |segment| segment.bytes_from(next_offset - entry.base_offset));
    // Backfills share a small number of slots. Internal reads, such as those for other nodes, never count as backfills,
    // so that they do not queue behind consumers.
    let is_backfill =
        request.reader != Reader::Internal && (entry.sealed_count.is_some() || lag_bytes > BACKFILL_LAG_BYTES);

    // Refuse a batch that could not be sent before loading it, because that alone could exceed the node's memory.
    let limit_bytes =
        budget.reply_bytes_max.max(if request.reader == Reader::Internal { request.reply_bytes_max } else { 0 });
    let (segment, index) = (entry.segment.filter(|_| request.max_records > 0), next_offset - entry.base_offset);

    let access = if request.zero_copy { Access::ZeroCopy } else { Access::Blocking };
    let partition = Arc::clone(partition);
    let read =
        move |decoder: &mut Decoder| match segment.as_ref().and_then(|it| it.batch_bytes_above(index, limit_bytes)) {
            Some(bytes) => Err(SourceError::TooLarge { bytes }),
            None => read_local(&partition, request, access, decoder),
        };
    read_on_pool(budget, is_backfill, read).await
}

/// Runs a read on the blocking thread pool, once the budget allows it. Repeats it if it needs a larger decoder.
pub(super) async fn read_on_pool(
    budget: &ReadBudget,
    is_backfill: bool,
    read: impl Fn(&mut Decoder) -> Result<Records, SourceError> + Clone + Send + 'static,
) -> Result<Records, SourceError> {
    let turn = turns::take(Queue::LocalReads).await;
    let backfill = if is_backfill { budget.backfills.acquire().await.ok() } else { None };
    let mut slot = Some((turn, backfill, budget.local.acquire().await.ok()));
    let mut permit = DecoderPermit::default();
    loop {
        let attempt = read.clone();
        let work = move || (attempt(permit.decoder()), permit);
        let attempt = exec::spawn_blocking(work).await;
        let read;
        (read, permit) = attempt
            .map_err(|_| SourceError::Rejected(BrokerError::new(ErrorKind::Internal, "the read was cancelled")))?;
        if read.is_ok() || !permit.needs_upgrade() {
            return read;
        }
        // Free the read slots before waiting for a larger decoder, so that other reads can proceed. This read holds no
        // records while it waits, and the number of decoders limits its next attempt.
        drop(slot.take());
        budget.decoders.upgrade(&mut permit).await;
    }
}

/// Waits until the leader's replica has stored the committed records at `offset`. Followers can commit a record before
/// the leader has written it, and a consumer must not get an empty result for an acknowledged record.
async fn wait_for_local_replica(partition: &Partition, offset: Offset) -> Result<(), SourceError> {
    let Some((segment, committed)) = lagging(&partition.chain(), offset) else { return Ok(()) };
    let _ = tokio::time::timeout(LOCAL_WRITE_TIMEOUT, segment.readable(committed - 1)).await;
    if segment.readable_end() >= committed || lagging(&partition.chain(), offset).is_none() {
        return Ok(());
    }
    let text = "the record is committed but not yet on this node's disk; try again";
    let rejection = BrokerError::not_ready(text);
    if partition.route() == Route::Here {
        return Err(SourceError::Rejected(rejection));
    }
    Err(SourceError::Elsewhere { sealed: None, rejection })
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

/// Reads about `max_bytes`, and at least one record if there is one. Corruption at the start offset is an error. Later
/// corruption or a gap ends the read early.
fn read_local(
    partition: &Partition,
    request: ReadRequest,
    access: Access,
    decoder: &mut Decoder,
) -> Result<Records, SourceError> {
    loop {
        let swaps = partition.swaps();
        let read = read_chain(partition, request, access, decoder);
        // Start over if compaction has replaced a segment during the read. The old file may have been deleted under the
        // read, or the merged file may have returned offsets that the read already had.
        if !partition.has_swapped_since(swaps) {
            return read;
        }
    }
}

fn read_chain(
    partition: &Partition,
    request: ReadRequest,
    access: Access,
    decoder: &mut Decoder,
) -> Result<Records, SourceError> {
    let mut read = Records::none(request.offset);
    for _ in 0..SEGMENTS_MAX {
        if read.count >= request.max_records {
            break;
        }

        let (entry, next_offset) = match locate(&partition.chain(), read.next_offset, request.reader) {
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

        match read_segment(&entry, &mut read, request, access, decoder) {
            Ok(()) => {}
            // A read from the page cache fails whenever it would block. Return the error even if some records were
            // read: the caller then does a blocking read, which gets further or finds the real cause.
            Err(error) if access == Access::Cached => return Err(error),
            Err(SourceError::Rejected(rejection)) if read.count == 0 => {
                let Offsets { log_start_offset, readable_end, .. } = partition.offsets();
                // Retention may have deleted the segment during the read.
                let gone = log_start_offset > next_offset;
                return Err(if gone {
                    SourceError::Rejected(BrokerError::out_of_range(log_start_offset, readable_end))
                } else {
                    redirect(&entry, rejection)
                });
            }
            Err(error) if read.count == 0 => return Err(error),
            Err(_) => break,
        }

        // Continue only if this segment is sealed and was read to its end. A read of a segment always returns at least
        // one record, so reading the same segment again would exceed the byte limit.
        let is_over =
            read.bytes() >= request.max_bytes || entry.sealed_count.is_none() || entry.end_offset() > read.next_offset;
        // Also stop if the read has only skipped compacted offsets so far. If it went on and failed in the next
        // segment, the error would be attributed to the requested offset, and repair would examine the wrong segment.
        if read.count == 0 || is_over {
            break;
        }
    }
    Ok(read)
}

/// Redirects the read to another node, whose replica may be intact.
fn redirect(entry: &SegmentEntry, rejection: BrokerError) -> SourceError {
    SourceError::Elsewhere { sealed: entry.sealed_count.map(|_| entry.number), rejection }
}

fn read_segment(
    entry: &SegmentEntry,
    read: &mut Records,
    request: ReadRequest,
    access: Access,
    decoder: &mut Decoder,
) -> Result<(), SourceError> {
    let from = read.next_offset - entry.base_offset;
    let number = entry.number;
    let corrupt = |text: String| SourceError::Rejected(BrokerError::new(ErrorKind::Corrupt, text));
    // A sealed replica can be incomplete after a crash. Repair fetches the rest or records the loss.
    let lacking = || {
        let text = format!("record {from} of segment {number} is missing here and is being repaired; try again");
        SourceError::Rejected(BrokerError::not_ready(text))
    };

    let segment = entry.segment.as_ref().ok_or_else(|| corrupt(format!("segment {number} is not on this node")))?;
    let bytes_left = request.max_bytes.saturating_sub(read.bytes());
    let records_left = request.max_records - read.count;
    let copied = |batches: Vec<ReadBatch>| batches.into_iter().map(Into::into).collect();
    let batches = match access {
        Access::Cached => Ok(copied(segment.try_read(from, records_left, bytes_left).unwrap_or_default())),
        // Compacted and mirrored segments are always copied into memory. They can contain empty batches, which `Fetch`
        // must leave out, and for that it needs the batch headers.
        Access::ZeroCopy if entry.rewrite == 0 && !entry.mirrored => {
            segment.read_zero_copy(from, records_left, bytes_left, request.format)
        }
        Access::Blocking | Access::ZeroCopy => segment.read(from, records_left, bytes_left).map(copied),
    };

    let batches = match batches {
        Err(StoreError::Io { error, .. }) if error.kind() == io::ErrorKind::NotFound => return Err(lacking()),
        batches => batches.map_err(|error| SourceError::Rejected(error.into()))?,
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
        if !read.add(batch, entry.base_offset, request, decoder)? {
            break;
        }
    }

    assert!(read.next_offset > before || read.count > 0, "a read must make progress");
    Ok(())
}

/// Returns the local segment to read from, and the offset of its first record at or after `offset`.
fn locate(chain: &Chain, offset: Offset, reader: Reader) -> Result<(SegmentEntry, Offset), SourceError> {
    let end = chain.last().end_offset();
    let out_of_range = || BrokerError::out_of_range(chain.log_start_offset, end);
    if chain.evicted_record(offset).is_some() {
        return Err(SourceError::Rejected(BrokerError::not_ready("the records were just evicted")));
    }
    // The log start offset only grows, so any node may reject an offset below it.
    let Some((entry, offset)) = chain.locate(offset) else { return Err(SourceError::Rejected(out_of_range())) };
    if entry.segment.is_none() {
        let text = "the nodes that hold the records are unavailable; try again";
        return Err(redirect(entry, BrokerError::not_ready(text)));
    }
    // Only the leader can normally say that there are no more records, because a follower's replica may end before
    // records that are acknowledged. A consumer in the follower's rack may wait at the follower's end, but not if the
    // follower knows of committed records that it lacks. Those are overdue and may never arrive, so the consumer is
    // sent to the leader.
    let is_end_usable = || match chain.route() {
        Route::Here => true,
        Route::Node(_) => reader == Reader::NearbyConsumer && chain.offsets().high_watermark == end && offset == end,
        Route::Wait | Route::Deleted => false,
    };
    if offset > end && reader == Reader::NearbyConsumer && injected_bugs::is_on(Bug::FollowerRejectsOffset) {
        return Err(SourceError::Rejected(out_of_range()));
    }
    if offset >= end && !is_end_usable() {
        return Err(SourceError::not_leader());
    }
    if offset <= end { Ok((entry.clone(), offset)) } else { Err(SourceError::PastEnd(out_of_range())) }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
