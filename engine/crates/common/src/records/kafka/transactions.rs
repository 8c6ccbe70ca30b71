//! Transactional batches, and the markers that end their transactions.
//!
//! A marker is a control batch with one record. Its key is a 16-bit version and the [`Decision`]. Its value is a 16-bit
//! version and a 32-bit coordinator epoch, which Walrus does not use.

use bytes::BufMut;
use serde::{Deserialize, Serialize};

use super::write::{begin_batch, end_batch};
use super::{CONTROL, Contents, HEADER_BYTES, Header, RecordBatch, TRANSACTIONAL, i16_at};
use crate::types::Offset;

/// A marker's record up to its decision: length, attributes, time delta, offset delta, key length and key version.
const BEFORE_DECISION: [u8; 7] = [32, 0, 0, 0, 8, 0, 0];
/// The rest of the record: value length, value and number of headers.
const AFTER_DECISION: [u8; 8] = [12, 0, 0, 0, 0, 0, 0, 0];
/// Size of the record of a marker.
pub const MARKER_RECORD_BYTES: usize = BEFORE_DECISION.len() + 2 + AFTER_DECISION.len();

/// One instance of a producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Producer {
    pub id: i64,
    /// A higher epoch fences the earlier instances.
    pub epoch: i16,
}

/// How a transaction ends. The discriminant is the type of the marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    Abort = 0,
    Commit = 1,
}

impl Decision {
    /// Reads the decision from the bytes that follow the header of a marker.
    pub fn of_marker(record: &[u8]) -> Self {
        let is_commit = record.strip_prefix(&BEFORE_DECISION).is_some_and(|rest| rest.starts_with(&[0, 1]));
        if is_commit { Decision::Commit } else { Decision::Abort }
    }
}

impl Header {
    /// Returns true if the batch belongs to a transaction, as data or as its marker.
    pub fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL != 0
    }

    /// Returns true if the batch is a marker.
    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL != 0
    }

    /// Returns the producer of the batch. Its id is negative if there is none.
    pub fn producer(&self) -> Producer {
        self.producer
    }
}

impl<'a> RecordBatch<'a> {
    /// Encodes a marker with the timestamp `time_ms` into `buffer`.
    pub fn marker(producer: Producer, decision: Decision, time_ms: u64, buffer: &'a mut Vec<u8>) -> Self {
        buffer.clear();
        buffer.reserve(HEADER_BYTES + MARKER_RECORD_BYTES);
        begin_batch(buffer, TRANSACTIONAL | CONTROL, 1, time_ms);
        let mut fields = &mut buffer[43..53];
        fields.put_i64(producer.id);
        fields.put_i16(producer.epoch);
        buffer.put_slice(&BEFORE_DECISION);
        buffer.put_i16(decision as i16);
        buffer.put_slice(&AFTER_DECISION);
        end_batch(buffer, Offset(0));
        let times = Header::read(buffer).expect("the batch was just encoded").times;
        RecordBatch { sequence: None, times, contents: Contents::EMPTY, bytes: buffer, count: 1 }
    }

    /// Returns true if the batch belongs to a transaction, as data or as its marker.
    pub fn is_transactional(&self) -> bool {
        i16_at(self.bytes, 21) & TRANSACTIONAL != 0
    }

    /// Returns true if the batch is a marker.
    pub fn is_control(&self) -> bool {
        i16_at(self.bytes, 21) & CONTROL != 0
    }
}

#[cfg(test)]
mod tests {
    use super::super::{entries, has_checksum};
    use super::*;

    #[test]
    fn a_marker_has_the_layout_that_kafka_gives_it() {
        let (producer, mut bytes) = (Producer { id: 1 << 62, epoch: 3 }, Vec::new());
        for decision in [Decision::Abort, Decision::Commit] {
            RecordBatch::marker(producer, decision, 7, &mut bytes);
            let header = Header::read(&bytes).unwrap();
            assert_eq!((header.attributes, header.producer(), header.sequence, header.span()), (48, producer, None, 1));
            let record = entries(&header, &bytes).unwrap().remove(0);
            assert_eq!((record.key, record.value), (Some(vec![0, 0, 0, decision as u8]), Some(vec![0; 6])));
            assert!(has_checksum(&bytes) && Decision::of_marker(&bytes[HEADER_BYTES..]) == decision);
        }
    }
}
