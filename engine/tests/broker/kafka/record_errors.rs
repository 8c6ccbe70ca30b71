//! A rejected batch names its invalid records (KIP-467).

use std::time::{SystemTime, UNIX_EPOCH};

use kafka_protocol::messages::produce_response::PartitionProduceResponse;
use kafka_protocol::records::Compression;
use walrus_testkit::frames::{alter_request, produce_request, timed_batch};
use walrus_testkit::keyed::keyed_batch;

use super::client::Client;
use crate::support::TestBroker;

fn with_setting(broker: &TestBroker, setting: &str, value: &str) -> Client {
    broker.client().call("REGISTER t");
    let mut client = Client::connect(broker);
    assert_eq!(client.call(&alter_request("t", setting, Some(value)), 1).responses[0].error_code, 0);
    client
}

fn errors(response: &PartitionProduceResponse) -> (i16, Vec<i32>) {
    (response.error_code, response.record_errors.iter().map(|error| error.batch_index).collect())
}

#[test]
fn records_without_a_key_are_named_and_nothing_is_stored() {
    let broker = TestBroker::start();
    let mut client = with_setting(&broker, "cleanup.policy", "compact");
    // The value is too large for the first attempt to decompress it.
    let large = "v".repeat(600 << 10);
    let pairs = [(None, Some("v")), (Some("k"), Some(&*large)), (None, None), (Some("k"), None)];
    for codec in [Compression::None, Compression::Gzip] {
        let response = client.call(&produce_request("t", keyed_batch(&pairs, codec, None, 1000), -1), 8);
        assert_eq!(errors(&response.responses[0].partition_responses[0]), (87, vec![0, 2]), "{codec:?}");
    }
    assert_eq!(client.fetch("t", 0, 0).high_watermark, 0);
}

#[test]
fn a_response_names_at_most_a_thousand_records() {
    let broker = TestBroker::start();
    let mut client = with_setting(&broker, "cleanup.policy", "compact");
    let mut request = produce_request("t", keyed_batch(&vec![(None, None); 600], Compression::Gzip, None, 1000), -1);
    request.topic_data = vec![request.topic_data[0].clone(); 3];
    let responses = client.call(&request, 9).responses;
    let counts = responses.iter().map(|topic| topic.partition_responses[0].record_errors.len());
    assert_eq!(counts.collect::<Vec<_>>(), [600, 400, 0]);
}

#[test]
fn records_with_a_timestamp_out_of_range_are_named() {
    let broker = TestBroker::start();
    let mut client = with_setting(&broker, "message.timestamp.before.max.ms", "3600000");
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("a sane clock").as_millis() as i64;
    let batch = timed_batch(&[now_ms, now_ms - 7_200_000, now_ms, now_ms + 7_200_000], Compression::None);
    let response = client.call(&produce_request("t", batch, -1), 9);
    assert_eq!(errors(&response.responses[0].partition_responses[0]), (32, vec![1, 3]));
}
