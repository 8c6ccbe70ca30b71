//! Verifies that every acknowledged record is stored unaltered, and that every stored record was sent. Duplicates and
//! records out of order are counted, and are an error if the producer promises to prevent them.
//!
//! A [`TopicVerifier`] reads one topic from its start. It keeps only each producer's next expected sequence and the
//! gaps below it, so its memory does not grow with the number of records.
//!
//! Retention may delete the start of a topic. Records missing there are excused only as far as the log start offset
//! accounts for them, and only while the topic still holds as many records as its retention demands.

use serde::{Deserialize, Serialize};
use walrus_drivers::Guarantees;

use crate::acks;
use crate::acks::Ranges;
use crate::assignment::{Assignment, Route};
use crate::record::{Checker, Header};

/// The records that one producer sent, and which of them were acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AckedSet {
    pub producer: u32,
    /// The sequence numbers `0..sent` were sent.
    pub sent: u64,
    /// Acknowledged sequence numbers as sorted, half-open ranges. [`Route`] maps them to partitions.
    pub acked: Ranges,
}

/// The result of reading records back. All counts except `bytes` are numbers of records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// Records read.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
    /// Acknowledged but not stored.
    pub missing: u64,
    /// Acknowledged, and rightly deleted by retention.
    #[serde(default)]
    pub expired: u64,
    /// Missing records that are followed by a stored record of the same producer and topic.
    #[serde(default)]
    pub holes: u64,
    /// Stored with a wrong checksum, so the contents or the topic changed.
    pub altered: u64,
    /// Acknowledged, but stored after a later one of the same producer and topic.
    pub reordered: u64,
    /// Never sent to this topic.
    pub never_sent: u64,
    /// Extra occurrences of records that are stored more than once.
    pub duplicates: u64,
    /// Stored though never acknowledged.
    pub unacked_stored: u64,
    /// Stored without the codec that the case names.
    #[serde(default)]
    pub without_codec: u64,
    /// Accepted by a worker of a share group, although the broker had confirmed that for another delivery.
    #[serde(default)]
    pub accepted_twice: u64,
}

impl Verification {
    /// Adds the findings of another topic.
    pub fn add(&mut self, other: &Verification) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.missing += other.missing;
        self.expired += other.expired;
        self.holes += other.holes;
        self.altered += other.altered;
        self.reordered += other.reordered;
        self.never_sent += other.never_sent;
        self.duplicates += other.duplicates;
        self.unacked_stored += other.unacked_stored;
        self.without_codec += other.without_codec;
        self.accepted_twice += other.accepted_twice;
    }

    /// Returns an error that lists the violations of `guarantees`.
    pub fn check(&self, guarantees: Guarantees) -> Result<(), String> {
        let promised = |is_promised: bool, count: u64| if is_promised { count } else { 0 };
        let faults = [
            (self.missing, "acknowledged records are missing"),
            (self.altered, "records are altered"),
            (promised(guarantees.is_ordered, self.reordered), "acknowledged records are out of order"),
            (promised(guarantees.is_idempotent, self.duplicates), "records of idempotent producers were stored twice"),
            (promised(guarantees.is_transactional, self.unacked_stored), "aborted records were read"),
            (self.never_sent, "stored records were never sent"),
            (self.accepted_twice, "records were accepted twice"),
        ];
        let phrases: Vec<String> =
            faults.iter().filter(|(n, _)| *n > 0).map(|(n, what)| format!("{n} {what}")).collect();
        if phrases.is_empty() { Ok(()) } else { Err(phrases.join(", ")) }
    }
}

/// Checks one topic against the acknowledged records of its producers.
#[derive(Debug)]
pub struct TopicVerifier {
    checker: Checker,
    streams: Vec<Stream>,
    found: Verification,
}

/// The records of one producer in one topic.
#[derive(Debug)]
struct Stream {
    acked_set: AckedSet,
    route: Route,
    slot: usize,
    /// The next expected sequence.
    next: u64,
    /// Sequences below `next` that were not seen.
    gaps: Ranges,
}

impl TopicVerifier {
    /// Creates a verifier for the topic with this index and name.
    pub fn new(assignment: &Assignment, topic: usize, name: &str, acked_sets: &[AckedSet]) -> TopicVerifier {
        let stream = |producer| {
            let acked_set = acked_sets.iter().find(|acked_set| acked_set.producer == producer)?.clone();
            let route = assignment.route(producer);
            Some(Stream { acked_set, slot: route.slot_of(topic), route, next: 0, gaps: Ranges::new() })
        };
        let streams = assignment.producers_of(topic).filter_map(stream).collect();
        TopicVerifier { checker: Checker::new(name), streams, found: Verification::default() }
    }

