//! Topics that hold the records of another log at their original offsets.

use std::ops::Range;
use std::process::Command;

use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::{ApiVersionsRequest, DeleteRecordsRequest};
use kafka_protocol::records::Compression;
use walrus_cli::mirror_messages::{
    AppendToMirrorRequest, CreateMirrorRequest, DescribeMirrorRequest, MirrorSetting, PartitionCopies,
    PromoteMirrorRequest,
};
use walrus_common::records::kafka::copy::Copier;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, at_offset, batch, idempotent_batch, name};
use walrus_testkit::process::Broker;

use crate::kafka::client::Client;
use crate::read_committed::{Producer, retry};
use crate::support::TestBroker;

const INVALID_REQUEST: i16 = 42;
const POLICY_VIOLATION: i16 = 44;
const INVALID_RECORD: i16 = 87;
/// An offset that neither 32 bits nor one segment can hold.
const FAR: i64 = (1 << 40) + (1 << 33);

pub fn creation(register: &str, settings: &[(&str, &str)]) -> CreateMirrorRequest {
    let settings = settings.iter().map(|&(name, value)| MirrorSetting { name: name.into(), value: value.into() });
    CreateMirrorRequest {
        topic: "t".into(),
        source: "s".into(),
        register: register.into(),
        settings: settings.collect(),
    }
}

/// Starts a broker with the mirror `t` of the source `s`.
pub fn start(register: &str, settings: &[(&str, &str)]) -> (TestBroker, Client) {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let created = client.call(&creation(register, settings), 0);
    assert_eq!(created.error_code, 0, "{created:?}");
    (broker, client)
}

/// Returns copies of `range`, with a record of 20 kB at each of `offsets`. All have the same key, and date from 1970.
fn copies(range: Range<i64>, offsets: &[i64]) -> Vec<u8> {
    let record = idempotent_batch(&["x".repeat(20_000)], (7, 0, 0));
    let source: Vec<u8> = offsets.iter().flat_map(|offset| at_offset(&record, *offset)).collect();
    let mut out = Vec::new();
    Copier::default().put(&source, range, &mut out).expect("the batches are valid");
    out
}

pub fn append_from(client: &mut Client, source: &str, batches: Vec<u8>) -> Result<i64, i16> {
    let partitions = vec![PartitionCopies { index: 0, batches: batches.into() }];
    let request = AppendToMirrorRequest { topic: "t".into(), source: source.into(), partitions };
    let answer = eventually("the leader is ready", || {
        client.call(&request, 0).partitions.pop().filter(|it| ![6, 7].contains(&it.error_code))
    });
    if answer.error_code == 0 { Ok(answer.end) } else { Err(answer.error_code) }
}

pub fn append(client: &mut Client, range: Range<i64>, offsets: &[i64]) -> Result<i64, i16> {
    append_from(client, "s", copies(range, offsets))
}

pub fn promote(client: &mut Client, source: &str) -> i16 {
    client.call(&PromoteMirrorRequest { topic: "t".into(), source: source.into(), ends: Vec::new() }, 0).error_code
}

fn offsets(client: &mut Client, from: i64) -> Vec<i64> {
    let marker_value = [0; 6];
    client
        .fetch_all("t", from)
        .into_iter()
        .filter(|(_, value)| *value != marker_value)
        .map(|(offset, _)| offset)
        .collect()
}

