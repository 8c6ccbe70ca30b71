//! Node identity after disk loss, duplicate node ids, and data directories that must be rejected.

use walrus_common::types::NodeId;
use walrus_raft::MetadataError;
use walrus_testkit::eventually;

use crate::support::{MetadataCluster, create, open, propose, voters};

#[test]
fn a_wiped_node_rejoins_under_a_new_raft_id_that_replaces_the_old_one() {
    let mut cluster = MetadataCluster::start(3);
    propose(&cluster.nodes[&NodeId(1)], &create("t"));
    cluster.hand_over_to(NodeId(1));
    cluster.stop_node(NodeId(3));
    cluster.wipe(NodeId(3));
    cluster.start_node(NodeId(3), &[NodeId(1), NodeId(2)]);
    let again = 65_536 + 3;
    eventually("the new id votes instead of the old one", || {
        cluster.nodes.values().all(|node| voters(node) == [1, 2, again])
    });
    let state = cluster.state();
    assert_eq!(state.nodes[&NodeId(3)].generation, 1);
    assert!(state.topics.contains_key("t"), "the wiped node has caught up");
    // The new voter counts towards the quorum, so the cluster tolerates losing another node.
    cluster.stop_node(NodeId(1));
    propose(&cluster.nodes[&NodeId(3)], &create("u"));
}

#[test]
fn an_empty_first_node_without_join_finds_its_cluster_instead_of_founding_another() {
    let mut cluster = MetadataCluster::start(3);
    propose(&cluster.nodes[&NodeId(1)], &create("t"));
    let address = cluster.addresses[&NodeId(1)].clone();
    cluster.hand_over_to(NodeId(2));
    cluster.stop_node(NodeId(1));
    cluster.wipe(NodeId(1));
    let mut setup = cluster.setup_at(NodeId(1), &[], &address);
    setup.address_is_known = true;
    cluster.start_with(setup);
    // The cluster contacts node 1 before it has joined. It has founded no cluster, so this is not a conflict.
    let node = cluster.nodes[&NodeId(1)].clone();
    tokio::runtime::Runtime::new().expect("runtime").block_on(async {
        tokio::select! {
            biased;
            error = node.claimed() => panic!("{error}"),
            _ = node.ready() => {}
        }
    });
    eventually("the node votes under a new Raft id", || {
        cluster.nodes.values().all(|node| voters(node) == [2, 3, 65_537])
    });
    assert!(cluster.state().topics.contains_key("t"));
}

#[test]
fn an_accidental_second_cluster_stops_when_a_configured_address_confirms_the_original() {
    let mut cluster = MetadataCluster::start(3);
    let address = cluster.addresses[&NodeId(1)].clone();
    for node_id in (1..=3).map(NodeId) {
        cluster.stop_node(node_id);
    }
    cluster.wipe(NodeId(1));
    // No peer is running, so the wiped node founds a new cluster.
    let setup = cluster.setup_at(NodeId(1), &[], &address);
    cluster.start_with(setup);
    propose(&cluster.nodes[&NodeId(1)], &create("t"));
    cluster.stop_node(NodeId(1));
    cluster.start_node(NodeId(2), &[]);
    let setup = cluster.setup_at(NodeId(1), &[NodeId(2)], &address);
    cluster.start_with(setup);
    let lone = cluster.nodes[&NodeId(1)].clone();
    eventually("the node has a lease", || lone.lease().is_valid());
    cluster.start_node(NodeId(3), &[NodeId(2)]);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let MetadataError::Claimed { member, .. } = runtime.block_on(lone.claimed()) else { panic!("another error") };
    assert_eq!(member, cluster.addresses[&NodeId(2)]);
    assert!(!lone.lease().is_valid(), "the node must stop acknowledging writes");
    assert!(cluster.nodes[&NodeId(2)].view(|state| !state.topics.contains_key("t")));
    // The conflict is persisted, so the node refuses to start even when no peer is running.
    for node_id in (1..=3).map(NodeId) {
        cluster.stop_node(node_id);
    }
    let again = open(cluster.setup(NodeId(1), &[]));
    assert!(matches!(again, Err(MetadataError::Claimed { member: by, .. }) if by == member));
}

