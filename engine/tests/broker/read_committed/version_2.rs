//! Transaction version 2 (KIP-890): a write adds its partition, and `EndTxn` raises the epoch.

use kafka_protocol::messages::{
    ApiVersionsRequest, DescribeTransactionsRequest, EndTxnRequest, FindCoordinatorRequest, ProduceRequest,
    TxnOffsetCommitRequest,
};
use walrus_common::types::partition_name;
use walrus_testkit::eventually;
use walrus_testkit::frames::{name, produce_request};

use super::offsets::{GROUP, committed};
use super::records::{consume, fetch};
use super::{Producer, TOPIC, retry, start, text, transactional_batch};
use crate::kafka::client::{Client, records};
use crate::support::TestBroker;

const INVALID_PRODUCER_EPOCH: i16 = 47;
const TRANSACTION_ABORTABLE: i16 = 120;

impl Producer {
    /// Returns the request for the next record, and counts its sequence number as used.
    fn next_write(&mut self, value: &str) -> ProduceRequest {
        let batch = transactional_batch(&[value], (self.id, self.epoch, self.sequence));
        self.sequence += 1;
        produce_request(TOPIC, batch, -1).with_transactional_id(Some(self.name.clone()))
    }

    fn deliver(&mut self, request: &ProduceRequest) -> i16 {
        retry(|| self.client.call(request, 12).responses[0].partition_responses[0].error_code)
    }

    fn write(&mut self, value: &str) -> &mut Self {
        let request = self.next_write(value);
        assert_eq!(self.deliver(&request), 0);
        self
    }

    fn deliver_offset(&mut self, request: &TxnOffsetCommitRequest, version: i16) -> i16 {
        let find = FindCoordinatorRequest::default().with_key(text(GROUP));
        assert_eq!(retry(|| self.client.call(&find, 2).error_code), 0);
        retry(|| self.client.call(request, version).topics[0].partitions[0].error_code)
    }

    /// Ends the transaction, continues with the identity in the response, and waits for the markers.
    fn finish(&mut self, committed: bool) {
        let request = self.end_request(committed);
        let code = retry(|| {
            let response = self.client.call(&request, 5);
            (self.id, self.epoch, self.sequence) = (response.producer_id.0, response.producer_epoch, 0);
            response.error_code
        });
        assert_eq!(code, 0);
        eventually("the markers are written", || !self.state().starts_with("Prepare"));
    }

    fn state(&mut self) -> String {
        let describe = DescribeTransactionsRequest::default().with_transactional_ids(vec![self.name.clone()]);
        self.client.call(&describe, 0).transaction_states[0].transaction_state.to_string()
    }

    fn reconnect(&mut self, broker: &TestBroker) {
        self.client = Client::connect(broker);
    }
}

fn values(broker: &TestBroker) -> Vec<String> {
    consume(&mut Client::connect(broker), 0, 1 << 20).into_iter().map(|(_, value)| value).collect()
}

#[test]
fn a_delayed_write_never_joins_the_next_transaction() {
    for is_first_write in [true, false] {
        let broker = start(1000);
        let mut producer = Producer::new(&broker, "a");
        if !is_first_write {
            producer.write("aborted");
        }
        let delayed = producer.next_write("delayed");
        let delayed_offset = producer.offset_request(7);
        let delayed_abort = producer.end_request(false);
        let deliver =
            |producer: &mut Producer| [producer.deliver(&delayed), producer.deliver_offset(&delayed_offset, 5)];
        producer.finish(false);
        assert_eq!(deliver(&mut producer), [INVALID_PRODUCER_EPOCH; 2]);
        assert_ne!(producer.state(), "Ongoing");
        producer.write("committed");
        assert_eq!(deliver(&mut producer), [INVALID_PRODUCER_EPOCH; 2]);
        assert_eq!(producer.client.call(&delayed_abort, 5).error_code, 90, "PRODUCER_FENCED");
        producer.finish(true);
        assert_eq!(values(&broker), ["committed"]);
        assert_eq!(committed(&broker, true), Ok(-1));
    }
}

