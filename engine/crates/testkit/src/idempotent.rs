//! An idempotent Kafka producer. It retries each batch until it is acknowledged, and each must be stored only once.
//!
//! It tries random nodes instead of asking for the leader, so that nodes in every role get its batches.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::future::join;
use kafka_protocol::messages::{ProduceRequest, ProduceResponse};
use walrus_common::types::split_partition;

use crate::environment::Environment;
use crate::frames::{idempotent_batch, produce_to};
use crate::history::{History, Id, Nanos, Outcome, Sent, encode};
use crate::route::{Route, Target};

/// Error codes that any fault may cause and that Kafka clients retry: `UNKNOWN_TOPIC_OR_PARTITION`,
/// `LEADER_NOT_AVAILABLE`, `NOT_LEADER_OR_FOLLOWER`, `REQUEST_TIMED_OUT` and `KAFKA_STORAGE_ERROR`.
const RETRIABLE_ERRORS: [i16; 5] = [3, 5, 6, 7, 56];
/// `OUT_OF_ORDER_SEQUENCE_NUMBER`. It is legitimate only after a data loss, or if clock drift exceeds its bound.
pub const OUT_OF_ORDER: i16 = 45;
/// The key under which that error is counted in a history.
pub const OUT_OF_ORDER_ERROR: &str = "(out-of-order sequence number)";

const VERSION: i16 = 7;
/// A leader waits for a batch's predecessor for longer than this.
const PREDECESSOR_NANOS: Nanos = 500_000_000;

/// A batch that has its sequence numbers.
struct Batch<'a> {
    request: ProduceRequest,
    history: &'a RefCell<History>,
    /// The indexes of its records in `history`.
    sent: Range<usize>,
}

impl Batch<'_> {
    /// Records an acknowledgement. Returns the base offset, or the error code.
    fn record(&self, response: &ProduceResponse, now: Nanos) -> Result<u64, i16> {
        let result = &response.responses[0].partition_responses[0];
        if result.error_code != 0 {
            return Err(result.error_code);
        }
        let base_offset = result.base_offset as u64;
        for (offset, sent) in (base_offset..).zip(&mut self.history.borrow_mut().sent[self.sent.clone()]) {
            sent.completed_at = now;
            sent.outcome = Outcome::Acked(Some(offset));
        }
        Ok(base_offset)
    }

    fn record_sequence_error(&self) {
        *self.history.borrow_mut().errors.entry(OUT_OF_ORDER_ERROR.to_owned()).or_default() += 1;
    }
}

/// A producer with one batch in flight, or two while it changes routes.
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
        let batch = self.next_batch(partition, count, history);
        self.deliver(&batch).await
    }

    /// Like [`Producer::write`], as a client that has just refreshed its metadata: one batch is still on its way over the
    /// old route while the next goes straight to the leader. Returns the base offset of the last batch.
    pub async fn write_and_change_route(
        &mut self,
        partition: &str,
        count: u64,
        history: &RefCell<History>,
    ) -> Option<u64> {
        let environment = self.environment.clone();
        let leader = Route::new(environment.clone(), Target::Leader(partition.to_owned())).connect().await;
        // A partition that has never moved accepts any batch as a producer's first, and no client has two routes to it.
        let has_moved = self.sequences.contains_key(partition) && leader != self.route.node();
        let stream = match leader {
            Some(leader) if has_moved && self.route.node().is_some() => environment.connect(leader).await.ok(),
            _ => None,
        };
        let Some(mut stream) = stream else { return self.write(partition, count, history).await };

        let first = self.next_batch(partition, count, history);
        let second = self.next_batch(partition, count, history);
        let began = environment.now();
        let over_old_route = async {
            environment.pause(0, 40).await;
            let response = self.route.send(&first.request, VERSION).await?;
            first.record(&response, environment.now()).ok().map(|_| environment.now() - began)
        };
        let (first_took, response) =
            join(over_old_route, environment.request(&mut stream, &second.request, VERSION)).await;

        let second_result = response.map(|response| second.record(&response, environment.now()));
        if second_result == Some(Err(OUT_OF_ORDER)) && first_took.is_some_and(|took| took < PREDECESSOR_NANOS) {
            second.record_sequence_error();
        }
        if first_took.is_none() {
            self.deliver(&first).await?;
        }
        match second_result {
            Some(Ok(base_offset)) => Some(base_offset),
            _ => self.deliver(&second).await,
        }
    }

    fn next_batch<'a>(&mut self, partition: &str, count: u64, history: &'a RefCell<History>) -> Batch<'a> {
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
        Batch { request, history, sent: start..start + count as usize }
    }

    /// Sends a batch until it is acknowledged, and returns its base offset.
    async fn deliver(&mut self, batch: &Batch<'_>) -> Option<u64> {
        while !self.environment.is_stopped() {
            let response = self.route.send(&batch.request, VERSION).await;
            match response.map(|response| batch.record(&response, self.environment.now())) {
                Some(Ok(base_offset)) => return Some(base_offset),
                Some(Err(code)) => {
                    let is_retried = RETRIABLE_ERRORS.contains(&code) || self.tolerated_errors.contains(&code);
                    assert!(is_retried, "error {code} is fatal for a Kafka producer");
                    if code == OUT_OF_ORDER {
                        batch.record_sequence_error();
                    }
                }
                None => {}
            }
            self.route.reroute();
            self.environment.pause(10, 50).await;
        }
        None
    }
}
