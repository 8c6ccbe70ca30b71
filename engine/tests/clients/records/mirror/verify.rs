//! `mirror verify`, and the comparison that `status` and `promote` share with it.

use std::net::TcpStream;

use kafka_protocol::records::Compression;
use serde_json::{Value, json};
use walrus_cli::mirror_messages::{AppendToMirrorRequest, DescribeMirrorRequest, PartitionCopies};
use walrus_common::records::kafka::copy::Copier;
use walrus_testkit::frames::{at_offset, batch, call, produce_request};

use super::Pair;

const EQUAL: i32 = 0;
const DIFFERENT: i32 = 7;
const CANNOT_TELL: i32 = 8;

impl Pair {
    /// Starts with an empty topic `t` and its copy.
    fn with_empty_copy() -> Self {
        let pair = Pair::start();
        // The records of `write_both` date from 1970.
        pair.old.run("topic create t --partitions 1 --config retention.ms=-1");
        pair.mirror("run t --once");
        pair
    }

    /// Writes one batch to `t` in each cluster. The copy's is compressed.
    fn write_both(&self, original: &[&str], copied: &[&str]) {
        let mut old = TcpStream::connect(&self.old.0).expect("connects");
        let produced = call(&mut old, &produce_request("t", batch(original, Compression::None), -1), 7);
        let start = produced.expect("a response").responses[0].partition_responses[0].base_offset;
        let end = start + copied.len() as i64;
        let mut batches = Vec::new();
        let copy = at_offset(&batch(copied, Compression::Gzip), start);
        Copier::default().put(&copy, start..end, &mut batches).expect("the batch is valid");
        let mut new = TcpStream::connect(&self.new.0).expect("connects");
        let source = call(&mut new, &DescribeMirrorRequest { topic: "t".into() }, 0).expect("a response").source;
        let partitions = vec![PartitionCopies { index: 0, batches: batches.into() }];
        let appended = call(&mut new, &AppendToMirrorRequest { topic: "t".into(), source, partitions }, 0);
        assert_eq!(appended.expect("a response").partitions[0].end, end);
    }

    /// Returns the exit code of `verify`, and `field` of each finding.
    #[track_caller]
    fn verify(&self, arguments: &str, field: &str) -> (i32, Value) {
        let (code, report) = self.attempt(&format!("verify --wait 0s {arguments}"));
        (code, report["findings"].as_array().expect("a list").iter().map(|it| it[field].clone()).collect())
    }
}

#[test]
fn a_copy_is_equal_once_it_has_caught_up_and_stays_so_after_the_promotion() {
    let pair = Pair::start();
    let Pair { old, new, .. } = &pair;
    old.run("consume orders --group g --count 40");
    assert_eq!(pair.verify("orders", "topic"), (DIFFERENT, json!(["orders"])));
    pair.mirror("run orders --once");
    let report = pair.mirror("verify orders");
    assert_eq!([&report["result"], &report["records"], &report["groups"]], [&json!("equal"), &json!(100), &json!(1)]);
    old.run("produce orders --partition 1 last");
    let last = old.records("orders").pop().expect("a record")["offset"].clone();
    assert_eq!(pair.verify("orders", "offset"), (DIFFERENT, json!([last])));

    pair.mirror("promote orders --idle-for 0s");
    new.run("produce orders --partition 1 moved");
    new.run("consume orders --group g");
    assert_eq!(pair.mirror("verify orders")["records"], 101);
    old.run("produce orders --partition 1 forgotten");
    assert_eq!(pair.verify("orders", "offset"), (DIFFERENT, json!([last.as_i64().expect("an offset") + 1])));
}

#[test]
fn verify_finds_an_old_record_that_the_limited_comparison_does_not_read() {
    let pair = Pair::with_empty_copy();
    pair.write_both(&["a", "b"], &["a", "b"]);
    assert_eq!(pair.verify("t", "offset"), (EQUAL, json!([])), "the codec does not count");
    pair.write_both(&["c", "d", "e"], &["c", "x", "y"]);
    for command in ["status t", "promote t --idle-for 0s", "run t --once"] {
        pair.refuses(command, "different records at offset 3");
    }
    pair.write_both(&["f"; 100], &["f"; 100]);
    assert_eq!(pair.mirror("status t")[0]["state"], "mirror");
    assert_eq!(pair.verify("t", "offset"), (DIFFERENT, json!([3])));
    pair.refuses("promote t --idle-for 0s --compare-all", "different records at offset 3");
}

#[test]
fn records_that_only_walrus_has_deleted_are_never_equal() {
    let pair = Pair::with_empty_copy();
    pair.write_both(&["a", "b", "c", "d"], &["a", "b", "c", "d"]);
    pair.old.run("topic trim t --before 1");
    assert_eq!(pair.mirror("verify t")["records"], 3);
    pair.new.run("topic trim t --before 2");
    assert_eq!(pair.verify("t", "offset"), (DIFFERENT, json!([1])));
    pair.refuses("promote t --idle-for 0s", "Walrus has deleted offsets 1 to 1");
    pair.old.run("topic trim t --before 2");
    pair.mirror("promote t --idle-for 0s");
    // After the promotion, this is what retention does.
    pair.new.run("topic trim t --before 4");
    assert_eq!(pair.verify("t", "result"), (CANNOT_TELL, json!(["cannot_tell"])));
    assert_eq!(pair.mirror("status t")[0]["state"], "promoted");
}

#[test]
fn settings_and_groups_are_compared() {
    let pair = Pair::with_empty_copy();
    let Pair { old, new, .. } = &pair;
    old.feed("produce t", "a\nb\nc\n");
    pair.mirror("run t --once");
    old.run("topic alter t --partitions 2 --config segment.ms=1000000");
    new.run("topic alter t --retention 1d");
    assert_eq!(pair.verify("t", "setting"), (DIFFERENT, json!(["retention.ms", "segment.ms", "partitions"])));
    old.run("consume t --group g --count 1");
    old.run("group seek workers --create --share --topic t --to first");
    pair.mirror("promote t --idle-for 0s");
    assert_eq!(pair.verify("t", "group"), (EQUAL, json!([])));
    old.run("consume t --group g --count 1");
    old.run("group alter workers --config share.delivery.count.limit=9");
    assert_eq!(pair.verify("t", "group"), (DIFFERENT, json!(["g", "workers"])));
    assert_eq!(pair.verify("t --records-only", "group"), (EQUAL, json!([])));
}

#[test]
fn without_the_source_verify_cannot_tell() {
    let Pair { old, new, _brokers: [source, _copy] } = Pair::with_empty_copy();
    drop(source);
    let output = new.command(&format!("mirror verify t --from {}", old.0)).output().expect("it runs");
    assert_eq!(output.status.code(), Some(CANNOT_TELL));
    assert!(String::from_utf8_lossy(&output.stdout).contains("source cluster"), "{output:?}");
}

#[test]
fn before_the_promotion_a_group_differs_only_if_it_is_further_in_walrus() {
    let pair = Pair::with_empty_copy();
    let Pair { old, new, .. } = &pair;
    old.feed("produce t", "a\nb\nc\n");
    pair.mirror("run t --once");
    old.run("consume t --group g --count 2");
    for expected in [(EQUAL, json!([])), (EQUAL, json!([])), (DIFFERENT, json!(["g"]))] {
        new.run("consume t --group g --count 1");
        assert_eq!(pair.verify("t", "group"), expected);
    }
}
