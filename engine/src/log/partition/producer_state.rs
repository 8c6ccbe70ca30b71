//! What the leader of a partition remembers of producers that number their batches, so that one which comes again is not
//! stored twice.
//!
//! It is nothing of its own but what the log says: whoever begins to lead reads it there ([`crate::log::lifecycle::producer_replay`]), and
//! so does a leader of whose records a recovery has cut something off. A node that has led before reads on from where it stopped.
//! `tla/Producers.tla` specifies it.
//!
//! *Invariant:* a producer that sends its batches in order never gets a sequence error. A table can miss batches that
//! were deleted before it read them, and producers that were [evicted](crate::log::partition::producer_budget). It therefore accepts
//! any sequence number from an unknown producer and any later one after a deletion, and it reports a retry of a batch
//! that was deleted as a duplicate if it knows a later batch of that producer.
//!
//! The exception is a producer that is evicted between two batches in flight and then retries the first. It cannot be
//! distinguished from a new producer whose first batch was never stored, so success would acknowledge a lost batch.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::records::kafka::ProducerSequence;
use walrus_common::types::Offset;

use crate::error::{BrokerError, ErrorKind};

/// Batches that are recognised when they come again: as many as a producer may have in flight.
const BATCHES_MAX: usize = 5;
/// Maximum time between a batch and its retry. Kafka's producers stop retrying after two minutes by default.
pub const RETRY_WINDOW: Duration = Duration::from_mins(15);
/// Memory charged for one producer of one partition. Its entry, its share of the map and scratch space for eviction
/// take at most 192 bytes. The rest is for the fragmentation that eviction causes.
pub const PRODUCER_BYTES: usize = 320;
const _: () = assert!(size_of::<Producer>() + 80 <= 192);

/// The producers of a partition.
#[derive(Debug, Default)]
pub struct Producers {
    /// The last segment whose numbered batches are all noted here; `None`: nothing has been read yet.
    current: Option<u64>,
    /// Offset behind the last numbered batch.
    end: Offset,
    /// A tree of boxes, because its memory follows the number of entries in both directions.
    by_id: BTreeMap<i64, Box<Producer>>,
    /// The table is being read from the log, and has skipped deleted records.
    skipped_deleted: bool,
}

#[derive(Debug)]
struct Producer {
    epoch: i16,
    /// The first `len` are valid, in sequence order.
    batches: [Numbered; BATCHES_MAX],
    len: u8,
    /// Records were lost or deleted after the last batch, and may include batches of this producer.
    may_skip: bool,
    /// The batches before the first one were stored, but deleted, and may still be retried.
    is_truncated: bool,
    /// When its last batch was written; an estimate if the batch was read from the log.
    used: Instant,
}

#[derive(Debug, Clone, Copy, Default)]
struct Numbered {
    first: i32,
    last: i32,
    offset: Offset,
}

impl Producer {
    fn new(epoch: i16, is_truncated: bool, used: Instant) -> Self {
        Producer { epoch, batches: Default::default(), len: 0, may_skip: false, is_truncated, used }
    }

    fn batches(&self) -> &[Numbered] {
        &self.batches[..usize::from(self.len)]
    }

    fn push(&mut self, batch: Numbered) {
        // A leader that had missed a batch stores its retry again. The producer then continues from that batch.
        while self.batches().last().is_some_and(|last| !precedes(last.last, batch.first)) {
            self.len -= 1;
        }
        if usize::from(self.len) == BATCHES_MAX {
            self.batches.rotate_left(1);
            (self.len, self.is_truncated) = (self.len - 1, false);
        }
        self.batches[usize::from(self.len)] = batch;
        self.len += 1;
    }
}

/// Returns whether sequence number `a` comes before `b`. Sequence numbers wrap to zero after `i32::MAX`.
fn precedes(a: i32, b: i32) -> bool {
    (1..1 << 30).contains(&(b.wrapping_sub(a) & i32::MAX))
}

/// Where a batch belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// At the end: it is new.
    New,
    /// It has come before, and its first record got this offset.
    Known(Offset),
    /// It was stored at an unknown offset before this one.
    Before(Offset),
}

/// The segment that takes records, for somebody who remembers the one before.
#[derive(Debug, Clone, Copy)]
pub struct Opened {
    /// Its number.
    pub number: u64,
    /// Offset of its first record.
    pub base_offset: Offset,
    /// Records are missing before it.
    pub after_loss: bool,
}

impl Producers {
    /// Does this still hold, now that `open` takes records? Only if nothing that is remembered was cut off or lost.
    pub fn follow(&mut self, open: Opened) -> bool {
        if self.reaches(open) {
            self.current = Some(open.number);
        }
        self.current == Some(open.number)
    }

