//! Quick tests of running nodes. The thorough ones are in `engine/tests/metadata`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use walrus_common::level::Levels;
use walrus_common::platform::clock::BootClock;
use walrus_common::types::DirectoryStamp;
use walrus_metadata::state::{Holdings, fixtures};

use super::*;
use crate::raft::log::RaftLog;

/// Starts a node in its folder of `root`, and waits until it has a lease.
async fn start(root: &Path, node_id: u64, join: Vec<String>) -> (Metadata, PeerListener) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let setup = Setup {
        dir: root.join(node_id.to_string()),
        clock: BootClock::shared(),
        health: Arc::default(),
        node_id: NodeId(node_id),
        disk_id: "d".into(),
        rack: None,
        peer_address: listener.local_addr().expect("is bound").to_string(),
        listener: Some(listener),
        listener_runtime: Handle::current(),
        local_users: walrus_common::platform::local_users::LocalUsers::default(),
        tls: None,
        migrates_security: false,
        client_address: String::new(),
        client_listeners: BTreeMap::new(),
        seeds: Vec::new(),
        levels: Levels::SUPPORTED,
        has_tiering: true,
        join,
        address_is_known: false,
        stamp: DirectoryStamp::default(),
        member: None,
        timeouts: Timeouts::default(),
    };
    let (node, listener) = Metadata::open(setup).await.expect("starts");
    node.ready().await;
    assert!(node.caught_up().is_some() && node.view(|state| state.is_current(NodeId(node_id), node.incarnation_id())));
    (node, listener)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_forms_a_cluster_that_another_node_joins_and_takes_over() {
    let root = tempfile::tempdir().expect("temp dir");
    let scenario = async {
        let (old, _listener) = start(root.path(), 1, Vec::new()).await;
        while old.propose(fixtures::create_topic("t", 1)).await.is_err() {}
        let applied = *old.applied().borrow();
        old.shutdown();

        let mut stopped = StoppedMetadata::read(&root.path().join("1")).expect("is intact").expect("exists");
        assert!(stopped.last_index >= applied && stopped.last_term == old.raft_metrics().current_term);
        stopped.keep_only_this_node("d".into(), &Holdings::default()).expect("is listed");
        let cluster_id = stopped.write_new_cluster().expect("writes");

        let (first, _listener) = start(root.path(), 1, Vec::new()).await;
        let (second, _listener) = start(root.path(), 2, vec![first.peer_address()]).await;
        assert!(second.member().cluster_id == cluster_id && second.view(|state| state.topics.contains_key("t")));
        while !second.has_final_role() || second.leases().is_none() {
            first.transfer_leadership().await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        while first.propose(fixtures::create_topic("u", 2)).await.is_err() || second.catch_up().await.is_err() {}
        assert_eq!(second.view(|state| state.named("u").last().replicas.len()), 2);
        first.shutdown();
        second.shutdown();
    };
    tokio::time::timeout(Duration::from_mins(1), scenario).await.expect("ends in time");
}

/// Makes a stopped node's directory look as if the node had stopped before it wrote a commit index or a snapshot.
async fn forget_commits(dir: &Path) {
    std::fs::remove_file(dir.join("snapshot")).expect("removes");
    let mut log = RaftLog::open(&dir.join("log")).expect("opens");
    log.save_committed(None).await.expect("queues");
    // The commit index is written together with the vote.
    let vote = log.read_vote().await.expect("reads").expect("has followed a leader");
    log.save_vote(&vote).await.expect("writes");
    log.shutdown();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_new_address_finds_its_cluster_in_entries_that_it_has_not_applied() {
    let root = tempfile::tempdir().expect("temp dir");
    let scenario = async {
        // Each start has a new address, whereas Raft's membership keeps the first one.
        start(root.path(), 1, Vec::new()).await.0.shutdown();
        let (first, _listener) = start(root.path(), 1, Vec::new()).await;
        start(root.path(), 2, vec![first.peer_address()]).await.0.shutdown();
        forget_commits(&root.path().join("2")).await;

        let (second, _listener) = start(root.path(), 2, Vec::new()).await;
        assert_eq!(second.raft_node.addresses_of_others(), [first.peer_address()]);
        first.shutdown();
        second.shutdown();
    };
    tokio::time::timeout(Duration::from_mins(1), scenario).await.expect("ends in time");
}
