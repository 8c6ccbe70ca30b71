//! Replies as large as clients like: the memory of all of them together stays within the budget.

use crate::support::{Raw, TestBroker, eventually, parse_fetched};

const FRAME_BYTES: usize = 8 << 20;
const RECORD_BYTES: usize = 7 << 20;
/// The smallest budget that may be set holds half of them.
const RECORDS: u8 = 8;

/// A topic `t` with a few large records, each of one byte that no other one has.
fn broker_with_large_records() -> TestBroker {
    let broker = TestBroker::start_with(|config| {
        config.max_frame_bytes = FRAME_BYTES;
        config.connection_bytes = 4 * FRAME_BYTES;
        config.write_wait_ms = 60_000;
    });
    let mut client = broker.client();
    client.call("REGISTER t");
    for n in 0..RECORDS {
        assert_eq!(client.call([b"PUT t ".as_slice(), &large_record(n)].concat()), "OK");
    }
    broker
}

fn large_record(n: u8) -> Vec<u8> {
    vec![n; RECORD_BYTES]
}

fn buffer_bytes(observer: &mut Raw) -> u64 {
    observer.json("METRICS")["walrus"]["connection_buffer_bytes"].as_u64().expect("a number")
}

/// Sends a request on as many connections as there are records, and reads nothing until every reply has started.
fn ask_without_reading(broker: &TestBroker, request: &str) -> Vec<Raw> {
    let mut clients: Vec<Raw> = (0..RECORDS).map(|_| broker.client()).collect();
    for client in &mut clients {
        // So little that a record does not fit between here and the broker.
        socket2::SockRef::from(&client.stream).set_recv_buffer_size(64 << 10).expect("a buffer can be set");
        client.send(request);
    }
    let mut observer = broker.client();
    for client in &clients {
        client.stream.peek(&mut [0]).expect("a reply comes");
        assert!(buffer_bytes(&mut observer) <= 4 * FRAME_BYTES as u64 + (4 << 20));
    }
    assert_eq!(observer.call("REGISTER others"), "OK");
    assert_eq!(observer.call("PUT others x"), "OK", "there is memory for requests");
    clients
}

#[test]
fn a_get_without_memory_for_its_record_moves_nothing() {
    let broker = broker_with_large_records();
    let mut clients = ask_without_reading(&broker, "GET t");
    let mut found: Vec<u8> = clients.iter_mut().map(|client| delivered(&client.receive())).collect();
    found.sort_unstable();
    assert_eq!(found, (0..RECORDS).collect::<Vec<_>>(), "each record once");
    assert_eq!(clients[0].call("GET t"), "EMPTY");
    let mut observer = broker.client();
    eventually("the memory is given back", || buffer_bytes(&mut observer) < 1 << 20);
}

/// Which record it is.
fn delivered(reply: &[u8]) -> u8 {
    let record = reply.strip_prefix(b"OK ").expect("a record");
    assert_eq!(record, large_record(record[0]));
    record[0]
}

#[test]
fn a_fetch_of_one_byte_counts_as_what_it_brings() {
    let broker = broker_with_large_records();
    let mut clients = ask_without_reading(&broker, "FETCH t 0 1 1");
    for client in &mut clients {
        assert_eq!(parse_fetched(&client.receive()), (1, vec![large_record(0)]));
    }
}

/// Groups are as many as clients like.
#[test]
fn what_cursors_read_ahead_is_bounded_and_given_back() {
    const GROUPS: usize = 40;
    let broker = TestBroker::start_with(|config| {
        config.max_frame_bytes = 64 << 10;
        config.connection_bytes = 1 << 20;
    });
    let mut client = broker.client();
    client.call("REGISTER t");
    let records: Vec<String> = (0..200).map(|n| format!("{n:01000}")).collect();
    records.iter().for_each(|record| assert_eq!(client.call(format!("PUT t {record}")), "OK"));
    let read_ahead =
        |client: &mut Raw| client.json("METRICS")["walrus"]["read_ahead_bytes"].as_u64().expect("a number");
    let mut most = 0;
    for record in &records[..3] {
        for group in 0..GROUPS {
            assert_eq!(client.call(format!("GET t g{group}")), format!("OK {record}"));
            most = most.max(read_ahead(&mut client));
        }
    }
    assert!((1..=256 << 10).contains(&most), "{most} bytes");
    eventually("groups that stand still hold nothing", || read_ahead(&mut client) == 0);
    assert_eq!(client.call("GET t g0"), format!("OK {}", records[3]));
}
