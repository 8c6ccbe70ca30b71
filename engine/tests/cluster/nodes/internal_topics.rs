//! The internal topics of a large cluster leave most of its nodes when the feature level is raised.

use std::collections::BTreeSet;

use kafka_protocol::messages::{FindCoordinatorRequest, MetadataRequest};
use serde_json::Value;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;

use crate::support::kafka_client::{KafkaClient, call, connect};

/// Enough to cover the internal partitions of every leader.
const GROUPS: usize = 32;

#[test]
fn an_upgrade_leaves_five_replicas_and_every_committed_offset() {
    let mut cluster = Cluster::start_open(6, &["--test-levels", "1-2"]);
    cluster.register("t", &[]);
    commit_all(&cluster, 1);
    eventually("the transaction log is created", || {
        let request = FindCoordinatorRequest::default().with_key("id".into()).with_key_type(1);
        call(&mut connect(&cluster.node(1).client_address()).ok()?, &request, 2).ok().filter(|it| it.error_code == 0)
    });
    eventually("every node is a replica", || replica_counts(&cluster) == Some([6].into()));

    for id in cluster.ids() {
        cluster.node_mut(id).stop();
        cluster.node_mut(id).flags = vec!["--monitor-check-ms".to_owned(), "200".to_owned()];
        cluster.start_node(id);
        cluster.node(id).wait_ready();
    }
    eventually("every node is still a replica", || replica_counts(&cluster) == Some([6].into()));
    assert_eq!(store_version(&cluster), 4, "a downgrade is still possible");
    eventually("the level is raised", || cluster.client(1).cluster_upgrade(None).map(drop).ok());
    eventually("five nodes are replicas", || replica_counts(&cluster) == Some([5].into()));
    eventually("earlier releases are locked out", || store_version(&cluster) == 5);

    for id in [5, 6] {
        cluster.node_mut(id).kill();
    }
    eventually("all groups have their offsets", || {
        let groups: Vec<Value> = serde_json::from_str(cluster.client(1).groups("t").ok()?).ok()?;
        (groups.iter().filter(|group| group["offset"] == 1).count() == GROUPS).then_some(())
    });
    commit_all(&cluster, 2);
}

fn store_version(cluster: &Cluster) -> Value {
    let record = std::fs::read(cluster.node(1).data_dir().join("store.json")).expect("is readable");
    serde_json::from_slice::<Value>(&record).expect("is JSON")["format_version"].take()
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
