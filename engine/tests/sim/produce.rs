//! Producers that record each write and its outcome in the history.

use std::io;
use std::rc::Rc;

use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::records::Compression;
use walrus_client::protocol::records::put_record;
use walrus_client::protocol::reply::Appended;
use walrus_client::protocol::{Records, Reply, Request};
use walrus_common::sim::{random, trace};
use walrus_common::types::split_partition;
use walrus_testkit::frames::{batch, frame, produce_to};
use walrus_testkit::history::{Id, Outcome, Sent, encode, outcome_of};
use walrus_testkit::idempotent::{self, OUT_OF_ORDER};

use crate::client::Client;
use crate::environment::Simulated;
use crate::load::{Shared, Topic, now, pause};

/// Records per `APPEND`.
const APPEND_RECORDS: u64 = 3;

/// Sends bursts of pipelined `PUT`s to random topics.
pub async fn put(shared: Rc<Shared>, number: u32) {
    let mut producer = Producer { shared, number, sequence: 0, connection: 0 };
    while !producer.shared.stop.get() {
        producer.connection += 1;
        if let Ok(client) = Client::connect(producer.shared.any_node()).await
            && producer.use_connection(client).await.is_err()
        {
            producer.shared.topics[0].error("(connection lost)");
        }
        pause(5, 30).await;
    }
}

struct Producer {
    shared: Rc<Shared>,
    number: u32,
    sequence: u64,
    connection: u32,
}

impl Producer {
    async fn use_connection(&mut self, mut client: Client) -> io::Result<()> {
        while !self.shared.stop.get() {
            let burst = 1 + random::next() % 6;
            let mut frames = Vec::new();
            let sent: Vec<(usize, usize)> = (0..burst).map(|_| self.next_record(&mut frames)).collect();
            let succeeded = self.send_and_record(&mut client, &frames, &sent).await?;
            if !succeeded || random::next().is_multiple_of(16) {
                return Ok(());
            }
            pause(5, 60).await;
        }
        Ok(())
    }

    /// Appends the next record's frame to `frames`. Returns the index of its topic and its index in that topic's
    /// history.
    fn next_record(&mut self, frames: &mut Vec<u8>) -> (usize, usize) {
        let topic_index = self.shared.any_busy_topic();
        let topic = &self.shared.topics[topic_index];
        let id = Id { producer: self.number, sequence: self.sequence };
        self.sequence += 1;
        Request::Put { topic: &topic.name, payload: &encode(id) }.encode(frames);
        let (connection, sent_at) = (self.connection, now());
        let mut history = topic.history.borrow_mut();
        history.sent.push(Sent { id, connection, sent_at, completed_at: sent_at, outcome: Outcome::Unknown });
        (topic_index, history.sent.len() - 1)
    }

    /// Sends the frames and records the outcomes. Returns false if any reply was an error.
    async fn send_and_record(&self, client: &mut Client, frames: &[u8], sent: &[(usize, usize)]) -> io::Result<bool> {
        let mut succeeded = true;
        client.send(frames).await?;
        for (topic, index) in sent {
            let body = client.reply().await?;
            let topic = &self.shared.topics[*topic];
            let outcome = match Reply::parse(&body) {
                Ok(Reply::Ok) => Outcome::Acked(None),
                Ok(Reply::Err { code, .. }) => {
                    topic.error(code.name());
                    succeeded = false;
                    outcome_of(code)
                }
                _ => return Err(io::ErrorKind::InvalidData.into()),
            };
            let sent = &mut topic.history.borrow_mut().sent[*index];
            (sent.completed_at, sent.outcome) = (now(), outcome);
            trace::event("reply", &[u64::from(self.number), sent.id.sequence, client.node], &body);
        }
        Ok(succeeded)
    }
}

/// Sends one `APPEND` at a time, each to a random topic.
pub async fn append(shared: Rc<Shared>, producer: u32) {
    let (mut sequence, mut connection) = (0, 0);
    while !shared.stop.get() {
        connection += 1;
        if let Ok(mut client) = Client::connect(shared.any_node()).await {
            let mut succeeded = true;
            while succeeded && !shared.stop.get() {
                let topic = &shared.topics[shared.any_busy_topic()];
                succeeded = append_once(topic, &mut client, Id { producer, sequence }, connection).await;
                sequence += APPEND_RECORDS;
                pause(10, 80).await;
            }
        }
        pause(10, 50).await;
    }
}

