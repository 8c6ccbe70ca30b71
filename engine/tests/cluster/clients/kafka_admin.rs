//! Kafka's admin APIs on a cluster of three.

use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use kafka_protocol::messages::{DescribeClusterRequest, DescribeQuorumRequest, ElectLeadersRequest};
use kafka_protocol::protocol::Request;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::name;

use crate::support::kafka_client::{call, connect};

fn ask<R: Request>(cluster: &Cluster, id: u64, request: &R, version: i16) -> Option<R::Response> {
    call(&mut connect(&cluster.node(id).client_address()).ok()?, request, version).ok()
}

#[test]
fn any_node_shows_the_effects_of_a_dead_node() {
    let mut cluster = Cluster::start(3);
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
