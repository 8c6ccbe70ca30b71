//! The wait for `fetch.min.bytes`.
//!
//! A fetch that waits for `fetch.min.bytes` reads nothing meanwhile. It adds up the sizes that the open segments
//! report, so the cost of waiting does not grow with the amount of data that has accumulated.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::types::Offset;
use walrus_partitions::partition::transactions::try_last_stable_offset;
use walrus_partitions::partition::{LastSegment, Offsets, Partition, Route};
use walrus_partitions::read::{Isolation, Reader};
use walrus_store::Segment;

use super::Fetch;
use super::read::Position;
use super::state::Found;

/// Pause after an append that has not brought the total up to `fetch.min.bytes`. It limits how often the total is
/// computed, which visits every partition that has changed during the request.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Counts the bytes from an offset in the open segment of a partition that this node serves.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct Unread {
    partition: Arc<Partition>,
    offset: Offset,
    /// The partition's space in the response.
    max_bytes: usize,
    segment: Segment,
    /// An upper bound of the unread bytes when counting began.
    initial_bytes: u64,
    /// [`Segment::written_bytes`] at that time.
    initial_written_bytes: u64,
}

impl Unread {
    /// Starts counting. Returns `None` if `offset` is not in the open segment.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    fn new(partition: Arc<Partition>, offset: Offset, max_bytes: usize) -> Option<Self> {
        let Offsets { log_start_offset, readable_end, .. } = partition.offsets();
        let LastSegment { opened, replica, .. } = partition.last_segment();
        let is_in_last = (opened.base_offset.max(log_start_offset)..=readable_end).contains(&offset);
        let segment = replica.filter(|_| is_in_last)?;
        // Read `written_bytes` first. A write between the two calls is then counted twice, which only ends the wait
        // early. In the other order it would be missed, and the fetch could keep waiting although it has enough bytes.
        let initial_written_bytes = segment.written_bytes();
        let initial_bytes = segment.bytes_from(offset - opened.base_offset);
        Some(Unread { partition, offset, max_bytes, segment, initial_bytes, initial_written_bytes })
    }

    /// Returns the unread bytes, or `None` if the fetch should stop waiting and read. That is the case if the bytes
    /// fill the partition's space in the response, the records at `offset` have been deleted, the segment has rolled
    /// over, this node no longer serves the partition, or a last stable offset is needed but unknown.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    fn measure(&self, isolation: Isolation, reader: Reader) -> Option<usize> {
        let Offsets { log_start_offset, readable_end: mut end, .. } = self.partition.offsets();
        if self.offset < log_start_offset {
            return None;
        }
        if isolation == Isolation::ReadCommitted {
            end = end.min(try_last_stable_offset(&self.partition)?);
        }
        let LastSegment { route, opened, replica } = self.partition.last_segment();
        let is_served = match route {
            Route::Here | Route::Wait => true,
            Route::Node(_) => reader == Reader::NearbyConsumer,
            Route::Deleted => false,
        };
        if !is_served || replica.is_none() || opened.number != self.segment.spec().uid.number {
            return None;
        }
        if end <= self.offset {
            return Some(0);
        }
        let bytes = (self.initial_bytes + self.segment.written_bytes() - self.initial_written_bytes) as usize;
        (bytes < self.max_bytes).then_some(bytes)
    }
}

impl Fetch<'_> {
    /// Starts to count the bytes that follow the records in `found`.
    pub(super) fn count_behind(&mut self, found: &Found) {
        for (slot, found) in found {
            let entry = self.state.entry_mut(*slot);
            let max_bytes = entry.position().max_bytes.saturating_sub(found.bytes());
            let unread = found.next.clone().and_then(|(partition, offset)| Unread::new(partition, offset, max_bytes));
            entry.unread = unread.map(Box::new);
        }
    }

    /// Waits until the partitions have `bytes` unread bytes in total.
    ///
    /// The wait ends early at the deadline, when the broker stops, and when this node has no lease. It also ends as
    /// soon as one partition needs a read: its bytes fill its space in the response, its fetch offset is not in the
    /// open segment, its records have been deleted, this node no longer serves it, its lookup fails, or its last stable
    /// offset is needed but unknown.
    pub(super) async fn wait_for_bytes(&mut self, bytes: usize) {
        while self.lacks(bytes).await {
            self.state.wait(self.broker, self.deadline).await;
            if !self.lacks(bytes).await {
                return;
            }
            tokio::time::sleep_until(self.deadline.min(Instant::now() + CHECK_INTERVAL)).await;
        }
    }

    async fn lacks(&mut self, bytes: usize) -> bool {
        self.may_wait()
            && self.broker.context.lease.is_valid()
            && self.unread_bytes().await.is_some_and(|unread| unread < bytes)
    }

    /// Returns an upper bound of the unread bytes, or `None` if only a read can tell what the response should be.
    async fn unread_bytes(&mut self) -> Option<usize> {
        self.collect_changes();
        let mut total_bytes = 0;
        for slot in self.state.changed() {
            let entry = self.state.entry(slot);
            let Position { offset, max_bytes, isolation } = entry.position();
            let partition = match &entry.unread {
                Some(unread) => Arc::clone(&unread.partition),
                None => self.finder.partition(entry).await.ok()?,
            };
            self.state.watch(slot, &partition);
            let unread = &mut self.state.entry_mut(slot).unread;
            if unread.is_none() {
                *unread = Unread::new(partition, Offset(u64::try_from(offset).ok()?), max_bytes).map(Box::new);
            }
            total_bytes += unread.as_ref()?.measure(isolation, self.reader)?;
        }
        Some(total_bytes)
    }
}
