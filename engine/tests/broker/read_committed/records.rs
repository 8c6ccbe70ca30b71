//! Kafka's `read_committed` consumers and the text protocol see exactly the committed records.

use std::collections::BTreeSet;

use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{FetchRequest, ListOffsetsRequest};
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, name};
use walrus_testkit::text::{RawClient, parse_fetched};

use super::{COMMITTED, Producer, TOPIC, start, write_mixed};
use crate::kafka::client::{Client, fetch_request, records};
use crate::kafka::fetch_sessions::Followers;

type Values = Vec<(u64, String)>;

pub(super) fn fetch(client: &mut Client, offset: u64, max_bytes: i32) -> PartitionData {
    let mut request = fetch_request(TOPIC, offset as i64, 0).with_isolation_level(1);
    request.topics[0].partitions[0].partition_max_bytes = max_bytes;
    let mut fetch = || client.call(&request, 11).responses.remove(0).partitions.remove(0);
    let found = eventually("the partition has a leader", || Some(fetch()).filter(|found| found.error_code != 6));
    assert_eq!(found.error_code, 0);
    found
}

/// Reads to the end as Kafka's clients do: the aborted list applies only to the response that carries it.
pub(super) fn consume(client: &mut Client, mut offset: u64, max_bytes: i32) -> Values {
    let mut values = Vec::new();
    loop {
        let (found, start) = (fetch(client, offset, max_bytes), offset);
        let (mut listed, mut aborting) = (found.aborted_transactions.clone().unwrap_or_default(), BTreeSet::new());
        for record in records(&found) {
            aborting.extend(listed.extract_if(.., |it| it.first_offset <= record.offset).map(|it| it.producer_id.0));
            if record.control {
                aborting.remove(&record.producer_id);
            } else if record.offset as u64 >= start && !aborting.contains(&record.producer_id) {
                let value = String::from_utf8_lossy(&record.value.unwrap_or_default()).into_owned();
                values.push((record.offset as u64, value));
            }
            offset = record.offset as u64 + 1;
        }
        if offset == start {
            return values;
        }
    }
}

/// Reads to the end with `FETCH`.
fn consume_text(client: &mut RawClient, mut offset: u64, limits: &str) -> Values {
    let mut values = Vec::new();
    loop {
        client.send(format!("FETCH {TOPIC} {offset} {limits}"));
        let (next, found) = parse_fetched(&client.receive());
        if found.is_empty() {
            return values;
        }
        let first = next - found.len() as u64;
        values.extend((first..).zip(found.into_iter().map(|value| String::from_utf8(value).expect("text"))));
        offset = next;
    }
}

fn committed_from(offset: u64) -> Values {
    COMMITTED.iter().filter(|(at, _)| *at >= offset).map(|(at, value)| (*at, (*value).to_owned())).collect()
}

fn list_offset(client: &mut Client, time: i64, isolation: i8) -> i64 {
    let partition = ListOffsetsPartition::default().with_timestamp(time);
    let topic = ListOffsetsTopic::default().with_name(name(TOPIC)).with_partitions(vec![partition]);
    let found = client.call(&ListOffsetsRequest::default().with_isolation_level(isolation).with_topics(vec![topic]), 7);
    assert_eq!(found.topics[0].partitions[0].error_code, 0);
    found.topics[0].partitions[0].offset
}

#[test]
fn both_protocols_read_the_committed_records_from_any_offset_also_after_a_restart() {
    for segment_entries in [3, 1000] {
        let mut broker = start(segment_entries);
        write_mixed(&broker);
        for has_restarted in [false, true] {
            if has_restarted {
                broker.restart();
            }
            let (mut kafka, mut text) = (Client::connect(&broker), broker.client());
            for offset in 0..=10 {
                for max_bytes in [1, 1 << 20] {
                    assert_eq!(consume(&mut kafka, offset, max_bytes), committed_from(offset), "from {offset}");
                }
                for limits in ["1", "100 1", "100"] {
                    assert_eq!(consume_text(&mut text, offset, limits), committed_from(offset), "from {offset}");
                }
            }
            let behind = fetch(&mut kafka, 11, 1 << 20);
            assert_eq!((behind.last_stable_offset, behind.high_watermark, records(&behind).len()), (10, 12, 0));
            assert_eq!((list_offset(&mut kafka, -1, 1), list_offset(&mut kafka, -1, 0)), (10, 12));
            assert_eq!(kafka.fetch_all(TOPIC, 0).len(), 12, "read_uncommitted sees every offset");
        }
    }
}

