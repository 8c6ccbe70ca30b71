//! `walrus --dev` has Kafka's limits and retention, and a test need not wait for its periodic checks.

use std::process::Command;

use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{ApiVersionsRequest, FindCoordinatorRequest, GroupId, OffsetCommitRequest};
use kafka_protocol::records::Compression;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, batch, name, timed_batch};
use walrus_testkit::process::{Broker, binary};
use walrus_testkit::text::RawClient;

use crate::kafka::client::Client;

fn start() -> (Broker, Client) {
    let broker = Broker::start_with(&["--dev"]);
    assert_eq!(RawClient::connect(broker.address).call("REGISTER t"), "OK");
    let client = Client::over(RawClient::connect(broker.address));
    (broker, client)
}

fn set(client: &mut Client, setting: &str, value: &str) {
    assert_eq!(client.call(&alter_request("t", setting, Some(value)), 1).responses[0].error_code, 0);
}

#[test]
fn a_batch_must_fit_the_default_limit_and_its_segment() {
    let (_broker, mut client) = start();
    let large = batch(&[vec![0; 2_000_000]], Compression::None);
    assert_eq!(client.produce("t", large.clone()).error_code, 10, "MESSAGE_TOO_LARGE");
    set(&mut client, "max.message.bytes", "3000000");
    assert_eq!(client.produce("t", large.clone()).error_code, 0);
    set(&mut client, "segment.bytes", "1048576");
    assert_eq!(client.produce("t", large).error_code, 18, "RECORD_LIST_TOO_LARGE");
}

#[test]
fn a_request_above_100_mib_closes_the_connection() {
    let (_broker, mut client) = start();
    client.call(&ApiVersionsRequest::default(), 0);
    client.send_raw(&(104_857_601u32).to_be_bytes());
    client.expect_closed();
}

#[test]
fn a_record_that_is_older_than_a_week_expires() {
    let (broker, mut client) = start();
    assert_eq!(client.produce("t", timed_batch(&[1_000_000], Compression::None)).error_code, 0);
    eventually("it expires", || RawClient::connect(broker.address).json("STATE t")["first_offset"] == 1);
}

#[test]
fn the_directory_of_an_ordinary_node_is_refused() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    drop(Broker::start_in(dir.path(), &[]));
    let refused = Command::new(binary()).args(["--dev", "--data-dir"]).arg(dir.path()).output().expect("walrus runs");
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("was created without --dev"));
}

#[test]
fn one_node_stands_in_for_the_minimum_of_replicas() {
    let (_broker, mut client) = start();
    set(&mut client, "min.insync.replicas", "2");
    assert_eq!(client.produce("t", batch(&["x"], Compression::None)).error_code, 0);
}

#[test]
fn a_commit_must_fit_the_default_limit_of_a_batch() {
    let (broker, mut client) = start();
    assert_eq!(RawClient::connect(broker.address).call("REGISTER wide partitions=270"), "OK");
    let find = FindCoordinatorRequest::default().with_key("g".into());
    assert_eq!(client.call(&find, 2).error_code, 0);
    let mut commit = |count| {
        let offset = OffsetCommitRequestPartition::default().with_committed_metadata(Some("m".repeat(4000).into()));
        let offsets = (0..count).map(|index| offset.clone().with_partition_index(index)).collect();
        let topic = OffsetCommitRequestTopic::default().with_name(name("wide")).with_partitions(offsets);
        let request = OffsetCommitRequest::default().with_group_id(GroupId("g".into())).with_topics(vec![topic]);
        client.call(&request, 8).topics[0].partitions[0].error_code
    };
    eventually("the coordinator accepts a commit", || commit(250) == 0);
    assert_eq!(commit(270), 28, "INVALID_COMMIT_OFFSET_SIZE");
}
