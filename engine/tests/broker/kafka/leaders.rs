//! Leader epochs and what depends on them: hints (KIP-951), `OffsetForLeaderEpoch` and committed epochs (KIP-320).

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};
use kafka_protocol::messages::{
    FindCoordinatorRequest, GroupId, MetadataRequest, OffsetCommitRequest, OffsetFetchRequest,
    OffsetForLeaderEpochRequest,
};
use kafka_protocol::records::Compression;
use walrus_common::types::NodeId;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, name, produce_request};
use walrus_testkit::text::RawClient;

use super::client::{Client, fetch_request};
use crate::support::TestBroker;

pub const NOT_LEADER_OR_FOLLOWER: i16 = 6;

fn metadata_request() -> MetadataRequest {
    MetadataRequest::default().with_topics(Some(vec![MetadataRequestTopic::default().with_name(Some(name("t")))]))
}

/// Returns the leader of the first partition of `t`, and its epoch.
pub fn leader(client: &mut Client, version: i16) -> (i32, i32) {
    let partition = &client.call(&metadata_request(), version).topics[0].partitions[0];
    (*partition.leader_id, partition.leader_epoch)
}

/// A leader, its epoch, and the listed nodes as `id=host:port`.
pub type Hint = (i32, i32, Vec<String>);

/// Sends a batch that must be rejected twice in one request.
pub fn produce_hint(client: &mut Client) -> Hint {
    let mut request = produce_request("t", batch(&["x"], Compression::None), -1);
    request.topic_data.push(request.topic_data[0].clone());
    let response = client.call(&request, 10);
    let partition = &response.responses[0].partition_responses[0];
    assert_eq!(partition.error_code, NOT_LEADER_OR_FOLLOWER);
    let nodes = response.node_endpoints.iter().map(|node| format!("{}={}:{}", *node.node_id, node.host, node.port));
    (*partition.current_leader.leader_id, partition.current_leader.leader_epoch, nodes.collect())
}

fn fetch_hint(client: &mut Client) -> Hint {
    let mut request = fetch_request("t", 0, 0);
    request.topics[0].topic_id = client.call(&metadata_request(), 12).topics[0].topic_id;
    let response = client.call(&request, 16);
    let partition = &response.responses[0].partitions[0];
    assert_eq!(partition.error_code, NOT_LEADER_OR_FOLLOWER);
    let nodes = response.node_endpoints.iter().map(|node| format!("{}={}:{}", *node.node_id, node.host, node.port));
    (*partition.current_leader.leader_id, partition.current_leader.leader_epoch, nodes.collect())
}

/// Returns the error, the epoch and the end offset that the first partition of `t` gives for an epoch.
pub fn end_of_epoch(client: &mut Client, epoch: i32) -> (i16, i32, i64) {
    let partition = OffsetForLeaderPartition::default().with_leader_epoch(epoch);
    let topic = OffsetForLeaderTopic::default().with_topic(name("t")).with_partitions(vec![partition]);
    let found = client.call(&OffsetForLeaderEpochRequest::default().with_topics(vec![topic]), 4);
    let found = &found.topics[0].partitions[0];
    (found.error_code, found.leader_epoch, found.end_offset)
}

/// Starts two nodes, of which the first leads `t`. Only the second has the listener `alone`.
fn start_two() -> [TestBroker; 2] {
    let start = |node_id, join: Option<&TestBroker>, listeners: &[&str]| {
        TestBroker::start_with(|config| {
            config.node_id = NodeId(node_id);
            config.join = join.iter().map(|broker| broker.peer_address()).collect();
            config.listeners = listeners.iter().map(|text| text.parse().expect("a listener")).collect();
        })
    };
    let first = start(1, None, &["default=127.0.0.1:0", "outside=127.0.0.1:0,advertise=one.example:1"]);
    assert_eq!(first.client().call("REGISTER t replicas=1 rotate=load"), "OK");
    let second = start(2, Some(&first), &["default=127.0.0.1:0", "outside=127.0.0.1:0", "alone=127.0.0.1:0"]);
    [first, second]
}

