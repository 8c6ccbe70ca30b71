//! Clients that send or receive slowly must not keep memory from the others.

use std::io::Write;
use std::time::Duration;

use kafka_protocol::messages::{FetchRequest, ProduceRequest};
use kafka_protocol::records::Compression;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, frame, produce_request};
use walrus_testkit::text::parse_fetched;

use super::client::{Client, fetch_request, records};
use crate::support::TestBroker;

const BUDGET_BYTES: usize = 32 << 20;
/// More than the socket buffers hold, so that a reply of this size blocks.
const REPLY_BYTES: usize = 7 << 20;
/// Their replies need three times the budget.
const STALLED: usize = 14;

/// Starts a broker whose timeouts never rescue a waiting client within a test.
fn start() -> TestBroker {
    let broker = TestBroker::start_with(|config| {
        config.budgets.request_memory_bytes = BUDGET_BYTES;
        config.frame_timeout_ms = 3_600_000;
        config.request_timeout_ms = 3_600_000;
    });
    broker.client().call("REGISTER t partitions=2");
    broker
}

/// Returns bytes in which any shifted or repeated range is noticed.
fn value(seed: usize, bytes: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..65_521_usize).map(|at| (seed + at + at / 251) as u8).collect();
    let mut value = period.repeat(bytes.div_ceil(period.len()));
    value.truncate(bytes);
    value
}

/// Connects clients one by one. Each sends a request and reads nothing once its reply has started.
fn stall(broker: &TestBroker, send: impl Fn(&mut Client)) -> Vec<Client> {
    let connect = |_| {
        let mut client = Client::connect(broker);
        socket2::SockRef::from(&client.raw.stream).set_recv_buffer_size(128 << 10).expect("the size can be set");
        send(&mut client);
        client.raw.stream.peek(&mut [0]).expect("the reply starts although earlier clients have stalled");
        client
    };
    let stalled = (0..STALLED).map(connect).collect();
    assert!(buffer_bytes(broker) <= BUDGET_BYTES + (1 << 20));
    stalled
}

fn buffer_bytes(broker: &TestBroker) -> usize {
    broker.client().json("METRICS")["walrus"]["connection_buffer_bytes"].as_u64().expect("a number") as usize
}

/// Requests everything in topics `a` and `t`.
fn large_fetch() -> FetchRequest {
    let mut request = fetch_request("a", 0, 0).with_max_bytes(8 << 20);
    request.topics.extend(fetch_request("t", 0, 0).topics);
    request.topics.iter_mut().for_each(|topic| topic.partitions[0].partition_max_bytes = 8 << 20);
    request
}

#[test]
fn stalled_consumers_block_no_other_consumer_and_still_get_their_records() {
    let broker = start();
    let (mut text, mut producer) = (broker.client(), Client::connect(&broker));
    text.call("REGISTER a");
    // Text records are converted to record batches on each read.
    let values = [value(0, 1000), value(1, REPLY_BYTES / 2), value(2, REPLY_BYTES / 2)];
    assert_eq!(producer.produce("a", batch(&values[..1], Compression::None)).error_code, 0);
    assert_eq!(producer.produce("t", batch(&values[1..2], Compression::None)).error_code, 0);
    assert_eq!(text.call([b"PUT t/0 ", &values[2][..]].concat()), "OK");
    let stalled = stall(&broker, |client| client.send(&large_fetch(), 11));
    // The replies have announced their sizes and must not grow.
    assert_eq!(text.call("PUT t/0 later"), "OK");
    for (index, mut client) in stalled.into_iter().enumerate() {
        let reply = client.receive::<FetchRequest>(11);
        let found = reply.responses.iter().flat_map(|topic| records(&topic.partitions[0]));
        let found: Vec<_> = found.map(|record| record.value.expect("a value")).collect();
        // Until the earlier replies have released their memory, a reply leaves the second topic for the next fetch.
        let sizes: Vec<_> = found.iter().map(bytes::Bytes::len).collect();
        assert!(found == values || index > 0 && found == values[..1], "records of {sizes:?} bytes");
        assert_eq!(client.fetch("a", 1, 0).error_code, 0, "the connection is still usable");
    }
}

/// A read ends at an entry of the segment's sparse index, unless it reaches the tail. After further appends, the same
/// read therefore returns fewer records.
#[test]
#[ignore = "slow"]
fn stalled_consumers_get_their_records_after_the_partition_has_grown() {
    let broker = start();
    broker.client().call("REGISTER a");
    let mut producer = Client::connect(&broker);
    let mut produce = |value: &Vec<u8>| {
        assert_eq!(producer.produce("a", batch(&[value], Compression::None)).error_code, 0);
    };
    let values = [value(0, REPLY_BYTES), value(1, 10)];
    values.iter().for_each(&mut produce);
    let stalled = stall(&broker, |client| client.send(&large_fetch(), 11));
    [value(2, 2 << 20), value(3, 10)].iter().for_each(&mut produce);
    for mut client in stalled {
        let found = records(&client.receive::<FetchRequest>(11).responses[0].partitions[0]);
        assert!(found.into_iter().map(|record| record.value.expect("a value")).eq(values.iter().map(Vec::as_slice)));
    }
}

