//! `TAKE`, `ACK` and `SHARE-GROUP`.

use std::time::Duration;

use kafka_protocol::records::Compression;
use serde_json::json;
use walrus_client::{AckType, Client, ErrorCode};
use walrus_testkit::eventually;
use walrus_testkit::frames::batch;
use walrus_testkit::text::frame;

use super::lines::pipe;
use crate::metrics::{scrape, value};
use crate::support::TestBroker;

const WAIT: Duration = Duration::from_secs(60);

fn worker(broker: &TestBroker) -> Client {
    Client::connect(&broker.address().to_string()).expect("the broker listens")
}

/// Starts a broker whose group `g` reads the two partitions of `t`, and then appends `values` to partition 0.
fn queue(values: &[&str]) -> TestBroker {
    let broker = TestBroker::start_with(|config| config.admin_port = Some(0));
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t partitions=2"), "OK");
    assert_eq!(client.call("TAKE t g 1"), "OK 0\n");
    values.iter().for_each(|value| assert_eq!(client.call(format!("PUT t/0 {value}")), "OK"));
    broker
}

/// Returns offsets and delivery counts.
#[track_caller]
fn take(client: &mut Client, max_records: u64, wait: Duration) -> Vec<(u64, u32)> {
    let records = client.take("t", "g", max_records, wait).expect("TAKE succeeds");
    records.iter().map(|record| (record.offset, record.delivery_count)).collect()
}

fn ack(client: &mut Client, ack_type: AckType, offsets: &[u64]) -> Result<(), Option<ErrorCode>> {
    client.ack("t", 0, "g", ack_type, offsets.iter().copied()).map_err(|error| error.code())
}

#[test]
fn workers_share_a_partition_and_only_released_records_come_again() {
    let broker = queue(&["a", "b", "c", "d", "e"]);
    let mut first = worker(&broker);
    let mut second = worker(&broker);
    assert_eq!(take(&mut first, 4, Duration::ZERO), [(0, 1), (1, 1), (2, 1), (3, 1)]);
    assert_eq!(take(&mut second, u64::MAX, Duration::ZERO), [(4, 1)]);
    for (ack_type, offset) in AckType::ALL.into_iter().zip(0..) {
        assert_eq!(ack(&mut first, ack_type, &[offset]), Ok(()));
    }
    assert_eq!(take(&mut second, 0, WAIT), []);
    assert_eq!(take(&mut second, 9, Duration::ZERO), [(1, 2)]);
    assert_eq!(broker.client().call("GET t/0 g"), "OK a", "a cursor of the same name is independent");
}

#[test]
fn an_ack_with_a_record_that_the_connection_does_not_hold_changes_nothing() {
    let broker = queue(&["a", "b"]);
    let mut first = worker(&broker);
    let mut second = worker(&broker);
    take(&mut first, 1, WAIT);
    take(&mut second, 1, WAIT);
    for offsets in [[0, 1], [0, 7]] {
        assert_eq!(ack(&mut first, AckType::Accept, &offsets), Err(Some(ErrorCode::InvalidRecordState)));
    }
    for request in ["ACK t/0 g accept 0-9223372036854775807", "ACK t/0 unknown accept 0"] {
        let reply = broker.client().call(request);
        assert!(reply.starts_with("ERR InvalidRecordState"), "{request}: {reply}");
    }
    assert_eq!(broker.client().json("SHARE-GROUP g")["partitions"][0]["unfinished"]["locked"], 2);
    assert_eq!(broker.client().call("SHARE-GROUP unknown"), "EMPTY");
}

#[test]
fn a_new_connection_is_another_member_but_can_repeat_an_acknowledgement() {
    let broker = queue(&["a", "b", "c", "d"]);
    let mut old = worker(&broker);
    take(&mut old, 4, WAIT);
    for _ in 0..2 {
        assert_eq!(ack(&mut old, AckType::Accept, &[0, 2]), Ok(()));
        assert_eq!(ack(&mut old, AckType::Reject, &[3]), Ok(()));
    }
    drop(old);
    let mut new = worker(&broker);
    assert_eq!(ack(&mut new, AckType::Accept, &[0, 2]), Ok(()));
    for offset in [1, 4] {
        assert_eq!(ack(&mut new, AckType::Accept, &[offset]), Err(Some(ErrorCode::InvalidRecordState)));
    }
    assert_eq!(take(&mut new, 2, Duration::from_secs(20)), [(1, 2)], "the lock must end before it expires");
}

#[test]
fn a_waiting_take_gets_a_new_record_and_ends_when_its_client_disconnects() {
    let broker = queue(&[]);
    let mut client = broker.client();
    client.send_bytes(&["PING", "TAKE t g 1 60000", "TAKE t g 1 60000"].map(|it| frame(it.as_bytes())).concat());
    assert_eq!(client.receive_text(), "OK");
    assert_eq!(broker.client().call("PUT t/1 a"), "OK");
    assert_eq!(client.receive_text(), "OK 1\n\x07\0\0\x001 0 1 a");
    drop(client);
    assert_eq!(take(&mut worker(&broker), 1, Duration::from_secs(20)), [(0, 2)]);
}

