//! What the cleanup policy and its settings keep, remove and reject.

use std::fs;

use kafka_protocol::messages::DeleteRecordsRequest;
use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::records::Compression;
use walrus_common::platform::clock::now_ms;
use walrus_testkit::eventually;
use walrus_testkit::frames::{name, produce_request};
use walrus_testkit::keyed::{Table, keyed_batch};
use walrus_testkit::text::append_body;

use super::{compact, produce, rows_from, set, start, wait_for_offsets, write};
use crate::kafka::client::{Client, records};
use crate::support::TestBroker;

fn delete_records(client: &mut Client, offset: i64) -> i16 {
    let partition = DeleteRecordsPartition::default().with_offset(offset);
    let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    let request = DeleteRecordsRequest::default().with_topics(vec![topic]);
    eventually("the leader answers", || {
        Some(client.call(&request, 1).topics[0].partitions[0].error_code).filter(|code| *code != 6)
    })
}

#[test]
fn the_last_record_of_each_key_remains_also_after_a_restart() {
    let (mut broker, mut client) = start(100);
    let mut table = Table::default();
    compact(&mut client);
    for _ in 0..2 {
        table.write(30, |batch| produce(&mut client, batch));
        eventually("the topic is compacted", || {
            let rows = rows_from(&mut client, 0);
            table.check(&rows);
            rows == table.compacted()
        });
        broker.restart();
        client = Client::connect(&broker);
        assert!(rows_from(&mut client, 0) == table.compacted());
    }
    let state = broker.client().json("STATE t");
    assert_eq!((&state["first_offset"], &state["losses"]), (&0.into(), &0.into()));
}

#[test]
fn the_last_batch_of_a_producer_keeps_its_id_so_that_a_retry_is_recognised_after_a_restart() {
    let (mut broker, mut client) = start(1000);
    let pairs = [(Some("replaced"), Some("1")), (Some("kept"), Some("1"))];
    let batch = keyed_batch(&pairs, Compression::None, Some((7, 0)), now_ms() as i64);
    produce(&mut client, &batch);
    write(&mut client, &["replaced=2"]);
    compact(&mut client);
    wait_for_offsets(&mut client, &[1, 2]);
    broker.restart();
    let mut client = Client::connect(&broker);
    assert_eq!(produce(&mut client, &batch), 0);
    assert_eq!(records(&client.fetch("t", 0, 0))[0].producer_id, 7);
}

#[test]
fn a_tombstone_stays_for_its_retention_and_then_leaves_an_idle_partition() {
    let (_broker, mut client) = start(1000);
    write(&mut client, &["deleted=1", "empty=", "deleted", "other=1"]);
    compact(&mut client);
    wait_for_offsets(&mut client, &[1, 2, 3]);
    write(&mut client, &["other=2"]);
    wait_for_offsets(&mut client, &[1, 2, 4]);
    set(&mut client, "delete.retention.ms", "300");
    wait_for_offsets(&mut client, &[1, 4]);
}

/// Otherwise a fetch would end with a marker, which kafka-go takes for a record.
#[test]
fn an_expired_tombstone_stays_while_it_holds_the_last_offset() {
    let (_broker, mut client) = start(1000);
    write(&mut client, &["a=1", "b=1", "c=1", "b", "c"]);
    set(&mut client, "delete.retention.ms", "1");
    compact(&mut client);
    wait_for_offsets(&mut client, &[0, 4]);
    write(&mut client, &["d=1"]);
    wait_for_offsets(&mut client, &[0, 5]);
}

#[test]
fn a_corrupt_record_without_another_replica_becomes_a_gap_and_compaction_goes_on() {
    let (mut broker, mut client) = start(2);
    set(&mut client, "cleanup.policy", "compact");
    set(&mut client, "min.compaction.lag.ms", "3600000");
    for record in ["a=intact", "b=intact", "c=damaged", "d=intact"] {
        write(&mut client, &[record]);
    }
    corrupt(&mut broker, b"damaged");
    client = Client::connect(&broker);
    write(&mut client, &["a=2", "b=2", "c=2", "d=2"]);
    write(&mut client, &["a=3"]);
    set(&mut client, "min.compaction.lag.ms", "0");
    compact(&mut client);
    eventually("the gap is recorded", || broker.client().json("STATE t")["possible_loss"][0]["from"] == 2);
    // What compaction writes in place of the lost record must not lead a consumer past it.
    eventually("compaction has removed the first records", || client.fetch("t", 0, 0).error_code == 2);
    assert_eq!(broker.client().json("CLUSTER accept-loss"), serde_json::json!(["t"]));
    wait_for_offsets(&mut client, &[5, 6, 7, 8]);
}

/// Restarts the broker with a flipped bit where its segments hold `value`.
fn corrupt(broker: &mut TestBroker, value: &[u8]) {
    broker.stop();
    for entry in fs::read_dir(broker.dir.path().join("segments")).expect("is listed") {
        let path = entry.expect("is listed").path();
        let Ok(mut bytes) = fs::read(&path) else { continue };
        if let Some(at) = bytes[..bytes.len().min(64 << 10)].windows(value.len()).position(|window| window == value) {
            bytes[at] ^= 1;
            fs::write(&path, bytes).expect("is written");
        }
    }
    broker.restart();
}

#[test]
fn retention_and_trimming_apply_only_once_the_policy_includes_delete() {
    let (broker, mut client) = start(2);
    compact(&mut client);
    set(&mut client, "retention.ms", "1");
    set(&mut client, "retention.bytes", "1");
    write(&mut client, &["a=1", "b=1"]);
    write(&mut client, &["b=2", "c=1"]);
    wait_for_offsets(&mut client, &[0, 2, 3]);
    assert_eq!(delete_records(&mut client, 1), 44, "POLICY_VIOLATION");

    set(&mut client, "retention.ms", "3600000");
    set(&mut client, "retention.bytes", "-1");
    set(&mut client, "cleanup.policy", "compact,delete");
    assert_eq!(delete_records(&mut client, 1), 0);
    write(&mut client, &["c=2"]);
    eventually("it is still compacted", || rows_from(&mut client, 1).iter().map(|row| row.0).eq([2, 4]));
    set(&mut client, "retention.ms", "1");
    eventually("all records expire", || broker.client().json("STATE t")["first_offset"] == 5);
}

#[test]
fn records_without_a_key_are_rejected_but_older_ones_are_kept() {
    let (broker, mut client) = start(1000);
    let mut text = broker.client();
    assert_eq!(text.call("PUT t old"), "OK");
    compact(&mut client);
    for compression in [Compression::None, Compression::Gzip] {
        let batch = keyed_batch(&[(Some("k"), Some("v")), (None, Some("v"))], compression, None, 1);
        let response = eventually("the batch gets INVALID_RECORD", || {
            let mut response = client.call(&produce_request("t", batch.clone(), -1), 8);
            Some(response.responses.remove(0).partition_responses.remove(0)).filter(|it| it.error_code == 87)
        });
        assert!(response.error_message.is_some_and(|text| text.contains("needs a key")));
    }
    for request in [b"PUT t new".to_vec(), append_body("t", &[b"new"])] {
        let reply = text.call(request);
        assert!(reply.starts_with("ERR BadRequest a compacted topic needs a key"), "{reply}");
    }
    write(&mut client, &["=empty key", "=again"]);
    wait_for_offsets(&mut client, &[0, 2]);
    set(&mut client, "cleanup.policy", "delete");
    assert_eq!(text.call("PUT t new"), "OK");
}
