//! What clients see of a partition whose first records are evicted.

use kafka_protocol::messages::DescribeLogDirsRequest;
use kafka_protocol::records::Compression;
use serde_json::Value;
use walrus_cli::mirror_messages::{AppendToMirrorRequest, PartitionCopies};
use walrus_testkit::eventually;
use walrus_testkit::frames::timed_batch;

use super::{EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LATEST, LATEST_TIERED, Tiered};
use crate::admin::get;
use crate::mirrors;
use crate::read_committed::cli::{json, run};

impl Tiered {
    /// Returns the log start offset, the first local offset, the last offloaded one and the first pending one.
    fn special_offsets(&self) -> [i64; 4] {
        [EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD].map(|timestamp| self.list_offset(timestamp))
    }

    /// Seals and evicts the records of the open segment, which end at `end`.
    fn evict_all(&self, end: i64) {
        self.set("segment.ms=1");
        self.await_eviction(end);
    }

    fn api(&self, route: &str) -> Value {
        let (status, _, body) = get(self.broker.admin_address().expect("an admin port"), &format!("/api/{route}"));
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).expect("JSON")
    }
}

#[test]
fn the_special_offsets_follow_offloading_eviction_and_deletion() {
    let tiered = Tiered::start();
    tiered.produce(0..5);
    assert_eq!(tiered.special_offsets(), [0, 0, -1, -1]);
    tiered.set("remote.storage.enable=true");
    assert_eq!(tiered.special_offsets(), [0, 0, -1, 0]);
    tiered.produce(5..35);
    eventually("the segments are offloaded", || tiered.special_offsets() == [0, 0, 29, 30]);
    let size = || {
        let found = tiered.kafka().call(&DescribeLogDirsRequest::default().with_topics(None), 4);
        found.results[0].topics[0].partitions[0].partition_size
    };
    let with_all_segments = size();
    tiered.set("local.retention.ms=100");
    tiered.await_eviction(30);
    assert_eq!(tiered.special_offsets(), [0, 30, 29, 30]);
    assert!(size() < with_all_segments / 2, "only the disk counts");

    run(&tiered.broker, "topic trim t --before 13");
    assert_eq!(tiered.special_offsets(), [13, 30, 29, 30]);
    assert_eq!(tiered.kafka().fetch("t", 12, 0).error_code, 1, "OFFSET_OUT_OF_RANGE");
    tiered.assert_readable(13..35);
    run(&tiered.broker, "topic trim t --before 32");
    eventually("the manifest lists no segment", || tiered.state()["remote"]["segments"] == 0);
    assert_eq!(tiered.special_offsets(), [32, 32, 29, 32]);
    tiered.evict_all(35);
    assert_eq!(tiered.special_offsets(), [32, 35, 34, -1]);
    tiered.assert_readable(32..35);
}

#[test]
fn every_reader_gets_the_records_although_the_disk_has_only_an_empty_segment() {
    let mut tiered = Tiered::evicted();
    tiered.assert_readable(0..35);
    tiered.evict_all(35);
    tiered.broker.restart();
    let broker = &tiered.broker;
    assert_eq!([EARLIEST, LATEST].map(|timestamp| tiered.list_offset(timestamp)), [0, 35]);
    tiered.assert_readable(7..35);

    let mut text = broker.client();
    let all: Vec<_> = (0..35_u64).map(|offset| (offset, offset.to_string().into_bytes())).collect();
    assert_eq!(text.fetch_all("t", 0), all);
    (0..35).for_each(|offset| assert_eq!(text.call("GET t g"), format!("OK {offset}")));
    assert_eq!(text.call("GET t g"), "EMPTY");
    for (target, expected) in [("first", "OK 0"), ("19", "OK 19")] {
        assert_eq!(text.call(format!("SEEK t g {target}")), "OK");
        assert_eq!(text.call("GET t g"), expected);
    }

    let lines = |offsets: std::ops::Range<i64>| offsets.map(|offset| offset.to_string() + "\n").collect::<String>();
    assert_eq!(run(broker, "consume t --last 12").0, lines(23..35));
    assert_eq!(json(broker, "topic describe t")["records"], 35);
    run(broker, "group seek billing --topic t --to first --create");
    assert_eq!(json(broker, "group describe billing")["lag"], 35);
    let dir = tempfile::tempdir().expect("a directory");
    let backup = json(broker, &format!("topic backup t --to {}", dir.path().display()));
    assert_eq!((&backup["records"], &backup["deleted_meanwhile"]), (&35.into(), &0.into()));

    let partition = tiered.api("topic?topic=t")["partition_list"]["rows"][0].take();
    assert_eq!((&partition["records"], &partition["remote"]["evicted_records"]), (&35.into(), &35.into()));
    for start in ["", "&offset=0"] {
        let page = tiered.api(&format!("records?topic=t{start}"));
        assert_eq!(page["rows"].as_array().map(Vec::len), Some(35), "{page}");
    }

    run(broker, "topic trim t --before last");
    assert_eq!([EARLIEST, EARLIEST_LOCAL, LATEST].map(|timestamp| tiered.list_offset(timestamp)), [35; 3]);
}

#[test]
fn lookups_by_time_find_evicted_records() {
    let tiered = Tiered::start();
    tiered.set("remote.storage.enable=true local.retention.ms=100");
    let mut client = tiered.kafka();
    for offset in 0..35 {
        let time_ms = if offset == 25 { 99_000 } else { 1000 * (offset + 1) };
        assert_eq!(client.produce("t", timed_batch(&[time_ms], Compression::Gzip)).base_offset, offset);
    }
    tiered.await_eviction(30);
    let max_timestamp = -3;
    let times_ms = [0, 1001, 11_000, 33_000, 99_001, max_timestamp];
    assert_eq!(times_ms.map(|time_ms| tiered.list_offset(time_ms)), [0, 1, 10, 25, -1, 25]);
    tiered.evict_all(35);
    assert_eq!(times_ms.map(|time_ms| tiered.list_offset(time_ms)), [0, 1, 10, 25, -1, 25]);
    let page = tiered.api("records?topic=t&time=11000");
    assert_eq!(page["rows"][0]["offset"], "10", "{page}");
}

#[test]
fn a_mirror_reports_the_evicted_records_that_its_promotion_would_delete() {
    let tiered = Tiered::start();
    let mut client = tiered.kafka();
    assert_eq!(tiered.broker.client().call("DELETE t"), "OK");
    let settings = [("remote.storage.enable", "true"), ("local.retention.ms", "100"), ("segment.ms", "1")];
    assert_eq!(client.call(&mirrors::creation("", &settings), 0).error_code, 0);
    // Each record has 20 kB, and gets a segment of its own.
    for offset in 0..4 {
        assert_eq!(mirrors::append(&mut client, offset..offset + 1, &[offset]), Ok(offset + 1));
        tiered.await_eviction(offset + 1);
    }
    let partitions = vec![PartitionCopies { index: 0, batches: Vec::new().into() }];
    let request = AppendToMirrorRequest { topic: "t".into(), source: "s".into(), partitions };
    for (retention, expected) in [("retention.bytes=-1", 0), ("retention.bytes=30000", 2), ("retention.ms=60000", 4)] {
        tiered.set(&format!("segment.bytes=1048576 {retention}"));
        let answer = eventually("the leader is ready", || {
            client.call(&request, 0).partitions.pop().filter(|answer| answer.error_code == 0)
        });
        assert_eq!(answer.expired_end, expected, "{retention}");
    }
    assert_eq!(tiered.list_offset(EARLIEST), 0);
}
