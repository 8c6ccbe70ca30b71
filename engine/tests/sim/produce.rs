//! Text protocol producers that record each write and its outcome in the history.

use std::io;
use std::rc::Rc;

use walrus_client::protocol::records::put_record;
use walrus_client::protocol::reply::Appended;
use walrus_client::protocol::{Records, Reply, Request};
use walrus_common::sim::{random, trace};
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
        let Some(offset) = producer.write(&topic.name, BATCH_RECORDS, &topic.history).await else { return };
        trace::event("idempotent", &[offset], topic.name.as_bytes());
        pause(10, 80).await;
    }
}
