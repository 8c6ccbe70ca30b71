//! A node raises a feature level that is too low for its release. If the level is too high, it gives up and names it.

use std::num::NonZeroU64;

use walrus_common::level::Level;
use walrus_common::types::NodeId;
use walrus_metadata::state::{Command, Outcome, State};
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
    restart(&mut cluster, 1, "6-7");
    raise_to_7(&cluster);
    cluster.stop_node(NodeId(1));
    assert_eq!(refused_level(release(&cluster, 1, &[], "6")), Level(7));
}

#[test]
fn a_node_that_is_too_old_is_not_admitted() {
    let mut cluster = founded_at_level_6();
    restart(&mut cluster, 1, "6-7");
    raise_to_7(&cluster);
    assert_eq!(refused_level(release(&cluster, 3, &[NodeId(1)], "6")), Level(7));
    assert_eq!(cluster.state().nodes.len(), 1);
}

fn wait_for_level(cluster: &MetadataCluster, level: Level) {
    eventually("all nodes are at the level", || cluster.nodes.values().all(|node| node.level() == level));
}

#[test]
fn the_first_node_of_a_release_raises_a_cluster_that_was_left_below_its_levels() {
    let mut cluster = MetadataCluster::start_with_levels(3, "6");
    (1..=3).for_each(|id| restart(&mut cluster, id, "6-7"));
    assert_eq!(cluster.state().level, Level(6));

    restart(&mut cluster, 2, "7-8");
    wait_for_level(&cluster, Level(7));
    // The previous release can still return.
    restart(&mut cluster, 2, "6-7");
}

#[test]
fn a_stopped_cluster_may_skip_a_release_and_rises_once_its_last_node_is_back() {
    let mut cluster = MetadataCluster::start_with_levels(3, "6");
    propose(&cluster.nodes[&NodeId(1)], &create("before"));
    (1..=3).for_each(|id| cluster.stop_node(NodeId(id)));

    cluster.start_with(release(&cluster, 1, &[], "7-8"));
    cluster.start_with(release(&cluster, 2, &[NodeId(1)], "7-8"));
    let upgraded = |state: &State| state.nodes.values().filter(|node| node.levels.max == Level(8)).count();
    eventually("both are registered", || cluster.nodes[&NodeId(1)].view(upgraded) == 2);
    propose(&cluster.nodes[&NodeId(1)], &create("after"));
    assert_eq!(cluster.state().level, Level(6));

    cluster.start_with(release(&cluster, 3, &[NodeId(1), NodeId(2)], "7-8"));
    wait_for_level(&cluster, Level(7));
    assert_eq!(cluster.state().topics.len(), 2);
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
