//! `DescribeTopicPartitions` and its pages.

use kafka_protocol::messages::describe_topic_partitions_request::{Cursor, TopicRequest};
use kafka_protocol::messages::{DescribeTopicPartitionsRequest, MetadataRequest};
use walrus_testkit::frames::name;

use super::client::Client;
use crate::support::TestBroker;

/// Follows the cursors. Returns the pages, with each topic as its name, its error code if any, and its partitions.
fn pages(client: &mut Client, topics: &[&str], limit: i32) -> Vec<String> {
    let topics = topics.iter().map(|topic| TopicRequest::default().with_name(name(topic))).collect();
    let mut request =
        DescribeTopicPartitionsRequest::default().with_topics(topics).with_response_partition_limit(limit);
    let mut pages = Vec::new();
    loop {
        let response = client.call(&request, 0);
        let topics = response.topics.iter().map(|topic| {
            let name = topic.name.as_ref().expect("a name").as_str();
            let indexes: Vec<i32> = topic.partitions.iter().map(|partition| partition.partition_index).collect();
            if topic.error_code == 0 { format!("{name}{indexes:?}") } else { format!("{name}!{}", topic.error_code) }
        });
        pages.push(topics.collect::<Vec<_>>().join(" "));
        assert!(pages.len() < 10, "the cursor does not advance: {pages:?}");
        let Some(next) = response.next_cursor else { return pages };
        request.cursor =
            Some(Cursor::default().with_topic_name(next.topic_name).with_partition_index(next.partition_index));
    }
}

#[test]
fn the_pages_have_each_partition_once_in_the_order_of_the_names() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER c partitions=2");
    broker.client().call("REGISTER a partitions=3");
    let client = &mut Client::connect(&broker);
    assert_eq!(pages(client, &[], 2), ["a[0, 1]", "a[2] c[0]", "c[1]"]);
    assert_eq!(pages(client, &[], 3), ["a[0, 1, 2]", "c[0, 1]"]);
    assert_eq!(pages(client, &[], 5), ["a[0, 1, 2] c[0, 1]"]);
    assert_eq!(pages(client, &["c"], 0), ["c[0]", "c[1]"]);
    assert_eq!(pages(client, &["d", "c", "b", "a", "c"], 2), ["a[0, 1]", "a[2] b!3 c[0]", "c[1] d!3"]);
    assert_eq!(pages(client, &["b"], 1), ["b!3"], "the request has not created it");
}

#[test]
fn a_partition_is_described_as_in_metadata() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let client = &mut Client::connect(&broker);
    let expected = client.call(&MetadataRequest::default().with_topics(None), 12).topics.remove(0);
    let found = client.call(&DescribeTopicPartitionsRequest::default(), 0).topics.remove(0);
    assert_eq!(found.topic_id, expected.topic_id);
    let (found, expected) = (&found.partitions[0], &expected.partitions[0]);
    assert_eq!((found.leader_id, found.leader_epoch), (expected.leader_id, expected.leader_epoch));
    assert_eq!((&found.replica_nodes, &found.isr_nodes), (&expected.replica_nodes, &expected.isr_nodes));
    assert_eq!(found.eligible_leader_replicas, Some(Vec::new()), "the Java client fails on null");
}
