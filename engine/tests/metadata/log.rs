//! The Raft log under load: group commit, snapshots, purges, and nodes that need a snapshot.

use std::sync::Arc;
use std::time::Instant;

use walrus_faults::{SmallDisk, or_skip};
use walrus_metadata::state::{Command, Outcome};
use walrus_metadata::{Metadata, MetadataError, Setup};

use crate::support::{Group, PATIENCE, create, eventually, propose, voters};

/// A command that changes nothing and takes a lot of space, also compressed.
fn ballast() -> Command {
    let name = (1..6_250_u64).map(|n| format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    Command::DeleteTopic { name, id: 0 }
}

fn purged(group: &Group, node_id: u64) -> u64 {
    group.nodes[&node_id].raft_metrics_json()["purged"]["index"].as_u64().unwrap_or(0)
}

#[test]
fn the_log_is_purged_and_a_node_that_missed_it_gets_a_snapshot() {
    let mut group = Group::start(3);
    propose(&group.nodes[&1], &create("before"));
    group.stop_node(3);
    let behind = group.nodes[&1].applied().borrow().to_owned();
    for _ in 0..60 {
        propose(&group.nodes[&1], &ballast());
    }
    propose(&group.nodes[&1], &create("after"));
    eventually("both have purged what the third has not seen", || {
        purged(&group, 1) > behind && purged(&group, 2) > behind
    });
    for node_id in [1, 2] {
        let length = std::fs::metadata(group.dir(node_id).join("log")).expect("is there").len();
        assert!(length < 9 << 20, "the file of node {node_id} has {length} bytes");
    }
    group.start_node(3, &[]);
    let state = group.state();
    assert!(state.topics.contains_key("before") && state.topics.contains_key("after"));
    // What it got is durable.
    group.stop_node(3);
    group.start_node(3, &[]);
    assert!(group.nodes[&3].view(|state| state.topics.contains_key("before")));
    // And an empty node is no different.
    group.stop_node(2);
    group.wipe(2);
    group.start_node(2, &[1]);
    eventually("it votes again", || voters(&group.nodes[&1]) == [1, 3, 65_538]);
    assert_eq!(group.state().topics.len(), 2);
}

/// Creates a topic, and proposes it until the outcome is known. On a busy machine leases may run out for a
/// while, and the Raft leader may change before it answers: then the topic is there already.
async fn create_patiently(node: &Metadata, name: &str) -> Result<u64, MetadataError> {
    let given_up = Instant::now() + PATIENCE;
    loop {
        match node.propose(create(name)).await {
            Ok(Outcome::Created(id) | Outcome::Exists(id)) => return Ok(id),
            Ok(outcome) => panic!("{name}: {outcome:?}"),
            Err(MetadataError::NoLeader | MetadataError::TooFewNodes { .. } | MetadataError::Unknown)
                if Instant::now() < given_up => {}
            Err(error) => return Err(error),
        }
    }
}

#[test]
fn a_full_disk_neither_fills_the_log_nor_stops_a_start() {
    let mut group = Group::start(1);
    let place = tempfile::tempdir().expect("temp dir");
    let Some(disk) = or_skip(SmallDisk::mount(place.path(), 48 << 20, 1000)) else { return };
    let on_it = |group: &Group, join| Setup { dir: place.path().join("metadata"), ..group.setup(2, join) };
    group.start_with(on_it(&group, &[1]));
    eventually("both vote", || voters(&group.nodes[&1]) == [1, 2]);
    disk.fill(usize::MAX).expect("filled");
    for _ in 0..60 {
        propose(&group.nodes[&1], &ballast());
    }
    let purged_once = purged(&group, 2);
    assert!(purged_once > 0, "without that the log would be full");
    group.stop_node(2);
    group.start_with(on_it(&group, &[]));
    propose(&group.nodes[&2], &create("after"));
    // The disk goes before the directory does.
    group.stop_node(2);
    drop(disk);
}

#[test]
fn proposals_that_come_together_share_entries_and_each_gets_its_own_outcome() {
    let group = Group::start(3);
    let before = *group.nodes[&1].applied().borrow();
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let (each, nodes) = (200, Arc::new(group.nodes.clone()));
    let mut all_leased = true;
    runtime.block_on(async {
        let mut tasks = tokio::task::JoinSet::new();
        for n in 0..each {
            for node_id in 1..=3 {
                let nodes = Arc::clone(&nodes);
                tasks.spawn(async move {
                    let name = format!("{node_id}.{n}");
                    let id = create_patiently(&nodes[&node_id], &name).await.expect("a quorum is there");
                    (name, id)
                });
            }
        }
        while let Some(task) = tasks.join_next().await {
            all_leased &= nodes.values().all(|node| node.lease().is_valid());
            let (name, id) = task.expect("no panic");
            assert_eq!(nodes[&1].view(|state| state.topics.get(&name).map(|topic| topic.id)).unwrap_or(id), id);
        }
    });
    let state = group.state();
    assert_eq!(state.topics.len(), 3 * each);
    let entries = *group.nodes[&1].applied().borrow() - before;
    assert!(entries < 3 * each as u64 / 2, "{entries} entries for {} commands", 3 * each);
    let mut led = std::collections::BTreeMap::new();
    for topic in state.topics.values() {
        *led.entry(topic.last().leader).or_insert(0) += 1;
    }
    // A node without a lease is given nothing.
    assert!(!all_leased || led.values().all(|count| *count > each / 2), "leaders are spread: {led:?}");
}

#[test]
fn after_catching_up_a_node_sees_what_was_answered_anywhere() {
    let group = Group::start(3);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    for n in 0..50 {
        let name = format!("t{n}");
        propose(&group.nodes[&(n % 3 + 1)], &create(&name));
        let node = &group.nodes[&((n + 1) % 3 + 1)];
        runtime.block_on(node.catch_up()).expect("there is a leader");
        assert!(node.view(|state| state.topics.contains_key(&name)), "{name}");
    }
}
