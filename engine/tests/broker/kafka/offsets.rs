//! `ListOffsets`: the earliest and latest offsets, and lookup by timestamp.

use kafka_protocol::messages::ListOffsetsRequest;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::records::Compression;
use walrus_testkit::frames::{batch, name, with_max_timestamp};

use super::client::Client;
use crate::support::TestBroker;

pub fn find(client: &mut Client, time: i64) -> (i64, i64) {
    let partition = ListOffsetsPartition::default().with_timestamp(time);
    let topic = ListOffsetsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    let found = client.call(&ListOffsetsRequest::default().with_topics(vec![topic]), 7);
    let partition = &found.topics[0].partitions[0];
    assert_eq!(partition.error_code, 0);
    (partition.offset, partition.timestamp)
}

#[test]
fn offsets_are_found_by_position_and_by_timestamp() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    assert_eq!((find(&mut client, -1), find(&mut client, -2), find(&mut client, 0)), ((0, -1), (0, -1), (-1, -1)));
    // The timestamps of each batch start at 1,000 ms.
    client.produce("t", batch(&["a", "b", "c"], Compression::None));
    client.produce("t", batch(&["a", "b", "c", "d", "e"], Compression::Gzip));
    assert_eq!((find(&mut client, -1), find(&mut client, -2)), ((8, -1), (0, -1)));
    assert_eq!(find(&mut client, 0), (0, 1000));
    assert_eq!(find(&mut client, 1002), (2, 1002));
    assert_eq!(find(&mut client, 1003), (6, 1003), "the first match is in the second batch");
    assert_eq!(find(&mut client, 1005), (-1, -1));
    assert_eq!(find(&mut client, -3), (7, 1004), "the maximum timestamp");
}

/// Sarama sent such batches before version 1.45.1.
#[test]
fn timestamp_lookup_handles_batches_without_a_max_timestamp() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    client.produce("t", with_max_timestamp(&batch(&["a", "b", "c"], Compression::None), -1));
    client.produce("t", batch(&["a", "b", "c", "d", "e"], Compression::None));
    assert_eq!((find(&mut client, 1001), find(&mut client, 1003)), ((1, 1001), (6, 1003)));
    let stored = client.fetch("t", 0, 0).records.expect("records");
    assert_eq!(stored[35..43], 1002_i64.to_be_bytes(), "the leader has filled in the maximum for the index");
}

#[test]
fn a_repeated_partition_and_a_timestamp_of_a_later_version_are_rejected() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    let mut code = |times: &[i64], version| {
        let partitions = times.iter().map(|time| ListOffsetsPartition::default().with_timestamp(*time));
        let topic = ListOffsetsTopic::default().with_name(name("t")).with_partitions(partitions.collect());
        client.call(&ListOffsetsRequest::default().with_topics(vec![topic]), version).topics[0].partitions[0].error_code
    };
    assert_eq!(code(&[-1, -2], 7), 42, "INVALID_REQUEST");
    for (time, since) in [(-3, 7), (-4, 8), (-5, 9)] {
        assert_eq!([code(&[time], since - 1), code(&[time], since)], [35, 0], "UNSUPPORTED_VERSION");
    }
    assert_eq!([code(&[-6], 9), code(&[-7], 9)], [35, 35]);
}