#[test]
fn a_node_id_in_use_is_not_assigned_twice() {
    let mut cluster = MetadataCluster::start(3);
    let mut setup = cluster.setup(NodeId(3), &[NodeId(1)]);
    setup.dir = cluster.dir(NodeId(30));
    let (sender, joined) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(open(setup).map(|(node, _)| node)));
    let kept = cluster.nodes[&NodeId(3)].incarnation_id();
    propose(&cluster.nodes[&NodeId(1)], &create("t"));
    assert!(joined.try_recv().is_err(), "the duplicate node must not join");
    assert_eq!(cluster.state().nodes[&NodeId(3)].incarnation_id, kept);
    // The id becomes available once its current owner stops.
    cluster.stop_node(NodeId(3));
    let other = joined.recv().expect("the attempt finishes").expect("the node joins");
    assert_ne!(other.incarnation_id(), kept);
    cluster.nodes.insert(NodeId(3), other);
    assert_eq!(cluster.state().nodes[&NodeId(3)].generation, 1);
}

/// This happens when a service file is copied to a second machine.
#[test]
fn only_one_of_two_new_nodes_with_the_same_id_joins() {
    let cluster = MetadataCluster::start(1);
    let setups = [20, 21].map(|dir| {
        let mut setup = cluster.setup(NodeId(2), &[NodeId(1)]);
        (setup.dir, setup.disk_id) = (cluster.dir(NodeId(dir)), format!("disk {dir}"));
        setup
    });
    // Dropping the runtime at the end cancels the node that is still waiting.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().expect("a runtime");
    let (sender, joined) = std::sync::mpsc::channel();
    for setup in setups {
        let sender = sender.clone();
        runtime.spawn(async move {
            let opened = walrus_raft::Metadata::open(setup).await;
            sender.send(opened.map(|(node, _)| node))
        });
    }
    let first = joined.recv().expect("the attempt finishes").expect("the node joins");
    eventually("the node has a lease", || first.lease().is_valid());
    propose(&cluster.nodes[&NodeId(1)], &create("t"));
    assert!(joined.try_recv().is_err(), "the second node must not join");
    assert_eq!(cluster.nodes[&NodeId(1)].view(|state| state.nodes[&NodeId(2)].generation), 0);
    first.shutdown();
}

/// It would be assigned replicas, and writes that need them could not reach a quorum.
#[test]
fn an_unreachable_node_cannot_join() {
    let cluster = MetadataCluster::start(1);
    let elsewhere = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut setup = cluster.setup(NodeId(2), &[NodeId(1)]);
    setup.peer_address = elsewhere.local_addr().expect("the listener is bound").to_string();
    let (called, calls) = std::sync::mpsc::channel();
    // The listener at the advertised address is not a Walrus node.
    std::thread::spawn(move || elsewhere.incoming().try_for_each(|_| called.send(())));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().expect("a runtime");
    let joining = runtime.spawn(walrus_raft::Metadata::open(setup));
    // A second connection attempt implies that the first join request was rejected.
    calls.recv().and_then(|()| calls.recv()).expect("node 1 tries to connect");
    joining.abort();
    assert_eq!(cluster.state().nodes.len(), 1);
}

#[test]
fn a_directory_of_another_node_is_rejected() {
    let mut cluster = MetadataCluster::start(1);
    cluster.stop_node(NodeId(1));
    let mut setup = cluster.setup(NodeId(2), &[]);
    setup.dir = cluster.dir(NodeId(1));
    assert!(matches!(open(setup), Err(MetadataError::OtherNode { node_id: NodeId(1), .. })));
}

/// Votes are stored in the log. Without them, the node could vote twice in one term.
#[test]
fn a_node_that_lost_its_raft_log_can_only_rejoin_under_a_new_raft_id() {
    let mut cluster = MetadataCluster::start(3);
    propose(&cluster.nodes[&NodeId(1)], &create("t"));
    cluster.stop_node(NodeId(3));
    std::fs::remove_file(cluster.dir(NodeId(3)).join("log")).expect("the file exists");
    let rejected = open(cluster.setup(NodeId(3), &[NodeId(1)])).map(|_| ()).expect_err("the node has lost its votes");
    assert!(matches!(rejected, MetadataError::Forgotten { .. }), "{rejected}");
    std::fs::remove_dir_all(cluster.dir(NodeId(3))).expect("the file exists");
    cluster.start_node(NodeId(3), &[NodeId(1)]);
    eventually("the node votes under a new Raft id", || voters(&cluster.nodes[&NodeId(1)]) == [1, 2, 65_539]);
    assert!(cluster.state().topics.contains_key("t"));
}
