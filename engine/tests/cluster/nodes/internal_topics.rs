//! The internal topics of a large cluster have five replicas, so that its coordinators survive two failures.

use std::collections::BTreeSet;

use kafka_protocol::messages::{FindCoordinatorRequest, MetadataRequest};
use serde_json::Value;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use crate::support::kafka_client::{KafkaClient, call, connect};

/// Enough to cover the internal partitions of every leader.
const GROUPS: usize = 32;

#[test]
fn five_replicas_keep_every_committed_offset_through_two_failures() {
    let mut cluster = Cluster::start_open(6, &[FAILOVER]);
    cluster.register("t", &[]);
    commit_all(&cluster, 1);
    eventually("the transaction log is created", || {
        let request = FindCoordinatorRequest::default().with_key("id".into()).with_key_type(1);
        call(&mut connect(&cluster.node(1).client_address()).ok()?, &request, 2).ok().filter(|it| it.error_code == 0)
    });
    eventually("five nodes are replicas", || replica_counts(&cluster) == Some([5].into()));

    for id in [5, 6] {
        cluster.node_mut(id).kill();
    }
    eventually("all groups have their offsets", || {
        let groups: Vec<Value> = serde_json::from_str(cluster.client(1).groups("t").ok()?).ok()?;
        (groups.iter().filter(|group| group["offset"] == 1).count() == GROUPS).then_some(())
    });
    commit_all(&cluster, 2);
}

fn commit_all(cluster: &Cluster, offset: i64) {
    for group in (0..GROUPS).map(|number| format!("group-{number}")) {
        let mut client = KafkaClient::new(cluster.addresses(), "t");
        eventually("the group commits an offset", || client.commit(&group, offset));
    }
}

/// Returns the different numbers of replicas that the partitions of both internal topics have.
fn replica_counts(cluster: &Cluster) -> Option<BTreeSet<usize>> {
    let mut stream = connect(&cluster.node(1).client_address()).ok()?;
    let mut topics = call(&mut stream, &MetadataRequest::default().with_topics(None), 4).ok()?.topics;
    topics.retain(|topic| topic.is_internal);
    let partitions = topics.iter().flat_map(|topic| &topic.partitions);
    (topics.len() == 2).then(|| partitions.map(|partition| partition.replica_nodes.len()).collect())
}
