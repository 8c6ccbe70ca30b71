//! A user cannot write under another user's producer id, which every reader of the topic can see.

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, DescribeTransactionsRequest, EndTxnRequest,
    InitProducerIdRequest, TxnOffsetCommitRequest,
};
use walrus_security::acl::Operation::{Read, Write};
use walrus_security::acl::Resource::{Group, Topic, TransactionalId};
use walrus_testkit::frames::{idempotent_batch, name, produce_request};
use walrus_testkit::secure::SecurityFiles;

use super::{Admin, start_node, text};
use crate::kafka::client::Client;
use crate::read_committed::{retry, transactional_batch};
use crate::support::TestBroker;

const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const INVALID_TXN_STATE: i16 = 48;
const INVALID_PRODUCER_ID_MAPPING: i16 = 49;

/// Two users who may write to the topic `t`. The owner uses the transactional id `x`, and the other user `y`.
struct Users {
    owner: Client,
    other: Client,
    /// The producer id and the epoch of `x`.
    producer: (i64, i16),
    broker: TestBroker,
    _files: SecurityFiles,
}

impl Users {
    fn start() -> Self {
        let files = SecurityFiles::generate();
        let broker = start_node(&files, 1, None);
        let mut admin = Admin::connect(broker.address());
        admin.run(&["REGISTER t"]);
        admin.start_transactions();
        admin.start_coordinators();
        let grants = [(Write, Topic("t")), (Read, Topic("t")), (Read, Group("g")), (Write, TransactionalId("y"))];
        admin.set_acls(&grants, &[]);
        let mut other = admin.kafka_user();
        init(&mut other, "y");
        let producer = init(&mut admin.kafka, "x");
        Users { owner: admin.kafka, other, producer, broker, _files: files }
    }

    /// Makes the leader rebuild its state from the log, as after a failover.
    fn restart(&mut self) {
        self.broker.restart();
        let admin = Admin::connect(self.broker.address());
        self.other = admin.kafka_user();
        self.owner = admin.kafka;
    }

    /// Adds the topic to the owner's transaction.
    fn add(&mut self) {
        let topic = AddPartitionsToTxnTopic::default().with_name(name("t")).with_partitions(vec![0]);
        let add = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(text("x").into())
            .with_v3_and_below_producer_id(self.producer.0.into())
            .with_v3_and_below_producer_epoch(self.producer.1)
            .with_v3_and_below_topics(vec![topic]);
        let call =
            || self.owner.call(&add, 3).results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code;
        assert_eq!(retry(call), 0);
    }

    fn commit(&mut self) {
        let end = EndTxnRequest::default()
            .with_transactional_id(text("x").into())
            .with_producer_id(self.producer.0.into())
            .with_producer_epoch(self.producer.1)
            .with_committed(true);
        assert_eq!(retry(|| self.owner.call(&end, 3).error_code), 0);
    }
}

fn init(client: &mut Client, id: &str) -> (i64, i16) {
    let request = InitProducerIdRequest::default().with_transactional_id(Some(text(id).into()));
    let given = client.call(&request.with_transaction_timeout_ms(600_000), 4);
    assert_eq!(given.error_code, 0);
    (given.producer_id.0, given.producer_epoch)
}

/// Writes one record, in a transaction if `id` is given. Returns its offset or the error code.
fn write(client: &mut Client, id: Option<&str>, producer: (i64, i16), sequence: i32) -> Result<i64, i16> {
    let stamp = (producer.0, producer.1, sequence);
    let batch = if id.is_some() { transactional_batch(&["x"], stamp) } else { idempotent_batch(&["x"], stamp) };
    let request = produce_request("t", batch, -1).with_transactional_id(id.map(|id| text(id).into()));
    let mut offset = -1;
    let code = retry(|| {
        let response = &client.call(&request, 7).responses[0].partition_responses[0];
        offset = response.base_offset;
        response.error_code
    });
    if code == 0 { Ok(offset) } else { Err(code) }
}

#[test]
fn a_batch_joins_only_a_transaction_of_its_own_transactional_id() {
    let mut users = Users::start();
    let producer = users.producer;
    users.add();
    assert_eq!(write(&mut users.owner, Some("x"), producer, 0), Ok(0));
    assert_eq!(write(&mut users.other, Some("y"), producer, 1), Err(INVALID_PRODUCER_ID_MAPPING));
    assert_eq!(write(&mut users.owner, Some("x"), producer, 1), Ok(1));
    users.restart();
    assert_eq!(write(&mut users.other, Some("y"), producer, 2), Err(INVALID_PRODUCER_ID_MAPPING));
    assert_eq!(write(&mut users.owner, Some("x"), producer, 2), Ok(2));
    assert_eq!(write(&mut users.other, Some("y"), producer, 3), Err(INVALID_PRODUCER_ID_MAPPING));
    assert_eq!(write(&mut users.owner, Some("x"), producer, 2), Ok(2), "a retry is still recognized");
}

