//! What consumers see of transactions: records in both protocols, the offsets of groups, and `walrus-cli`.

#[cfg(feature = "cli")]
pub mod cli;
mod delayed;
mod offsets;
mod records;
mod version_2;

use bytes::Bytes;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, DescribeTransactionsRequest, EndTxnRequest, FindCoordinatorRequest,
    InitProducerIdRequest, TransactionalId,
};
use kafka_protocol::protocol::StrBytes;
use walrus_testkit::eventually;
use walrus_testkit::frames::{idempotent_batch, name, produce_request};

use crate::kafka::client::Client;
use crate::support::TestBroker;

const TOPIC: &str = "t";

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Starts a broker with the topic [`TOPIC`], whose segments have this many records.
fn start(segment_entries: u64) -> TestBroker {
    let broker = TestBroker::start();
    assert_eq!(broker.client().call(format!("REGISTER {TOPIC} segment_entries={segment_entries}")), "OK");
    broker
}

/// Repeats a request while its error code says that a coordinator or a leader is not ready. Returns the last code.
pub fn retry(mut request: impl FnMut() -> i16) -> i16 {
    eventually("the broker is ready", || Some(request()).filter(|code| ![6, 14, 15, 16, 19, 51].contains(code)))
}

/// Like [`idempotent_batch`], for a transaction.
pub fn transactional_batch(values: &[&str], producer: (i64, i16, i32)) -> Bytes {
    let mut batch = idempotent_batch(values, producer).to_vec();
    // Set the transactional attribute, which the checksum covers.
    batch[22] |= 1 << 4;
    let crc = crc_fast::crc32_iscsi(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    batch.into()
}

/// A transactional producer that writes to partition 0 of [`TOPIC`].
pub struct Producer {
    pub client: Client,
    name: TransactionalId,
    id: i64,
    epoch: i16,
    sequence: i32,
}

impl Producer {
    pub fn new(broker: &TestBroker, name: &str) -> Self {
        Producer::over(Client::connect(broker), name)
    }

    pub fn over(mut client: Client, name: &str) -> Self {
        let find = FindCoordinatorRequest::default().with_key(text(name)).with_key_type(1);
        assert_eq!(retry(|| client.call(&find, 2).error_code), 0);
        let name = TransactionalId(text(name));
        let init = InitProducerIdRequest::default()
            .with_transactional_id(Some(name.clone()))
            .with_transaction_timeout_ms(600_000);
        let given = eventually("it gets an id", || Some(client.call(&init, 1)).filter(|given| given.error_code == 0));
        Producer { client, name, id: given.producer_id.0, epoch: given.producer_epoch, sequence: 0 }
    }

    /// Writes one batch, and begins a transaction if none is open.
    pub fn send(&mut self, values: &[&str]) -> &mut Self {
        assert_eq!(self.try_send(values), 0);
        self
    }

    pub fn try_send(&mut self, values: &[&str]) -> i16 {
        let add = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.name.clone())
            .with_v3_and_below_producer_id(self.id.into())
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![
                AddPartitionsToTxnTopic::default().with_name(name(TOPIC)).with_partitions(vec![0]),
            ]);
        let client = &mut self.client;
        let added = retry(|| {
            client.call(&add, 3).results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        });
        assert_eq!(added, 0);
        let batch = transactional_batch(values, (self.id, self.epoch, self.sequence));
        let produce = produce_request(TOPIC, batch, -1).with_transactional_id(Some(self.name.clone()));
        let code = retry(|| client.call(&produce, 7).responses[0].partition_responses[0].error_code);
        if code == 0 {
            self.sequence += values.len() as i32;
        }
        code
    }

    fn end_request(&self, committed: bool) -> EndTxnRequest {
        EndTxnRequest::default()
            .with_transactional_id(self.name.clone())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_committed(committed)
    }

    fn try_end(&mut self, committed: bool) -> i16 {
        let end = self.end_request(committed);
        retry(|| self.client.call(&end, 3).error_code)
    }

    /// Ends the transaction, and waits until its markers are written.
    fn end(&mut self, committed: bool) {
        assert_eq!(self.try_end(committed), 0);
        let describe = DescribeTransactionsRequest::default().with_transactional_ids(vec![self.name.clone()]);
        eventually("the markers are written", || {
            self.client.call(&describe, 0).transaction_states[0].transaction_state.starts_with("Complete").then_some(())
        });
    }

    pub fn commit(&mut self) {
        self.end(true);
    }

    pub fn abort(&mut self) {
        self.end(false);
    }
}

/// Writes this log, and returns the producer whose transaction is open. The records `x` are those of `a`.
///
/// ```text
/// 0       1  2  3   4  5          6   7           8   9           10    11
/// before  x  x  b1  x  (a aborts) b2  (b commits) a1  (a commits) open  after
/// ```
fn write_mixed(broker: &TestBroker) -> Producer {
    let (mut a, mut b) = (Producer::new(broker, "a"), Producer::new(broker, "b"));
    assert_eq!(broker.client().call("PUT t before"), "OK");
    a.send(&["x", "x"]);
    b.send(&["b1"]);
    a.send(&["x"]).abort();
    b.send(&["b2"]).commit();
    a.send(&["a1"]).commit();
    b.send(&["open"]);
    assert_eq!(broker.client().call("PUT t after"), "OK");
    b
}

/// The offsets and values that consumers see of [`write_mixed`].
const COMMITTED: [(u64, &str); 4] = [(0, "before"), (3, "b1"), (6, "b2"), (8, "a1")];