#[test]
fn a_search_by_time_stops_at_an_open_transaction() {
    let broker = start(1000);
    let (mut producer, mut client) = (Producer::new(&broker, "a"), Client::connect(&broker));
    producer.send(&["open"]);
    assert_eq!((list_offset(&mut client, 0, 1), list_offset(&mut client, 0, 0)), (-1, 0));
    producer.commit();
    assert_eq!(list_offset(&mut client, 0, 1), 0);
}

#[test]
fn a_cursor_skips_to_the_open_transaction_and_has_no_lag_at_the_end() {
    let broker = start(1000);
    let (mut open, mut client) = (write_mixed(&broker), broker.client());
    let mut get = |count| (0..count).map(|_| client.call("GET t c")).collect::<Vec<_>>();
    assert_eq!(get(5), ["OK before", "OK b1", "OK b2", "OK a1", "EMPTY"]);
    open.abort();
    assert_eq!(get(2), ["OK after", "EMPTY"]);
    eventually("the cursor is past the marker", || (client.json("GROUPS t")[0]["lag"] == 0).then_some(()));
}

#[test]
fn long_polls_wait_for_the_end_of_the_transaction() {
    let broker = start(1000);
    let (mut a, mut b) = (Producer::new(&broker, "a"), Producer::new(&broker, "b"));
    a.send(&["x"]);
    let (mut kafka, mut text) = (Client::connect(&broker), broker.client());
    kafka.send(&fetch_request(TOPIC, 0, 60_000).with_isolation_level(1), 11);
    text.send("FETCH t 0 10 1000 60000");
    // None of this moves the last stable offset.
    b.send(&["b"]).commit();
    a.abort();
    let found = kafka.receive::<FetchRequest>(11).responses.remove(0).partitions.remove(0);
    assert_eq!((found.last_stable_offset, records(&found).len()), (4, 4));
    assert_eq!(parse_fetched(&text.receive()), (2, vec![b"b".to_vec()]));
}

/// Batches of this size are sent from their files, and each fills the read-ahead of a cursor.
#[test]
fn a_long_aborted_transaction_of_large_batches_is_skipped() {
    let broker = start(1000);
    let (mut producer, large) = (Producer::new(&broker, "a"), "x".repeat(200_000));
    for _ in 0..12 {
        producer.send(&[&large]);
    }
    producer.abort();
    producer.send(&[&large]).commit();
    let expected = [(13, large.clone())];
    assert!(consume(&mut Client::connect(&broker), 0, 1 << 20) == expected);
    assert!(consume_text(&mut broker.client(), 0, "10") == expected);
    let mut client = broker.client();
    assert!(client.call("GET t") == format!("OK {large}"));
    assert_eq!(client.call("GET t"), "EMPTY");
}

#[test]
fn a_fetch_still_ends_with_a_marker_after_compaction_has_removed_it() {
    let broker = start(1000);
    let (mut client, mut text) = (Client::connect(&broker), broker.client());
    let mut producer = Producer::new(&broker, "a");
    let mut compacted_to = |end: u64| {
        let mut set = |name, value| client.call(&alter_request(TOPIC, name, Some(value)), 0);
        set("max.compaction.lag.ms", "1");
        set("cleanup.policy", "compact");
        eventually("the pass has ended", || {
            text.json("TOPICS").as_array().expect("a list").iter().any(|topic| topic["compacted_offset"] == end)
        });
        set("cleanup.policy", "delete");
        let remaining = records(&fetch(&mut client, 0, 1 << 20));
        (remaining.iter().map(|record| (record.offset, record.control)).collect::<Vec<_>>(), consume(&mut client, 0, 1))
    };
    producer.send(&["kept"]).commit();
    let committed = vec![(0, "kept".to_owned())];
    assert_eq!(compacted_to(2), (vec![(0, false), (1, true)], committed.clone()));
    producer.send(&["x"]).abort();
    assert_eq!(compacted_to(4), (vec![(0, false), (3, true)], committed));
    assert_eq!([(); 2].map(|()| text.call("GET t g")), ["OK kept", "EMPTY"]);
}

