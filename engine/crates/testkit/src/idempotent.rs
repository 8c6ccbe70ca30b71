//! The part of an idempotent Kafka producer that does no I/O, so that it runs on the real and the simulated network.
//!
//! The producer retries each batch until it is acknowledged, and each must be stored only once. Idempotence preserves
//! order across reconnects, so the history uses one connection id.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use kafka_protocol::messages::{ProduceResponse, ResponseHeader};
use kafka_protocol::protocol::{Decodable, HeaderVersion};
use walrus_common::types::split_partition;

use crate::frames::{frame, idempotent_batch, produce_to};
use crate::history::{History, Id, Nanos, Outcome, Sent, encode};

/// The version of the `Produce` requests.
const VERSION: i16 = 7;
/// Error codes that any fault may cause and that Kafka clients retry: `UNKNOWN_TOPIC_OR_PARTITION`,
/// `LEADER_NOT_AVAILABLE`, `NOT_LEADER_OR_FOLLOWER`, `REQUEST_TIMED_OUT` and `KAFKA_STORAGE_ERROR`.
pub const RETRIABLE_ERRORS: [i16; 5] = [3, 5, 6, 7, 56];

/// A batch that has not been acknowledged yet.
pub struct Batch {
    /// The frame to send in every attempt.
    pub request: Vec<u8>,
    /// The positions of its records in [`History::sent`].
    positions: Range<usize>,
}

impl Batch {
    /// Encodes `count` records with ids from `first` on, and adds them to `history` with an unknown outcome.
    pub fn begin(history: &mut History, topic: &str, first: Id, count: u64, base_sequence: i32, now: Nanos) -> Self {
        let ids = (first.sequence..first.sequence + count).map(|sequence| Id { sequence, ..first });
        let values: Vec<Vec<u8>> = ids.clone().map(encode).collect();
        let batch = idempotent_batch(&values, (i64::from(first.producer), 0, base_sequence));
        let (name, partition) = split_partition(topic);
        let request = frame(&produce_to(name, partition as i32, batch, -1), VERSION, 1);
        let start = history.sent.len();
        let unknown = |id| Sent { id, connection: 0, sent_at: now, completed_at: now, outcome: Outcome::Unknown };
        history.sent.extend(ids.map(unknown));
        Batch { request, positions: start..history.sent.len() }
    }

    /// Records in `history` that the batch was acknowledged at `base_offset`.
    pub fn acked(self, history: &mut History, base_offset: u64, now: Nanos) {
        for (offset, sent) in (base_offset..).zip(&mut history.sent[self.positions]) {
            (sent.completed_at, sent.outcome) = (now, Outcome::Acked(Some(offset)));
        }
    }
}

/// Returns the error code and the base offset in the response to a [`Batch`].
///
/// # Errors
/// Fails if `body` cannot be decoded. A rejected batch is not an error.
pub fn parse_response(mut body: Bytes) -> io::Result<(i16, i64)> {
    ResponseHeader::decode(&mut body, ProduceResponse::header_version(VERSION)).map_err(io::Error::other)?;
    let response = ProduceResponse::decode(&mut body, VERSION).map_err(io::Error::other)?;
    let partition = &response.responses[0].partition_responses[0];
    Ok((partition.error_code, partition.base_offset))
}
