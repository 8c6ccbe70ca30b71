//! Retention by size and by age, and how readers learn the new log start offset.

use walrus_testkit::eventually;

use crate::support::TestBroker;

#[test]
fn retention_by_size_advances_the_log_start_offset() {
    let mut broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t segment_entries=10 retention_bytes=20000");
    client.call("PUT t first");
    assert_eq!(client.call("GET t slow"), "OK first");
    let body = [b"PUT t ".as_slice(), &[b'x'; 1000]].concat();
    (0..99).for_each(|_| assert_eq!(client.call(&body), "OK"));
    // At most 125% of the limit is retained, counting 68 bytes of overhead per record.
    eventually("old segments are removed", || client.json("STATE t")["first_offset"].as_u64() >= Some(77));
    let first = client.json("STATE t")["first_offset"].as_u64().expect("a number");
    assert!(client.call("FETCH t 0 1").starts_with(&format!("ERR OffsetOutOfRange {first} ")));
    assert_eq!(client.fetch_all("t", first).len() as u64, 100 - first);
    assert!(client.call("GET t slow").starts_with("OK xxx"), "a lagging cursor resumes at the log start offset");
    broker.restart();
    assert_eq!(broker.client().json("STATE t")["first_offset"], first);
}

#[test]
fn retention_by_age_removes_a_segment_that_is_not_full() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t retention_ms=100");
    client.call("PUT t soon gone");
    eventually("the record is removed", || client.json("STATE t")["first_offset"] == 1);
    assert_eq!(client.call("FETCH t 1 10"), "OK 1 0\n");
    assert_eq!(client.call("PUT t next"), "OK");
}

#[test]
fn retention_by_size_keeps_the_configured_amount_with_default_and_small_segments() {
    const KEPT: u64 = 1_000_000;
    let broker = TestBroker::start();
    let mut client = broker.client();
    let body = |topic: &str| [format!("PUT {topic} ").as_bytes(), &[b'x'; 10_000]].concat();
    for (topic, settings) in [("default", ""), ("small", " segment_bytes=50000")] {
        client.call(format!("REGISTER {topic} retention_bytes={KEPT}{settings}"));
        (0..300).for_each(|_| assert_eq!(client.call(body(topic)), "OK"));
        let mut kept = 0;
        eventually("old segments are removed", || {
            let state = client.json(&format!("STATE {topic}"));
            let records = state["next_offset"].as_u64().zip(state["first_offset"].as_u64());
            kept = records.map_or(0, |(next, first)| (next - first) * 10_000);
            kept <= KEPT * 5 / 4
        });
        assert!(kept >= KEPT * 99 / 100, "{topic}: {kept} bytes are left");
    }
}