#[test]
fn records_keep_their_offsets_through_a_restart_and_the_promotion() {
    for durability in ["page-cache", "synced"] {
        let (mut broker, mut client) = start(&format!("segment_entries=5 durability={durability}"), &[]);
        let sparse: Vec<i64> = (0..20).map(|index| 3 + 10 * index).chain([FAR]).collect();
        assert_eq!(append(&mut client, 0..FAR + 9, &sparse), Ok(FAR + 9));
        let state = broker.client().json("STATE t");
        assert_eq!((&state["current_segment"], &state["settings"]["durability"]), (&2.into(), &"synced".into()));
        broker.restart();
        let mut client = Client::connect(&broker);
        assert_eq!(append(&mut client, FAR + 9..FAR + 10, &[]), Ok(FAR + 10));
        assert_eq!((promote(&mut client, "s"), promote(&mut client, "s")), (0, 0));
        assert_eq!(append(&mut client, FAR + 10..FAR + 11, &[]), Err(POLICY_VIOLATION));
        assert_eq!(client.call(&creation("", &[]), 0).error_code, POLICY_VIOLATION);
        // The source's producer has left no state behind that would make this batch a duplicate.
        assert_eq!(client.produce("t", idempotent_batch(&["new"], (7, 0, 0))).base_offset, FAR + 10);
        let state = broker.client().json("STATE t");
        assert_eq!(
            (&state["last_sealed_entry_offset"], &state["settings"]["durability"]),
            (&(FAR + 10).into(), &durability.into())
        );
        assert_eq!(offsets(&mut client, 0), [&sparse[..], &[FAR + 10]].concat());
        assert_eq!(broker.client().call("SEEK t g 200"), "OK");
        assert!(broker.client().call("GET t g").ends_with("xxx") && broker.client().call("GET t g").ends_with("new"));
    }
}

#[test]
fn the_first_promotion_stores_its_ends_for_good() {
    let (mut broker, mut client) = start("partitions=2", &[]);
    let mut promote = |ends: &[i64]| {
        client.call(&PromoteMirrorRequest { topic: "t".into(), source: "s".into(), ends: ends.into() }, 1).error_code
    };
    assert_eq!([promote(&[5]), promote(&[5, -1])], [INVALID_REQUEST; 2]);
    assert_eq!([promote(&[5, 0]), promote(&[6, 7])], [0; 2]);
    assert_eq!(client.call(&alter_request("t", "retention.ms", Some("60000")), 0).responses[0].error_code, 0);
    broker.restart();
    assert_eq!(Client::connect(&broker).call(&DescribeMirrorRequest { topic: "t".into() }, 1).ends, [5, 0]);
}

#[test]
fn only_a_copy_from_the_same_source_that_begins_at_the_end_is_stored() {
    let (broker, mut client) = start("", &[]);
    assert_eq!(append(&mut client, 0..5, &[1]), Ok(5));
    assert_eq!(append(&mut client, 6..9, &[6]), Ok(5));
    assert_eq!(append(&mut client, 0..9, &[1, 7]), Ok(5), "a hole spans the end");
    assert_eq!(append(&mut client, 0..6, &[1, 5]), Ok(6));
    assert_eq!(append_from(&mut client, "other", copies(6..7, &[6])), Err(POLICY_VIOLATION));
    assert_eq!(promote(&mut client, "other"), POLICY_VIOLATION);
    let other = CreateMirrorRequest { source: "other".into(), ..creation("", &[]) };
    assert_eq!(client.call(&other, 0).error_code, POLICY_VIOLATION);
    assert_eq!(append_from(&mut client, "s", at_offset(&idempotent_batch(&["x"], (7, 0, 0)), 6)), Err(INVALID_RECORD));
    assert_eq!(client.produce("t", batch(&["x"], Compression::None)).error_code, INVALID_RECORD);
    assert!(broker.client().call("PUT t x").contains("is a mirror"));
    assert_eq!(offsets(&mut client, 0), [1, 5]);
}

#[test]
fn concurrent_writers_store_each_record_once() {
    let (broker, mut client) = start("segment_bytes=500000", &[]);
    let all: Vec<i64> = (0..100).map(|index| 2 * index).collect();
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| assert_eq!(append(&mut Client::connect(&broker), 0..200, &all), Ok(200)));
        }
    });
    assert_eq!(offsets(&mut client, 0), all);
}

#[test]
fn a_transaction_ends_without_taking_an_offset() {
    let (broker, mut client) = start("", &[]);
    assert_eq!(append(&mut client, 0..2, &[1]), Ok(2));
    let mut producer = Producer::new(&broker, "p");
    assert_eq!(producer.try_send(&["early"]), INVALID_RECORD);
    producer.abort();
    assert_eq!(append(&mut client, 2..4, &[2]), Ok(4));
    assert_eq!(promote(&mut client, "s"), 0);
    producer.send(&["in time"]).commit();
    assert_eq!((offsets(&mut client, 0), client.fetch("t", 0, 0).last_stable_offset), (vec![1, 2, 4], 6));
}

