//! Tests of `walrus_partitions::rollover`.

use std::sync::Arc;
use std::thread;

use tempfile::TempDir;
use walrus_common::platform::Platform;
use walrus_common::types::TopicSettings;
use walrus_partitions::partition::AppendState;
use walrus_partitions::rollover::close;
use walrus_store::disk::faulty::{Fault, FaultDisk};

use crate::nodes::{RECORDS, Running, eventually, failover_config_in};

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

#[test]
fn a_segment_whose_write_fails_during_its_rollover_is_recovered() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let disks = [(); 3].map(|()| Arc::new(FaultDisk::default()));
    let platforms = disks.clone().map(|disk| Platform { disk, ..Platform::default() });
    let nodes = Running::start_cluster_as(failover_config_in, &platforms, &dirs.each_ref().map(TempDir::path));
    let settings = TopicSettings { replicas: Some(3), segment_entries: Some(1), ..TopicSettings::default() };
    nodes[0].client().register("t", settings).expect("is registered");
    let led_by = |node: usize| Some((node, nodes[node].log().partitions().get("t").filter(|it| it.is_led_here())?));
    let (leader, partition) = eventually("a node leads", || (0..nodes.len()).find_map(led_by));
    let segment = partition.chain().last().segment.clone().expect("is open");

    // The record fills the segment, so the rollover waits for it before its write has failed.
    disks[leader].set(Fault::Hang);
    let mut client = nodes[leader].client();
    let write = thread::spawn(move || client.put("t", b"has no space"));
    eventually("the rollover waits for the record", || {
        matches!(partition.chain().writing, AppendState::RollingOver).then_some(())
    });
    disks[leader].set(Fault::Full);
    eventually("the write fails", || segment.failure());
    disks[leader].set(Fault::None);

    eventually("the next segment is open", || (partition.chain().last().number > 1).then_some(()));
    let _ = write.join().expect("no panic");
}
