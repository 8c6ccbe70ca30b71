//! Gets consumers past the offsets that have no record: the holes of compaction, mirrors and restores, and gaps.
//!
//! ```text
//! log:       a  empty  b  empty  empty │ end
//! response:  a         b        marker │
//! ```
//!
//! *Invariant:* a response has no empty batch. If it leads to the end of the partition, the last offset holds a record
//! or a marker, unless the client [may take the marker for a record](MARKER_VERSION).
//!
//! Clients mishandle empty batches in various ways, and librdkafka advances its position only over records and
//! transaction markers. Every client can get past a marker, because in Kafka too, a partition with transactions ends
//! with one. This module alone establishes the invariant, so the code that writes the log may leave a hole anywhere.
//! See `docs/decisions/043-holes.md`.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use walrus_broker::Broker;
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{self, Decision, Header, Producer, RecordBatch};
use walrus_common::types::Offset;
use walrus_partitions::partition::Partition;
use walrus_partitions::read::{Isolation, ReadRequest, Reader};
use walrus_store::RecordBytes;

use super::read::{PartitionData, read_here};
use crate::kafka::leader_wait::LeaderWait;

/// Maximum number of further reads that look for a record behind a hole. The consumer continues after them.
const SKIPS_MAX: usize = 16;

/// The first version of `Fetch` whose known clients all hide markers. kafka-go's `Reader`, which sends version 10, passes
/// them on to the application, and so do several small clients. None of them reports its name.
pub(super) const MARKER_VERSION: i16 = 11;

/// What the last offset of a read holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LastOffset {
    /// A record or a marker.
    Filled,
    Hole,
    /// The last batch lacks some of its records, and its header does not say which.
    Unknown,
}

impl LastOffset {
    fn of(header: &Header) -> Self {
        if header.is_empty() {
            LastOffset::Hole
        } else if header.is_control() || header.visible_count() == header.span() {
            LastOffset::Filled
        } else {
            LastOffset::Unknown
        }
    }
}

/// Like [`read_here`], but establishes the invariant of this module.
pub(super) async fn read_past_holes(
    broker: &Broker,
    partition: &Arc<Partition>,
    request: ReadRequest,
    leader_wait: LeaderWait,
) -> PartitionData {
    let mut found = read_here(broker, partition, request, leader_wait).await;
    let mut last = found.omit_empty_batches();
    if last == LastOffset::Filled || request.max_records == 0 {
        return found;
    }

    // First try to skip the hole by reading on until there is a record. A marker is the last resort, because kafka-go
    // passes markers on to the application.
    let mut offset = request.offset;
    for _ in 0..SKIPS_MAX {
        let has_skipped = |next: &Offset| *next > offset && found.records.is_empty();
        let next = found.reached(request.isolation).filter(has_skipped);
        let Some(next) = next.filter(|_| found.is_truncated(request.isolation)) else { break };
        offset = next;
        found = Box::pin(read_here(broker, partition, ReadRequest { offset, ..request }, leader_wait)).await;
        last = found.omit_empty_batches();
    }

    let Some(end) = found.reached(request.isolation).filter(|end| *end > request.offset) else { return found };
    let last_offset = end - 1;
    // A response without records needs a marker even before the end of the partition. Otherwise the consumer would
    // fetch the same hole again. With tiered storage it might never get further, because the hole and the next record
    // may never be loaded from the bucket at the same time.
    let needs_marker = found.records.is_empty()
        || found.is_at_end(request.isolation)
            && match last {
                LastOffset::Filled => false,
                LastOffset::Hole => true,
                LastOffset::Unknown => Box::pin(is_hole(broker, partition, last_offset..end)).await,
            };

    if needs_marker {
        // If the hole is at the fetch offset itself, the batch in the response has only records that the consumer has
        // already passed, so send the marker alone. Sarama would advance by one offset for such a batch and by another
        // for the marker, and so skip the next record.
        if last_offset == request.offset {
            found.records.clear();
        }
        found.append_marker(last_offset);
    }
    found
}

/// Returns true if there is no record at `offsets`. Returns false if the read fails.
async fn is_hole(broker: &Broker, partition: &Arc<Partition>, offsets: Range<Offset>) -> bool {
    // Ask for plain values, so that the log decompresses the batch within the node's memory limits. With
    // `reply_bytes_max: 0`, the read fails if it finds a record, instead of copying it.
    let request = ReadRequest {
        format: RecordFormat::Plain,
        reply_bytes_max: 0,
        reader: Reader::Client,
        ..ReadRequest::batches(offsets.start, offsets.end - offsets.start, usize::MAX)
    };
    broker.log.read(partition, request).await.is_ok_and(|read| read.records.count == 0)
}

