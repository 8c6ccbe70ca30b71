//! Share groups on one node, through the Kafka protocol. The group is `q`, and the topic is `t`.

mod admin;
mod dead_letters;
mod delivery;
mod failing;
mod kafkas_rules;

use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic};
use kafka_protocol::messages::{
    DescribeShareGroupOffsetsRequest, GroupId, ShareFetchRequest, ShareFetchResponse, ShareGroupHeartbeatRequest,
    ShareGroupHeartbeatResponse,
};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::{Compression, RecordBatchDecoder};
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, batch, name};

use crate::kafka::client::Client;
use crate::support::TestBroker;

pub const ACCEPT: i8 = 1;
pub const RELEASE: i8 = 2;
pub const REJECT: i8 = 3;
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
/// The acquire modes, which need version 2 of `ShareFetch`.
const BATCH_OPTIMIZED: i8 = 0;
const RECORD_LIMIT: i8 = 1;
const START: &str = "share.auto.offset.reset";

fn group() -> GroupId {
    StrBytes::from_static_str("q").into()
}

/// Changes a setting of the group, and returns the error code.
pub fn configure(client: &mut Client, setting: &str, value: &str) -> i16 {
    let mut request = alter_request("q", setting, Some(value));
    request.resources[0].resource_type = 32;
    client.call(&request, 1).responses[0].error_code
}

pub fn start_at_earliest(client: &mut Client) {
    assert_eq!(configure(client, START, "earliest"), 0);
}

pub fn configure_topic(client: &mut Client, topic: &str, setting: &str, value: &str) {
    assert_eq!(client.call(&alter_request(topic, setting, Some(value)), 1).responses[0].error_code, 0);
}

/// Starts a broker whose topic has one batch of `count` records, and whose group starts at the first.
fn start(count: usize) -> (TestBroker, Client) {
    let broker = TestBroker::start();
    let client = prepare(&broker, count);
    (broker, client)
}

fn prepare(broker: &TestBroker, count: usize) -> Client {
    assert_eq!(broker.client().call("REGISTER t segment_entries=100000"), "OK");
    let mut client = Client::connect(broker);
    start_at_earliest(&mut client);
    if count > 0 {
        assert_eq!(client.produce("t", batch(&vec!["job"; count], Compression::None)).error_code, 0);
    }
    client
}

/// Returns the start offset of the first partition, if the group has one.
pub fn start_offset(client: &mut Client) -> Option<i64> {
    let asked = DescribeShareGroupOffsetsRequestGroup::default().with_group_id(group()).with_topics(None);
    let described = client.call(&DescribeShareGroupOffsetsRequest::default().with_groups(vec![asked]), 0);
    Some(described.groups[0].topics.first()?.partitions[0].start_offset)
}

/// Returns the offset and the delivery count of each acquired record, after checking that the response has it.
pub fn acquired(response: &ShareFetchResponse) -> Vec<(i64, i16)> {
    let mut all = Vec::new();
    for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
        let sets = RecordBatchDecoder::decode_all(&mut partition.records.clone().unwrap_or_default()).expect("batches");
        for range in &partition.acquired_records {
            for offset in range.first_offset..=range.last_offset {
                assert!(sets.iter().flat_map(|set| &set.records).any(|it| it.offset == offset && !it.control));
                all.push((offset, range.delivery_count));
            }
        }
    }
    all
}

pub struct Member {
    pub client: Client,
    /// The next request, with the assigned partitions.
    request: ShareFetchRequest,
}

impl Member {
    /// Joins as a member that gets no more records than it asks for.
    pub fn join(client: Client, id: &'static str) -> Self {
        let request = ShareFetchRequest::default().with_group_id(Some(group())).with_member_id(Some(id.into()));
        let mut member = Member { client, request: request.with_share_acquire_mode(RECORD_LIMIT) };
        member.subscribe();
        member
    }

    fn subscribe(&mut self) {
        let assigned = eventually("the member has partitions", || self.heartbeat(0).assignment?.topic_partitions.pop());
        let partitions = assigned.partitions.iter().map(|index| FetchPartition::default().with_partition_index(*index));
        self.request.topics =
            vec![FetchTopic::default().with_topic_id(assigned.topic_id).with_partitions(partitions.collect())];
        self.request.share_session_epoch = 0;
    }

    fn heartbeat(&mut self, epoch: i32) -> ShareGroupHeartbeatResponse {
        let request = ShareGroupHeartbeatRequest::default()
            .with_group_id(group())
            .with_member_id(self.request.member_id.clone().expect("an id"))
            .with_member_epoch(epoch)
            .with_subscribed_topic_names((epoch == 0).then(|| vec![name("t")]));
        self.client.call(&request, 1)
    }

    /// Opens a session on a new connection, without joining again.
    fn reconnect(&mut self, broker: &TestBroker) {
        self.client = Client::connect(broker);
        self.request.share_session_epoch = 0;
        self.fetch(0, 0);
    }

    pub fn send_fetch(&mut self, max_records: i32, wait_ms: i32) {
        self.client.send(&self.request.clone().with_max_records(max_records).with_max_wait_ms(wait_ms), 2);
        self.request.share_session_epoch += 1;
        self.request.topics[0].partitions[0].acknowledgement_batches.clear();
    }

    pub fn receive(&mut self) -> ShareFetchResponse {
        self.client.receive::<ShareFetchRequest>(2)
    }

    pub fn fetch(&mut self, max_records: i32, wait_ms: i32) -> ShareFetchResponse {
        self.send_fetch(max_records, wait_ms);
        self.receive()
    }

    /// Waits for records.
    pub fn take(&mut self, max_records: i32) -> Vec<(i64, i16)> {
        acquired(&self.fetch(max_records, 20_000))
    }

    /// Acknowledges one offset of the first partition for each type, from `first` on. Returns the error code.
    pub fn ack(&mut self, first: i64, types: &[i8]) -> i16 {
        let batch = AcknowledgementBatch::default()
            .with_first_offset(first)
            .with_last_offset(first + types.len() as i64 - 1)
            .with_acknowledge_types(types.to_vec());
        self.request.topics[0].partitions[0].acknowledgement_batches.push(batch);
        let response = self.fetch(0, 0);
        response.responses.first().map_or(response.error_code, |topic| topic.partitions[0].acknowledge_error_code)
    }

    /// Accepts the first deliveries of `count` records, and returns their offsets in ascending order.
    pub fn drain(&mut self, count: usize, max_records: i32) -> Vec<i64> {
        let mut offsets = Vec::new();
        while offsets.len() < count {
            let taken = self.take(max_records);
            assert!(!taken.is_empty(), "only {offsets:?} have arrived");
            for (offset, deliveries) in taken {
                assert_eq!((deliveries, self.ack(offset, &[ACCEPT])), (1, 0));
                offsets.push(offset);
            }
        }
        offsets.sort_unstable();
        offsets
    }
}

fn join(broker: &TestBroker, id: &'static str) -> Member {
    Member::join(Client::connect(broker), id)
}