    /// Is this what the log says up to where segment `next` begins?
    pub fn reaches(&self, next: Opened) -> bool {
        let follows = self.current.is_some_and(|current| next.number == current + 1);
        follows && next.base_offset >= self.end && !next.after_loss
    }

    /// Marks the table as unusable until [`Producers::finish_reading`].
    pub fn begin_reading(&mut self) {
        self.current = None;
    }

    /// Marks the table as valid for segment `number`.
    pub fn finish_reading(&mut self, number: u64) {
        (self.current, self.skipped_deleted) = (Some(number), false);
    }

    /// Where the batch with this stamp belongs, or why it cannot be taken.
    pub fn place(&self, stamp: &ProducerSequence) -> Result<Place, BrokerError> {
        let gap = |due: i32| {
            let (id, first) = (stamp.producer_id, stamp.first);
            let text = format!("producer {id} sent number {first} where {due} was due");
            Err(BrokerError::new(ErrorKind::OutOfOrderSequence, text))
        };
        let Some(producer) = self.by_id.get(&stamp.producer_id) else { return Ok(Place::New) };
        if stamp.epoch < producer.epoch {
            return Err(BrokerError::new(
                ErrorKind::InvalidProducerEpoch,
                "a newer instance of this producer has written",
            ));
        }
        if stamp.epoch > producer.epoch {
            // The first batches of the newer instance may be among what was lost.
            return if stamp.first == 0 || producer.may_skip { Ok(Place::New) } else { gap(0) };
        }
        let batches = producer.batches();
        if let Some(known) = batches.iter().find(|known| (known.first, known.last) == (stamp.first, stamp.last)) {
            return Ok(Place::Known(known.offset));
        }
        let (oldest, newest) = (batches[0], batches[batches.len() - 1]);
        let due = newest.last.checked_add(1).unwrap_or(0);
        if stamp.first == due || producer.may_skip && precedes(due, stamp.first) {
            Ok(Place::New)
        } else if producer.is_truncated && precedes(stamp.last, oldest.first) {
            Ok(Place::Before(oldest.offset))
        } else {
            gap(due)
        }
    }

    /// Is it certain which number comes next from this instance of a producer?
    pub fn knows(&self, stamp: &ProducerSequence) -> bool {
        self.by_id.get(&stamp.producer_id).is_some_and(|known| known.epoch == stamp.epoch && !known.may_skip)
    }

    /// Records that a batch of `count` records is stored at `offset`. Returns true if this added a producer.
    pub fn note(&mut self, stamp: ProducerSequence, offset: Offset, count: u64, written: Instant) -> bool {
        let before = self.by_id.len();
        let new = || Producer::new(stamp.epoch, self.skipped_deleted && stamp.first != 0, written);
        let producer = self.by_id.entry(stamp.producer_id).or_insert_with(|| Box::new(new()));
        if producer.epoch != stamp.epoch || producer.may_skip && self.skipped_deleted {
            **producer = new();
        }
        producer.push(Numbered { first: stamp.first, last: stamp.last, offset });
        (producer.may_skip, producer.used) = (false, written);
        self.end = offset + count;
        self.by_id.len() > before
    }

    /// Records were lost here. What is left is recognised when it comes again, and what is missing is no producer's fault.
    pub fn note_loss(&mut self) {
        self.by_id.values_mut().for_each(|producer| producer.may_skip = true);
        // A lost batch must not be reported as a duplicate.
        self.skipped_deleted = false;
    }

    /// Records that reading the log has skipped records that retention or `DeleteRecords` removed.
    pub fn note_deletion(&mut self) {
        self.note_loss();
        self.skipped_deleted = true;
    }

    /// Returns the number of producers.
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the time of each producer's last batch.
    pub fn last_used(&self) -> impl Iterator<Item = Instant> {
        self.by_id.values().map(|producer| producer.used)
    }