#[test]
fn a_rejection_names_the_leader_at_the_address_of_the_clients_listener() {
    let [first, second] = start_two();
    let connect = |listener| Client::over(RawClient::connect(second.listener_address(listener)));
    let (leader_id, epoch) = leader(&mut connect(0), 12);
    assert!(leader_id == 1 && epoch > 0);
    for hint in [produce_hint, fetch_hint] {
        let expected = (1, epoch, vec![format!("1={}", first.address())]);
        eventually("the leader is reachable", || hint(&mut connect(0)) == expected);
        assert_eq!(hint(&mut connect(1)), (1, epoch, vec!["1=one.example:1".to_owned()]));
        assert_eq!(hint(&mut connect(2)), (-1, -1, Vec::new()), "the leader lacks this listener");
    }
    assert_eq!(end_of_epoch(&mut connect(0), epoch).0, NOT_LEADER_OR_FOLLOWER);
}

#[test]
fn the_epoch_rises_with_each_segment_and_no_epoch_ends_before_the_log() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t segment_entries=2");
    let client = &mut Client::connect(&broker);
    let (_, first) = leader(client, 12);
    for _ in 0..5 {
        assert_eq!(client.produce("t", batch(&["x"], Compression::None)).error_code, 0);
    }
    let (_, current) = leader(client, 12);
    assert_eq!(current, first + 2);
    assert_eq!(leader(client, 11), (1, -1), "such a client is too old for hints");
    // 77 is an epoch of another cluster.
    for epoch in [0, 77, first, current] {
        assert_eq!(end_of_epoch(client, epoch), (0, epoch, 5));
    }
    assert_eq!(end_of_epoch(client, current + 1), (0, current, 5));

    assert_eq!(broker.client().call("DELETE t"), "OK");
    assert_eq!(broker.client().call("REGISTER t"), "OK");
    assert!(leader(client, 12).1 > current, "librdkafka would keep the leader of the deleted topic");
}

#[test]
fn an_error_for_an_epoch_names_its_partition() {
    let broker = TestBroker::start();
    let partition = OffsetForLeaderPartition::default().with_partition(7);
    let topic = OffsetForLeaderTopic::default().with_topic(name("t")).with_partitions(vec![partition]);
    let found = Client::connect(&broker).call(&OffsetForLeaderEpochRequest::default().with_topics(vec![topic]), 4);
    let found = &found.topics[0].partitions[0];
    assert_eq!((found.error_code, found.partition), (3, 7), "UNKNOWN_TOPIC_OR_PARTITION");
}

/// Commits an offset with an epoch, if one is given, and returns the epoch of the committed offset.
pub fn commit_and_fetch(broker: &TestBroker, epoch: Option<i32>) -> i32 {
    let mut client = Client::connect(broker);
    let find = FindCoordinatorRequest::default().with_key("g".into());
    eventually("there is a coordinator", || client.call(&find, 2).error_code == 0);
    if let Some(epoch) = epoch {
        let partition = OffsetCommitRequestPartition::default().with_committed_leader_epoch(epoch);
        let topic = OffsetCommitRequestTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let commit = OffsetCommitRequest::default().with_group_id(GroupId("g".into())).with_topics(vec![topic]);
        eventually("the commit succeeds", || client.call(&commit, 8).topics[0].partitions[0].error_code == 0);
    }
    let fetch = OffsetFetchRequest::default().with_group_id(GroupId("g".into())).with_topics(None);
    eventually("the offsets are loaded", || {
        Some(client.call(&fetch, 7).topics.pop()?.partitions[0].committed_leader_epoch)
    })
}

#[test]
fn a_committed_epoch_survives_a_restart_unless_it_is_in_the_future() {
    let mut broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let (_, current) = leader(&mut Client::connect(&broker), 12);
    let stored = [current, current + 1, 0, -1, 77].map(|epoch| commit_and_fetch(&broker, Some(epoch)));
    assert_eq!(stored, [current, -1, 0, -1, 77]);
    broker.restart();
    assert_eq!(commit_and_fetch(&broker, None), 77);
}
