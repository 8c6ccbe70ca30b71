//! An idempotent Kafka producer. It retries each batch until it is acknowledged, and each must be stored only once.

use std::io;
use std::rc::Rc;

use kafka_protocol::messages::{ProduceResponse, ResponseHeader};
use kafka_protocol::protocol::{Decodable, HeaderVersion};
use walrus_common::sim::trace;
use walrus_common::types::split_partition;

use crate::client::Client;
use crate::frames::{frame, idempotent_batch, produce_to};
use crate::history::{Id, Outcome, Sent, encode};
use crate::load::{Shared, Topic, now, pause};

/// Records per batch.
const BATCH_RECORDS: u64 = 3;
/// The version of the `Produce` requests.
const VERSION: i16 = 7;
/// Error codes that Kafka clients retry: `UNKNOWN_TOPIC_OR_PARTITION`, `LEADER_NOT_AVAILABLE`,
/// `NOT_LEADER_OR_FOLLOWER`, `REQUEST_TIMED_OUT` and `KAFKA_STORAGE_ERROR`.
const RETRIABLE_ERRORS: [i16; 5] = [3, 5, 6, 7, 56];
/// `OUT_OF_ORDER_SEQUENCE_NUMBER`. It is legitimate only after a data loss, or if clock drift exceeds its bound.
const OUT_OF_ORDER: i16 = 45;
/// The key under which that error is counted in a history.
pub const OUT_OF_ORDER_ERROR: &str = "(out-of-order sequence number)";

/// Produces until the load stops. Idempotence preserves order across reconnects, so the history uses one connection id.
pub async fn produce(shared: Rc<Shared>, producer: u32) {
    let mut next_numbers = vec![0; shared.topics.len()];
    let (mut client, mut sequence) = (None, 0);
    while !shared.stop.get() {
        let topic_index = shared.any_busy_topic();
        let topic = &shared.topics[topic_index];
        let ids = (sequence..sequence + BATCH_RECORDS).map(|sequence| Id { producer, sequence });
        let values: Vec<Vec<u8>> = ids.clone().map(encode).collect();
        let (name, partition) = split_partition(&topic.name);
        let batch = idempotent_batch(&values, (i64::from(producer), 0, next_numbers[topic_index]));
        let request = frame(&produce_to(name, partition as i32, batch, -1), VERSION, 1);
        let (sent_at, index) = (now(), topic.history.borrow().sent.len());
        let unknown = |id| Sent { id, connection: 0, sent_at, completed_at: sent_at, outcome: Outcome::Unknown };
        topic.history.borrow_mut().sent.extend(ids.map(unknown));
        let Some(first_offset) = send_until_acked(&shared, topic, &mut client, &request).await else { return };
        for (offset, sent) in
            (first_offset..).zip(&mut topic.history.borrow_mut().sent[index..][..BATCH_RECORDS as usize])
        {
            (sent.completed_at, sent.outcome) = (now(), Outcome::Acked(Some(offset)));
        }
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
    let mut body = connected.call_kafka(request).await?;
    *client = Some(connected);
    let malformed = |_| io::Error::from(io::ErrorKind::InvalidData);
    ResponseHeader::decode(&mut body, ProduceResponse::header_version(VERSION)).map_err(malformed)?;
    let response = ProduceResponse::decode(&mut body, VERSION).map_err(malformed)?;
    let partition = &response.responses[0].partition_responses[0];
    Ok((partition.error_code, partition.base_offset))
}