#[test]
#[ignore = "slow"]
fn stalled_text_readers_block_no_other_reader_and_still_get_their_records() {
    let broker = start();
    let large = value(0, REPLY_BYTES);
    let mut text = broker.client();
    assert_eq!(text.call("PUT t/1 first"), "OK");
    assert_eq!(text.call([b"PUT t/1 ", &large[..]].concat()), "OK");
    for mut client in stall(&broker, |client| client.raw.send("FETCH t/1 1 10")) {
        assert!(parse_fetched(&client.raw.receive()) == (2, vec![large.clone()]));
    }
    let get = |client: &mut Client| {
        let request = format!("GET t g{}", client.raw.stream.local_addr().expect("an address").port());
        assert_eq!(client.raw.call(&request), "OK first");
        client.raw.send(&request);
    };
    for mut client in stall(&broker, get) {
        assert!(client.raw.receive().strip_prefix(b"OK ") == Some(&large));
    }
}

/// `GET` has moved the cursor, so the client cannot ask for the record again.
#[test]
fn a_stalled_get_keeps_its_record_while_memory_is_plentiful() {
    let broker = start();
    let large = value(0, REPLY_BYTES);
    let (mut text, mut reader) = (broker.client(), broker.client());
    assert_eq!(text.call([b"PUT t/1 ", &large[..]].concat()), "OK");
    socket2::SockRef::from(&reader.stream).set_recv_buffer_size(128 << 10).expect("the size can be set");
    reader.send("GET t");
    reader.stream.peek(&mut [0]).expect("the reply starts");
    // The stall under test: longer than a blocked Kafka reply keeps its records.
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(text.call("DELETE t"), "OK");
    assert!(reader.receive().strip_prefix(b"OK ") == Some(&large));
}

#[test]
fn a_stalled_consumer_whose_records_are_replaced_is_disconnected() {
    let broker = start();
    let (mut text, mut producer) = (broker.client(), Client::connect(&broker));
    let mut fill = |text: &mut walrus_testkit::text::RawClient, seed| {
        assert_eq!(text.call("REGISTER a"), "OK");
        assert_eq!(producer.produce("a", batch(&[value(seed, REPLY_BYTES)], Compression::None)).error_code, 0);
    };
    fill(&mut text, 0);
    let mut stalled = stall(&broker, |client| client.send(&large_fetch(), 11));
    eventually("the replies have released their records", || buffer_bytes(&broker) < 2 << 20);
    assert_eq!(text.call("DELETE a"), "OK");
    fill(&mut text, 1);
    let received = std::io::copy(&mut stalled[0].raw.stream, &mut std::io::sink()).expect("the connection is closed");
    assert!(received < REPLY_BYTES as u64, "the reply is not completed with other records");
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow"]
fn stalled_producers_block_no_other_client_and_can_still_finish() {
    const REQUEST_BYTES: usize = 1_000_000;
    let broker = start();
    let request = produce_request("t", batch(&[value(0, REQUEST_BYTES)], Compression::None), -1);
    let bytes = frame(&request, 7, 0);
    let (most, last) = bytes.split_at(bytes.len() - 1);
    let connect = |_| {
        let mut client = Client::connect(&broker);
        client.raw.stream.set_write_timeout(Some(Duration::from_secs(30))).expect("a timeout can be set");
        client.raw.stream.write_all(most).expect("the request fits in the socket buffers");
        client
    };
    let stalled: Vec<Client> = (0..2 * BUDGET_BYTES / REQUEST_BYTES).map(connect).collect();
    let mut healthy = Client::connect(&broker);
    for _ in 0..10 {
        assert_eq!(healthy.call(&request, 7).responses[0].partition_responses[0].error_code, 0);
    }
    assert_eq!(broker.client().call([b"PUT t ", &value(1, REQUEST_BYTES)[..]].concat()), "OK");
    assert!(buffer_bytes(&broker) <= BUDGET_BYTES);
    // In reverse, because the first ones hold the memory.
    for mut client in stalled.into_iter().rev() {
        client.send_raw(last);
        assert_eq!(client.receive::<ProduceRequest>(7).responses[0].partition_responses[0].error_code, 0);
    }
}
