//! Tests of `walrus_partitions::rollover`.

use walrus_common::types::TopicSettings;
use walrus_partitions::rollover::close;

use crate::nodes::{RECORDS, Running, eventually};

#[test]
fn a_large_segment_accepts_records_while_metadata_writes_are_slow_and_rolls_over_afterwards() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    let (mut client, record) = (node.client(), vec![7; 1 << 20]);
    let settings = TopicSettings { segment_entries: Some(33), ..TopicSettings::default() };
    client.register("t", settings).expect("is registered");
    let partition = node.log().partitions().get("t").expect("is there");
    (0..32).for_each(|_| client.put("t", &record).expect("is taken"));
    let stall = node.stall_metadata();
    // Only two writes, because the lease expires during the stall.
    (32..34).for_each(|_| client.put("t", b"past the limit").expect("does not wait for the rollover"));
    drop(stall);
    eventually("the segment is sealed", || (partition.chain().segments[0].sealed_count == Some(34)).then_some(()));
}

/// This happens when many writers hit a full disk at once.
#[test]
fn a_late_close_does_not_freeze_the_cursors_of_the_next_segment() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    node.client().register("t", TopicSettings::default()).expect("is registered");
    let partition = node.log().partitions().get("t").expect("is there");
    let first = partition.chain().last().segment.clone().expect("is open");
    (0..RECORDS).for_each(|_| node.client().put("t", b"a record").expect("is taken"));
    eventually("the next one is led", || {
        (partition.chain().last().number == 2 && partition.is_led_here()).then_some(())
    });
    node.runtime.block_on(close(node.log(), &partition, &first)).expect("is closed");
    assert!(partition.chain().cursors_here);
}
