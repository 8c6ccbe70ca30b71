//! A mirror is no way around a user's limits.

use std::time::{Duration, Instant};

use kafka_protocol::records::Compression;
use walrus_cli::mirror_messages::{AppendToMirrorRequest, CreateMirrorRequest, PartitionCopies};
use walrus_common::records::kafka::copy::Copier;
use walrus_testkit::eventually;
use walrus_testkit::frames::{at_offset, batch};

use super::budgets::{held, start};
use super::wire::Wire;

const POLICY_VIOLATION: i16 = 44;

fn create(wire: &mut Wire, register: &str) -> i16 {
    let request =
        CreateMirrorRequest { topic: "t".into(), source: "s".into(), register: register.into(), settings: Vec::new() };
    wire.kafka(&request, 0).error_code
}

/// Copies a batch of one record to `end`, and moves that. Returns the error code.
fn append(wire: &mut Wire, end: &mut i64, record: &[u8]) -> i16 {
    let mut copy = Vec::new();
    Copier::default().put(&at_offset(record, *end), *end..*end + 1, &mut copy).expect("the batch is valid");
    let partitions = vec![PartitionCopies { index: 0, batches: copy.into() }];
    let response = wire.kafka(&AppendToMirrorRequest { topic: "t".into(), source: "s".into(), partitions }, 0);
    *end = response.partitions[0].end.max(*end);
    response.partitions[0].error_code
}

#[test]
fn a_mirror_counts_against_its_creator() {
    let mut node = start(&["--max-partitions=8"]);
    node.set_quota(Some("greedy"), "max_storage_bytes", Some(100.0));
    let wire = &mut node.kafka("greedy");
    assert_eq!(create(wire, "partitions=5"), POLICY_VIOLATION);
    assert_ne!(create(wire, "segment_bytes=10000"), 0);
    assert_eq!(create(wire, "segment_bytes=1048576"), 0);
    assert_eq!(held(&node, "partitions"), 1);
    let record = batch(&[vec![0; 200_000]], Compression::None);
    let mut end = 0;
    eventually("a sealed segment is counted", || append(wire, &mut end, &record) == POLICY_VIOLATION);
}

#[test]
fn copies_and_their_decompression_count_against_the_byte_rate() {
    let mut node = start(&[]);
    node.set_quota(None, "producer_byte_rate", Some(5000.0));
    assert_eq!(create(&mut node.admin, ""), 0);
    for (user, bytes, compression) in [("greedy", 10_000, Compression::None), ("modest", 1_000_000, Compression::Gzip)]
    {
        let record = batch(&[vec![0; bytes]], compression);
        let wire = &mut node.kafka(user);
        let began = Instant::now();
        append(wire, &mut 0, &record);
        append(wire, &mut 0, &record);
        assert!(began.elapsed() >= Duration::from_secs(1), "{user}: {:?}", began.elapsed());
    }
}
