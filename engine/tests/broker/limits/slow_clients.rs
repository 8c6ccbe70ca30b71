//! Clients that send or receive too slowly use bounded memory and are eventually disconnected.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use walrus_testkit::eventually;
use walrus_testkit::text::frame;

use crate::support::TestBroker;

#[test]
fn a_frame_sent_byte_by_byte_times_out() {
    let broker = TestBroker::start_with(|config| config.frame_timeout_ms = 300);
    let mut client = broker.client();
    client.call("REGISTER t");
    let started = Instant::now();
    let slow = frame(&[b'x'; 10_000]);
    // Each byte arrives well within the timeout, but the whole frame does not.
    for byte in slow {
        if client.stream.write_all(&[byte]).is_err() {
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
        client.stream.set_read_timeout(Some(Duration::from_millis(1))).expect("a timeout can be set");
        let mut reply = [0; 64];
        if matches!(client.stream.read(&mut reply), Ok(bytes) if bytes > 0) {
            assert!(
                String::from_utf8_lossy(&reply).contains("ERR BadRequest the frame was not complete within 300 ms")
            );
            break;
        }
    }
    assert!(started.elapsed() >= Duration::from_millis(300));
    let mut observer = broker.client();
    assert_eq!(observer.call("PUT t others are served"), "OK");
    assert_eq!(observer.json("METRICS")["walrus"]["connection_timeouts"], 1);
}

#[test]
fn an_idle_connection_is_closed_after_the_idle_timeout() {
    let broker = TestBroker::start_with(|config| config.idle_timeout_ms = 100);
    let mut client = broker.client();
    assert_eq!(client.call("PING"), "OK");
    client.expect_closed();
}

#[test]
fn a_client_that_never_reads_is_throttled_and_then_disconnected() {
    let broker = TestBroker::start_with(|config| config.frame_timeout_ms = 500);
    let mut client = broker.client();
    client.call("REGISTER t");
    let large = vec![b'x'; 1 << 20];
    for _ in 0..4 {
        client.call([b"PUT t ".as_slice(), &large].concat());
    }
    client.stream.set_write_timeout(Some(Duration::from_secs(20))).expect("a timeout can be set");
    // The replies are far larger than the requests, and the client reads none of them.
    let request = frame(b"FETCH t 0 100");
    let mut sent = 0;
    while client.stream.write_all(&request).is_ok() && sent < 100_000 {
        sent += 1;
    }
    let mut observer = broker.client();
    eventually("the client is disconnected", || observer.json("METRICS")["walrus"]["connection_timeouts"] == 1);
    eventually("the client's memory is released", || {
        observer.json("METRICS")["walrus"]["connection_buffer_bytes"].as_u64() < Some(2 << 20)
    });
}

#[test]
fn pipelining_without_reading_replies_is_bounded() {
    let broker = TestBroker::start_with(|config| config.frame_timeout_ms = 500);
    let mut client = broker.client();
    client.call("REGISTER t");
    client.stream.set_write_timeout(Some(Duration::from_secs(20))).expect("a timeout can be set");
    let burst: Vec<u8> = (0..10_000).flat_map(|_| frame(b"PING")).collect();
    // Once the unread replies back up, the broker must stop reading requests.
    let mut bytes = 0;
    while client.stream.write_all(&burst).is_ok() {
        bytes += burst.len();
        assert!(bytes < 2 << 30, "the broker applies no backpressure");
    }
    assert_eq!(broker.client().call("PING"), "OK");
}

#[test]
fn a_connection_beyond_the_limit_gets_overloaded() {
    let broker = TestBroker::start_with(|config| config.max_connections = 2);
    let (mut first, mut second) = (broker.client(), broker.client());
    assert_eq!(first.call("PING"), "OK");
    assert_eq!(second.call("PING"), "OK");
    let mut third = broker.client();
    assert!(third.call("PING").starts_with("ERR Overloaded "));
    third.expect_closed();
    drop(second);
    eventually("a new connection is accepted again", || {
        let mut next = broker.client();
        next.stream.write_all(&frame(b"PING")).is_ok() && {
            let mut reply = [0; 6];
            next.stream.read_exact(&mut reply).is_ok() && &reply[4..] == b"OK"
        }
    });
}
