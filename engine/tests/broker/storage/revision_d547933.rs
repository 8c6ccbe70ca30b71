//! A data directory written by revision d547933 opens with its records, settings and offsets intact.
//!
//! The broker that wrote `data/written-by-d547933.tar.gz` was killed after these requests:
//!
//! ```text
//! orders      3 partitions of 25 records, 10 per segment; 3 GETs on partition 0; SEEK orders/1 readers 12
//! trimmed     25 records, 10 per segment; DeleteRecords before 13
//! synced      created with non-default settings
//! gone        1 record, then SEEKs until the broker wrote a metadata snapshot
//! -- the rest of the metadata is only in the Raft log --
//! gone        deleted
//! synced      51 records, 40 per segment; DeleteRecords before 5; SEEK synced readers 42
//! trimmed     retention.bytes set with IncrementalAlterConfigs
//! compressed  one Kafka batch of 5 records per codec
//! idempotent  two Kafka batches of 3 records from an idempotent producer
//! orders      the Kafka group `billing` joined and left, then committed offsets 7, 8 and 9
//! ```

use std::collections::BTreeMap;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{FetchRequest, GroupId, OffsetFetchRequest, ResponseHeader};
use kafka_protocol::protocol::{Decodable, HeaderVersion, Request, StrBytes};
use kafka_protocol::records::RecordBatchDecoder;
use serde_json::{Value, json};
use walrus_common::platform::disk::{Disk, RealDisk};
use walrus_testkit::eventually;
use walrus_testkit::frames::{frame, idempotent_batch, name, produce_request};
use walrus_testkit::process::binary;
use walrus_testkit::text::RawClient;

use crate::support::TestBroker;

const ARCHIVE: &str = "tests/broker/storage/data/written-by-d547933.tar.gz";

#[test]
fn opens_with_records_settings_and_offsets_intact() {
    let mut broker = TestBroker::start_with(|config| {
        unpack(&config.data_dir);
        // The directory is at level 1. The code that decodes it must stay, because raising the level converts no file.
        config.levels = "1-4".parse().expect("a range");
        // The groups in the archive must not expire as it ages.
        config.group_retention_ms = 0;
    });
    check_contents(&mut broker.client());
    let groups = format!("STATE __consumer_offsets/{}", crc_fast::crc32_iscsi(b"billing") % 16);
    eventually("the group is rewritten in Kafka's format", || broker.client().json(&groups)["first_offset"] != 0);
    // Check again after this version has rewritten the files that it updates at startup and shutdown.
    broker.restart();
    let client = &mut broker.client();
    check_contents(client);

    assert_eq!(client.call("GET orders/0"), "OK 0-3");
    assert_eq!(client.call("GET orders/1 readers"), "OK 1-12");
    assert_eq!(client.call("GET synced readers"), "OK 42");
    check_idempotent_producer(client);
    for (partition, next) in [("orders/2", 25), ("synced", 51)] {
        assert_eq!(client.call(format!("PUT {partition} new")), "OK");
        assert_eq!(client.fetch_all(partition, next), [(next, b"new".to_vec())]);
    }
}

#[test]
fn a_cluster_below_level_3_is_sent_to_the_releases_in_between_and_stays_untouched() {
    let dir = tempfile::tempdir().expect("temp dir");
    unpack(dir.path());
    // The archive lacks the lock file that every broker leaves.
    std::fs::write(dir.path().join("LOCK"), "").expect("the directory is writable");
    let before = contents(dir.path());
    let start = ["--client-port=0", "--raft-port=0", "--admin-port=0", "--data-dir"];
    for arguments in [&start[..], &["force-new-cluster", "--yes"]] {
        let output = Command::new(binary()).args(arguments).arg(dir.path()).output().expect("walrus runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("at feature level 1"), "{error}");
        assert!(error.contains("run Walrus 0.3.0 on every node") && error.contains("0.4.0"), "{error}");
        assert!(contents(dir.path()) == before, "{arguments:?} has changed the directory");
    }
}

/// Returns every file below `dir` with its bytes.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let read = |path: PathBuf| match std::fs::read(&path) {
        Ok(bytes) => BTreeMap::from([(path, bytes)]),
        Err(_) => contents(&path),
    };
    paths.flat_map(read).collect()
}

/// Unpacks the archive so that it looks like a process crash on this machine, not a power loss.
fn unpack(dir: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(ARCHIVE);
    let status = Command::new("tar").arg("-xzf").arg(archive).arg("--strip-components=1").arg("-C").arg(dir).status();
    assert!(status.expect("tar runs").success());
    let path = dir.join("store.json");
    let mut store: Value = serde_json::from_slice(&std::fs::read(&path).expect("store.json exists")).expect("JSON");
    store["boot_id"] = RealDisk.boot_id().into();
    store["mount_id"] = RealDisk.mount_id(dir).into();
    std::fs::write(&path, store.to_string()).expect("store.json is writable");
}

/// Checks everything that can be read without changing it.
fn check_contents(client: &mut RawClient) {
    for partition in 0..3 {
        check_records(client, &format!("orders/{partition}"), 0..25, |offset| format!("{partition}-{offset}"));
    }
    check_records(client, "trimmed", 13..25, |offset| offset.to_string());
    check_records(client, "synced", 5..51, |offset| offset.to_string());
    check_records(client, "idempotent", 0..6, |offset| offset.to_string());
    let codecs = ["gzip", "snappy", "lz4", "zstd"];
    check_records(client, "compressed", 0..20, |at| format!("{}{}", codecs[at as usize / 5].repeat(50), at % 5));
    assert!(client.call("PUT gone x").starts_with("ERR UnknownTopic"));

    let orders = client.json("STATE orders/1");
    // Recovery has sealed the segment that was open.
    assert_eq!(orders["sealed_segments"], json!({ "1": 10, "2": 10, "3": 5 }));
    assert_eq!(orders["cursors"], json!({ "readers": 12 }));
    assert_eq!(orders["settings"]["partitions"], 3);
    assert_eq!(orders["settings"]["tier"], "page-cache");
    let trimmed = client.json("STATE trimmed");
    assert_eq!(trimmed["sealed_segments"], json!({ "2": 10, "3": 5 }));
    assert_eq!(trimmed["settings"]["retention_bytes"], 2_u64 << 30);
    let settings = json!({
        "acks": "all", "compact": false, "partitions": 1, "replicas": 3, "rotation": "balance", "tier": "synced",
        "retention_bytes": 1 << 30, "retention_ms": 3_153_600_000_000_u64,
        "segment_bytes": 1 << 20, "segment_entries": 40,
    });
    assert_eq!(client.json("STATE synced")["settings"], settings);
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
    kafka.send_bytes(&frame(request, version, 1));
    let mut length = [0; 4];
    kafka.stream.read_exact(&mut length).expect("a response");
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    kafka.stream.read_exact(&mut body).expect("a complete response");
    let mut body = Bytes::from(body);
    ResponseHeader::decode(&mut body, R::Response::header_version(version)).expect("a response header");
    R::Response::decode(&mut body, version).expect("a response of this version")
}