#[test]
fn lines_show_each_record_with_its_partition_offset_and_delivery_count() {
    let broker = queue(&["a b", "c\nd"]);
    let output = pipe(&broker, "TAKE t/1 g 9\nTAKE t g 9\nACK t/0 g accept 0-1\n");
    assert_eq!(output, "OK 0\nOK 2\n0 0 1 a b\n0 1 1 c\\nd\nOK\n");
    for request in ["TAKE missing g 1\n", "TAKE t/2 g 1\n", "ACK t/2 g accept 0\n"] {
        assert!(pipe(&broker, request).starts_with("ERR UnknownTopic"), "{request}");
    }
}

#[test]
fn records_that_do_not_fit_into_a_reply_keep_their_delivery_count() {
    let large = "x".repeat(2 << 20);
    let broker = queue(&[&large, &large]);
    let mut client = worker(&broker);
    for offset in 0..2 {
        let records = client.take("t", "g", 9, WAIT).expect("TAKE succeeds");
        let found: Vec<_> = records.iter().map(|it| (it.offset, it.delivery_count, it.value.len())).collect();
        assert_eq!(found, [(offset, 1, large.len())]);
    }
}

/// Starts a broker that can send 4 MiB at once, and queues a compressed record of `bytes` between two small ones.
fn queue_with_compressed(bytes: usize) -> TestBroker {
    let broker = TestBroker::start_with(|config| {
        config.max_frame_bytes = 256 << 10;
        config.budgets.request_memory_bytes = 1 << 20;
    });
    assert_eq!(broker.client().call("REGISTER t"), "OK");
    let values = [vec![7], vec![7; bytes], vec![7]];
    let produced = crate::kafka::client::Client::connect(&broker).produce("t", batch(&values, Compression::Gzip));
    assert_eq!(produced.error_code, 0);
    broker
}

#[test]
fn a_record_that_exceeds_the_memory_for_replies_once_decompressed_is_delivered() {
    let broker = queue_with_compressed(3 << 20);
    let mut client = worker(&broker);
    let mut found = Vec::new();
    while found.len() < 3 {
        let records = client.take("t", "g", 9, WAIT).expect("TAKE succeeds");
        found.extend(records.iter().map(|it| (it.offset, it.delivery_count, it.value.len())));
    }
    found.sort_unstable();
    assert_eq!(found, [(0, 1, 1), (1, 1, 3 << 20), (2, 1, 1)]);
}

#[test]
fn a_record_that_the_node_cannot_send_blocks_no_other_and_keeps_its_deliveries() {
    let broker = queue_with_compressed(5 << 20);
    let mut client = worker(&broker);
    for offset in [0, 2] {
        assert_eq!(take(&mut client, 1, WAIT), [(offset, 1)]);
        assert_eq!(ack(&mut client, AckType::Accept, &[offset]), Ok(()));
    }
    drop(client);
    let described = || broker.client().json("SHARE-GROUP g")["partitions"][0].take();
    eventually("the record is returned", || described()["unfinished"]["available"] == 1);

    let mut client = worker(&broker);
    let lock = eventually("the record is locked again", || {
        assert_eq!(take(&mut client, 1, Duration::ZERO), []);
        described()["locks"].get(0).cloned()
    });
    assert_eq!((&lock["first_offset"], &lock["delivery_count"]), (&json!(1), &json!(1)));
}

#[test]
fn a_connection_works_in_at_most_16_groups() {
    let broker = queue(&[]);
    let mut client = broker.client();
    (0..16).for_each(|index| assert_eq!(client.call(format!("TAKE t g{index} 1")), "OK 0\n"));
    assert!(client.call("TAKE t another 1").starts_with("ERR BadRequest"));
    assert_eq!(client.call("TAKE t g0 1"), "OK 0\n");
}

#[test]
fn a_failed_take_does_not_count_towards_the_limit_on_groups() {
    let broker = queue(&[]);
    let mut client = broker.client();
    (0..17).for_each(|index| assert!(client.call(format!("TAKE missing g{index} 1")).starts_with("ERR UnknownTopic")));
}

#[test]
fn the_description_and_the_metrics_show_the_unfinished_records() {
    let broker = queue(&["a", "b", "c", "d", "e"]);
    eventually("the first member has left", || broker.client().json("SHARE-GROUP g")["members"] == json!([]));
    let mut client = worker(&broker);
    take(&mut client, 4, WAIT);
    assert_eq!(ack(&mut client, AckType::Accept, &[3]), Ok(()));
    assert_eq!(ack(&mut client, AckType::Release, &[0]), Ok(()));
    let group = broker.client().json("SHARE-GROUP g");
    let age_ms = &group["partitions"][0]["locks"][0]["age_ms"];
    let expected = json!({
        "topic": "t", "partition": 0, "start_offset": 0, "lag": 4,
        "unfinished": { "available": 1, "locked": 2, "dead": 0 },
        "locks": [{ "first_offset": 1, "last_offset": 2, "member": 0, "delivery_count": 1, "age_ms": age_ms }],
    });
    assert_eq!(group["partitions"][0], expected);
    let scrape = scrape(&broker);
    for (series, expected) in [
        ("group_lag{group=g,topic=t}", 4.0),
        ("group_members{group=g,topic=t}", 1.0),
        ("share_unfinished_records{group=g,topic=t,state=locked}", 2.0),
        ("share_outcomes_total{group=g,topic=t,outcome=accepted}", 1.0),
        ("share_outcomes_total{group=g,topic=t,outcome=rejected}", 0.0),
        ("topic_records_out_total{topic=t}", 4.0),
        ("requests_total{protocol=text,api=ACK}", 2.0),
    ] {
        assert_eq!(value(&scrape, series), Some(expected), "{series}");
    }
}