    /// Creates a verifier for a topic that is still being written. It accepts every sequence until [`Self::learn`].
    pub fn live(assignment: &Assignment, topic: usize, name: &str) -> TopicVerifier {
        let all = |producer| AckedSet { producer, sent: u64::MAX, acked: vec![(0, u64::MAX)] };
        TopicVerifier::new(assignment, topic, name, &assignment.producers_of(topic).map(all).collect::<Vec<_>>())
    }

    /// Tells a [`Self::live`] verifier what was sent and acknowledged.
    pub fn learn(&mut self, acked_sets: &[AckedSet]) {
        for stream in &mut self.streams {
            let own = acked_sets.iter().find(|acked_set| acked_set.producer == stream.acked_set.producer);
            let Some(acked_set) = own else { continue };
            stream.acked_set = acked_set.clone();
            let end = stream.route.count_before(stream.slot, acked_set.sent);
            let unseen: u64 = stream.gaps.iter().map(|&(from, to)| to.saturating_sub(from.max(end))).sum();
            self.found.never_sent += stream.next.saturating_sub(end) - unseen;
        }
    }

    /// Checks the next record of the topic. Returns its header and its number among all records of its producer, unless
    /// it is invalid or a duplicate.
    pub fn accept(&mut self, record: &[u8]) -> Option<(Header, u64)> {
        self.found.records += 1;
        self.found.bytes += record.len() as u64;
        let Some(header) = self.checker.open(record) else {
            self.found.altered += 1;
            return None;
        };
        let stream = self.streams.iter_mut().find(|s| s.acked_set.producer == header.producer);
        let numbered = stream.map(|stream| (stream.sequence_number(header.sequence), stream));
        let Some((number, stream)) = numbered.filter(|(number, stream)| *number < stream.acked_set.sent) else {
            self.found.never_sent += 1;
            return None;
        };

        let duplicates = self.found.duplicates;
        stream.accept(header.sequence, number, &mut self.found);
        (self.found.duplicates == duplicates).then_some((header, number))
    }

    /// Returns true once the last acknowledged record of every producer has been reached. Duplicates and unacknowledged
    /// records may still follow.
    pub fn is_complete(&self) -> bool {
        self.streams.iter().all(|stream| stream.next >= stream.end_acked())
    }

    /// Like [`Self::is_complete`], if retention may have deleted all records of some producers.
    pub fn is_complete_after_retention(&self) -> bool {
        self.found.records > 0
            && self.streams.iter().all(|stream| stream.next == 0 || stream.next >= stream.end_acked())
    }

    /// Returns the result. Call this after reaching the end of the topic.
    pub fn finish(mut self) -> Verification {
        for stream in &self.streams {
            let holes: u64 = stream.gaps.iter().map(|&(start, end)| stream.acked_between(start, end)).sum();
            self.found.holes += holes;
            self.found.missing += holes + stream.acked_between(stream.next, u64::MAX);
        }
        self.found
    }

    /// Like [`Self::finish`], for a topic that was read from `start_offset` and must keep `kept_min` records.
    pub fn finish_retained(self, start_offset: u64, kept_min: u64) -> Verification {
        let before_first = |stream: &Stream| match stream.gaps.first() {
            Some(&(0, first)) => stream.acked_between(0, first),
            _ if stream.next == 0 => stream.acked_between(0, u64::MAX),
            _ => 0,
        };
        let deleted: u64 = self.streams.iter().map(before_first).sum();
        let mut found = self.finish();
        found.expired = deleted.min(start_offset).min((found.records + deleted).saturating_sub(kept_min));
        found.missing -= found.expired;
        found.holes = found.holes.saturating_sub(found.expired);
        found
    }
}

impl Stream {
    fn sequence_number(&self, sequence: u64) -> u64 {
        self.route.number(self.slot, sequence)
    }

    fn is_acked(&self, sequence: u64) -> bool {
        acks::contains(&self.acked_set.acked, self.sequence_number(sequence))
    }

    /// Counts the acknowledged sequences in `start..end`.
    fn acked_between(&self, start: u64, end: u64) -> u64 {
        (start..end.min(self.end_acked())).filter(|&sequence| self.is_acked(sequence)).count() as u64
    }

    /// Returns the first sequence above all acknowledged ones.
    fn end_acked(&self) -> u64 {
        let end_sequence_number = self.acked_set.acked.last().map_or(0, |range| range.1);
        self.route.count_before(self.slot, end_sequence_number)
    }

