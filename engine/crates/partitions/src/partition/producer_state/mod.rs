//! The state of idempotent producers, which a partition's leader uses to deduplicate retried batches.
//!
//! The state is derived from the log. A new leader rebuilds it
//! ([`crate::producer_replay`]), and so does a leader whose records were truncated by a recovery. A
//! returning leader continues from where it stopped. `tla/Producers.tla` specifies the protocol.
//!
//! *Invariant:* a producer that sends its batches in order never gets a sequence error. A table can be incomplete: it
//! lacks the batches that were deleted before it read them, and the producers that were
//! [evicted](super::producer_budget). It therefore accepts any sequence number from an unknown producer, and any later
//! sequence number after a deletion. If a producer retries a deleted batch and the table has a later batch of that
//! producer, it reports a duplicate. Only a table that lacks nothing requires a producer of transaction version 2 to
//! start at 0, as Kafka does.
//!
//! The leader [searches the log](crate::producer_search) for an old batch of an unknown producer before it accepts it.
//!
//! There is one exception. If a producer is evicted between two batches in flight and then retries the first, it gets a
//! sequence error. The table cannot distinguish it from a new producer whose first batch was never stored, and
//! reporting a duplicate to that producer would acknowledge a batch that is not in the log.
//!
//! Every reader of a topic can see its producer ids. A malicious user could write a batch with another producer's id
//! and next sequence number. The real producer's next batch would then be acknowledged as a duplicate, and never be
//! stored. To prevent that, the leader remembers which user wrote each producer's last batch. The log does not record
//! users, so a new leader learns this only from the producer's next batch.

mod forgotten;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::records::kafka::{self, BATCHES_IN_FLIGHT_MAX, ProducerSequence};
use walrus_common::types::{Offset, SegmentUid};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::ProducerFilter;

pub(crate) use self::forgotten::{Forgotten, Unsearched};
use super::Partition;
use super::name_hash::NameHash;

/// Number of batches remembered per producer.
const BATCHES_MAX: usize = BATCHES_IN_FLIGHT_MAX;
/// How far back a new leader reads the producers. Kafka's producers stop retrying after two minutes by default. A
/// later retry takes a [search](crate::producer_search).
pub const RETRY_WINDOW: Duration = Duration::from_mins(15);
/// How far a producer's clock may be ahead, if the retry of an evicted producer is to be recognized.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(1);
/// Memory charged for one producer of one partition. Its entry, its share of the map and scratch space for eviction
/// take at most 192 bytes. The rest is for the fragmentation that eviction causes.
pub(crate) const PRODUCER_BYTES: usize = 320;
const _: () = assert!(size_of::<Producer>() + 80 <= 192);

/// The producer table of one partition.
#[derive(Debug, Default)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) struct Producers {
    /// The last segment that the table covers, or `None` if it is not loaded.
    current: Option<u64>,
    /// The offset after the last idempotent batch.
    end: Offset,
    /// A B-tree of boxed entries, because its memory shrinks when producers are evicted. A hash map would keep its
    /// capacity.
    by_id: BTreeMap<i64, Box<Producer>>,
    /// The table is being read from the log, and has skipped deleted records.
    skipped_deleted: bool,
    /// The table may lack producers: it has skipped old, deleted or lost records, or has evicted some producers.
    is_partial: bool,
    /// The first offset of the segments that the replay could not read, and their producers. The table cannot decide
    /// the batches of those.
    unread: Option<Box<(Offset, ProducerFilter)>>,
    forgotten: Option<Box<Forgotten>>,
}

#[derive(Debug)]
struct Producer {
    epoch: i16,
    /// The first `len` are valid, in sequence order.
    batches: [StoredBatch; BATCHES_MAX],
    len: u8,
    /// Records were lost or deleted after the last batch, and may include batches of this producer.
    may_skip: bool,
    /// The producer's batches before `batches[0]` were stored and then deleted. A retry of one of them is a duplicate.
    is_truncated: bool,
    /// When its last batch was written; an estimate if the batch was read from the log.
    used: Instant,
    /// Who wrote its last batch. Unknown in open mode, and if the batch was read from the log.
    user: Option<NameHash>,
}

#[derive(Debug, Clone, Copy, Default)]
struct StoredBatch {
    first: i32,
    last: i32,
    offset: Offset,
}

