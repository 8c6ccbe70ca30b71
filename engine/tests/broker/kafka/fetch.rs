//! Fetch: long polling and response size limits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::records::Compression;
use walrus_store::disk::faulty::FaultDisk;
use walrus_testkit::frames::batch;
use walrus_testkit::text::parse_fetched;
use walrus_testkit::timing::NEVER_MS;

use super::client::{Client, fetch_request, records};
use crate::support::TestBroker;

#[test]
fn a_long_poll_ends_at_the_next_record_or_after_max_wait() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let (mut reader, mut writer) = (Client::connect(&broker), Client::connect(&broker));
    let started = Instant::now();
    let empty = reader.fetch("t", 0, 200);
    assert!(started.elapsed() >= Duration::from_millis(200));
    assert_eq!((empty.error_code, empty.high_watermark, records(&empty).len()), (0, 0, 0));
    reader.send(&fetch_request("t", 0, NEVER_MS.cast_signed()), 11);
    writer.produce("t", batch(&["a"], Compression::None));
    let found = reader.receive::<FetchRequest>(11);
    let partition = &found.responses[0].partitions[0];
    assert_eq!((partition.high_watermark, records(partition).len()), (1, 1));
    assert_eq!(reader.fetch("t", 2, 0).error_code, 1, "OFFSET_OUT_OF_RANGE");
    assert_eq!(reader.fetch("unknown", 0, 0).error_code, 3, "UNKNOWN_TOPIC_OR_PARTITION");
}

#[test]
fn a_response_holds_whole_batches_up_to_the_size_limit() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    let value = "x".repeat(1000);
    for _ in 0..20 {
        client.produce("t", batch(&[value.as_str(); 10], Compression::None));
    }
    let mut limited = fetch_request("t", 5, 0);
    limited.topics[0].partitions[0].partition_max_bytes = 25_000;
    let found = client.call(&limited, 11);
    let found = records(&found.responses[0].partitions[0]);
    assert_eq!((found[0].offset, found.len()), (0, 20), "from the start of the batch that holds the offset");
    limited.topics[0].partitions[0].partition_max_bytes = 1;
    let found = client.call(&limited, 11);
    assert_eq!(records(&found.responses[0].partitions[0]).len(), 10, "one batch, however large");
    assert_eq!(client.fetch_all("t", 0).len(), 200);
}

/// The first batch ignores the limits, so that a consumer always makes progress.
#[test]
fn a_fetch_with_max_bytes_zero_gets_one_batch() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let mut request = fetch_request("a", 0, NEVER_MS.cast_signed()).with_max_bytes(0);
    request.topics.extend(fetch_request("b", 0, 0).topics);
    for topic in ["a", "b"] {
        broker.client().call(format!("REGISTER {topic}"));
        for _ in 0..2 {
            client.produce(topic, batch(&["x"], Compression::None));
        }
    }
    let found = client.call(&request, 11).responses;
    let of = |at: usize| (&found[at].partitions[0], records(&found[at].partitions[0]).len());
    assert_eq!((of(0).1, of(1).1), (1, 0));
    assert_eq!(
        (of(1).0.error_code, of(1).0.high_watermark),
        (0, 2),
        "the other partition still reports its high watermark"
    );
}

/// A client that cannot hold a larger response would retry the same fetch forever.
#[test]
fn only_the_first_batch_may_exceed_max_bytes() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    for topic in ["a", "b"] {
        // The second batch is stored in the next segment.
        broker.client().call(format!("REGISTER {topic} segment_entries=10"));
        for _ in 0..2 {
            client.produce(topic, batch(&["x"; 10], Compression::None));
        }
    }
    let both = |max_bytes| {
        let mut request = fetch_request("a", 0, 0).with_max_bytes(max_bytes);
        request.topics.extend(fetch_request("b", 0, 0).topics);
        request
    };
    let smallest = client.call(&both(0), 11).responses[0].partitions[0].records.as_ref().map_or(0, bytes::Bytes::len);
    let found = client.call(&both(smallest as i32 + 1), 11).responses;
    assert_eq!([0, 1].map(|at| records(&found[at].partitions[0]).len()), [10, 0]);
}

/// Batches are not split, so a full response can be smaller than `min_bytes` when that equals the maximum.
#[test]
fn a_full_response_does_not_wait_for_min_bytes() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    let value = "x".repeat(1000);
    for _ in 0..5 {
        client.produce("t", batch(&[value.as_str(); 10], Compression::None));
    }
    let mut request = fetch_request("t", 0, NEVER_MS.cast_signed()).with_min_bytes(25_000);
    request.topics[0].partitions[0].partition_max_bytes = 25_000;
    assert_eq!(records(&client.call(&request, 11).responses[0].partitions[0]).len(), 20);
}

/// Starts a broker with the topics `a` and `b` on a disk that counts reads.
fn start_counting() -> (TestBroker, Arc<FaultDisk>) {
    let disk = Arc::new(FaultDisk::default());
    let broker = TestBroker::start_on(disk.clone());
    ["a", "b"].iter().for_each(|topic| assert_eq!(broker.client().call(format!("REGISTER {topic}")), "OK"));
    (broker, disk)
}