    /// Removes the producers that have not written after `cutoff`.
    pub fn evict(&mut self, cutoff: Instant) {
        self.by_id.retain(|_, producer| producer.used > cutoff);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(epoch: i16, first: i32, last: i32) -> ProducerSequence {
        ProducerSequence { producer_id: 7, epoch, first, last }
    }

    fn kind(refused: Result<Place, BrokerError>) -> ErrorKind {
        refused.expect_err("it is refused").kind
    }

    #[test]
    fn a_batch_is_new_once_and_known_afterwards() {
        let mut producers = Producers::default();
        for number in 0..7 {
            let stamp = stamp(0, 10 * number, 10 * number + 9);
            assert_eq!(producers.place(&stamp), Ok(Place::New));
            producers.note(stamp, Offset(100 * number as u64), 10, Instant::now());
            assert_eq!(producers.place(&stamp), Ok(Place::Known(Offset(100 * number as u64))));
        }
        assert_eq!(kind(producers.place(&stamp(0, 80, 89))), ErrorKind::OutOfOrderSequence, "70 to 79 are missing");
        assert_eq!(
            kind(producers.place(&stamp(0, 0, 9))),
            ErrorKind::OutOfOrderSequence,
            "too old to be told where it lies"
        );
        assert_eq!(producers.place(&stamp(1, 0, 9)), Ok(Place::New), "a new instance begins anew");
        producers.note(stamp(1, 0, 9), Offset(900), 10, Instant::now());
        assert_eq!(kind(producers.place(&stamp(0, 70, 79))), ErrorKind::InvalidProducerEpoch);
        assert_eq!(
            producers.place(&ProducerSequence { producer_id: 8, ..stamp(3, 50, 59) }),
            Ok(Place::New),
            "nobody knows it"
        );
    }

    #[test]
    fn after_a_loss_a_producer_goes_on_wherever_it_is_and_what_is_left_is_known() {
        let mut producers = Producers::default();
        producers.note(stamp(0, 0, 9), Offset(0), 10, Instant::now());
        producers.note_loss();
        assert_eq!(
            producers.place(&stamp(0, 0, 9)),
            Ok(Place::Known(Offset(0))),
            "its answer was lost, and it was not"
        );
        assert_eq!(producers.place(&stamp(0, 30, 39)), Ok(Place::New), "10 to 29 were lost");
        assert_eq!(producers.place(&stamp(1, 30, 39)), Ok(Place::New), "so were all of its newer instance");
        producers.note(stamp(0, 30, 39), Offset(500), 10, Instant::now());
        assert_eq!(kind(producers.place(&stamp(0, 50, 59))), ErrorKind::OutOfOrderSequence, "40 to 49 are missing");
    }

    #[test]
    fn numbers_begin_again_after_the_largest() {
        let mut producers = Producers::default();
        producers.note(stamp(0, i32::MAX - 1, i32::MAX), Offset(0), 2, Instant::now());
        assert_eq!(producers.place(&stamp(0, 0, 0)), Ok(Place::New));
    }

    #[test]
    fn what_is_remembered_holds_for_the_next_segment_only_if_nothing_was_cut_off() {
        let learned = || {
            let mut producers = Producers::default();
            producers.finish_reading(4);
            producers.note(stamp(0, 0, 9), Offset(90), 10, Instant::now());
            producers
        };
        let opened = |number, base_offset, after_loss| Opened { number, base_offset: Offset(base_offset), after_loss };
        assert!(!Producers::default().follow(opened(1, 0, false)), "it has read nothing yet");
        assert!(learned().follow(opened(4, 50, false)) && learned().follow(opened(5, 100, false)));
        assert!(!learned().follow(opened(5, 90, false)), "the last batch was cut off");
        assert!(!learned().follow(opened(5, 1 << 31, true)), "it may be lost");
        assert!(!learned().follow(opened(6, 100, false)), "another node has led in between");
        let mut later = learned();
        assert!(
            !later.follow(opened(7, 200, false)) && later.reaches(opened(5, 100, false)),
            "only the rest is to be read"
        );
    }

    #[test]
    fn a_producer_may_skip_deleted_batches_across_the_largest_sequence_number() {
        let mut producers = Producers::default();
        producers.note(stamp(0, i32::MAX - 9, i32::MAX - 5), Offset(0), 5, Instant::now());
        producers.note_deletion();
        assert_eq!(producers.place(&stamp(0, 3, 3)), Ok(Place::New));
    }

    #[test]
    fn a_retry_of_a_skipped_batch_is_a_duplicate_if_it_was_deleted_but_not_if_it_was_lost() {
        let retry_after = |skip: fn(&mut Producers)| {
            let mut producers = Producers::default();
            producers.note(stamp(0, 0, 9), Offset(0), 10, Instant::now());
            skip(&mut producers);
            producers.note(stamp(0, 20, 29), Offset(20), 10, Instant::now());
            producers.finish_reading(2);
            producers.place(&stamp(0, 10, 19))
        };
        assert_eq!(retry_after(Producers::note_deletion), Ok(Place::Before(Offset(20))));
        assert_eq!(kind(retry_after(Producers::note_loss)), ErrorKind::OutOfOrderSequence);
    }

    /// Another leader had missed three batches, and stored the retry of the first one before it failed.
    #[test]
    fn a_producer_continues_from_a_batch_that_was_stored_twice() {
        let mut producers = Producers::default();
        for (offset, sequence) in (0..).zip([0, 1, 2, 0]) {
            producers.note(stamp(0, sequence, sequence), Offset(offset), 1, Instant::now());
        }
        assert_eq!(producers.place(&stamp(0, 0, 0)), Ok(Place::Known(Offset(3))));
        assert_eq!(producers.place(&stamp(0, 1, 1)), Ok(Place::New), "or sequence 3 would look like a gap");
    }
}