#[test]
fn markers_carry_the_next_epoch_whose_sequence_numbers_restart_also_under_a_new_leader() {
    let mut broker = start(1000);
    let mut producer = Producer::new(&broker, "a");
    producer.write("a").write("b").finish(true);
    let marker = records(&fetch(&mut producer.client, 2, 1 << 20)).pop().expect("a marker");
    assert_eq!((marker.control, marker.producer_epoch, producer.epoch), (true, 1, 1));
    let first = producer.next_write("c");
    let second = producer.next_write("d");
    assert_eq!(producer.deliver(&second), 45, "OUT_OF_ORDER_SEQUENCE_NUMBER");
    assert_eq!(producer.deliver(&first), 0);
    let offset = producer.offset_request(7);
    assert_eq!(producer.deliver_offset(&offset, 4), TRANSACTION_ABORTABLE, "only version 5 adds the group");
    assert_eq!(producer.deliver_offset(&offset, 5), 0);
    broker.restart();
    producer.reconnect(&broker);
    assert_eq!([&first, &second].map(|request| producer.deliver(request)), [0, 0]);
    producer.finish(true);
    assert_eq!(values(&broker), ["a", "b", "c", "d"]);
    assert_eq!(committed(&broker, true), Ok(7));
}

/// A Flink job that has restarted commits without `InitProducerId`, so its client has not learned of version 2.
#[test]
fn a_commit_may_be_made_and_repeated_in_any_version_under_the_next_coordinator() {
    for first_version in [4, 5] {
        let mut broker = start(1000);
        let mut producer = Producer::new(&broker, "a");
        let commit = producer.write("a").end_request(true);
        producer.reconnect(&broker);
        assert_eq!(retry(|| producer.client.call(&commit, first_version).error_code), 0);
        broker.restart();
        producer.reconnect(&broker);
        eventually("the coordinator has loaded its state", || producer.state() == "CompleteCommit");
        for version in [4, 5, 0, 4, 5] {
            let response = producer.client.call(&commit, version);
            assert_eq!((response.error_code, response.producer_epoch), (0, if version == 5 { 1 } else { -1 }));
        }
        assert_eq!(values(&broker), ["a"]);
    }
}

#[test]
fn the_partitions_of_one_request_are_added_with_one_record() {
    let broker = start(1000);
    let mut producer = Producer::new(&broker, "a");
    let mut request = producer.next_write("a");
    for topic in ["u", "v", "w"] {
        assert_eq!(broker.client().call(format!("REGISTER {topic}")), "OK");
        request.topic_data.push(request.topic_data[0].clone().with_name(name(topic)));
    }
    let stored = || {
        let end = |index| {
            broker.client().json(&format!("STATE {}", partition_name("__transaction_state", index)))["next_offset"]
                .as_u64()
        };
        (0..16).map(|index| end(index).expect("an offset")).sum::<u64>()
    };
    let before = stored();
    let responses = producer.client.call(&request, 12).responses;
    assert!(responses.iter().all(|topic| topic.partition_responses[0].error_code == 0), "{responses:?}");
    assert_eq!(stored(), before + 1);
}

#[test]
fn a_producer_changes_to_version_2_in_the_middle_of_a_transaction() {
    let broker = TestBroker::start();
    assert_eq!(broker.client().call(format!("REGISTER {TOPIC}")), "OK");
    let offered = |client: &mut Client| {
        let features = client.call(&ApiVersionsRequest::default(), 3).finalized_features;
        let feature = features.iter().find(|feature| &*feature.name == "transaction.version");
        let apis = [
            client.versions::<ProduceRequest>(),
            client.versions::<EndTxnRequest>(),
            client.versions::<TxnOffsetCommitRequest>(),
        ];
        (feature.map(|feature| feature.max_version_level), apis.map(|versions| *versions.end()))
    };
    let mut producer = Producer::new(&broker, "a");
    producer.send(&["a"]).commit();
    producer.send(&["b"]);
    assert_eq!(offered(&mut producer.client), (Some(2), [12, 5, 5]));
    producer.write("c").finish(true);
    producer.write("d").finish(true);
    assert_eq!(values(&broker), ["a", "b", "c", "d"]);
}