#[test]
fn a_consumer_at_the_tail_reads_each_record_once_without_a_blocking_read() {
    let (broker, disk) = start_counting();
    let mut client = Client::connect(&broker);
    let (reads, bytes) = (disk.blocking_reads(), disk.read_bytes());
    for offset in 0..100 {
        client.produce("a", batch(&[[7; 1000]], Compression::None));
        assert_eq!(records(&client.fetch("a", offset, 0)).len(), 1);
    }
    assert_eq!(disk.blocking_reads(), reads);
    assert!(disk.read_bytes() - bytes < 120_000, "{} bytes", disk.read_bytes() - bytes);
}

#[test]
fn a_fetch_that_waits_for_min_bytes_reads_its_records_once() {
    let (broker, disk) = start_counting();
    let (mut reader, mut writer) = (Client::connect(&broker), Client::connect(&broker));
    let one = batch(&[[7; 1000]], Compression::None);
    let mut request = fetch_request("a", 0, NEVER_MS.cast_signed()).with_min_bytes(200 * one.len() as i32);
    request.topics.extend(fetch_request("b", 0, 0).topics);
    let before = disk.read_bytes();
    reader.send(&request, 11);
    for topic in ["a", "b"].repeat(100) {
        assert_eq!(writer.produce(topic, one.clone()).error_code, 0);
    }
    let found = reader.receive::<FetchRequest>(11).responses;
    assert_eq!([0, 1].map(|at| records(&found[at].partitions[0]).len()), [100, 100]);
    // On a busy machine the request may arrive after the first records, whose size is then overestimated.
    assert!(disk.read_bytes() - before < 440 * one.len() as u64, "{} bytes", disk.read_bytes() - before);

    let (started, before) = (Instant::now(), disk.read_bytes());
    let found = reader.call(&request.with_min_bytes(1 << 20).with_max_wait_ms(100), 11).responses;
    assert!(started.elapsed() >= Duration::from_millis(100) && records(&found[1].partitions[0]).len() == 100);
    assert!(disk.read_bytes() - before < 220 * one.len() as u64, "{} bytes", disk.read_bytes() - before);
}

#[test]
fn errors_and_rollovers_do_not_leave_a_fetch_waiting_for_min_bytes() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t segment_entries=2");
    let (mut reader, mut writer) = (Client::connect(&broker), Client::connect(&broker));
    let request = |topic, offset| fetch_request(topic, offset, NEVER_MS.cast_signed()).with_min_bytes(5000);
    for (topic, offset, code) in [("t", 1, 1), ("t", -1, 1), ("unknown", 0, 3)] {
        assert_eq!(reader.call(&request(topic, offset), 11).responses[0].partitions[0].error_code, code);
    }
    reader.send(&request("t", 0), 11);
    (0..5).for_each(|_| drop(writer.produce("t", batch(&[[7; 1000]], Compression::None))));
    assert!(!records(&reader.receive::<FetchRequest>(11).responses[0].partitions[0]).is_empty());
}

/// The Java consumer sends such a request when it is closed, and waits for the response.
#[test]
fn a_fetch_without_partitions_is_answered_at_once() {
    let broker = TestBroker::start();
    let nothing =
        FetchRequest::default().with_max_wait_ms(NEVER_MS.cast_signed()).with_min_bytes(1).with_max_bytes(1 << 20);
    assert!(Client::connect(&broker).call(&nothing, 11).responses.is_empty());
}

/// The application may still be processing the previous response.
#[test]
fn the_frame_timeout_does_not_apply_to_reading_a_fetch_response() {
    let broker = TestBroker::start_with(|config| config.frame_timeout_ms = 50);
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    let value = "x".repeat(1 << 20);
    (0..8).for_each(|_| drop(client.produce("t", batch(&[value.as_str()], Compression::None))));
    let mut request = fetch_request("t", 0, 0).with_max_bytes(8 << 20);
    request.topics[0].partitions[0].partition_max_bytes = 8 << 20;
    client.send(&request, 11);
    // The response exceeds the socket buffers, so the broker is blocked on the client during this sleep.
    std::thread::sleep(Duration::from_millis(300));
    assert!(!records(&client.receive::<FetchRequest>(11).responses[0].partitions[0]).is_empty());
}

/// For any size limit, a reply ends at or within a segment, and the next fetch continues from there.
#[test]
fn text_clients_read_kafka_batches_across_small_segments() {
    let broker = TestBroker::start();
    let text = &mut broker.client();
    text.call("REGISTER t segment_entries=4");
    let mut client = Client::connect(&broker);
    let value = "x".repeat(100);
    for _ in 0..20 {
        assert_eq!(client.produce("t", batch(&[value.as_str(); 3], Compression::None)).error_code, 0);
    }
    for max_bytes in (50..2000).step_by(77) {
        let mut next = 0;
        while next < 60 {
            text.send(format!("FETCH t {next} 1000 {max_bytes}"));
            let (then, records) = parse_fetched(&text.receive());
            assert!(then > next && records.len() as u64 == then - next, "{max_bytes} bytes from {next}: to {then}");
            next = then;
        }
    }
}
