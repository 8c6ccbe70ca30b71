//! `FETCH`: reading by offset, size limits and long polling.

use std::time::Instant;

use walrus_client::{ClientConfig, Reader, ReaderConfig};
use walrus_testkit::eventually;
use walrus_testkit::text::{frame, parse_fetched};
use walrus_testkit::timing::NEVER_MS;

use crate::support::TestBroker;

#[test]
fn fetch_honors_the_record_and_byte_limits() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t segment_entries=8");
    (0..30).for_each(|n| assert_eq!(client.call(format!("PUT t {n:010}")), "OK"));
    client.send("FETCH t 5 10");
    let (next, records) = parse_fetched(&client.receive());
    assert_eq!((next, records.len()), (15, 10));
    assert_eq!(records[0], b"0000000005");
    client.send("FETCH t 29 10");
    assert_eq!(parse_fetched(&client.receive()).0, 30);
    client.send("FETCH t 0 1000 1");
    assert_eq!(parse_fetched(&client.receive()).1.len(), 1, "one record always fits");
    client.send("FETCH t 0 0");
    assert_eq!(parse_fetched(&client.receive()), (0, Vec::new()));
}

/// The broker closes the idle connection, which discards the reader's prefetch requests.
#[test]
fn a_reader_resumes_at_its_offset_after_an_idle_timeout() {
    // Long enough that a busy machine does not also close the connections that the test is using.
    let broker = TestBroker::start_with(|config| config.idle_timeout_ms = 500);
    let mut client = broker.client();
    client.call("REGISTER t");
    (0..3).for_each(|n| assert_eq!(client.call(format!("PUT t {n}")), "OK"));
    let config = ReaderConfig { max_records: 1, ..ReaderConfig::default() };
    let mut reader = Reader::open(ClientConfig::new(broker.address().to_string()), "t", config).expect("connects");
    for offset in 0..3 {
        assert_eq!(reader.next_batch().expect("the reader reconnects").first_offset(), offset);
        let is_alone = || broker.client().json("METRICS")["walrus"]["connections"] == 1;
        eventually("the broker closes the idle connection", is_alone);
    }
}

#[test]
fn a_read_of_a_sealed_segment_honors_the_byte_limit() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t segment_entries=100");
    (0..101).for_each(|n| assert_eq!(client.call(format!("PUT t {n:01000}")), "OK"));
    // Each record has a four-byte length prefix, so only nine fit.
    client.send("FETCH t 0 1000 10000");
    assert_eq!(parse_fetched(&client.receive()).0, 9);
}

#[test]
fn a_fetch_at_the_end_is_empty_and_beyond_it_out_of_range() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    assert_eq!(client.call("FETCH t 0 10"), "OK 0 0\n");
    client.call("PUT t x");
    assert_eq!(client.call("FETCH t 1 10"), "OK 1 0\n");
    assert!(client.call("FETCH t 2 10").starts_with("ERR OffsetOutOfRange 0 "));
}

#[test]
fn a_long_poll_returns_as_soon_as_there_is_data() {
    let broker = TestBroker::start();
    let (mut reader, mut writer) = (broker.client(), broker.client());
    // Each record fills a segment, so the long polls also span rollovers.
    writer.call("REGISTER t segment_entries=1");
    for n in 0..10 {
        reader.send(format!("FETCH t {n} 10 1000 30000"));
        assert_eq!(writer.call(format!("PUT t {n}")), "OK");
        let (next, records) = parse_fetched(&reader.receive());
        assert_eq!((next, records), (n + 1, vec![n.to_string().into_bytes()]));
    }
    let started = Instant::now();
    assert_eq!(reader.call("FETCH t 10 10 1000 50"), "OK 10 0\n");
    assert!(started.elapsed().as_millis() >= 50);
}

#[test]
fn a_long_poll_does_not_delay_shutdown() {
    let mut broker = TestBroker::start();
    let mut reader = broker.client();
    reader.call("REGISTER t");
    let mut observer = broker.client();
    let mut bytes_in = || observer.json("METRICS")["walrus"]["bytes_in"].as_u64().expect("a number");
    let request = format!("FETCH t 0 10 1000 {NEVER_MS}");
    let mut expected = bytes_in() + frame(request.as_bytes()).len() as u64;
    reader.send(&request);
    eventually("the broker has read the request", || {
        expected += frame(b"METRICS").len() as u64;
        bytes_in() == expected
    });

    broker.stop();
    // A poll that had outlasted the shutdown would get no reply.
    assert_eq!(reader.receive_text(), "ERR NotReady the broker is stopping");
}

/// A long poll holds its connection, but must reserve memory only once there is data.
#[test]
fn long_polls_hold_no_reply_memory_while_they_wait() {
    const READERS: usize = 16;
    // The budget covers only four read buffers or four maximum-size replies.
    let broker = TestBroker::start_with(|config| {
        config.max_frame_bytes = 256 << 10;
        config.budgets.request_memory_bytes = 1 << 20;
    });
    let mut client = broker.client();
    client.call("REGISTER t");
    let mut readers: Vec<_> = (0..READERS).map(|_| broker.client()).collect();
    let long_poll = format!("FETCH t 0 10 262144 {NEVER_MS}");
    for reader in &mut readers {
        reader.send(&long_poll);
        reader.send("PING");
    }
    let sent = READERS * (frame(long_poll.as_bytes()).len() + frame(b"PING").len());
    eventually("the broker has read all requests", || {
        client.json("METRICS")["walrus"]["bytes_in"].as_u64().expect("a number") >= sent as u64
    });
    assert_eq!(client.call("FETCH t 0 10"), "OK 0 0\n");
    assert_eq!(client.call("PUT t x"), "OK");
    for reader in &mut readers {
        assert_eq!(parse_fetched(&reader.receive()), (1, vec![b"x".to_vec()]));
        assert_eq!(reader.receive_text(), "OK");
    }
}
