//! Two of five nodes are killed. The cluster keeps its majority, and so does every consumer group.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use crate::support::kafka_client::KafkaClient;

#[test]
fn groups_survive_as_many_failures_as_the_cluster() {
    let mut cluster = Cluster::start_with(5, &[FAILOVER]);
    cluster.register("t", &[]);
    let commit_all = |cluster: &Cluster| {
        // These groups cover the internal partitions of all five leaders.
        for group in (0..32).map(|number| format!("group-{number}")) {
            let mut client = KafkaClient::new(cluster.addresses(), "t");
            eventually("the group commits an offset", || client.commit(&group, 1));
        }
    };
    commit_all(&cluster);
    for id in [4, 5] {
        cluster.node_mut(id).kill();
    }
    commit_all(&cluster);
}
