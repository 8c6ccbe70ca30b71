//! A producer of Kafka's that numbers its batches, and sends each one until it is acknowledged. It may lie there once.

use std::io;
use std::rc::Rc;

use kafka_protocol::messages::{ProduceResponse, ResponseHeader};
use kafka_protocol::protocol::{Decodable, HeaderVersion};
use walrus_common::sim::trace;
use walrus_common::types::split_partition;

use crate::client::Client;
use crate::frames::{frame, numbered, produce_to};
use crate::history::{Id, Outcome, Sent, encode};
use crate::load::{Shared, Topic, now, pause};

/// Records of one batch.
const BATCH_RECORDS: u64 = 3;
/// `Produce` in the newest version that is served.
const VERSION: i16 = 7;
/// Codes after which Kafka's clients send again: the topic is not known there yet, nobody leads it, another node does, time
/// has run out, the disk has trouble.
const SENT_AGAIN: [i16; 5] = [3, 5, 6, 7, 56];
/// A batch is missing before this one. That is never so, unless records were lost or leases rest on bad clocks.
const OUT_OF_ORDER: i16 = 45;
/// The same in a history.
pub const MISSING: &str = "(a numbered batch is missing)";

/// Its records keep their order whatever happens, as if they had come through one connection.
pub async fn produce(shared: Rc<Shared>, producer: u32) {
    let mut next_numbers = vec![0; shared.topics.len()];
    let (mut client, mut sequence) = (None, 0);
    while !shared.stop.get() {
        let place = shared.any_busy_topic();
        let topic = &shared.topics[place];
        let ids = (sequence..sequence + BATCH_RECORDS).map(|sequence| Id { producer, sequence });
        let values: Vec<Vec<u8>> = ids.clone().map(encode).collect();
        let (name, partition) = split_partition(&topic.name);
        let batch = numbered(&values, (i64::from(producer), 0, next_numbers[place]));
        let request = frame(&produce_to(name, partition as i32, batch, -1), VERSION, 1);
        let (asked_at, index) = (now(), topic.history.borrow().sent.len());
        let unknown = |id| Sent { id, connection: 0, asked_at, answered_at: asked_at, outcome: Outcome::Unknown };
        topic.history.borrow_mut().sent.extend(ids.map(unknown));
        let Some(first_offset) = send_until_acked(&shared, topic, &mut client, &request).await else { return };
        for (offset, sent) in
            (first_offset..).zip(&mut topic.history.borrow_mut().sent[index..][..BATCH_RECORDS as usize])
        {
            (sent.answered_at, sent.outcome) = (now(), Outcome::Acked(Some(offset)));
        }
        next_numbers[place] += BATCH_RECORDS as i32;
        sequence += BATCH_RECORDS;
        pause(10, 80).await;
    }
}

/// The offset of the first record. `None`: it is time to stop, and nobody knows.
async fn send_until_acked(shared: &Shared, topic: &Topic, client: &mut Option<Client>, request: &[u8]) -> Option<u64> {
    while !shared.stop.get() {
        match send(shared, client, request).await {
            Ok((0, offset)) => {
                let node = client.as_ref().map_or(0, |client| client.node);
                trace::event("numbered", &[node, offset as u64], request);
                return Some(offset as u64);
            }
            Ok((OUT_OF_ORDER, _)) => topic.error(MISSING),
            Ok((code, _)) => assert!(SENT_AGAIN.contains(&code), "error {code} ends a producer"),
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
