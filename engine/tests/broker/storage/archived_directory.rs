//! The archived data directory of each feature level opens with its records, settings and offsets intact.
//!
//! The archive of a released level never changes. `UPDATE_GOLDEN=1 cargo test --test broker archived_directory` writes
//! that of the newest level only if it is missing, so delete it after changing a format of an unreleased level.

use std::fs;
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{
    DeleteRecordsRequest, FetchRequest, FindCoordinatorRequest, GroupId, InitProducerIdRequest, OffsetCommitRequest,
    OffsetFetchRequest,
};
use kafka_protocol::protocol::{Request, StrBytes};
use kafka_protocol::records::{Compression, RecordBatchDecoder};
use serde_json::{Value, json};
use walrus_common::level::{Level, Levels};
use walrus_common::platform::disk::{Disk, RealDisk};
use walrus_common::records::kafka::HEADER_BYTES;
use walrus_testkit::compression::with_records;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, batch, call, idempotent_batch, name, produce_request};
use walrus_testkit::process::Broker;
use walrus_testkit::text::RawClient;

use crate::support::TestBroker;

const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/broker/storage/golden");
const REGISTER_SYNCED: &str = "REGISTER synced durability=synced segment_entries=40 retention_bytes=1073741824";

#[test]
fn opens_with_records_settings_and_offsets_intact() {
    let archive_of = |level| Path::new(ARCHIVES).join(format!("level-{level}.tar.gz"));
    let newest = archive_of(Levels::SUPPORTED.max.0);
    if std::env::var_os("UPDATE_GOLDEN").is_some() && !newest.exists() {
        write_archive(&newest);
    }

    (Level::FIRST.0..=Levels::SUPPORTED.max.0).for_each(|level| check_archive(&archive_of(level)));
}

fn check_archive(archive: &Path) {
    let mut broker = TestBroker::start_with(|config| {
        unpack(archive, &config.data_dir);
        // The groups in the archive must not expire as it ages.
        config.group_retention_ms = Some(0);
    });
    check_contents(&mut broker.client());
    eventually("the level is one of this release", || {
        broker.client().json("METRICS")["walrus"]["feature_level"].as_u64() >= Some(Levels::SUPPORTED.min.0.into())
    });
    // Check again after this build has rewritten the files that it updates at startup and shutdown.
    broker.restart();
    let client = &mut broker.client();
    check_contents(client);

    assert_eq!(client.call("GET orders/1 readers"), "OK 1-12");
    assert_eq!(client.call("GET synced readers"), "OK 42");
    check_idempotent_producer(client);
    for (partition, next) in [("orders/2", 25), ("synced", 51)] {
        assert_eq!(client.call(format!("PUT {partition} new")), "OK");
        assert_eq!(client.fetch_all(partition, next), [(next, b"new".to_vec())]);
    }
}

/// Archives the directory of a killed broker. Some of its metadata is in a snapshot, and the rest only in the Raft log.
fn write_archive(archive: &Path) {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = Broker::start_in(dir.path(), &[]);
    let client = &mut RawClient::connect(broker.address);

    ok(client, "REGISTER orders partitions=3 segment_entries=10");
    for partition in 0..3 {
        (0..25).for_each(|offset| ok(client, &format!("PUT orders/{partition} {partition}-{offset}")));
    }
    ok(client, "SEEK orders/1 readers 12");
    ok(client, "REGISTER trimmed segment_entries=10");
    (0..25).for_each(|offset| ok(client, &format!("PUT trimmed {offset}")));
    delete_records(client, "trimmed", 13);

    ok(client, "REGISTER gone");
    ok(client, "PUT gone x");
    let snapshot = || fs::read(dir.path().join("metadata/snapshot")).ok();
    let earlier_snapshot = snapshot();
    while snapshot() == earlier_snapshot {
        ok(client, "SEEK gone readers 0");
        ok(client, "SEEK gone readers 1");
    }

    ok(client, "DELETE gone");
    ok(client, REGISTER_SYNCED);
    (0..51).for_each(|offset| ok(client, &format!("PUT synced {offset}")));
    delete_records(client, "synced", 5);
    ok(client, "SEEK synced readers 42");
    let altered = kafka_call(client, &alter_request("trimmed", "retention.bytes", Some("2147483648")), 1);
    assert_eq!(altered.responses[0].error_code, 0);
    produce_batches(client);
    commit_offsets(client);

    drop(broker);
    fs::create_dir_all(ARCHIVES).expect("is created");
    let status = Command::new("tar").arg("-czf").arg(archive).arg("-C").arg(dir.path()).arg(".").status();
    assert!(status.expect("tar runs").success());
}