/// The source has transactions here, which the tests of the CLI cannot write.
#[test]
fn the_cli_compares_only_committed_records_and_waits_for_open_transactions() {
    let source = TestBroker::start();
    let copy = Broker::start_with(&[]);
    let mirror = |arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
        command.args(["--yes", "--addr", &copy.address.to_string(), "mirror"]).args(arguments.split(' '));
        command.args(["t", "--from", &source.address().to_string()]).output().expect("it runs").status.code()
    };
    assert_eq!(source.client().call("REGISTER t"), "OK");
    let mut producer = Producer::new(&source, "p");
    producer.send(&["a", "b"]).commit();
    producer.send(&["aborted"; 100]).abort();
    producer.send(&["open"]);
    let commands = ["run --once", "verify --wait 0s", "status", "promote --idle-for 0s"];
    assert_eq!(commands.map(mirror), [0, 8, 0, 1].map(Some));
    producer.commit();
    let commands = ["verify --wait 0s", "promote --idle-for 0s", "verify", "status"];
    assert_eq!(commands.map(mirror), [7, 0, 0, 0].map(Some));
    producer.send(&["late"]).commit();
    assert_eq!(["verify", "status"].map(mirror), [7, 1].map(Some));
}

#[test]
fn retention_and_the_rules_for_records_wait_for_the_promotion() {
    let settings = [
        ("retention.bytes", "1"),
        ("retention.ms", "60000"),
        ("max.message.bytes", "100"),
        ("message.timestamp.before.max.ms", "0"),
    ];
    let (broker, mut client) = start("segment_bytes=10000", &settings);
    // Retention by size runs after each rollover.
    assert_eq!(append(&mut client, 0..6, &[0, 1, 2, 3, 4, 5]), Ok(6));
    assert_eq!(append(&mut client, 6..6, &[]), Ok(6));
    assert_eq!(broker.client().json("STATE t")["first_offset"], 0);
    assert_eq!(promote(&mut client, "s"), 0);
    eventually("retention applies", || broker.client().json("STATE t")["first_offset"] != 0);
}

#[test]
fn a_mirror_is_compacted_and_can_still_be_trimmed() {
    let (_broker, mut client) = start("", &[("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1")]);
    assert_eq!(append(&mut client, 0..FAR + 9, &[1, 5, FAR, FAR + 2]), Ok(FAR + 9));
    let partitions = vec![DeleteRecordsPartition::default().with_offset(3)];
    let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(partitions);
    let trim = DeleteRecordsRequest::default().with_topics(vec![topic]);
    assert_eq!(retry(|| client.call(&trim, 1).topics[0].partitions[0].error_code), 0);
    eventually("one record remains", || offsets(&mut client, 3) == [FAR + 2]);
    assert_eq!(append(&mut client, FAR + 9..FAR + 10, &[FAR + 9]), Ok(FAR + 10));
}

#[test]
fn a_mirror_that_has_lost_records_is_neither_continued_nor_promoted() {
    let (mut broker, mut client) = start("segment_bytes=10000", &[]);
    assert_eq!(append(&mut client, 0..3, &[0, 1, 2]), Ok(3));
    broker.stop();
    let mut paths = vec![broker.dir.path().to_owned()];
    while let Some(path) = paths.pop() {
        match path.read_dir() {
            Ok(entries) => paths.extend(entries.map(|entry| entry.expect("an entry").path())),
            Err(_)
                if path.iter().any(|part| part == "segments") && path.metadata().is_ok_and(|it| it.len() > 20_000) =>
            {
                std::fs::remove_file(path).expect("the file exists");
            }
            Err(_) => {}
        }
    }
    broker.restart();
    let mut client = Client::connect(&broker);
    eventually("the loss is noticed", || {
        client.fetch("t", 0, 0);
        append(&mut client, 3..3, &[]) == Err(POLICY_VIOLATION)
    });
    assert_eq!(promote(&mut client, "s"), POLICY_VIOLATION);
}

#[test]
fn kafka_clients_are_not_offered_the_requests() {
    let (_broker, mut client) = start("", &[]);
    assert!(client.call(&ApiVersionsRequest::default(), 0).api_keys.iter().all(|api| api.api_key < 250));
}
