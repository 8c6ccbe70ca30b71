//! Partially received requests that together exceed the memory budget.

use std::io::Read;

use walrus_testkit::eventually;
use walrus_testkit::text::{RawClient, frame};
use walrus_testkit::timing::NEVER_MS;

use crate::support::TestBroker;

const FRAME_BYTES: usize = 8 << 20;
const RECORD_BYTES: usize = 7 << 20;
/// Less than half of a frame, so that every buffer has to grow once more.
const FIRST_PART: usize = (4 << 20) - (64 << 10);
/// The smallest allowed budget holds four of their requests.
const CLIENTS: u8 = 8;

/// Each connection keeps its old buffer while it waits for a larger one, which could deadlock.
#[test]
fn partially_received_requests_do_not_deadlock() {
    let broker = TestBroker::start_with(|config| {
        config.max_frame_bytes = FRAME_BYTES;
        config.budgets.request_memory_bytes = 4 * FRAME_BYTES;
        config.frame_timeout_ms = 600_000;
    });
    let mut observer = broker.client();
    observer.call("REGISTER t");
    let request = |n: u8| frame(&[b"PUT t ".as_slice(), &vec![n; RECORD_BYTES]].concat());
    let mut clients: Vec<RawClient> = (0..CLIENTS).map(|_| broker.client()).collect();
    for (n, client) in (0..).zip(&mut clients) {
        // A first request would get less memory.
        assert_eq!(client.call("PING"), "OK");
        client.send_bytes(&request(n)[..FIRST_PART]);
    }
    let mut used = || observer.json("METRICS")["walrus"]["connection_buffer_bytes"].as_u64().expect("a number");
    let rest: Vec<_> = (0..)
        .zip(clients)
        .map(|(n, mut client)| {
            std::thread::spawn(move || {
                client.send_bytes(&request(n)[FIRST_PART..]);
                String::from_utf8_lossy(&client.receive()).into_owned()
            })
        })
        .collect();
    for reply in rest {
        assert_eq!(reply.join().expect("it has a reply"), "OK");
    }
    eventually("the memory is released", || used() < 1 << 20);
}

/// If these clients kept their buffers, they would take turns to hold the memory for a whole frame timeout each.
#[test]
fn stalled_requests_delay_no_other_and_are_completed_later() {
    let broker = TestBroker::start_with(|config| {
        config.budgets.request_memory_bytes = 4 * FRAME_BYTES;
        config.frame_timeout_ms = 600_000;
    });
    let mut client = broker.client();
    client.call("REGISTER t");
    let record: Vec<u8> = (0..RECORD_BYTES).map(|at| (at % 251) as u8).collect();
    let request = frame(&[b"PUT t ".as_slice(), &record].concat());
    let sent = 20 << 10;

    let mut stalled: Vec<RawClient> = (0..100).map(|_| broker.client()).collect();
    for client in &mut stalled {
        assert_eq!(client.call("PING"), "OK");
        client.send_bytes(&request[..sent]);
    }
    client.send_bytes(&request);
    assert_eq!(client.receive(), b"OK");

    // The last ones have found the memory short.
    for client in &mut stalled[98..] {
        client.send_bytes(&request[sent..]);
        assert_eq!(client.receive(), b"OK");
    }
    assert!(client.fetch_all("t", 0).into_iter().eq((0..3).map(|offset| (offset, record.clone()))));
    assert_eq!(client.json("METRICS")["walrus"]["connection_timeouts"], 0);
}

#[test]
#[cfg(target_os = "linux")]
fn a_line_that_waits_in_a_file_is_executed_when_its_newline_arrives() {
    // Half of this is too little for a large frame, so the memory is always short.
    let broker = TestBroker::start_with(|config| {
        config.max_frame_bytes = 256 << 10;
        config.budgets.request_memory_bytes = 1 << 20;
    });
    broker.client().call("REGISTER t");
    let mut typing = broker.client();
    typing.send_bytes(&[b"PUT t ".as_slice(), &vec![b'y'; 20 << 10]].concat());

    let spooled = format!("{}/request-", broker.config.data_dir.display());
    eventually("the line is in a file", || {
        let files = std::fs::read_dir("/proc/self/fd").expect("is listed").flatten();
        files.filter_map(|file| file.path().read_link().ok()).any(|path| path.to_string_lossy().starts_with(&spooled))
    });
    typing.send_bytes(b"z\n");
    let mut reply = [0; 3];
    typing.stream.read_exact(&mut reply).expect("a reply comes");
    assert_eq!(&reply, b"OK\n");
    assert!(broker.client().fetch_all("t", 0) == [(0, [vec![b'y'; 20 << 10], vec![b'z']].concat())]);
}

#[test]
fn an_oversized_kafka_request_is_rejected_before_it_has_arrived() {
    let broker = TestBroker::start_with(|config| config.frame_timeout_ms = NEVER_MS.into());
    let mut client = broker.client();
    // The start of a `Metadata` request of 100 MiB.
    client.send_bytes(&[(100_u32 << 20).to_be_bytes().as_slice(), &[0, 3], &vec![0; 20 << 10]].concat());
    assert_eq!(client.stream.read(&mut [0]).expect("the broker closes the connection"), 0);
}
