//! Tests that a node whose release does not support the cluster's feature level finds that out and names the level.

use std::io::{self, Write};
use std::net::TcpListener;
use std::num::NonZeroU64;

use walrus_common::level::Level;
use walrus_common::types::NodeId;
use walrus_metadata::state::{Command, Outcome};
use walrus_raft::{MetadataError, Setup};
use walrus_security::Scram;
use walrus_security::access::{Change, ChangeError};
use walrus_security::quota::{Entity, QuotaKind};
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use crate::support::{MetadataCluster, create, open, propose};

fn release(cluster: &MetadataCluster, id: u64, join: &[NodeId], levels: &str) -> Setup {
    Setup { levels: levels.parse().expect("is a range"), ..cluster.setup(NodeId(id), join) }
}

/// Restarts a node with a release that supports `levels`, and waits until that is registered.
fn restart(cluster: &mut MetadataCluster, id: u64, levels: &str) {
    cluster.stop_node(NodeId(id));
    let others: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    cluster.start_with(release(cluster, id, &others, levels));
    let node = &cluster.nodes[&NodeId(id)];
    let is_registered = |id| node.view(|state| state.nodes.get(&id).map(|info| info.incarnation_id));
    eventually("the node is registered", || is_registered(NodeId(id)) == Some(node.incarnation_id()));
}

/// Starts a node, and returns the level because of which it gives up.
fn refused_level(setup: Setup) -> Level {
    let error = open(setup).map_or_else(std::convert::identity, |(node, _listener)| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("runtime");
        let error = runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, node.unsupported_level()).await });
        node.shutdown();
        error.expect("the node gives up")
    });
    let MetadataError::Level(error) = error else { panic!("{error}") };
    error.level
}

fn founded_at_level_6() -> MetadataCluster {
    let cluster = MetadataCluster::start_with_levels(1, "6");
    eventually("the founder is registered", || cluster.nodes[&NodeId(1)].view(|state| !state.nodes.is_empty()));
    cluster
}

fn raise_to_7(cluster: &MetadataCluster) {
    let outcome = propose(&cluster.nodes[&NodeId(1)], &Command::SetLevel { level: Level(7) });
    assert_eq!(outcome, Outcome::Applied(vec![true]));
}

#[test]
fn a_node_that_was_downgraded_while_the_level_rose_gives_up_and_can_be_upgraded_again() {
    let mut cluster = MetadataCluster::start_with_levels(3, "6");
    (1..=3).for_each(|id| restart(&mut cluster, id, "6-7"));
    cluster.stop_node(NodeId(3));
    raise_to_7(&cluster);
    propose(&cluster.nodes[&NodeId(1)], &create("t"));
    let others = [NodeId(1), NodeId(2)];
    assert_eq!(refused_level(release(&cluster, 3, &others, "6")), Level(7));
    cluster.start_with(release(&cluster, 3, &others, "7-8"));
    assert!(cluster.state().topics.contains_key("t"));
}

#[test]
fn a_single_node_gives_up_because_of_its_own_files() {
    let mut cluster = founded_at_level_6();
    cluster.stop_node(NodeId(1));
    assert_eq!(refused_level(release(&cluster, 1, &[], "7-8")), Level(6), "it skips a release");
    cluster.start_with(release(&cluster, 1, &[], "6-7"));
    restart(&mut cluster, 1, "6-7");
    raise_to_7(&cluster);
    cluster.stop_node(NodeId(1));
    assert_eq!(refused_level(release(&cluster, 1, &[], "6")), Level(7));
}

#[test]
fn a_node_that_is_too_new_or_too_old_is_not_admitted() {
    let mut cluster = founded_at_level_6();
    restart(&mut cluster, 1, "6-7");
    assert_eq!(refused_level(release(&cluster, 2, &[NodeId(1)], "7-8")), Level(6));
    raise_to_7(&cluster);
    assert_eq!(refused_level(release(&cluster, 3, &[NodeId(1)], "6")), Level(7));
    assert_eq!(cluster.state().nodes.len(), 1);
}

#[test]
fn a_node_that_is_told_to_join_a_cluster_of_0_5_0_gives_up_and_names_the_remedy() {
    let old_node = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let join = vec![old_node.local_addr().expect("is bound").to_string()];
    std::thread::spawn(move || {
        let version_and_verdict = [10, 4].map(u32::to_le_bytes).concat();
        let levels = [4, 5, 5].map(u32::to_le_bytes).concat();
        let reply = [b"WALRPEER".as_slice(), &version_and_verdict, &[1; 40], &levels].concat();
        let (mut stream, _) = old_node.accept()?;
        stream.write_all(&reply)?;
        io::copy(&mut stream, &mut io::sink())
    });

    let cluster = MetadataCluster::start(1);
    let opened = open(Setup { join, ..cluster.setup(NodeId(2), &[]) });

    let error = opened.map(drop).expect_err("is refused").to_string();
    assert!(error.contains("at feature level 5") && error.contains("`walrus-cli mirror`"), "{error}");
    assert!(!cluster.dir(NodeId(2)).join("cluster.json").exists());
}

#[test]
fn a_large_change_of_access_has_a_result_for_each_part() {
    let cluster = MetadataCluster::start(1);
    let node = &cluster.nodes[&NodeId(1)];
    let quota = |user: String| Change::SetQuota {
        entity: Entity::User(Some(user)),
        kind: QuotaKind::Produce,
        rate: NonZeroU64::new(1),
    };
    // More than fits into one command.
    let mut changes: Vec<Change> = (0..1000).map(|number| quota(format!("{number:\\>1024}"))).collect();
    changes[1] = quota(String::new());
    changes[999] = Change::DeleteCredentials { user: "unknown".into(), scrams: Scram::ALL.into() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("runtime");
    runtime.block_on(node.ready());
    let results = runtime.block_on(node.change_access(&changes)).expect("is committed");
    assert!(matches!((&results[1], &results[999]), (Err(ChangeError::Invalid(_)), Err(ChangeError::NotFound(_)))));
    assert_eq!((results.iter().flatten().count(), node.access().borrow().quotas.users.len()), (998, 998));
}
