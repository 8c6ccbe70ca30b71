//! Nodes in this process, for tests that look inside or hold one up.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use walrus_client::Client;
use walrus_common::platform::Platform;
use walrus_common::types::Durability;

use super::Node;
use crate::broker::Broker;
use crate::config::Config;
use crate::log::Log;

/// Records in a segment.
pub(crate) const RECORDS: u64 = 10;

/// A node in this process, which ends without a word when it is dropped.
pub(crate) struct Running {
    pub(crate) node: Node,
    pub(crate) runtime: Runtime,
}

impl Running {
    /// Starts a node on free ports.
    pub(crate) fn start(node_id: u64, dir: &Path, join: &[&Running]) -> Self {
        Running::start_on(Platform::default(), node_id, dir, join)
    }

    fn start_on(machine: Platform, node_id: u64, dir: &Path, join: &[&Running]) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let config = Config {
            node_id,
            data_dir: dir.to_owned(),
            client_port: 0,
            raft_port: 0,
            join: join.iter().map(|running| running.node.peer_address().to_owned()).collect(),
            segment_entries: RECORDS,
            durability: Durability::Synced,
            ..Config::default()
        };
        let node = runtime.block_on(Node::start_on(config, machine)).expect("the node starts");
        Running { node, runtime }
    }

    /// Starts nodes 1, 2, ... that all vote, each in one of the directories.
    pub(crate) fn start_cluster(dirs: &[&Path]) -> Vec<Self> {
        Running::start_cluster_on(&vec![Platform::default(); dirs.len()], dirs)
    }

    /// The same, each on one of the machines.
    pub(crate) fn start_cluster_on(machines: &[Platform], dirs: &[&Path]) -> Vec<Self> {
        let mut nodes: Vec<Running> = Vec::new();
        for (node_id, (machine, dir)) in (1..).zip(machines.iter().zip(dirs)) {
            let first: Vec<&Running> = nodes.first().into_iter().collect();
            let node = Running::start_on(machine.clone(), node_id, dir, &first);
            nodes.push(node);
        }
        eventually("all vote", || {
            let voters = |running: &Running| {
                let metrics = running.broker().log.metadata.raft_metrics_json();
                metrics["membership_config"]["membership"]["configs"][0].as_array().map_or(0, Vec::len)
            };
            nodes.iter().all(|running| voters(running) == dirs.len()).then_some(())
        });
        nodes
    }

    pub(crate) fn broker(&self) -> &Arc<Broker> {
        self.node.broker()
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.broker().log
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(&self.node.client_address().to_string()).expect("connects")
    }

    /// Keeps the node from learning anything new until what is returned is dropped.
    pub(crate) fn hold_up(&self) -> Sender<()> {
        let (release, held) = channel();
        let (stopped, stops) = channel();
        self.broker().log.metadata.spawn(async move {
            // The other end waits, and then holds `release`.
            let _ = stopped.send(());
            let _ = held.recv();
        });
        stops.recv().expect("its thread runs");
        release
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It goes on for a moment otherwise, and the next run may begin in the same directory.
        self.broker().log.metadata.shutdown();
    }
}

/// Looks until there is something.
pub(crate) fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_mins(1);
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "never happened: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
