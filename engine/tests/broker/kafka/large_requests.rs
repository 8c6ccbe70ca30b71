//! `Produce` requests that are larger than the memory for requests.

use std::net::TcpStream;

use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::records::Compression;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, frame, produce_to, response};
use walrus_testkit::text::RawClient;

use super::client::Client;
use crate::support::TestBroker;

const MEMORY_BYTES: usize = 4 << 20;
const PARTITIONS: i32 = 6;

fn small_broker() -> TestBroker {
    let broker = TestBroker::start_with(|config| {
        config.max_frame_bytes = MEMORY_BYTES / 4;
        config.budgets.request_memory_bytes = MEMORY_BYTES;
    });
    for topic in ["a", "b"] {
        assert_eq!(broker.client().call(format!("REGISTER {topic} partitions={PARTITIONS}")), "OK");
    }
    broker
}

/// Returns a request with one record for each partition of each topic. The record repeats the partition's index.
fn request(topics: &[&str], record_bytes: impl Fn(i32) -> usize) -> ProduceRequest {
    let to = |topic, index| {
        produce_to(topic, index, batch(&[vec![index as u8; record_bytes(index)]], Compression::None), -1)
    };
    let topics = topics.iter().map(|topic| {
        let partitions = (0..PARTITIONS).flat_map(|index| to(topic, index).topic_data.remove(0).partition_data);
        to(topic, 0).topic_data.remove(0).with_partition_data(partitions.collect())
    });
    to("", 0).with_topic_data(topics.collect())
}

fn records(text: &mut RawClient, topic: &str, index: i32) -> Vec<(u64, Vec<u8>)> {
    text.fetch_all(&format!("{topic}/{index}"), 0)
}

#[test]
fn ordinary_batches_are_stored_and_get_one_response_in_both_encodings() {
    let broker = small_broker();
    let mut client = Client::connect(&broker);
    let large = request(&["a", "b"], |_| 900_000);
    for (offset, version) in [(0, 7), (2, 11)] {
        client.send(&large, version);
        client.send(&request(&["a", "b"], |_| 1), version);

        let topics = client.receive_earlier::<ProduceRequest>(version, 1).responses;
        assert_eq!(topics.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), ["a", "b"]);
        for topic in topics {
            let results = topic.partition_responses.into_iter().map(|it| (it.index, it.error_code, it.base_offset));
            assert!(results.eq((0..PARTITIONS).map(|index| (index, 0, offset))));
        }
        assert_eq!(
            client.receive::<ProduceRequest>(version).responses[1].partition_responses[5].base_offset,
            offset + 1
        );
    }
    assert!(records(&mut broker.client(), "b", 5)[2] == (2, vec![5; 900_000]));
}

#[test]
fn a_batch_that_exceeds_the_memory_gets_an_error_that_names_the_limit_and_the_others_are_stored() {
    let broker = small_broker();
    let mut client = Client::connect(&broker);
    let large = request(&["a"], |index| if index == 2 { 3 * MEMORY_BYTES } else { 1000 });
    let results = client.call(&large, 9).responses.remove(0).partition_responses;

    assert_eq!(results.iter().map(|it| it.error_code).collect::<Vec<_>>(), [0, 0, 10, 0, 0, 0], "MESSAGE_TOO_LARGE");
    assert!(results[2].error_message.as_ref().expect("a message").ends_with("--max-frame-bytes allows 1048576"));
    assert_eq!(records(&mut broker.client(), "a", 3), [(0, vec![3; 1000])]);
}

#[test]
fn a_request_that_ends_before_its_last_batch_closes_the_connection() {
    let broker = small_broker();
    let mut client = Client::connect(&broker);
    let mut bytes = frame(&request(&["a"], |_| 900_000), 7, 1);
    bytes.pop();
    let length = bytes.len() as u32 - 4;
    bytes[..4].copy_from_slice(&length.to_be_bytes());
    client.send_raw(&bytes);
    client.expect_closed();
    assert_eq!(records(&mut broker.client(), "a", 5), []);
}

#[test]
fn a_node_that_stops_answers_a_request_whose_first_batches_it_has_stored() {
    let mut broker = small_broker();
    let (address, mut client) = (broker.address(), Client::connect(&broker));
    let bytes = frame(&request(&["a"], |_| 900_000), 7, 1);
    let (first, rest) = bytes.split_at(1 << 20);
    client.send_raw(first);
    let mut observer = broker.client();
    eventually("the first batch is stored", || !records(&mut observer, "a", 0).is_empty());

    std::thread::scope(|scope| {
        scope.spawn(|| broker.stop());
        eventually("the node is stopping", || TcpStream::connect(address).is_err());
        client.send_raw(rest);
        let topics = response::<ProduceRequest>(&mut client.raw.stream, 7).expect("a response").responses;
        assert_eq!(topics[0].partition_responses.len(), PARTITIONS as usize);
    });
}

#[test]
fn a_request_that_stalls_between_two_parts_times_out() {
    let mut broker = small_broker();
    broker.config.frame_timeout_ms = 300;
    broker.restart();
    let mut client = Client::connect(&broker);
    // The node discards the oversized batch as it arrives, so it has no unhandled input.
    client.send_raw(&frame(&request(&["a"], |_| MEMORY_BYTES), 7, 1)[..1 << 20]);
    client.expect_closed();
}