impl Producer {
    fn new(epoch: i16, is_truncated: bool, used: Instant) -> Self {
        Producer { epoch, batches: Default::default(), len: 0, may_skip: false, is_truncated, used, user: None }
    }

    fn batches(&self) -> &[StoredBatch] {
        &self.batches[..usize::from(self.len)]
    }

    fn push(&mut self, batch: StoredBatch) {
        // The new batch can repeat earlier sequence numbers, if a leader that did not know the original stored its
        // retry. The producer continues from the retry, so drop the remembered batches that do not precede it.
        while self.batches().last().is_some_and(|last| !precedes(last.last, batch.first)) {
            self.len -= 1;
        }
        if usize::from(self.len) == BATCHES_MAX {
            self.batches.rotate_left(1);
            self.len -= 1;
            self.is_truncated = false;
        }
        self.batches[usize::from(self.len)] = batch;
        self.len += 1;
    }
}

/// Returns whether sequence number `a` comes before `b`. Sequence numbers wrap to zero after `i32::MAX`.
fn precedes(a: i32, b: i32) -> bool {
    (1..1 << 30).contains(&(b.wrapping_sub(a) & i32::MAX))
}

fn out_of_order(sequence: &ProducerSequence, due: i32) -> BrokerError {
    let ProducerSequence { producer_id, first, .. } = sequence;
    let text = format!("producer {producer_id} sent sequence number {first}, but {due} was expected");
    BrokerError::new(ErrorKind::OutOfOrderSequence, text)
}

/// Classifies a batch that is known to be its producer's first in the partition, and fails if it has overtaken another.
pub(crate) fn classify_first(sequence: &ProducerSequence) -> Result<BatchStatus, BrokerError> {
    if sequence.first == 0 { Ok(BatchStatus::New) } else { Err(out_of_order(sequence, 0)) }
}

/// How an incoming batch relates to the batches already in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) enum BatchStatus {
    /// The batch is new and must be appended.
    New,
    /// The batch duplicates the one at this offset.
    Duplicate(Offset),
    /// The batch duplicates one at an unknown offset before this one.
    DuplicateBefore(Offset),
}

/// The start of a segment. State derived from the previous segment is checked against it before it is reused.
#[derive(Debug, Clone, Copy)]
pub struct Opened {
    pub number: u64,
    /// Offset of the segment's first record.
    pub base_offset: Offset,
    /// Lost records left a gap before the segment.
    pub after_loss: bool,
}

impl Producers {
    /// Returns true if the table is valid for the open segment `open`. It carries over from the previous segment only
    /// if none of its batches were truncated or lost.
    pub(crate) fn follow(&mut self, open: Opened) -> bool {
        if self.reaches(open) {
            self.current = Some(open.number);
        }
        self.current == Some(open.number)
    }

