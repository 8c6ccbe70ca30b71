//! Tests which offset commits are answered before their fsync, and what waits for those fsyncs.

use std::sync::Arc;

use walrus_broker::topics;
use walrus_common::types::{Durability, Offset, TopicSettings};
use walrus_coordinators::groups::Committed;
use walrus_partitions::partition::Partition;
use walrus_partitions::{deferred_fsync, rollover};

use crate::nodes::{Running, eventually};

/// Creates the topics `cached` and `synced` with a few records, and returns the coordinator of the group `g`.
fn prepare(nodes: &[Running]) -> (&Running, Arc<Partition>) {
    let mut client = nodes[0].client();
    for (name, durability) in [("cached", Durability::PageCache), ("synced", Durability::Synced)] {
        client
            .register(name, TopicSettings { durability: Some(durability), ..TopicSettings::default() })
            .expect("is new");
        client.append(name, [b"a record".as_slice(); 9]).expect("is stored");
    }
    nodes[0].runtime.block_on(nodes[0].broker().create_offsets_topic()).expect("is created");
    let led = |node: &Running| node.broker().groups.partition_of("g").ok().filter(|partition| partition.is_led_here());
    eventually("a node coordinates", || nodes.iter().find_map(|node| Some((node, led(node)?))))
}

/// Commits offsets, and returns true if their fsync was deferred.
fn commit((node, log): &(&Running, Arc<Partition>), offsets: &[(&str, i64)]) -> bool {
    let id = |name| node.log().partitions().get(name).expect("exists").id;
    let offsets = offsets
        .iter()
        .map(|&(name, offset)| (id(name), Committed { offset, leader_epoch: None, metadata: String::new() }));
    let offsets: Vec<_> = offsets.collect();
    let segment = eventually("the log is open", || log.led_segment());
    let coordinator = node.broker().groups.for_partition(log);
    node.runtime.block_on(coordinator.commit("g", None, &offsets, None)).expect("is committed");
    segment.wait_local_end_blocking(segment.next_index()).expect("is written");
    segment.ends_deferred()
}

#[test]
fn only_a_commit_that_advances_within_a_page_cache_topic_is_deferred() {
    let dir = tempfile::tempdir().expect("a directory");
    let nodes = [Running::start(1, dir.path(), &[])];
    let coordinator = prepare(&nodes);
    assert!(!commit(&coordinator, &[("synced", 1)]));
    assert!(!commit(&coordinator, &[("cached", 1)]), "a first commit");
    assert!(commit(&coordinator, &[("cached", 3)]));
    assert!(!commit(&coordinator, &[("cached", 2)]), "a rewind");
    assert!(!commit(&coordinator, &[("cached", 3), ("synced", 2)]), "a synced topic");
    nodes[0].runtime.block_on(topics::delete_records(nodes[0].broker(), "cached", Some(Offset(4)))).expect("deletes");
    assert!(!commit(&coordinator, &[("cached", 4)]), "the previous offset is gone");
    assert!(commit(&coordinator, &[("cached", 5)]));
}

#[test]
fn a_deletion_and_a_rollover_get_their_fsyncs_from_a_quorum() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
    let nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    let coordinator = prepare(&nodes);
    assert_eq!([1, 2].map(|offset| commit(&coordinator, &[("cached", offset)])), [false, true]);
    let (node, log) = coordinator;
    let id = node.log().partitions().get("cached").expect("exists").id;
    eventually("the commits are durable", || {
        node.runtime.block_on(deferred_fsync::before_deletion(node.log(), id)).ok()
    });
    let segment = log.led_segment().expect("is open");
    eventually("no recovery is needed", || node.runtime.block_on(rollover::close(node.log(), &log, &segment)).ok());
}
