//! The share group of one minute of the soak test, and the transactions that feed it.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::queue::dead_letter_topic;

use crate::support::transactional_load::TransactionalLoad;

/// A synced topic, and a share group of the same name.
pub struct Jobs {
    name: String,
    load: TransactionalLoad,
}

impl Jobs {
    pub fn start(cluster: &Cluster, number: u64) -> Self {
        let name = format!("jobs-{number}");
        cluster.register(&name, &["durability=synced", "segment_entries=300"]);
        let load = TransactionalLoad::start(cluster, &[&name], &[]).with_share_group(&name);
        Jobs { name, load }
    }

    /// Stops the load, deletes the topics, and returns the violations.
    pub fn finish(self, cluster: &Cluster) -> Vec<String> {
        let mut violations = self.load.finish(cluster);
        let mut client = cluster.client(cluster.running()[0]);
        for topic in [dead_letter_topic(&self.name), self.name] {
            violations.extend(cluster.reported_loss(&topic));
            eventually(&format!("{topic} is deleted"), || client.delete(&topic).ok());
        }
        violations
    }
}
