//! A cluster under load moves to a new release, back, and forward again. Then its feature level is raised.

use std::path::PathBuf;

use serde_json::Value;
use walrus_common::level::{Level, Levels};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::history::History;
use walrus_testkit::process::{binary, segment_files};

use crate::support::kafka_client::KafkaClient;
use crate::support::load::Load;
use crate::support::long_run::previous_release;

/// Number of acknowledged records that counts as progress. It spans at least one rollover.
const PROGRESS_RECORDS: u64 = 600;

struct Release {
    binary: PathBuf,
    flags: Vec<String>,
}

impl Release {
    fn install(&self, cluster: &mut Cluster, id: u64) {
        let node = cluster.node_mut(id);
        node.binary.clone_from(&self.binary);
        node.flags.clone_from(&self.flags);
    }
}

struct Upgrade {
    cluster: Cluster,
    history: History,
    /// The offset that a Kafka group has committed.
    committed: i64,
}

impl Upgrade {
    /// Runs `step` under load. The load avoids node `id`, whose clients would have to reconnect.
    fn under_load(&mut self, id: u64, step: impl FnOnce(&mut Cluster, &Load)) {
        let others = self.cluster.addresses().into_iter().filter(|(other, _)| *other != id).collect();
        let load = Load::start_on(others, "t");
        load.wait_acked(1);
        self.committed += 1;
        let mut kafka = KafkaClient::new(self.cluster.addresses(), "t");
        eventually("the offset is committed", || kafka.commit("kafka-group", self.committed));
        step(&mut self.cluster, &load);
        assert_eq!(self.committed_offset(id), self.committed);
        load.wait_acked(PROGRESS_RECORDS);
        let history = load.finish();
        let pause_ms = history.longest_pause_ms();
        println!("node {id}: {} records acknowledged, longest pause {pause_ms} ms", history.acked());
        // The leases outlast the requests, so a handover that failed would show here.
        assert!(history.errors.is_empty(), "requests failed: {:?}", history.errors);
        self.history.merge(history);
    }

    fn committed_offset(&self, asked: u64) -> i64 {
        let mut client = self.cluster.client(asked);
        eventually("the group is listed", || {
            let groups: Vec<Value> = serde_json::from_str(client.groups("t").ok()?).ok()?;
            groups.iter().find(|row| row["group"] == "kafka-group")?["offset"].as_i64()
        })
    }

    /// Restarts the nodes one at a time with `release`, as the runbook describes.
    fn roll(&mut self, ids: &[u64], release: &Release) {
        for &id in ids {
            self.under_load(id, |cluster, load| {
                cluster.node_mut(id).stop();
                load.wait_acked(PROGRESS_RECORDS);
                release.install(cluster, id);
                cluster.start_node(id);
                cluster.node(id).wait_ready();
            });
        }
    }
}

/// Returns the feature level that node `id` has applied.
fn level(cluster: &Cluster, id: u64) -> Level {
    let metrics: Value = eventually("the node reports its metrics", || cluster.node(id).metrics());
    serde_json::from_value(metrics["walrus"]["feature_level"].clone()).expect("a level")
}

#[test]
#[ignore = "long"]
fn a_rolling_upgrade_and_downgrade_lose_nothing() {
    ["durability=synced", "durability=page-cache"].into_iter().for_each(roll_forward_and_back);
}

fn roll_forward_and_back(durability: &str) {
    let previous = Release { binary: previous_release(), flags: Vec::new() };
    let mut cluster = Cluster::prepare_here(3, &[]);
    (1..=3).for_each(|id| previous.install(&mut cluster, id));
    cluster.start_all_fresh();
    cluster.register("t", &["segment_entries=500", durability]);
    // If this release adds no level, it claims one.
    let old_level = level(&cluster, 1);
    let levels = Levels { max: Levels::SUPPORTED.max.max(Level(old_level.0 + 1)), ..Levels::SUPPORTED };
    let next = Release { binary: binary(), flags: vec![format!("--test-levels={levels}")] };
    let mut upgrade = Upgrade { cluster, history: History::default(), committed: 0 };

    upgrade.roll(&[1], &next);
    let too_early = upgrade.cluster.client(2).cluster_upgrade(None).expect_err("two nodes are old").to_string();
    assert!(too_early.contains("not supported by node 2, 3"), "{too_early}");
    upgrade.roll(&[2, 3], &next);
    upgrade.roll(&[1, 2, 3], &previous);
    upgrade.roll(&[3, 2, 1], &next);
    assert_eq!(level(&upgrade.cluster, 1), old_level, "only an operator raises the level");

    upgrade.under_load(3, |cluster, _| {
        cluster.client(1).cluster_upgrade(None).expect("all nodes are new");
        eventually("all nodes are at the new level", || (1..=3).all(|id| level(cluster, id) == levels.max));
        cluster.node_mut(3).stop();
        // Reading the topic would not show a loss on one node.
        let files = segment_files(&cluster.node(3).data_dir());
        let contents = || files.iter().map(|path| std::fs::read(path).ok()).collect::<Vec<_>>();
        let before = contents();
        previous.install(cluster, 3);
        cluster.start_node(3);
        assert!(!cluster.node_mut(3).wait_for_exit().success());
        assert!(!files.is_empty() && contents() == before, "the old release has changed a segment");
        let log = cluster.node(3).log();
        let last_line = log.lines().last().expect("it says why");
        // A release that has added a file format may be stopped by the directory's version first.
        let names_level = last_line.contains(&format!("the cluster is at feature level {}", levels.max));
        assert!(names_level || last_line.contains("has store format"), "{last_line}");
        next.install(cluster, 3);
        cluster.start_node(3);
        cluster.node(3).wait_ready();
    });
    upgrade.cluster.verify("t", upgrade.history);
    assert_eq!(upgrade.cluster.reported_loss("t"), None);
}
