//! One partition that a connection fetches, with the result of its last read.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::future::{AbortHandle, Abortable, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use walrus_partitions::partition::Partition;
use walrus_partitions::read::PartitionVersion;

use super::min_bytes::Unread;
use super::read::{PartitionData, PartitionOffsets, Position};
use crate::kafka::authorize::OwnedGuarded;
use crate::kafka::errors::Code;
use crate::kafka::wire::Uuid;

/// A topic as a request names it. Either the name is empty, or the id is zero.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Topic {
    pub(super) name: OwnedGuarded,
    pub(super) id: Uuid,
}

/// The place of an entry in its [`super::state::FetchState`]. It stays the same until the entry is removed.
pub(super) type Slot = usize;

/// A future that completes with the slot of an entry once its partition has changed.
type Wait = Pin<Box<dyn Future<Output = Slot> + Send + Sync>>;

/// The waits of a connection's entries. They stay registered with their partitions from one request to the next.
#[derive(Default)]
pub(super) struct Waits(FuturesUnordered<Abortable<Wait>>);

impl Waits {
    /// Waits for the next entry whose partition has changed.
    pub(super) async fn next(&mut self) -> Slot {
        while let Some(ended) = self.0.next().await {
            if let Ok(slot) = ended {
                return slot;
            }
        }
        std::future::pending().await
    }

    /// Like [`Waits::next`], but does not wait. Also frees the waits that were cancelled.
    pub(super) fn try_next(&mut self) -> Option<Slot> {
        self.next().now_or_never()
    }
}

/// The version of a partition that an entry has seen, and the wait for the next one.
struct Watch {
    version: PartitionVersion,
    wait: Option<AbortHandle>,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.wait.iter().for_each(AbortHandle::abort);
    }
}

#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct Entry {
    pub(super) topic: Arc<Topic>,
    pub index: i32,
    /// Entries are read in ascending order of rank. No two have the same.
    pub(super) rank: u64,
    /// True if the request has already named this partition. Such an entry lasts for one request. It registers no wait,
    /// because the first entry's wait already wakes the fetch, and each registration has to search the segment's list
    /// of waits.
    pub(super) is_duplicate: bool,
    position: Position,
    watch: Option<Watch>,
    /// The offsets from the last read, if it was at `position` and found no record. They remain valid for as long as
    /// the version in `watch` is current.
    idle: Option<PartitionOffsets>,
    /// The offsets in the last response that included this partition, or `None` if it had an error or a referral.
    reported: Option<PartitionOffsets>,
    /// Counts the bytes that the last read has not returned, if the request has a `min_bytes` above 1.
    pub(super) unread: Option<Box<Unread>>,
}

impl Entry {
    pub(super) fn new(topic: Arc<Topic>, index: i32, position: Position, rank: u64, is_duplicate: bool) -> Self {
        Entry { topic, index, rank, is_duplicate, position, watch: None, idle: None, reported: None, unread: None }
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    pub(super) fn move_to(&mut self, position: Position) {
        if self.position != position {
            self.position = position;
            self.idle = None;
            self.unread = None;
        }
    }

    /// Returns the partition that the last read has found.
    pub(super) fn partition(&self) -> Option<&Arc<Partition>> {
        self.watch.as_ref().map(|watch| watch.version.partition())
    }

    /// Returns true if a read would find no record, and the same offsets as the last one. The caller must check the
    /// leadership and the ACLs.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.idle.is_some() && self.watch.as_ref().is_some_and(|watch| watch.version.is_current())
    }

    /// Returns the answer for an entry that was not read because it was idle.
    pub(super) fn idle_offsets(&self) -> PartitionOffsets {
        self.idle.expect("an entry is read unless it is idle")
    }

    /// Drops all that was derived from the partition, so that it is looked up and read again.
    pub(super) fn invalidate(&mut self) {
        self.watch = None;
        self.idle = None;
        self.unread = None;
    }

    /// Makes `waits` return `slot` after the next change of the partition. Call this before reading the partition.
    /// Otherwise a change between the read and this call would go unnoticed.
    pub(super) fn watch(&mut self, partition: &Arc<Partition>, slot: Slot, waits: &Waits) {
        let is_watched =
            |watch: &Watch| Arc::ptr_eq(watch.version.partition(), partition) && watch.version.is_current();
        if self.watch.as_ref().is_some_and(is_watched) {
            return;
        }
        let version = PartitionVersion::of(partition);
        let wait = (!self.is_duplicate).then(|| {
            let wait: Wait = Box::pin(version.clone().outdated().map(move |()| slot));
            let (wait, handle) = abortable(wait);
            waits.0.push(wait);
            handle
        });
        self.watch = Some(Watch { version, wait });
        self.idle = None;
    }

    /// Records the result of a read that followed [`Entry::watch`]. If the read has reached the end without finding a
    /// record, the entry becomes idle, and later fetches reuse its offsets. That requires `had_capacity`: a read for a
    /// full response neither looks for records nor checks the fetch offset. A forwarded read is never reused.
    pub(super) fn record_read(&mut self, found: &PartitionData, had_capacity: bool) {
        let is_at_end =
            found.code == Code::None && found.records.is_empty() && !found.is_truncated(self.position.isolation);
        // Do not reuse a result whose last stable offset is unknown. It becomes known when the transaction indexes are
        // loaded, which does not change the partition's version, so the entry would keep reporting −1.
        let is_complete = had_capacity && found.offsets.last_stable_offset >= 0;
        self.idle = (is_at_end && is_complete && found.at_leader.is_none()).then_some(found.offsets);
        self.unread = None;
    }

    /// Records what the client is about to receive for this partition. Returns true if an incremental response must
    /// include it, which by KIP-227 is the case for records, an error, a referral or changed offsets.
    pub(super) fn report(&mut self, found: &PartitionData) -> bool {
        let offsets = found.is_served().then_some(found.offsets);
        let before = std::mem::replace(&mut self.reported, offsets);
        offsets.is_none() || offsets != before || !found.records.is_empty()
    }

    /// Notes that a full response has included [`Entry::idle_offsets`].
    pub(super) fn report_idle(&mut self) {
        self.reported = self.idle;
    }

    /// Ends a request in which the entry was read.
    pub(super) fn finish(&mut self) {
        if self.idle.is_none() {
            // Discard the count of unread bytes. It starts after the records in this response, so it would be too low
            // if the client fetched those records again.
            self.unread = None;
        }
    }
}