    /// Returns true if the table matches the log up to the start of segment `next`.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn reaches(&self, next: Opened) -> bool {
        self.ends_at(next) && self.unread.is_none()
    }

    /// Like [`Producers::reaches`], apart from the segments that the replay has skipped.
    fn ends_at(&self, next: Opened) -> bool {
        let follows = self.current.is_some_and(|current| next.number == current + 1);
        follows && next.base_offset >= self.end && !next.after_loss
    }

    /// Forgets the producers of the skipped segments, and returns true if there are such segments. The other producers
    /// stay: their batches may have been deleted since, and the next replay would not find them again.
    fn forget_unread(&mut self) -> bool {
        let Some(unread) = self.unread.take() else { return false };
        self.is_partial = true;
        self.by_id.retain(|&producer_id, producer| {
            !unread.1.may_contain(&ProducerSequence { producer_id, epoch: producer.epoch, first: 0, last: 0 })
        });
        true
    }

    /// Records that the replay has skipped an unavailable segment with these `producers`, from `offset` on.
    pub(crate) fn record_unread(&mut self, offset: Offset, producers: &ProducerFilter) {
        if producers.size() > 0 {
            self.unread.get_or_insert_with(|| Box::new((offset, ProducerFilter::default()))).1.merge(producers);
        }
    }

    /// Returns the first offset that the replay has skipped.
    pub(crate) fn first_unread(&self) -> Option<Offset> {
        self.unread.as_ref().map(|unread| unread.0)
    }

    /// Returns true if the batch's producer may have written to a segment that the replay has skipped.
    pub(crate) fn may_lack(&self, sequence: &ProducerSequence) -> bool {
        self.unread.as_ref().is_some_and(|unread| unread.1.may_contain(sequence))
    }

    /// Marks the table as unusable until [`Producers::finish_reading`].
    pub(crate) fn begin_reading(&mut self) {
        self.current = None;
        if let Some(forgotten) = &mut self.forgotten {
            forgotten.results.clear();
        }
    }

    /// Marks the table as valid for segment `number`.
    pub(crate) fn finish_reading(&mut self, number: u64) {
        self.current = Some(number);
        self.skipped_deleted = false;
    }

    /// Classifies a batch as new or duplicate. Fails on a sequence gap or an outdated producer epoch.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn classify(&self, sequence: &ProducerSequence) -> Result<BatchStatus, BrokerError> {
        let gap = |due| Err(out_of_order(sequence, due));
        let Some(producer) = self.by_id.get(&sequence.producer_id) else { return Ok(BatchStatus::New) };
        if sequence.epoch < producer.epoch {
            return Err(BrokerError::new(ErrorKind::InvalidProducerEpoch, "the producer was fenced by a newer epoch"));
        }
        if sequence.epoch > producer.epoch {
            // The first batches of the new epoch may have been lost.
            return if sequence.first == 0 || producer.may_skip { Ok(BatchStatus::New) } else { gap(0) };
        }

        let batches = producer.batches();
        if let Some(known) = batches.iter().find(|known| (known.first, known.last) == (sequence.first, sequence.last)) {
            return Ok(BatchStatus::Duplicate(known.offset));
        }

        let oldest = batches[0];
        let newest = batches[batches.len() - 1];
        let due = newest.last.checked_add(1).unwrap_or(0);
        if sequence.first == due || producer.may_skip && precedes(due, sequence.first) {
            Ok(BatchStatus::New)
        } else if producer.is_truncated && precedes(sequence.last, oldest.first) {
            Ok(BatchStatus::DuplicateBefore(oldest.offset))
        } else {
            gap(due)
        }
    }

    /// Returns true if it is certain that the partition has never stored a batch of this producer.
    pub(crate) fn has_never_seen(&self, producer_id: i64) -> bool {
        !self.is_partial && !self.by_id.contains_key(&producer_id)
    }

    /// Records that the table will not get the batches of some records.
    pub(crate) fn record_omission(&mut self) {
        self.is_partial = true;
    }

    /// Returns true if the next sequence number of this producer and epoch is known exactly.
    pub(crate) fn knows(&self, sequence: &ProducerSequence) -> bool {
        self.by_id.get(&sequence.producer_id).is_some_and(|known| known.epoch == sequence.epoch && !known.may_skip)
    }

    /// Records that a batch of `count` records is stored at `offset`. Returns true if this added a producer.
    pub(crate) fn record(&mut self, sequence: ProducerSequence, offset: Offset, count: u64, written: Instant) -> bool {
        let before = self.by_id.len();
        let new = || Producer::new(sequence.epoch, self.skipped_deleted && sequence.first != 0, written);
        let producer = self.by_id.entry(sequence.producer_id).or_insert_with(|| Box::new(new()));
        if producer.epoch != sequence.epoch || producer.may_skip && self.skipped_deleted {
            **producer = new();
        }
        producer.push(StoredBatch { first: sequence.first, last: sequence.last, offset });
        producer.may_skip = false;
        producer.used = written;
        producer.user = None;
        self.end = offset + count;
        self.by_id.len() > before
    }

    /// Returns true if the last batch with this producer id is known to come from a user other than `user`.
    pub(crate) fn is_foreign(&self, producer_id: i64, user: Option<NameHash>) -> bool {
        user.is_some_and(|user| self.by_id.get(&producer_id).and_then(|known| known.user).is_some_and(|it| it != user))
    }

    /// Like [`Producers::record`], for a batch that `user` has just written. Forgets the batches of any other user.
    pub(crate) fn record_from(
        &mut self,
        user: Option<NameHash>,
        sequence: ProducerSequence,
        offset: Offset,
        count: u64,
    ) -> bool {
        if self.is_foreign(sequence.producer_id, user) {
            self.by_id.remove(&sequence.producer_id);
        }
        let is_added = self.record(sequence, offset, count, Instant::now());
        if user.is_some() {
            self.by_id.get_mut(&sequence.producer_id).expect("the batch was just recorded").user = user;
        }
        is_added
    }

    /// Records a gap in the log. Retries of the remaining batches are still detected, and producers may skip the
    /// missing sequence numbers.
    pub(crate) fn record_loss(&mut self) {
        self.is_partial = true;
        self.by_id.values_mut().for_each(|producer| producer.may_skip = true);
        // Unlike deleted batches, lost ones did not stay in the log. Clear the flag, or a retry of a lost batch would
        // be acknowledged as a duplicate.
        self.skipped_deleted = false;
    }

    /// Records that reading the log has skipped records that retention or `DeleteRecords` removed.
    pub(crate) fn record_deletion(&mut self) {
        self.record_loss();
        self.skipped_deleted = true;
    }

    /// Returns the number of producers.
    pub(crate) fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the user and the time of each producer's last batch.
    pub(crate) fn last_used(&self) -> impl Iterator<Item = (Option<NameHash>, Instant)> {
        self.by_id.values().map(|producer| (producer.user, producer.used))
    }

    /// Returns each producer with the last sequence number and the time of its last batch.
    pub(crate) fn last_batches(&self) -> impl Iterator<Item = (kafka::Producer, i32, Instant)> {
        self.by_id.iter().filter_map(|(&id, producer)| {
            Some((kafka::Producer { id, epoch: producer.epoch }, producer.batches().last()?.last, producer.used))
        })
    }

    /// Returns the remembered batches of the producers that have written within `idle_max`.
    pub(crate) fn batches(&self, idle_max: Duration) -> impl Iterator<Item = (Offset, ProducerSequence)> {
        let now = Instant::now();
        let active = self.by_id.iter().filter(move |(_, producer)| now.duration_since(producer.used) <= idle_max);
        active.flat_map(|(&producer_id, producer)| {
            producer.batches().iter().map(move |&StoredBatch { first, last, offset }| {
                (offset, ProducerSequence { producer_id, epoch: producer.epoch, first, last })
            })
        })
    }

    /// Removes the producers that have not written after the cutoff of their user, if it has one.
    pub(crate) fn evict(&mut self, cutoffs: &BTreeMap<Option<NameHash>, Instant>) {
        self.is_partial = true;
        let mut last_evicted = None;
        self.by_id.retain(|_, producer| {
            let is_kept = cutoffs.get(&producer.user).is_none_or(|cutoff| producer.used > *cutoff);
            if !is_kept {
                last_evicted = last_evicted.max(Some(producer.used));
            }
            is_kept
        });

        if let Some(used) = last_evicted {
            self.forget_until(now_ms() as i64 + CLOCK_SKEW_MAX.as_millis() as i64 - used.elapsed().as_millis() as i64);
        }
    }
}

impl Partition {
    /// Prepares the producer table for reading the log, and returns the offset at which to continue. Clears the table
    /// and returns `None` if it ends before `recent` or a compacted segment, or if records that it covers were
    /// truncated or lost. Also returns `None` if the last replay skipped a segment.
    pub(crate) fn resume_producers(&self, recent: Offset) -> Option<Offset> {
        let mut producers = self.producers();
        let chain = self.chain();
        let next = (0..chain.segments.len()).map(|index| chain.opened_at(index)).find(|next| producers.ends_at(*next));
        // Resume only at a segment that compaction has not rewritten. Otherwise it may have removed later batches of a
        // producer that the table knows, and the table would keep an outdated sequence number. Checking this segment is
        // enough: compaction works from the oldest segment on, so the later ones are unchanged too.
        let original = |next: &Opened| SegmentUid { partition_id: self.id, number: next.number };
        let next = next.filter(|next| chain.entry(original(next)).is_some());
        drop(chain);
        let offset = next.map(|next| next.base_offset).filter(|offset| *offset >= recent);
        if offset.is_none() {
            *producers = Producers::default();
        }
        producers.begin_reading();
        offset.filter(|_| !producers.forget_unread())
    }
}

#[cfg(test)]
mod tests;