#[test]
fn a_write_in_transaction_version_2_adds_only_what_its_user_may_add() {
    let mut users = Users::start();
    Admin::log_in(users.broker.address()).run(&["REGISTER u"]);
    let own = init(&mut users.other, "y");
    let mut write = |topic, id, (producer_id, epoch)| {
        let request = produce_request(topic, transactional_batch(&["x"], (producer_id, epoch, 0)), -1);
        let request = request.with_transactional_id(Some(text(id).into()));
        retry(|| users.other.call(&request, 12).responses[0].partition_responses[0].error_code)
    };
    assert_eq!(write("t", "x", users.producer), 53, "TRANSACTIONAL_ID_AUTHORIZATION_FAILED");
    assert_eq!(write("t", "y", users.producer), INVALID_PRODUCER_ID_MAPPING);
    assert_eq!(write("u", "y", own), TOPIC_AUTHORIZATION_FAILED);
    assert_ne!(write("__consumer_offsets", "y", own), 0);
    let ids = vec![text("x").into(), text("y").into()];
    let described = users.owner.call(&DescribeTransactionsRequest::default().with_transactional_ids(ids), 0);
    assert!(described.transaction_states.iter().all(|it| &*it.transaction_state == "Empty"), "{described:?}");
    assert_eq!(write("t", "y", own), 0);
}

#[test]
fn a_new_leader_rejects_a_plain_batch_under_the_id_of_an_open_transaction() {
    let mut users = Users::start();
    let producer = users.producer;
    users.add();
    assert_eq!(write(&mut users.owner, Some("x"), producer, 0), Ok(0));
    users.restart();
    assert_eq!(write(&mut users.other, None, producer, 1), Err(INVALID_TXN_STATE));
    assert_eq!(write(&mut users.other, None, (7, 0), 0), Ok(1), "other producers are not held up");
}

#[test]
fn a_plain_batch_cannot_take_the_sequence_number_of_another_user() {
    let mut users = Users::start();
    let transactional = users.producer;
    assert_eq!(write(&mut users.owner, None, (7, 0), 0), Ok(0));
    assert_eq!(write(&mut users.other, None, (7, 0), 1), Err(TOPIC_AUTHORIZATION_FAILED));
    assert_eq!(write(&mut users.other, None, (7, 1), 0), Err(TOPIC_AUTHORIZATION_FAILED), "nor fence the producer");
    assert_eq!(write(&mut users.other, Some("y"), (7, 0), 1), Err(INVALID_PRODUCER_ID_MAPPING));
    assert_eq!([0, 1].map(|sequence| write(&mut users.owner, None, (7, 0), sequence)), [Ok(0), Ok(1)]);

    users.add();
    assert_eq!(write(&mut users.owner, Some("x"), transactional, 0), Ok(2));
    users.commit();
    assert_eq!(write(&mut users.other, None, transactional, 1), Err(TOPIC_AUTHORIZATION_FAILED));
}

#[test]
fn a_transaction_takes_its_producer_id_back_from_a_user_who_came_first() {
    let mut users = Users::start();
    let producer = users.producer;
    assert_eq!([0, 1].map(|sequence| write(&mut users.other, None, producer, sequence)), [Ok(0), Ok(1)]);
    users.add();
    assert_eq!([0, 1, 1].map(|sequence| write(&mut users.owner, Some("x"), producer, sequence)), [Ok(2), Ok(3), Ok(3)]);
}

#[test]
fn an_offset_joins_only_a_transaction_of_its_own_transactional_id() {
    let mut users = Users::start();
    let (id, epoch) = users.producer;
    let add = AddOffsetsToTxnRequest::default()
        .with_transactional_id(text("x").into())
        .with_producer_id(id.into())
        .with_producer_epoch(epoch)
        .with_group_id(text("g").into());
    assert_eq!(retry(|| users.owner.call(&add, 3).error_code), 0);
    let commit = |client: &mut Client, transactional_id| {
        let partitions = vec![TxnOffsetCommitRequestPartition::default()];
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(text(transactional_id).into())
            .with_producer_id(id.into())
            .with_producer_epoch(epoch)
            .with_group_id(text("g").into())
            .with_topics(vec![TxnOffsetCommitRequestTopic::default().with_name(name("t")).with_partitions(partitions)]);
        retry(|| client.call(&request, 3).topics[0].partitions[0].error_code)
    };
    assert_eq!(commit(&mut users.owner, "x"), 0);
    assert_eq!(commit(&mut users.other, "y"), INVALID_PRODUCER_ID_MAPPING);
}
