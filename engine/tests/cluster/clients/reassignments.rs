//! What Kafka's admin APIs say about the nodes that hold a partition's sealed segments.

use std::collections::BTreeSet;

use kafka_protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, BrokerId, ListPartitionReassignmentsRequest, MetadataRequest,
};
use kafka_protocol::protocol::Request;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_broker_request, name};
use walrus_testkit::text::RawClient;
use walrus_testkit::timing::FAILOVER;

use crate::support::kafka_client::{call, connect};
use crate::support::verdict::cli;

const RECORDS: usize = 35;

fn ask<R: Request>(cluster: &Cluster, request: &R, version: i16) -> R::Response {
    let address = cluster.node(cluster.running()[0]).client_address();
    eventually("a node responds", || call(&mut connect(&address).ok()?, request, version).ok())
}

fn ids(nodes: &[BrokerId]) -> Vec<i32> {
    nodes.iter().map(|id| id.0).collect()
}

/// Reassigns `t`, or cancels that for `None`. Returns the error code and the message.
fn alter(cluster: &Cluster, replicas: Option<&[i32]>) -> (i16, String) {
    let replicas = replicas.map(|ids| ids.iter().copied().map(BrokerId).collect());
    let partition = ReassignablePartition::default().with_replicas(replicas);
    let topic = ReassignableTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    let mut response = ask(cluster, &AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]), 1);
    let result = response.responses.remove(0).partitions.remove(0);
    (result.error_code, result.error_message.unwrap_or_default().to_string())
}

fn reassign(cluster: &Cluster, replicas: &[i32]) {
    // A loaded machine can make a node look unreachable for a moment.
    eventually("the reassignment is accepted", || alter(cluster, Some(replicas)).0 == 0);
}

/// Returns the replicas, the added and the removed nodes of the reassignment in progress.
fn listed(cluster: &Cluster) -> Option<[Vec<i32>; 3]> {
    let response = eventually("the reassignments are listed", || {
        let response = ask(cluster, &ListPartitionReassignmentsRequest::default().with_topics(None), 0);
        (response.error_code == 0).then_some(response)
    });
    let ongoing = &response.topics.first()?.partitions[0];
    Some([ids(&ongoing.replicas), ids(&ongoing.adding_replicas), ids(&ongoing.removing_replicas)])
}

/// Returns the replicas and the ISR in `Metadata`.
fn described(cluster: &Cluster) -> [Vec<i32>; 2] {
    let response = ask(cluster, &MetadataRequest::default().with_topics(None), 12);
    let partition = &response.topics[0].partitions[0];
    [ids(&partition.replica_nodes), ids(&partition.isr_nodes)]
}

fn holders(cluster: &Cluster) -> Vec<u64> {
    let state = cluster.state(cluster.running()[0], "t");
    let sets = state["segment_replicas"].as_object().expect("a map").values();
    let nodes = sets.flat_map(|set| set.as_array().expect("a list")).filter_map(serde_json::Value::as_u64);
    nodes.collect::<BTreeSet<_>>().into_iter().collect()
}

fn pause_copying(cluster: &Cluster, is_paused: bool) {
    let request = alter_broker_request("", "follower.replication.throttled.rate", is_paused.then_some("0"));
    for asked in cluster.running() {
        eventually("the node has applied the throttle", || {
            let response = call(&mut connect(&cluster.node(asked).client_address()).ok()?, &request, 1).ok()?;
            (response.responses[0].error_code == 0).then_some(())
        });
    }
}

/// Starts a cluster whose topic `t` has several segments on these nodes.
fn with_backlog(nodes: u64, replicas: &[i32]) -> Cluster {
    add_backlog(Cluster::start_with(nodes, &[FAILOVER]), replicas)
}

/// Starts one node in each of `racks`, with the command-line client allowed in.
fn in_racks(racks: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare_here(racks.len() as u64, &[FAILOVER]);
    cluster.set_secure(false);
    for (id, rack) in (1..).zip(racks) {
        cluster.node_mut(id).flags.push(format!("--rack={rack}"));
    }
    cluster.start_all_fresh();
    cluster
}

fn run(cluster: &Cluster, command: &str) {
    eventually(command, || cli(cluster.node(1), command).status.success());
}

#[track_caller]
fn assert_rejected(cluster: &Cluster, replicas: &[i32], reason: &str) {
    eventually("the plan is rejected with its reason", || {
        let (code, message) = alter(cluster, Some(replicas));
        assert_ne!(code, 0, "{replicas:?} was accepted");
        code == 39 && message.contains(reason)
    });
    assert_eq!(listed(cluster), None);
}

fn kill(cluster: &mut Cluster, id: u64) {
    cluster.node_mut(id).kill();
    let request = MetadataRequest::default().with_topics(None);
    eventually("the node counts as down", || ask(cluster, &request, 12).brokers.len() == cluster.running().len());
}

fn add_backlog(cluster: Cluster, replicas: &[i32]) -> Cluster {
    cluster.register("t", &["rotate=never", "segment_entries=10", &format!("replicas={}", replicas.len())]);
    reassign(&cluster, replicas);
    for _ in 0..RECORDS {
        eventually("a record is stored", || cluster.client(1).append("t", [b"a record".as_slice()]).ok());
    }
    eventually("the topic is healthy", || described(&cluster) == [replicas, replicas]);
    cluster
}