/// Sends one batch. Returns false if the producer should move to another node.
async fn append_once(topic: &Topic, client: &mut Client, first: Id, connection: u32) -> bool {
    let ids = (first.sequence..first.sequence + APPEND_RECORDS).map(|sequence| Id { sequence, ..first });
    let mut list = Vec::new();
    ids.clone().for_each(|id| put_record(&mut list, &encode(id)));
    let records = Records::parse(&list).expect("these are records");
    let sent_at = now();
    let index = topic.history.borrow().sent.len();
    for id in ids {
        let sent = Sent { id, connection, sent_at, completed_at: sent_at, outcome: Outcome::Unknown };
        topic.history.borrow_mut().sent.push(sent);
    }
    let body = client.call(&Request::Append { topic: &topic.name, records }).await;
    let record_outcome = |outcome: &dyn Fn(u64) -> Outcome| {
        let mut history = topic.history.borrow_mut();
        for (offset, sent) in (0..APPEND_RECORDS).zip(&mut history.sent[index..]) {
            (sent.completed_at, sent.outcome) = (now(), outcome(offset));
        }
    };
    match body.as_deref().map(Reply::parse) {
        Ok(Ok(Reply::Payload(payload))) => {
            let appended = Appended::parse(payload).expect("the reply to an APPEND has its numbers");
            record_outcome(&|offset| Outcome::Acked(Some(appended.first_offset + offset)));
            true
        }
        Ok(Ok(Reply::Err { code, .. })) => {
            record_outcome(&|_| outcome_of(code));
            topic.error(code.name());
            false
        }
        _ => {
            record_outcome(&|_| Outcome::Unknown);
            topic.error("(connection lost)");
            false
        }
    }
}

/// Runs an idempotent Kafka producer until the load stops.
pub async fn produce_idempotently(shared: Rc<Shared>, id: u32) {
    const BATCH_RECORDS: u64 = 3;
    let mut producer = idempotent::Producer::new(Simulated::new(&shared), id, &[OUT_OF_ORDER]);
    while !shared.stop.get() {
        let topic = &shared.topics[shared.any_busy_topic()];
        let written = if random::next().is_multiple_of(4) {
            producer.write_and_change_route(&topic.name, BATCH_RECORDS, &topic.history).await
        } else {
            producer.write(&topic.name, BATCH_RECORDS, &topic.history).await
        };
        let Some(offset) = written else { return };
        trace::event("idempotent", &[offset], topic.name.as_bytes());
        pause(10, 80).await;
    }
}

/// Runs a Kafka producer without a producer id, which pipelines its requests and never repeats one. It stays with a node
/// until a request fails, so most of its batches take an old route.
pub async fn produce_plainly(shared: Rc<Shared>, producer: u32) {
    let mut next = Id { producer, sequence: 0 };
    let mut connection = 0;
    while !shared.stop.get() {
        connection += 1;
        if let Ok(mut client) = Client::connect(shared.any_node()).await {
            while !shared.stop.get() && produce_burst(&shared, &mut client, &mut next, connection).await.is_ok() {
                pause(10, 80).await;
            }
        }
        pause(10, 50).await;
    }
}

/// Sends a few requests of one record at once. Fails unless all are acknowledged.
async fn produce_burst(shared: &Shared, client: &mut Client, next: &mut Id, connection: u32) -> io::Result<()> {
    const VERSION: i16 = 7;
    let mut frames = Vec::new();
    let mut sent = Vec::new();
    for _ in 0..=random::next() % 3 {
        let topic = &shared.topics[shared.any_busy_topic()];
        let (name, index) = split_partition(&topic.name);
        let request = produce_to(name, index as i32, batch(&[encode(*next)], Compression::None), -1);
        frames.extend(frame(&request, VERSION, 1));

        let mut history = topic.history.borrow_mut();
        sent.push((topic, history.sent.len()));
        history.sent.push(Sent {
            id: *next,
            connection,
            sent_at: now(),
            completed_at: now(),
            outcome: Outcome::Unknown,
        });
        next.sequence += 1;
    }
    client.send(&frames).await?;

    let mut result = Ok(());
    for (topic, index) in sent {
        let response = client.response::<ProduceRequest>(VERSION).await?;
        let answer = &response.responses[0].partition_responses[0];
        if answer.error_code != 0 {
            result = Err(io::ErrorKind::Other.into());
            continue;
        }
        let sent = &mut topic.history.borrow_mut().sent[index];
        sent.completed_at = now();
        sent.outcome = Outcome::Acked(Some(answer.base_offset as u64));
    }
    result
}
