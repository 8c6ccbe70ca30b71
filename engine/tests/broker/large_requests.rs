//! More requests than there is memory for, each of them there in part.

use crate::support::{Raw, TestBroker, eventually, frame};

const FRAME_BYTES: usize = 8 << 20;
const RECORD_BYTES: usize = 7 << 20;
/// Less than half, so that each one has to grow once more.
const FIRST_PART: usize = (4 << 20) - (64 << 10);
/// The smallest budget that may be set holds four of them.
const CLIENTS: u8 = 8;

/// None gives its buffer back before it has a larger one.
#[test]
fn requests_that_have_come_in_part_do_not_wait_for_each_other() {
    let broker = TestBroker::start_with(|config| {
        config.max_frame_bytes = FRAME_BYTES;
        config.connection_bytes = 4 * FRAME_BYTES;
        config.frame_timeout_ms = 10_000;
    });
    let mut observer = broker.client();
    observer.call("REGISTER t");
    let request = |n: u8| frame(&[b"PUT t ".as_slice(), &vec![n; RECORD_BYTES]].concat());
    let mut clients: Vec<Raw> = (0..CLIENTS).map(|_| broker.client()).collect();
    for (n, client) in (0..).zip(&mut clients) {
        client.send_bytes(&request(n)[..FIRST_PART]);
    }
    let mut used = || observer.json("METRICS")["walrus"]["connection_buffer_bytes"].as_u64().expect("a number");
    // Half of the budget is for unfinished frames, and one more may go beyond it.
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
    eventually("the memory is given back", || used() < 1 << 20);
}