fn ok(client: &mut RawClient, request: &str) {
    assert_eq!(client.call(request), "OK", "{request}");
}

fn delete_records(client: &RawClient, topic: &str, before: i64) {
    let partition = DeleteRecordsPartition::default().with_offset(before);
    let topic = DeleteRecordsTopic::default().with_name(name(topic)).with_partitions(vec![partition]);
    let deleted = kafka_call(client, &DeleteRecordsRequest::default().with_topics(vec![topic]), 1);
    assert_eq!(deleted.topics[0].partitions[0].error_code, 0);
}

/// Writes one Kafka batch per codec, and two of an idempotent producer.
fn produce_batches(client: &mut RawClient) {
    ok(client, "REGISTER compressed");
    ok(client, "REGISTER idempotent");
    let produce = |topic, batch| {
        let response = kafka_call(client, &produce_request(topic, batch, -1), 7);
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    };

    let five_from = |first, codec| batch(&(first..first + 5).map(compressible).collect::<Vec<_>>(), codec);
    produce("compressed", five_from(0, Compression::Gzip));
    produce("compressed", five_from(5, Compression::Snappy));

    // `kafka-protocol` is built without the other two codecs.
    let plain = five_from(10, Compression::None);
    let mut lz4 = lz4_flex::frame::FrameEncoder::new(Vec::new());
    lz4.write_all(&plain[HEADER_BYTES..]).expect("writes to memory");
    produce("compressed", with_records(&plain, Compression::Lz4 as u8, &lz4.finish().expect("writes to memory")));
    let plain = five_from(15, Compression::None);
    let zstd = zstd::encode_all(&plain[HEADER_BYTES..], 0).expect("writes to memory");
    produce("compressed", with_records(&plain, Compression::Zstd as u8, &zstd));

    let producer = kafka_call(client, &InitProducerIdRequest::default().with_transactional_id(None), 1);
    for (sequence, values) in [(0, ["0", "1", "2"]), (3, ["3", "4", "5"])] {
        produce("idempotent", idempotent_batch(&values, (producer.producer_id.0, producer.producer_epoch, sequence)));
    }
}

fn compressible(offset: u64) -> String {
    offset.to_string().repeat(200)
}

fn commit_offsets(client: &RawClient) {
    let partitions = (0..3).map(|index| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(index)
            .with_committed_offset(i64::from(index) + 7)
            .with_committed_metadata(Some(format!("note {index}").into()))
    });
    let topic = OffsetCommitRequestTopic::default().with_name(name("orders")).with_partitions(partitions.collect());
    let group = GroupId(StrBytes::from_static_str("billing"));
    let request = OffsetCommitRequest::default().with_group_id(group).with_topics(vec![topic]);
    eventually("the offsets are committed", || {
        // The first request for a coordinator creates the topic of the groups.
        kafka_call(client, &FindCoordinatorRequest::default().with_key(StrBytes::from_static_str("billing")), 2);
        kafka_call(client, &request, 7).topics[0].partitions.iter().all(|partition| partition.error_code == 0)
    });
}

/// Unpacks the archive so that it looks like a process crash on this machine, not a power loss.
fn unpack(archive: &Path, dir: &Path) {
    let status = Command::new("tar").arg("-xzmf").arg(archive).arg("-C").arg(dir).status();
    assert!(status.expect("tar runs").success());
    let path = dir.join("store.json");
    let mut store: Value = serde_json::from_slice(&fs::read(&path).expect("store.json exists")).expect("JSON");
    store["boot_id"] = RealDisk.boot_id().into();
    store["mount_id"] = RealDisk.mount_id(dir).into();
    fs::write(&path, store.to_string()).expect("store.json is writable");
}

