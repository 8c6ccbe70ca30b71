//! Produced batches are stored verbatim and can be read through both protocols.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kafka_protocol::messages::{MetadataRequest, ProduceRequest};
use kafka_protocol::records::Compression;
use walrus_testkit::frames::{batch, produce_request, with_max_timestamp};

use super::client::{Client, records};
use crate::support::TestBroker;

/// Length of the batch prefix that the broker sets: base offset, length and leader epoch.
const BROKER_PREFIX_BYTES: usize = 16;

#[test]
fn what_one_protocol_writes_the_other_reads() {
    let broker = TestBroker::start();
    let (mut kafka, mut text) = (Client::connect(&broker), broker.client());
    text.call("REGISTER t");
    assert_eq!(text.call("PUT t from text"), "OK");
    for (index, compression) in [Compression::None, Compression::Gzip, Compression::Snappy].into_iter().enumerate() {
        let answer = kafka.produce("t", batch(&["one", "two"], compression));
        assert_eq!((answer.error_code, answer.base_offset), (0, 1 + 2 * index as i64), "{compression:?}");
    }
    assert_eq!(text.call("PUT t last"), "OK");
    let expected: Vec<&[u8]> = vec![b"from text", b"one", b"two", b"one", b"two", b"one", b"two", b"last"];
    let by_text: Vec<Vec<u8>> = text.fetch_all("t", 0).into_iter().map(|(_, record)| record).collect();
    assert_eq!(by_text, expected);
    for from in 0..=expected.len() {
        let by_kafka = kafka.fetch_all("t", from as i64);
        let with_offsets = expected.iter().enumerate().map(|(offset, value)| (offset as i64, value.to_vec()));
        assert_eq!(by_kafka, with_offsets.skip(from).collect::<Vec<_>>());
        assert_eq!(text.fetch_all("t", from as u64).len(), expected.len() - from);
    }
    let by_group: Vec<String> = (0..=expected.len()).map(|_| text.call("GET t readers")).collect();
    assert!(by_group[0].ends_with("from text") && by_group[4].ends_with("two"), "{by_group:?}");
    assert_eq!(by_group.last().map(String::as_str), Some("EMPTY"));
}

#[test]
fn keys_headers_timestamps_and_compressed_bytes_are_preserved() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let values: Vec<String> = (0..500).map(|n| format!("a value that repeats itself, number {n}")).collect();
    let sent = batch(&values.iter().map(String::as_str).collect::<Vec<_>>(), Compression::Gzip);
    client
        .call(&MetadataRequest::default().with_topics(Some(vec![topic("t")])).with_allow_auto_topic_creation(true), 8);
    assert_eq!(client.produce("t", sent.clone()).error_code, 0);
    let found = records(&client.fetch("t", 0, 0));
    assert_eq!((found[7].offset, found[7].timestamp), (7, 1007));
    assert_eq!(found[7].key.as_deref(), Some(&b"key 7"[..]));
    assert_eq!(found[7].headers.len(), 1);
    let files = std::fs::read_dir(broker.dir.path().join("segments")).expect("the file exists");
    let stored = files.map(|file| std::fs::read(file.expect("the file exists").path()).expect("can be read"));
    let as_sent = |file: &Vec<u8>| {
        file.windows(sent.len() - BROKER_PREFIX_BYTES).any(|bytes| bytes == &sent[BROKER_PREFIX_BYTES..])
    };
    assert_eq!(stored.filter(as_sent).count(), 1, "the compressed bytes are stored verbatim");
}

fn topic(name: &str) -> kafka_protocol::messages::metadata_request::MetadataRequestTopic {
    kafka_protocol::messages::metadata_request::MetadataRequestTopic::default()
        .with_name(Some(walrus_testkit::frames::name(name)))
}

#[test]
fn many_requests_in_flight_are_stored_in_order_through_rollovers_and_a_restart() {
    let mut broker = TestBroker::start_with(|config| config.segment_entries = 50);
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    for number in 0..300 {
        let value = number.to_string();
        client.send(&produce_request("t", batch(&[&value, &value, &value], Compression::None), -1), 7);
    }
    for number in 0..300 {
        let answer = client.receive_earlier::<ProduceRequest>(7, 299 - number);
        let partition = &answer.responses[0].partition_responses[0];
        assert_eq!((partition.error_code, partition.base_offset), (0, 3 * i64::from(number)));
    }
    for _ in 0..2 {
        let all = Client::connect(&broker).fetch_all("t", 0);
        assert_eq!(all.len(), 900);
        for (offset, value) in all {
            assert_eq!(value, (offset / 3).to_string().into_bytes());
        }
        broker.restart();
    }
}

#[test]
fn acks_zero_gets_no_response_and_an_error_closes_the_connection() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    client.send(&produce_request("t", batch(&["a"], Compression::None), 0), 7);
    // The next reply belongs to the next request.
    let answer = client.produce("t", batch(&["b"], Compression::None));
    assert_eq!((answer.error_code, answer.base_offset), (0, 1));
    client.send(&produce_request("unknown", batch(&["a"], Compression::None), 0), 7);
    client.expect_closed();
}

#[test]
fn a_rejected_batch_leaves_the_connection_open() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    let good = batch(&["a"], Compression::None);
    let mut corrupt = good.to_vec();
    *corrupt.last_mut().expect("not empty") ^= 1;
    assert_eq!(client.produce("t", corrupt.into()).error_code, 2, "CORRUPT_MESSAGE");
    assert_eq!(client.produce("t", [&good[..], &good[..]].concat().into()).error_code, 87, "INVALID_RECORD");
    let large = "x".repeat(8 << 20);
    assert_eq!(client.produce("t", batch(&[&large], Compression::None)).error_code, 10, "MESSAGE_TOO_LARGE");
    assert_eq!(client.produce("unknown", good.clone()).error_code, 3, "UNKNOWN_TOPIC_OR_PARTITION");
    assert_eq!(
        client.call(&produce_request("t", good.clone(), 2), 7).responses[0].partition_responses[0].error_code,
        21
    );
    let in_two_hours = SystemTime::now() + Duration::from_secs(7200);
    let ms = in_two_hours.duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as i64;
    assert_eq!(client.produce("t", with_max_timestamp(&good, ms)).error_code, 32, "INVALID_TIMESTAMP");
    assert_eq!(client.produce("t", good).base_offset, 0);
}

/// franz-go sends requests this large when it has a backlog, and retries forever if it is disconnected.
#[test]
fn a_request_may_be_larger_than_the_write_buffer() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t partitions=80");
    let mut request = produce_request("t", batch(&["x".repeat(1_000_000).as_str()], Compression::None), -1);
    let partitions = &mut request.topic_data[0].partition_data;
    *partitions = (0..80).map(|index| partitions[0].clone().with_index(index)).collect();
    let answer = Client::connect(&broker).call(&request, 7);
    let partitions = &answer.responses[0].partition_responses;
    assert_eq!(partitions.iter().map(|partition| partition.error_code).collect::<Vec<_>>(), [0; 80]);
}
