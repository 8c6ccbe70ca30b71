//! After all nodes are destroyed, the bucket alone gives every offloaded record at its offset.

use std::collections::BTreeMap;

use serde_json::Value;
use walrus_store::format::DATA_START;
use walrus_testkit::eventually;
use walrus_testkit::keyed::Table;
use walrus_testkit::process::Broker;

use super::support::{PREFIX, SEGMENT_RECORDS, Tiered, Transaction, URL};
use crate::support::kafka_client::KafkaClient;

/// The number of offsets that a restore skips by default.
const SKIPPED: u64 = 1_000_000_000;

/// What a restore says about the transaction whose marker is not in the bucket.
const LEFT_OUT: &str = "of payments/0 are left out, because the bucket lacks the end of 1 transaction";

/// What `consume --json` prints, by topic.
type Records = BTreeMap<&'static str, Vec<Value>>;

#[test]
fn a_destroyed_cluster_is_read_and_restored_from_its_bucket() {
    let Some(mut tiered) = Tiered::start(&[]) else { return };
    write_events(&tiered);
    write_transactions(&tiered);
    write_table(&tiered);
    let offloaded: Records = ["events", "payments", "table"].map(|topic| (topic, offloaded(&tiered, topic))).into();
    let events = tiered.manifest("events").expect("is intact");
    let last_object = tiered.segment_key(&events, events.segments.len() - 1);
    let old_url = format!("{URL}{}", &tiered.folder()[PREFIX.len()..]);
    for id in 1..=3 {
        tiered.cluster.node_mut(id).kill();
        tiered.cluster.node_mut(id).wipe();
    }

    assert_has(&tiered, &format!("--remote {URL}"), &offloaded);
    check_options(&tiered, &offloaded["events"]);
    let checked = tiered.cli(&format!("topic restore --check --json --remote {URL}")).expect(6, LEFT_OUT).json();
    assert_eq!(checked[0]["records"], offloaded.values().map(Vec::len).sum::<usize>());

    tiered.cluster.start_all_fresh();
    tiered.cli(&format!("topic restore --remote {URL}")).expect(1, "retention.bytes=5500000, which would delete");
    // A corrupt object interrupts the first run, after the records that fill some segments.
    let intact = tiered.store.corrupt(&last_object, DATA_START + 200);
    let restore = |url: &str| tiered.cli(&format!("topic restore --retention unlimited --json --remote {url}"));
    restore(URL).expect(1, &format!("run it with --remote {old_url}"));
    tiered.cli("produce events x").expect(1, "being restored");
    eventually("the unfinished topic evicts", || {
        tiered.cluster.state(1, "events")["remote"]["first_local_offset"].as_u64() > Some(2 * SEGMENT_RECORDS)
    });
    tiered.store.put(&last_object, &intact);
    restore(URL).expect(2, &format!("{old_url} (last written ")).expect(2, "topics: events, payments, table)");
    let done = restore(&old_url).expect(6, "resuming the restore of `events`").json();
    assert_eq!(done[0]["next_offsets"]["events"][0], events.end.0 + SKIPPED);
    assert_has(&tiered, "", &offloaded);
    assert_eq!(restore(&old_url).expect(6, "already been restored").expect(6, LEFT_OUT).json()[0]["records"], 0);

    tiered.cli("produce events new --partition 0").expect(0, "");
    let new = tiered.cli(&format!("consume events --json --partition 0 --offset {}", events.end)).expect(0, "");
    assert_eq!(new.rows(), [(events.end.0 + SKIPPED, "new".to_owned())]);
    assert_eq!(tiered.cluster.state(1, "events")["first_offset"], events.log_start_offset.0);
    let table = tiered.cli("topic describe table --json").expect(0, "").json();
    assert_eq!(table[0]["settings"]["cleanup.policy"]["value"], "compact");

    // This node has no bucket, and its default retention would delete the records at once.
    let plain = Broker::start_with(&["--topic-default", "retention.ms=1", "--monitor-check-ms", "50"]);
    let addr = format!("--addr {}", plain.address);
    let restore = format!("topic restore payments table {addr} --skip-offsets 0 --remote {old_url}");
    tiered.cli(&restore).expect(6, "`payments` is restored without its tiering settings");
    assert_has(&tiered, &addr, &offloaded.into_iter().skip(1).collect());
}

/// Writes a topic with a deleted predecessor, a log start offset, both protocols and an empty partition.
fn write_events(tiered: &Tiered) {
    tiered.create("events", &[]).write_segments(1, 100);
    tiered.wait_offloaded("events", SEGMENT_RECORDS);
    tiered.cli("topic delete events").expect(0, "");

    let mut events = tiered.create("events", &["partitions=3", "segment_bytes=2000000"]);
    events.write_segments(6, 10_000);
    let mut client = tiered.cluster.client(1);
    for number in 0..25 {
        let record = format!("text {number}");
        eventually("the records are stored", || client.append("events/1", [record.as_bytes(); 10]).is_ok());
    }
    tiered.cli("topic trim events/0 --before 15").expect(0, "");
    tiered.evict("events");
    tiered.wait_evicted("events/1");
    // The partition exceeds this limit by less than a segment, so nothing is deleted.
    tiered.set("events", "retention.bytes=5500000");
    eventually("the manifest has the log start and the limit", || {
        tiered.manifest("events").is_some_and(|it| it.log_start_offset.0 == 15 && it.config.retention_bytes.is_some())
    });
}