/// Checks everything that can be read without changing it.
fn check_contents(client: &mut RawClient) {
    for partition in 0..3 {
        check_records(client, &format!("orders/{partition}"), 0..25, |offset| format!("{partition}-{offset}"));
    }
    check_records(client, "trimmed", 13..25, |offset| offset.to_string());
    check_records(client, "synced", 5..51, |offset| offset.to_string());
    check_records(client, "idempotent", 0..6, |offset| offset.to_string());
    check_records(client, "compressed", 0..20, compressible);
    assert!(client.call("PUT gone x").starts_with("ERR UnknownTopic"));

    let orders = client.json("STATE orders/1");
    // Recovery has sealed the segment that was open.
    assert_eq!(orders["sealed_segments"], json!({ "1": 10, "2": 10, "3": 5 }));
    assert_eq!(orders["cursors"], json!({ "readers": 12 }));
    assert_eq!(orders["settings"]["partitions"], 3);
    let trimmed = client.json("STATE trimmed");
    assert_eq!(trimmed["sealed_segments"], json!({ "2": 10, "3": 5 }));
    assert_eq!(trimmed["settings"]["retention_bytes"], 2_u64 << 30);
    // This fails if the topic has other settings.
    ok(client, REGISTER_SYNCED);
    check_committed_offsets(client);
}

/// Asserts that the partition holds exactly these offsets, with these values.
fn check_records(client: &mut RawClient, partition: &str, offsets: Range<u64>, value: impl Fn(u64) -> String) {
    eventually("the partition has a leader", || client.json(&format!("STATE {partition}"))["from_leader"] == true);
    let expected: Vec<_> = offsets.clone().map(|offset| (offset, value(offset).into_bytes())).collect();
    assert_eq!(client.fetch_all(partition, offsets.start), expected, "{partition}");
    assert_eq!(client.json(&format!("STATE {partition}"))["first_offset"], offsets.start, "{partition}");
}

fn check_committed_offsets(client: &RawClient) {
    let topic = OffsetFetchRequestTopic::default().with_name(name("orders")).with_partition_indexes(vec![0, 1, 2]);
    let group = GroupId(StrBytes::from_static_str("billing"));
    let request = OffsetFetchRequest::default().with_group_id(group).with_topics(Some(vec![topic]));
    eventually("the coordinator has loaded the offsets", || kafka_call(client, &request, 5).error_code == 0);
    let partitions = kafka_call(client, &request, 5).topics.remove(0).partitions;
    let found: Vec<_> = partitions.iter().map(|found| (found.committed_offset, found.metadata.as_deref())).collect();
    assert_eq!(found, [(7, Some("note 0")), (8, Some("note 1")), (9, Some("note 2"))]);
}

/// A retry of the producer's last batch is deduplicated, and its next batch is appended.
fn check_idempotent_producer(client: &RawClient) {
    let partition = FetchPartition::default().with_fetch_offset(3).with_partition_max_bytes(1 << 20);
    let topic = FetchTopic::default().with_topic(name("idempotent")).with_partitions(vec![partition]);
    let mut fetched = kafka_call(client, &FetchRequest::default().with_topics(vec![topic]), 11);
    let mut batches = fetched.responses[0].partitions[0].records.take().expect("records");
    let stored = RecordBatchDecoder::decode(&mut batches).expect("a valid batch").records.remove(0);
    for sequence in [3, 6] {
        let batch = idempotent_batch(&["3", "4", "5"], (stored.producer_id, stored.producer_epoch, sequence));
        let response = kafka_call(client, &produce_request("idempotent", batch, -1), 7);
        let partition = &response.responses[0].partition_responses[0];
        assert_eq!((partition.error_code, partition.base_offset), (0, i64::from(sequence)));
    }
}

/// Sends one Kafka request to the broker that `client` is connected to, on a new connection.
fn kafka_call<R: Request>(client: &RawClient, request: &R, version: i16) -> R::Response {
    let mut kafka = RawClient::connect(client.stream.peer_addr().expect("connected"));
    call(&mut kafka.stream, request, version).expect("a response")
}