#[test]
fn a_reassignment_is_listed_across_restarts_until_the_old_node_holds_nothing() {
    let mut cluster = with_backlog(3, &[1]);
    pause_copying(&cluster, true);
    reassign(&cluster, &[2]);
    for id in cluster.ids() {
        cluster.node_mut(id).kill();
        cluster.start_node(id);
    }
    cluster.wait_healthy();
    // While node 2 restarts, the open segment may go to node 3, which is then listed until it has handed that back.
    eventually("the reassignment is listed", || listed(&cluster) == Some([vec![2, 1], vec![2], vec![1]]));
    eventually("the old node is the replica that is in sync", || described(&cluster) == [vec![2, 1], vec![1]]);
    eventually("the status has a note", || {
        cluster.node(3).admin_get("/status.json").is_some_and(|(_, body)| body.contains("partitions_reassigning"))
    });

    pause_copying(&cluster, false);
    eventually("the reassignment is complete", || listed(&cluster).is_none());
    assert_eq!(holders(&cluster), [2]);
    cluster.node_mut(1).kill();
    assert_eq!(cluster.reported_loss("t"), None);
    let mut reader = RawClient::connect(cluster.node(2).client_address().parse().expect("an address"));
    assert!(reader.fetch_all("t", 0).len() >= RECORDS);
}

#[test]
fn a_holder_that_is_down_shows_in_metadata_until_a_reassignment_has_removed_it() {
    let mut cluster = with_backlog(4, &[1, 2]);
    pause_copying(&cluster, true);
    reassign(&cluster, &[3, 4]);
    assert_eq!(alter(&cluster, None).0, 0);
    assert_eq!(listed(&cluster), None);
    assert_eq!(alter(&cluster, None).0, 85, "NO_REASSIGNMENT_IN_PROGRESS");
    eventually("the open segment has returned", || described(&cluster) == [[1, 2], [1, 2]]);

    // The open segment gets another follower, so only the sealed ones lack a replica.
    cluster.node_mut(2).stop();
    eventually("the open segment has moved", || cluster.state(1, "t")["replicas"] == serde_json::json!([1, 4]));
    eventually("the holder is out of sync", || described(&cluster) == [vec![1, 2], vec![1]]);

    pause_copying(&cluster, false);
    reassign(&cluster, &[1, 4]);
    eventually("the reassignment is complete", || listed(&cluster).is_none());
    assert_eq!(holders(&cluster), [1, 4]);
}

#[test]
fn a_higher_replication_factor_is_listed_until_the_listed_nodes_have_all_segments() {
    let cluster = with_backlog(3, &[1]);
    pause_copying(&cluster, true);
    reassign(&cluster, &[1, 2]);
    assert_eq!(listed(&cluster), Some([vec![1, 2], vec![2], vec![]]));

    pause_copying(&cluster, false);
    eventually("the reassignment is complete", || listed(&cluster).is_none());
    assert_eq!(holders(&cluster), [1, 2]);
}

#[test]
fn a_leader_is_not_reassigned_out_of_the_racks_to_which_it_would_return() {
    let mut cluster = add_backlog(in_racks(&["a", "b", "c"]), &[3]);
    run(&cluster, "topic alter t --leader-racks c");
    assert_rejected(&cluster, &[2], "walrus.leader.racks");

    cluster.node_mut(3).stop();
    assert_rejected(&cluster, &[2], "walrus.leader.racks");
    cluster.start_node(3);

    run(&cluster, "topic alter t --leader-racks b");
    reassign(&cluster, &[2]);
    eventually("the partition has moved", || holders(&cluster) == [2]);
}

#[test]
fn the_only_replica_of_a_topic_that_rotates_is_not_reassigned() {
    let cluster = add_backlog(in_racks(&["a", "b"]), &[1]);
    run(&cluster, "topic alter t --rotate load");
    assert_rejected(&cluster, &[2], "--rotate never");
}

#[test]
fn a_lower_replication_factor_gives_up_no_rack() {
    let cluster = in_racks(&["a", "a", "b"]);
    cluster.register("t", &["rotate=never", "replicas=3"]);
    reassign(&cluster, &[1, 2, 3]);
    assert_rejected(&cluster, &[1, 2], "[1, 3]");

    run(&cluster, "topic alter t --replicas 2 --yes");
    eventually("both racks keep the partition", || holders(&cluster) == [1, 3]);
}

#[test]
fn a_lower_replication_factor_keeps_the_nodes_that_run() {
    let lowerings: [fn(&Cluster); 2] = [|it| run(it, "topic alter t --replicas 2 --yes"), |it| reassign(it, &[1, 2])];
    for lower in lowerings {
        let mut cluster = add_backlog(in_racks(&["a", "b", "c"]), &[1, 2, 3]);
        kill(&mut cluster, 2);
        lower(&cluster);
        eventually("the running nodes have the partition", || holders(&cluster) == [1, 3]);
    }
}

#[test]
fn the_factor_of_a_partition_that_never_had_the_node_that_is_down_can_be_lowered() {
    let mut cluster = in_racks(&["a", "b", "c"]);
    kill(&mut cluster, 2);
    cluster.register("t", &["replicas=3"]);
    run(&cluster, "topic alter t --replicas 2 --yes");
    eventually("the factor is stored", || cluster.state(1, "t")["settings"]["replicas"] == 2);
}
