//! Partially received requests that together exceed the memory budget.

use walrus_testkit::eventually;
use walrus_testkit::text::{RawClient, frame};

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
        config.request_memory_bytes = 4 * FRAME_BYTES;
        config.frame_timeout_ms = 10_000;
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
    // Unfinished frames may use half of the budget, and one frame may exceed that.
    eventually("the memory for unfinished frames is used up", || used() >= 16 << 20);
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
