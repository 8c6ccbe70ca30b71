//! Every kind of reader gets past the offsets that compaction has removed.

use kafka_protocol::messages::ListOffsetsRequest;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use serde_json::Value;
use walrus_common::records::kafka::batches;
use walrus_testkit::eventually;
use walrus_testkit::frames::name;
use walrus_testkit::text::parse_fetched;

use super::{SPARSE, SPARSE_END, compact, rows_from, start, start_sparse, wait_for_offsets, write};
use crate::admin::get;
use crate::kafka::client::{fetch_request, records};
use crate::queues::{Member, start_at_earliest, start_offset};

#[test]
fn a_fetch_at_a_removed_offset_gets_the_next_record() {
    let (_broker, mut client) = start_sparse();
    for isolation in [0, 1] {
        let mut fetch = |offset, max_bytes| {
            let request = fetch_request("t", offset, 0).with_isolation_level(isolation).with_max_bytes(max_bytes);
            client.call(&request, 11).responses.remove(0).partitions.remove(0)
        };
        assert_eq!(records(&fetch(0, 1 << 20)).iter().map(|record| record.offset).collect::<Vec<_>>(), SPARSE);
        assert_eq!(records(&fetch(1900, 1))[0].offset, SPARSE[1], "each read finds only one empty batch");
        let rest = fetch(3010, 1 << 20).records.expect("a batch");
        let ends: Vec<_> = batches(&rest).map(|(header, _)| header.base_offset + header.span() as i64).collect();
        assert_eq!(ends, [SPARSE_END]);
    }
}

/// Large batches are usually sent from their files, without a look at their headers.
#[test]
fn empty_batches_are_omitted_between_large_ones_too() {
    let (_broker, mut client) = start(1000);
    for number in 0..4 {
        write(&mut client, &[&format!("{number}={}", "x".repeat(100_000))]);
        write(&mut client, &["replaced=x"]);
    }
    compact(&mut client);
    wait_for_offsets(&mut client, &[0, 2, 4, 6, 7]);
    assert_eq!(rows_from(&mut client, 1).len(), 4);
}

#[test]
fn a_search_by_time_finds_only_remaining_records() {
    let (_broker, mut client) = start_sparse();
    let mut search = |time_ms| {
        let partition = ListOffsetsPartition::default().with_timestamp(time_ms);
        let topic = ListOffsetsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let found = client.call(&ListOffsetsRequest::default().with_topics(vec![topic]), 7);
        assert_eq!(found.topics[0].partitions[0].error_code, 0);
        found.topics[0].partitions[0].offset
    };
    assert_eq!([0, 1999, 3000, 4001].map(&mut search), [SPARSE[0], SPARSE[1], SPARSE[2], -1]);
    assert_eq!([-1, -2, -3].map(search), [SPARSE_END, 0, SPARSE[3]], "the end, the start and the largest timestamp");
}

#[test]
fn text_readers_skip_removed_offsets() {
    let (broker, _client) = start_sparse();
    let (mut text, mut offset) = (broker.client(), 0);
    for (kept, value) in SPARSE.into_iter().zip(["first", "second", "third", "last"]) {
        text.send(format!("FETCH t {offset} 1"));
        offset = kept as u64 + 1;
        assert_eq!(parse_fetched(&text.receive()), (offset, vec![value.into()]));
        assert_eq!(text.call("GET t g"), format!("OK {value}"));
    }
    text.send(format!("FETCH t {offset} 1"));
    assert_eq!(parse_fetched(&text.receive()), (SPARSE_END as u64, Vec::new()));
    assert_eq!(text.call("GET t g"), "EMPTY");
    eventually("the cursor has no lag", || text.json("STATE t")["cursors"]["g"] == SPARSE_END);
}

#[test]
fn the_console_shows_the_remaining_records_and_the_progress() {
    let (broker, _client) = start_sparse();
    let admin = broker.admin_address().expect("an admin port");
    let api = |path: &str| serde_json::from_str::<Value>(&get(admin, &format!("/api/{path}")).2).expect("JSON");
    let page = |path| -> Vec<i64> {
        let offset = |row: &Value| row["offset"].as_str().and_then(|text| text.parse().ok()).expect("an offset");
        api(path)["rows"].as_array().expect("rows").iter().map(offset).collect()
    };
    eventually("the page shows the progress", || {
        api("topic?topic=t")["partition_list"]["rows"][0]["compacted_offset"] == SPARSE_END.to_string().as_str()
    });
    assert_eq!(page("records?topic=t&offset=0"), SPARSE);
    eventually("one step searches the whole topic", || page("search?topic=t") == SPARSE);
    assert_eq!(page("records?topic=t"), [SPARSE[3], SPARSE[2], SPARSE[1], SPARSE[0]], "the newest come first");
}

#[test]
fn a_share_group_is_given_only_the_offsets_that_remain() {
    let (_broker, mut client) = start_sparse();
    start_at_earliest(&mut client);
    let mut member = Member::join(client, "a");
    assert_eq!([member.drain(1, 1), member.drain(3, 1500)].concat(), SPARSE);
    eventually("the removed offsets are finished", || start_offset(&mut member.client) == Some(SPARSE_END));
}
