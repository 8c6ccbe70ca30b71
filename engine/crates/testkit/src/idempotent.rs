//! An idempotent Kafka producer. It retries each batch until it is acknowledged, and each must be stored only once.
//!
//! It tries random nodes instead of asking for the leader, so that nodes in every role get its batches.

use std::cell::RefCell;
use std::collections::BTreeMap;

use walrus_common::types::split_partition;

use crate::environment::Environment;
use crate::frames::{idempotent_batch, produce_to};
use crate::history::{History, Id, Outcome, Sent, encode};
use crate::route::{Route, Target};

/// Error codes that any fault may cause and that Kafka clients retry: `UNKNOWN_TOPIC_OR_PARTITION`,
/// `LEADER_NOT_AVAILABLE`, `NOT_LEADER_OR_FOLLOWER`, `REQUEST_TIMED_OUT` and `KAFKA_STORAGE_ERROR`.
const RETRIABLE_ERRORS: [i16; 5] = [3, 5, 6, 7, 56];
/// `OUT_OF_ORDER_SEQUENCE_NUMBER`. It is legitimate only after a data loss, or if clock drift exceeds its bound.
pub const OUT_OF_ORDER: i16 = 45;
/// The key under which that error is counted in a history.
pub const OUT_OF_ORDER_ERROR: &str = "(out-of-order sequence number)";

/// A producer with one batch in flight.
pub struct Producer<E: Environment> {
    environment: E,
    route: Route<E>,
    tolerated_errors: &'static [i16],
    next_id: Id,
    /// The next sequence number, by partition.
    sequences: BTreeMap<String, i32>,
}

impl<E: Environment> Producer<E> {
    /// Creates a producer that also retries after `tolerated_errors`.
    pub fn new(environment: E, producer: u32, tolerated_errors: &'static [i16]) -> Self {
        let route = Route::new(environment.clone(), Target::AnyNode);
        let next_id = Id { producer, sequence: 0 };
        Producer { environment, route, tolerated_errors, next_id, sequences: BTreeMap::new() }
    }

    /// Writes a batch of `count` records, records them in `history`, and returns their base offset. Returns `None` if
    /// the clients are stopped while the outcome is unknown.
    ///
    /// # Panics
    /// After an error that is neither retriable nor tolerated.
    pub async fn write(&mut self, partition: &str, count: u64, history: &RefCell<History>) -> Option<u64> {
        let first = self.next_id;
        self.next_id.sequence += count;
        let ids = (first.sequence..self.next_id.sequence).map(|sequence| Id { sequence, ..first });
        let values: Vec<Vec<u8>> = ids.clone().map(encode).collect();
        let sequence = self.sequences.entry(partition.to_owned()).or_default();
        let batch = idempotent_batch(&values, (first.producer.into(), 0, *sequence));
        *sequence += count as i32;
        let (topic, index) = split_partition(partition);
        let request = produce_to(topic, index as i32, batch, -1);

        let start = history.borrow().sent.len();
        let now = self.environment.now();
        // Idempotence preserves the order across reconnects, so the history shows only one connection.
        let unknown = |id| Sent { id, connection: 0, sent_at: now, completed_at: now, outcome: Outcome::Unknown };
        history.borrow_mut().sent.extend(ids.map(unknown));
        while !self.environment.is_stopped() {
            let response = self.route.send(&request, 7).await;
            if let Some(result) = response.as_ref().map(|it| &it.responses[0].partition_responses[0]) {
                let code = result.error_code;
                if code == 0 {
                    let base_offset = result.base_offset as u64;
                    for (offset, sent) in
                        (base_offset..base_offset + count).zip(&mut history.borrow_mut().sent[start..])
                    {
                        sent.completed_at = self.environment.now();
                        sent.outcome = Outcome::Acked(Some(offset));
                    }
                    return Some(base_offset);
                }
                let is_retried = RETRIABLE_ERRORS.contains(&code) || self.tolerated_errors.contains(&code);
                assert!(is_retried, "error {code} is fatal for a Kafka producer");
                if code == OUT_OF_ORDER {
                    *history.borrow_mut().errors.entry(OUT_OF_ORDER_ERROR.to_owned()).or_default() += 1;
                }
            }
            self.route.reroute();
            self.environment.pause(10, 50).await;
        }
        None
    }
}
