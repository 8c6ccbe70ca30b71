//! Kafka's admin APIs on a cluster of three.

use kafka_protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, DescribeClusterRequest, DescribeQuorumRequest, ElectLeadersRequest,
    MetadataRequest,
};
use kafka_protocol::protocol::Request;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::name;
use walrus_testkit::timing::FAILOVER;

use crate::support::kafka_client::{call, connect};
use crate::support::load::Load;

fn ask<R: Request>(cluster: &Cluster, id: u64, request: &R, version: i16) -> Option<R::Response> {
    call(&mut connect(&cluster.node(id).client_address()).ok()?, request, version).ok()
}

#[test]
fn any_node_shows_the_effects_of_a_dead_node() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    let leader = cluster.raft_leader();
    let topic = cluster.register_led_by(&["replicas=1"], |id| id != leader);
    let dead = cluster.leader(leader, &topic);
    let asked = cluster.other_than(&[leader, dead]);
    cluster.node_mut(dead).kill();
    cluster.register_at(asked, "after", &[]);

    let log = TopicData::default().with_topic_name(name("__cluster_metadata"));
    let request =
        DescribeQuorumRequest::default().with_topics(vec![log.with_partitions(vec![PartitionData::default()])]);
    eventually("the quorum shows the lag of the dead node", || {
        let quorum = ask(&cluster, asked, &request, 2)?.topics.pop()?.partitions.pop()?;
        assert_eq!((quorum.current_voters.len(), quorum.observers.len()), (3, 0));
        let behind = quorum.current_voters.iter().filter(|voter| voter.log_end_offset < quorum.high_watermark);
        let behind: Vec<u64> = behind.map(|voter| *voter.replica_id as u64).collect();
        (behind == [dead] && *quorum.leader_id as u64 == cluster.raft_leader()).then_some(())
    });
    eventually("the dead node is fenced, and listed only on request", || {
        let fenced = |include| {
            let request = DescribeClusterRequest::default().with_include_fenced_brokers(include);
            let brokers = ask(&cluster, asked, &request, 2)?.brokers.into_iter();
            Some(brokers.filter(|node| node.is_fenced).map(|node| *node.broker_id as u64).collect::<Vec<_>>())
        };
        (fenced(true)? == [dead] && fenced(false)?.is_empty()).then_some(())
    });
    eventually("an election reports the partition that has lost its only replica", || {
        let request = ElectLeadersRequest::default().with_topic_partitions(None);
        let results = ask(&cluster, asked, &request, 2)?.replica_election_results;
        (results.iter().find(|result| result.topic == name(&topic))?.partition_result[0].error_code == 80).then_some(())
    });
}

#[test]
fn a_reassignment_moves_the_leader_and_changes_the_replication_factor_under_load() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &["rotate=load"]);
    cluster.register("two", &["partitions=2"]);
    let reassign = |topic: &str, replicas: &[i32]| {
        let partition =
            ReassignablePartition::default().with_replicas(Some(replicas.iter().map(|id| (*id).into()).collect()));
        let topic = ReassignableTopic::default().with_name(name(topic)).with_partitions(vec![partition]);
        let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
        ask(&cluster, 1, &request, 1).expect("a response").responses[0].partitions[0].error_code
    };
    let replicas = || {
        let topics = ask(&cluster, 1, &MetadataRequest::default().with_topics(None), 12).expect("a response").topics;
        let topic = topics.iter().find(|topic| topic.name == Some(name("t"))).expect("the topic exists");
        topic.partitions[0].replica_nodes.iter().map(|id| **id).collect::<Vec<i32>>()
    };
    let load = Load::start(&cluster, "t");
    for wanted in [&[2, 3, 1][..], &[3, 1, 2], &[1], &[2, 3], &[3, 1, 2]] {
        load.wait_acked(100);
        // A loaded machine can make a node look unreachable for a moment.
        eventually("the reassignment is accepted", || reassign("t", wanted) == 0);
        eventually("the reassignment is complete", || replicas() == wanted);
    }
    eventually("any followers change the replication factor", || reassign("t", &[1, 3]) == 0);
    eventually("the cluster chooses no follower that the plan removes", || replicas() == [1, 3]);
    eventually("the cluster's own choice is accepted", || reassign("t", &[1, 2]) == 0);
    assert_eq!(reassign("t", &[1, 3]), 39, "other followers alone are not possible");
    eventually("the reassignment is accepted", || reassign("t", &[3, 1, 2]) == 0);
    for wrong in [&[][..], &[4], &[-1], &[1, 1], &[1, 4], &[1, 2, 3, 4]] {
        assert_eq!(reassign("t", wrong), 39, "INVALID_REPLICA_ASSIGNMENT: {wrong:?}");
    }
    assert_eq!(reassign("two", &[1]), 39, "the other partition is missing");
    assert_eq!(replicas().len(), 3);
    let history = load.finish();
    // The partition has been on node 1 alone.
    cluster.wait_fully_replicated(1);
    cluster.node_mut(1).kill();
    cluster.verify("t", history);
}
