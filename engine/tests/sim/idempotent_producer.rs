//! Runs the idempotent Kafka producer on the simulated network.

use std::io;
use std::rc::Rc;

use walrus_common::sim::trace;
use walrus_testkit::history::Id;
use walrus_testkit::idempotent::{Batch, RETRIABLE_ERRORS, parse_response};

use crate::client::Client;
use crate::load::{Shared, Topic, now, pause};

/// Records per batch.
const BATCH_RECORDS: u64 = 3;
/// `OUT_OF_ORDER_SEQUENCE_NUMBER`. It is legitimate only after a data loss, or if clock drift exceeds its bound.
const OUT_OF_ORDER: i16 = 45;
/// The key under which that error is counted in a history.
pub const OUT_OF_ORDER_ERROR: &str = "(out-of-order sequence number)";

/// Produces until the load stops.
pub async fn produce(shared: Rc<Shared>, producer: u32) {
    let mut next_numbers = vec![0; shared.topics.len()];
    let (mut client, mut sequence) = (None, 0);
    while !shared.stop.get() {
        let topic_index = shared.any_busy_topic();
        let topic = &shared.topics[topic_index];
        let (first, base) = (Id { producer, sequence }, next_numbers[topic_index]);
        let batch = Batch::begin(&mut topic.history.borrow_mut(), &topic.name, first, BATCH_RECORDS, base, now());
        let Some(offset) = send_until_acked(&shared, topic, &mut client, &batch.request).await else { return };
        batch.acked(&mut topic.history.borrow_mut(), offset, now());
        next_numbers[topic_index] += BATCH_RECORDS as i32;
        sequence += BATCH_RECORDS;
        pause(10, 80).await;
    }
}

/// Returns the batch's base offset, or `None` if the load stopped while the outcome was unknown.
async fn send_until_acked(shared: &Shared, topic: &Topic, client: &mut Option<Client>, request: &[u8]) -> Option<u64> {
    while !shared.stop.get() {
        match send(shared, client, request).await {
            Ok((0, offset)) => {
                let node = client.as_ref().map_or(0, |client| client.node);
                trace::event("idempotent", &[node, offset as u64], request);
                return Some(offset as u64);
            }
            Ok((OUT_OF_ORDER, _)) => topic.error(OUT_OF_ORDER_ERROR),
            Ok((code, _)) => assert!(RETRIABLE_ERRORS.contains(&code), "error {code} is fatal for a Kafka producer"),
            Err(_) => {}
        }
        *client = None;
        pause(10, 50).await;
    }
    None
}

async fn send(shared: &Shared, client: &mut Option<Client>, request: &[u8]) -> io::Result<(i16, i64)> {
    let mut connected = match client.take() {
        Some(client) => client,
        None => Client::connect(shared.any_node()).await?,
    };
    let body = connected.call_kafka(request).await?;
    *client = Some(connected);
    parse_response(body)
}