impl PartitionData {
    /// Returns the offset at which the next read would start, or `None` if this one has failed. It is capped at the end
    /// that the consumer may read, because skipping a gap can take a read beyond that.
    fn reached(&self, isolation: Isolation) -> Option<Offset> {
        let end = u64::try_from(self.offsets.end(isolation)).ok()?;
        self.next.as_ref().map(|(_, next)| Offset(end).min(*next))
    }

    fn is_at_end(&self, isolation: Isolation) -> bool {
        self.next.as_ref().is_some_and(|(_, next)| next.0 as i64 == self.offsets.end(isolation))
    }

    /// Counts the holes, and removes the empty batches.
    fn omit_empty_batches(&mut self) -> LastOffset {
        let mut last = LastOffset::Hole;
        let mut has_empty = false;
        for chunk in &self.records {
            // Only chunks in memory need to be inspected. Reads from compacted and mirrored segments are always copied
            // into memory, so a chunk that is still a range of a file has no holes.
            last = LastOffset::Filled;
            for (header, _) in chunk.in_memory().into_iter().flat_map(|bytes| kafka::batches(bytes)) {
                self.holes += header.span().saturating_sub(header.visible_count());
                has_empty |= header.is_empty();
                last = LastOffset::of(&header);
            }
        }

        if !has_empty {
            return last;
        }

        for chunk in std::mem::take(&mut self.records) {
            let RecordBytes::Memory(bytes) = chunk else {
                self.records.push(chunk);
                continue;
            };

            let mut start = 0;
            let mut end = 0;
            for (header, batch) in kafka::batches(&bytes) {
                if header.is_empty() {
                    if start < end {
                        self.records.push(bytes.slice(start..end).into());
                    }
                    start = end + batch.len();
                }
                end += batch.len();
            }
            if start < end {
                self.records.push(bytes.slice(start..end).into());
            }
        }
        last
    }

    /// Shortens the last batch if the added marker is at its last offset. franz-go rejects batches that overlap.
    pub(super) fn make_room_for_marker(&mut self) {
        let [.., RecordBytes::Memory(earlier), RecordBytes::Memory(marker)] = &mut self.records[..] else { return };
        let Some((last, batch)) = kafka::batches(earlier).last() else { return };
        let last_offset = last.base_offset + last.span() as i64 - 1;
        if Header::read(marker).is_none_or(|marker| marker.base_offset != last_offset) {
            return;
        }

        // The shorter batch goes with the marker, because reading the log again would not return it either.
        let mut added = kafka::without_last_offset(&last, batch);
        added.extend_from_slice(marker);
        let kept_bytes = earlier.len() - batch.len();
        earlier.truncate(kept_bytes);
        *marker = added.into();
        self.records.retain(|chunk| !chunk.is_empty());
    }

    /// Takes back a marker that stands for a hole at the end. The consumer then waits before the hole for the next record.
    pub(super) async fn omit_last_marker(&mut self, broker: &Broker, isolation: Isolation) {
        if !self.has_added_marker || !self.is_at_end(isolation) {
            return;
        }
        self.records.pop();
        self.has_added_marker = false;

        // The hole may be the tail of a batch whose records the consumer has passed. If it got that batch again, it
        // would never wait.
        if let (Some((partition, end)), Some(source)) = (&self.next, &self.source)
            && !self.records.is_empty()
            && is_hole(broker, partition, source.offset..*end).await
        {
            self.records.clear();
        }
    }

    /// Appends a marker that ends no transaction: it has no producer, and clients act only on abort markers.
    fn append_marker(&mut self, offset: Offset) {
        let no_producer = Producer { id: -1, epoch: -1 };
        let no_time = -1_i64 as u64;
        let mut marker = Vec::new();
        RecordBatch::marker(no_producer, Decision::Commit, no_time, &mut marker);
        // The checksum does not cover the base offset, which is the first field.
        marker[..size_of::<u64>()].copy_from_slice(&offset.0.to_be_bytes());
        self.records.push(Bytes::from(marker).into());
        self.has_added_marker = true;
    }
}