#[test]
fn kept_partitions_follow_the_last_stable_offset_and_list_aborted_transactions() {
    for (segment_entries, isolation_level) in [(3, 1), (1000, 1), (1000, 0)] {
        let broker = start(segment_entries);
        let connect = || Client::connect(&broker);
        let mut followers = Followers::new(connect, 1, isolation_level);
        let mut ends = || followers.check(connect).first().map(|it| (it.last_stable_offset, it.high_watermark));
        let mut producer = Producer::new(&broker, "a");
        assert_eq!(ends(), Some((0, 0)));
        producer.send(&["x"]);
        assert_eq!(ends(), Some((0, 1)));
        producer.send(&["x", "x"]);
        assert_eq!(ends(), Some((0, 3)));
        producer.abort();
        assert_eq!(ends(), Some((4, 4)));
        producer.send(&["y"]);
        assert_eq!(ends(), Some((4, 5)));
        producer.commit();
        assert_eq!(ends(), Some((6, 6)));
    }
}

#[test]
fn a_session_gets_the_records_of_an_open_transaction_once_it_reads_uncommitted() {
    let broker = start(1000);
    let mut producer = Producer::new(&broker, "a");
    producer.send(&["open"]);
    let mut client = Client::connect(&broker);
    let first = client.call(&fetch_request(TOPIC, 0, 0).with_isolation_level(1).with_session_epoch(0), 11);
    assert!(records(&first.responses[0].partitions[0]).is_empty());
    let next = client.call(&FetchRequest::default().with_session_id(first.session_id).with_session_epoch(1), 11);
    assert_eq!(records(&next.responses[0].partitions[0]).len(), 1);
}

#[test]
fn a_reader_that_starts_at_the_end_gets_whole_transactions() {
    for segment_entries in [2, 1000] {
        let broker = start(segment_entries);
        let (mut a, mut b, mut text) = (Producer::new(&broker, "a"), Producer::new(&broker, "b"), broker.client());
        a.send(&["old"]).commit();
        a.send(&["a debit"]);
        b.send(&["b debit"]);
        a.send(&["a credit"]).commit();
        // The last stable offset is that of `b debit`, between the records of `a`.
        let is_settled = |state: serde_json::Value| state["next_offset"] == 6;
        eventually("the marker is written", || is_settled(text.json("STATE t")));

        let positions = ["last", "time=99999999999999"];
        for (group, to) in positions.iter().enumerate() {
            assert_eq!(text.call(format!("SEEK t {group} {to}")), "OK");
        }
        b.send(&["b credit"]);
        let fetched = text.call("FETCH t last");
        b.commit();
        for group in 0..positions.len() {
            assert_eq!(text.get_all(&format!("t {group}"), 4), ["a debit", "b debit", "a credit", "b credit"]);
        }
        assert_eq!(fetched, "OK 2 0\n");
    }
}

#[test]
fn a_seek_to_a_time_within_a_transaction_goes_to_its_beginning() {
    let broker = start(1000);
    let (mut producer, mut text) = (Producer::new(&broker, "a"), broker.client());
    text.call("PUT t old");
    producer.send(&["debit"]);
    std::thread::sleep(std::time::Duration::from_millis(5));
    let time_ms = walrus_common::platform::clock::now_ms();
    text.call("PUT t between");
    producer.send(&["credit"]).commit();
    eventually("the marker is written", || text.json("STATE t")["next_offset"] == 5);
    assert_eq!(text.call(format!("SEEK t shared time={time_ms}")), "OK");
    assert_eq!(text.get_all("t", 3), ["debit", "between", "credit"]);
}