/// Writes transactions that span evicted segments, and checks that the nodes return only the committed ones.
fn write_transactions(tiered: &Tiered) {
    tiered.create("payments", &[]);
    let begin = |id| Transaction::begin(&tiered.cluster, "payments", id);
    let mut aborted = begin("aborted");
    let mut committed = begin("committed");
    let mut expected = Vec::new();
    for _ in 0..6 {
        aborted.write(30);
        expected.extend(committed.write(20));
    }
    aborted.end(false);
    committed.end(true);
    // The segment with this transaction is offloaded, but the next one, with its marker, is held back by another.
    let mut unknown = begin("unknown");
    expected.extend(unknown.write(SEGMENT_RECORDS as usize));
    let mut open = begin("open");
    let (open_from, _) = open.write(1)[0];
    unknown.end(true);
    open.write(SEGMENT_RECORDS as usize);
    tiered.set("payments", "local.retention.bytes=0");
    for id in 1..=3 {
        eventually("the ended transactions are evicted", || {
            tiered.cluster.state(id, "payments")["remote"]["first_local_offset"] == open_from
        });
    }
    let consume = |from: u64| tiered.cli(&format!("consume payments --json --offset {from}")).expect(0, "").rows();
    for from in [0, 110, 260] {
        assert_eq!(consume(from), expected.iter().filter(|(offset, _)| *offset >= from).cloned().collect::<Vec<_>>());
    }
}

/// Writes a compacted topic. Tiering is turned on last, because it uploads a compacted partition only once an hour.
fn write_table(tiered: &Tiered) {
    tiered.cluster.register("table", &["rotate=load", &format!("segment_entries={SEGMENT_RECORDS}")]);
    let mut client = KafkaClient::new(tiered.cluster.addresses(), "table");
    Table::default().write(20, |batch| eventually("the batch is stored", || client.produce(batch.clone())) as i64);
    tiered.set("table", "cleanup.policy=compact --config min.cleanable.dirty.ratio=0");
    eventually("the table is compacted", || {
        let topics: Value = serde_json::from_str(tiered.cluster.client(1).topics().ok()?).ok()?;
        let table = topics.as_array()?.iter().find(|topic| topic["topic"] == "table")?;
        (table["compacted_offset"].as_u64()? >= 4 * SEGMENT_RECORDS).then_some(())
    });
    tiered.set("table", "remote.storage.enable=true");
    tiered.wait_offloaded("table", 4 * SEGMENT_RECORDS);
}

/// Returns the records that the nodes have, as far as the bucket must have them too.
fn offloaded(tiered: &Tiered, topic: &str) -> Vec<Value> {
    let ends = [0, 1].map(|index| tiered.manifest(&format!("{topic}/{index}")).map(|manifest| manifest.end.0));
    let mut records = consume(tiered, topic, "");
    records.retain(|record| record["offset"].as_u64() < ends[record["partition"].as_u64().expect("exists") as usize]);
    // The marker of this transaction is not in the bucket.
    records.retain(|record| !record["value"].as_str().is_some_and(|value| value.starts_with("unknown")));
    assert!(records.len() > SEGMENT_RECORDS as usize / 2, "{topic} has {} records", records.len());
    records
}

fn consume(tiered: &Tiered, topic: &str, flags: &str) -> Vec<Value> {
    let mut records = tiered.cli(&format!("consume {topic} --json {flags}")).expect(0, "").json();
    records.sort_by_key(|record| record["partition"].as_u64());
    records
}

#[track_caller]
fn assert_has(tiered: &Tiered, flags: &str, expected: &Records) {
    for (topic, records) in expected {
        let found = consume(tiered, topic, flags);
        let differs_at = found.iter().zip(records).position(|(found, record)| found != record);
        assert_eq!((found.len(), differs_at), (records.len(), None), "{topic}");
    }
}

fn check_options(tiered: &Tiered, events: &[Value]) {
    let read = |flags: &str| consume(tiered, "events", &format!("--remote {URL} {flags}"));
    let (first, second) = events.split_at(events.partition_point(|record| record["partition"] == 0));
    assert!(read("--partition 1 --offset 95 --count 10") == second[95..105]);
    assert!(read("--partition 0 --last 3") == first[first.len() - 3..]);
    assert!(read("--grep text") == second);
    let time_at = |position: usize| first[position]["timestamp"].as_i64().expect("exists");
    let times = time_at(150)..time_at(450);
    let between = first.iter().filter(|record| times.contains(&record["timestamp"].as_i64().expect("exists")));
    assert!(read(&format!("--partition 0 --since {} --until {}", times.start, times.end)).iter().eq(between));

    let run = |words: &str| tiered.cli(&format!("consume {words} --remote {URL}"));
    run("events --partition 2").expect(0, "no records of these partitions");
    run("events --partition 3").expect(1, "has no partition 3");
    run("events --follow").expect(2, "cannot be used with");
    run("nothing").expect(1, "topics: events, payments, table");
    run("payments").expect(0, "left out 1 transaction");
}
