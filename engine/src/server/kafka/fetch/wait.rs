//! The waits of a `Fetch`: for any record, and for `fetch.min.bytes`.
//!
//! A fetch that waits for `fetch.min.bytes` reads nothing meanwhile. It adds up the sizes that the open segments
//! report, so the cost of waiting does not grow with the amount of data that has accumulated.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::types::Offset;
use walrus_store::Segment;

use crate::broker::Broker;
use crate::log::partition::{LastSegment, Offsets, Partition, Route};
use crate::log::read::{Isolation, wait_readable};

/// Pause after an append that was not enough. Each check visits all partitions of the request.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Counts the bytes from an offset in the open segment of a partition that this node leads.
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
    pub(super) fn new(partition: Arc<Partition>, offset: Offset, max_bytes: usize) -> Option<Self> {
        let Offsets { log_start_offset, readable_end, .. } = partition.offsets();
        let LastSegment { opened, replica, .. } = partition.last_segment();
        let is_in_last = (opened.base_offset.max(log_start_offset)..=readable_end).contains(&offset);
        let segment = replica.filter(|_| is_in_last)?;
        // In this order, a concurrent write is counted twice rather than missed.
        let initial_written_bytes = segment.written_bytes();
        let initial_bytes = segment.bytes_from(offset - opened.base_offset);
        Some(Unread { partition, offset, max_bytes, segment, initial_bytes, initial_written_bytes })
    }

    /// Returns the high watermark and the unread bytes. Returns `None` if waiting longer is pointless: the partition's
    /// space is full, or its segment or leader has changed.
    fn measure(&self) -> Option<(Offset, usize)> {
        let end = self.partition.offsets().readable_end;
        let LastSegment { route, opened, replica } = self.partition.last_segment();
        let is_led = matches!(route, Route::Here | Route::Wait);
        if !is_led || replica.is_none() || opened.number != self.segment.spec().uid.number {
            return None;
        }
        if end == self.offset {
            return Some((end, 0));
        }
        let bytes = (self.initial_bytes + self.segment.written_bytes() - self.initial_written_bytes) as usize;
        (bytes < self.max_bytes).then_some((end, bytes))
    }
}

/// Waits until the partitions have `min_bytes` in total, or waiting longer is pointless. Also returns at the deadline,
/// when the broker stops, and when this node has no lease.
pub(super) async fn wait_for_bytes(broker: &Broker, partitions: Vec<Unread>, min_bytes: usize, deadline: Instant) {
    // Returns the offsets to wait at, or `None` if the wait is over.
    let check = || {
        let (mut ends, mut total_bytes) = (Vec::with_capacity(partitions.len()), 0);
        for unread in &partitions {
            let (end, bytes) = unread.measure()?;
            ends.push((Arc::clone(&unread.partition), end));
            total_bytes += bytes;
        }
        let may_wait =
            Instant::now() < deadline && !broker.context.shutdown.is_stopping() && broker.context.lease.is_valid();
        (may_wait && total_bytes < min_bytes && !ends.is_empty()).then_some(ends)
    };
    while let Some(ends) = check() {
        wait_for_data(broker, &ends, Isolation::ReadUncommitted, deadline).await;
        if check().is_none() {
            return;
        }
        tokio::time::sleep_until(deadline.min(Instant::now() + CHECK_INTERVAL)).await;
    }
}

/// Waits until a partition may have a record at its offset, the deadline passes or the broker stops.
pub(super) async fn wait_for_data(
    broker: &Broker,
    next: &[(Arc<Partition>, Offset)],
    isolation: Isolation,
    deadline: Instant,
) {
    let mut more: Vec<_> = next
        .iter()
        .map(|(partition, offset)| Box::pin(wait_readable(&broker.log, partition, *offset, isolation)))
        .collect();
    let any = poll_fn(|cx| {
        let is_any = more.iter_mut().any(|more| more.as_mut().poll(cx).is_ready());
        if is_any { Poll::Ready(()) } else { Poll::Pending }
    });
    tokio::select! {
        () = any => {}
        () = tokio::time::sleep_until(deadline) => {}
        () = broker.context.shutdown.stopping() => {}
    }
}
