//! The mirror of one minute of the soak test. `walrus-cli` copies a growing topic from a broker that has no faults.

use std::process::Command;

use walrus_client::Client;
use walrus_common::types::TopicSettings;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::history::History;
use walrus_testkit::process::{Broker, Process};

use super::topics::SLOW_PACE;
use crate::support::load::Load;

/// A source, its producer, and the process that copies it.
pub struct Mirror {
    topic: String,
    copier: Process,
    load: Load,
    source: Broker,
}

impl Mirror {
    pub fn start(cluster: &Cluster, number: u64) -> Self {
        let topic = format!("mirror-{number}");
        let source = Broker::start();
        let address = source.address.to_string();
        let mut client = Client::connect(&address).expect("the source runs");
        client.register(&topic, TopicSettings::default()).expect("the topic is created");
        let created = command("run", &source, cluster).args(["--once", &topic]).output().expect("walrus-cli runs");
        assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
        let load = Load::put_as(SLOW_PACE, vec![(1, address)], vec![topic.clone()]);
        let copier = Process::spawn(command("run", &source, cluster).args(["--interval", "1m", &topic]));
        Mirror { topic, copier, load, source }
    }

    /// Promotes the copy. Returns its name and the history of the source, which it must now satisfy.
    pub fn finish(mut self, cluster: &Cluster) -> (String, History) {
        assert_eq!(self.copier.try_wait(), None, "the mirror has given up");
        let history = self.load.finish();
        let mut promote = command("promote", &self.source, cluster);
        let promoted = promote.args(["--yes", "--idle-for", "1s", &self.topic]).output().expect("walrus-cli runs");
        assert!(promoted.status.success(), "{}", String::from_utf8_lossy(&promoted.stderr));
        (self.topic, history)
    }
}

fn command(action: &str, source: &Broker, cluster: &Cluster) -> Command {
    let nodes: Vec<String> = cluster.addresses().into_iter().map(|(_, address)| address).collect();
    let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
    command.args(["--addr", &nodes.join(","), "mirror", action, "--from", &source.address.to_string()]);
    command
}
