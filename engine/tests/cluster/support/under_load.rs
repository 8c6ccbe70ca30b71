//! A cluster with one topic under load: the common setup and final check of most scenarios.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::history::History;

use super::load::Load;

/// Number of acknowledged records that counts as progress.
const PROGRESS_RECORDS: u64 = 1_000;

/// A cluster, a topic and the clients that use it.
pub struct UnderLoad {
    pub cluster: Cluster,
    topic: String,
    load: Load,
    /// Additional loads that avoid one node.
    others: Vec<Load>,
}

impl UnderLoad {
    /// Creates topic `t` with `settings`, starts the load and waits for progress.
    pub fn start(cluster: Cluster, settings: &[&str]) -> Self {
        cluster.register("t", settings);
        Self::start_on(cluster, "t")
    }

    /// Like [`UnderLoad::start`], with an existing topic.
    pub fn start_on(cluster: Cluster, topic: &str) -> Self {
        let load = Load::start(&cluster, topic);
        let under_load = UnderLoad { cluster, topic: topic.to_owned(), load, others: Vec::new() };
        under_load.wait_for_progress();
        under_load
    }

    /// Waits until further records have been acknowledged.
    pub fn wait_for_progress(&self) {
        self.load.wait_acked(PROGRESS_RECORDS);
    }

    /// Waits until the other nodes acknowledge records. The existing clients may be blocked on `node`, so this starts
    /// new ones that never contact it.
    pub fn wait_for_progress_without(&mut self, node: u64) {
        let nodes = self.cluster.addresses().into_iter().filter(|(id, _)| *id != node).collect();
        let load = Load::start_on(nodes, &self.topic);
        load.wait_acked(PROGRESS_RECORDS);
        self.others.push(load);
    }

    /// Returns the topic's leader, as the first running node sees it.
    pub fn leader(&self) -> u64 {
        self.cluster.leader(self.cluster.running()[0], &self.topic)
    }

    /// Waits until the cluster is healthy and acknowledges records.
    pub fn wait_for_recovery(&mut self) {
        self.cluster.wait_healthy();
        self.wait_for_progress();
    }

    /// Injects `fault` for each item of `turns`, and waits for recovery after each.
    pub fn in_turn<T>(&mut self, turns: impl IntoIterator<Item = T>, mut fault: impl FnMut(&mut Self, T)) {
        for turn in turns {
            fault(self, turn);
            self.wait_for_recovery();
        }
    }

    /// Kills a node and restarts it once the others have made progress without it.
    pub fn kill_and_restart(&mut self, victim: u64) {
        self.cluster.node_mut(victim).kill();
        self.wait_for_progress();
        self.cluster.start_node(victim);
    }

    /// Stops the load, then verifies and returns its history.
    pub fn verify(self) -> History {
        self.finish().1
    }

    /// Stops the load, verifies its history and returns the cluster.
    pub fn verify_and_keep(self) -> Cluster {
        self.finish().0
    }

    fn finish(self) -> (Cluster, History) {
        let mut history = self.load.finish();
        self.others.into_iter().for_each(|load| history.merge(load.finish()));
        self.cluster.verify(&self.topic, history.clone());
        (self.cluster, history)
    }
}