    fn accept(&mut self, sequence: u64, number: u64, found: &mut Verification) {
        let is_acked = acks::contains(&self.acked_set.acked, number);
        if sequence >= self.next {
            if sequence > self.next {
                self.gaps.push((self.next, sequence));
            }
            self.next = sequence + 1;
            found.unacked_stored += u64::from(!is_acked);
            return;
        }
        if !self.fill_gap(sequence) {
            found.duplicates += 1;
        } else if is_acked {
            found.reordered += 1;
        } else {
            found.unacked_stored += 1;
        }
    }

    /// Removes `sequence` from the gaps. Returns false if no gap contains it.
    fn fill_gap(&mut self, sequence: u64) -> bool {
        let after = self.gaps.partition_point(|&(start, _)| start <= sequence);
        let Some(index) = after.checked_sub(1).filter(|&i| sequence < self.gaps[i].1) else {
            return false;
        };
        let (start, end) = self.gaps[index];
        let pieces = [(start, sequence), (sequence + 1, end)];
        self.gaps.splice(index..=index, pieces.into_iter().filter(|(start, end)| start < end));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Pool, RecordBytes};

    fn record(producer: u32, sequence: u64) -> Vec<u8> {
        let mut pool = Pool::new(producer, RecordBytes { min: 20, max: 60 });
        pool.record(sequence, Header { producer, sequence }, &mut Checker::new("t")).to_vec()
    }

    /// Verifies `stored` for a producer that sent 0..10, of which 0..8 were acknowledged.
    fn verify(stored: impl IntoIterator<Item = u64>) -> Verification {
        let acked_sets = [AckedSet { producer: 0, sent: 10, acked: vec![(0, 8)] }];
        let mut verifier = TopicVerifier::new(&Assignment::new(1, 1, 1, None), 0, "t", &acked_sets);
        for sequence in stored {
            verifier.accept(&record(0, sequence));
        }
        verifier.finish()
    }

    #[test]
    fn what_was_acked_and_nothing_else_passes() {
        let found = verify(0..8);
        assert_eq!(found.check(Guarantees::ORDERED), Ok(()));
        assert_eq!((found.records, found.unacked_stored, found.duplicates), (8, 0, 0));
    }

    #[test]
    fn unacked_and_duplicate_records_are_counted_but_pass() {
        let found = verify([0, 1, 2, 1, 2, 3, 4, 5, 6, 7, 9]);
        assert_eq!(found.check(Guarantees::ORDERED), Ok(()));
        assert_eq!((found.unacked_stored, found.duplicates), (1, 2));
    }

    #[test]
    fn missing_records_fail_in_the_middle_and_at_the_end() {
        let of = |found: Verification| (found.missing, found.holes);
        assert_eq!(of(verify([0, 1, 2, 4, 5, 6, 7])), (1, 1));
        assert_eq!(of(verify(0..7)), (1, 0));
        assert_eq!(of(verify([0, 3])), (6, 2));
        assert_eq!(verify([]).missing, 8);
        assert!(verify([]).check(Guarantees::ORDERED).is_err());
    }

    #[test]
    fn reordered_records_fail() {
        let found = verify([0, 2, 1, 3, 4, 5, 6, 7]);
        assert_eq!((found.reordered, found.missing), (1, 0));
        assert!(found.check(Guarantees::ORDERED).is_err());
    }

    #[test]
    fn altered_and_invented_records_fail() {
        let acked_sets = [AckedSet { producer: 0, sent: 10, acked: vec![(0, 1)] }];
        let mut verifier = TopicVerifier::new(&Assignment::new(1, 1, 1, None), 0, "t", &acked_sets);
        let mut altered = record(0, 0);
        altered[18] ^= 1;
        verifier.accept(&record(0, 0));
        verifier.accept(&altered);
        verifier.accept(&record(0, 10));
        verifier.accept(&record(7, 0));
        let found = verifier.finish();
        assert_eq!((found.altered, found.never_sent), (1, 2));
    }

    #[test]
    fn sequence_numbers_map_to_per_topic_sequences() {
        // Sequence numbers 0..5 over two topics become the per-topic sequences 0, 1, 2 and 0, 1.
        let two = Assignment::new(1, 2, 1, None);
        let acked_sets = [AckedSet { producer: 0, sent: 5, acked: vec![(0, 5)] }];
        let mut checker = Checker::new("t");
        for (topic, sequences) in [(0, 3), (1, 2)] {
            let mut verifier = TopicVerifier::new(&two, topic, "t", &acked_sets);
            let mut pool = Pool::new(0, RecordBytes { min: 20, max: 60 });
            for sequence in 0..sequences {
                assert!(!verifier.is_complete());
                let header = Header { producer: 0, sequence };
                verifier.accept(pool.record(sequence, header, &mut checker));
            }
            assert!(verifier.is_complete());
            assert_eq!(verifier.finish().check(Guarantees::ORDERED), Ok(()));
        }
    }
}
