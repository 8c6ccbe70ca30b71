//! The keys of the `compaction` workload, and the records that must survive it.
//!
//! A record is a key followed by an ordinary [record](super::record), which says where it belongs. The key is a
//! function of the sequence number, so the verifier can work out which record is the last one of each key.

use std::time::Duration;

use walrus_drivers::{Ack, DriverError, KEY_BYTES, Producer, Setup, Usage};

use super::acks::{self, Ranges};
use super::record::{self, Random};
use super::verify::AckedSet;

/// How often a key is written, on average.
pub const WRITES_PER_KEY: u64 = 10;

/// Assigns keys to the records of the only producer. The first `records` records draw theirs at random from a small
/// set. Later ones only close the last segment of those, and each has a key of its own.
#[derive(Debug, Clone, Copy)]
pub(super) struct Keys {
    records: u64,
}

impl Keys {
    /// Returns `None` unless the setup's topic is compacted.
    pub(super) fn of(setup: &Setup) -> Option<Keys> {
        let Usage::Compaction { records } = setup.usage else { return None };
        assert_eq!((setup.producers, setup.partition_names().len()), (1, 1), "one producer writes one partition");
        Some(Keys { records })
    }

    fn number(self, sequence: u64) -> u64 {
        if sequence < self.records { Random::new(sequence).next() % self.shared() } else { sequence }
    }

    /// Returns the number of keys that are overwritten.
    fn shared(self) -> u64 {
        self.records.div_ceil(WRITES_PER_KEY)
    }

    fn key(self, sequence: u64) -> [u8; KEY_BYTES] {
        u128::from(self.number(sequence)).to_be_bytes()
    }

    /// Returns the value of a stored record. With a wrong key it returns the whole record, which fails its checksum.
    pub(super) fn value(self, stored: &[u8]) -> &[u8] {
        let Some((key, value)) = stored.split_first_chunk() else { return stored };
        if record::peek(value).is_some_and(|header| self.key(header.sequence) == *key) { value } else { stored }
    }

    /// Narrows the acknowledged records to the last one of each key.
    pub(super) fn survivors(self, written: &AckedSet) -> AckedSet {
        let sequences = || written.acked.iter().flat_map(|&(start, end)| start..end);
        let mut last = vec![0; self.shared() as usize];
        for sequence in sequences().take_while(|sequence| *sequence < self.records) {
            last[self.number(sequence) as usize] = sequence;
        }
        let mut acked = Ranges::new();
        for sequence in sequences() {
            if sequence >= self.records || last[self.number(sequence) as usize] == sequence {
                acks::push(&mut acked, sequence, sequence + 1);
            }
        }
        AckedSet { acked, ..*written }
    }

    /// Makes `producer` put a key in front of each record.
    pub(super) fn prepend<'a>(self, producer: Box<dyn Producer + 'a>) -> Box<dyn Producer + 'a> {
        Box::new(KeyedProducer { keys: self, producer, buffer: Vec::new() })
    }
}

struct KeyedProducer<'a> {
    keys: Keys,
    producer: Box<dyn Producer + 'a>,
    buffer: Vec<u8>,
}

impl Producer for KeyedProducer<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        self.buffer.clear();
        self.buffer.extend_from_slice(&self.keys.key(sequence_number));
        self.buffer.extend_from_slice(record);
        self.producer.send(topic, sequence_number, &self.buffer)
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        self.producer.poll(wait, acks)
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        self.producer.flush()
    }
}
