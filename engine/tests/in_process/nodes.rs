//! In-process nodes for unit tests that inspect or stall a node.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use tokio::runtime::Runtime;
use walrus_broker::Broker;
use walrus_bucket::Bucket;
use walrus_client::Client;
use walrus_common::platform::Platform;
use walrus_common::types::{Durability, NodeId};
use walrus_config::Config;
use walrus_context::Context;
use walrus_engine::node::Node;
use walrus_partitions::Log;
pub use walrus_testkit::eventually;
use walrus_testkit::timing::{ELECTION_MS, LEASE_MS, NEVER_MS};

/// Records per segment.
pub const RECORDS: u64 = 10;

/// An in-process node. Dropping it simulates a crash.
pub struct Running {
    pub node: Node,
    pub runtime: Runtime,
}

impl Running {
    /// Starts a node on free ports.
    pub fn start(node_id: u64, dir: &Path, join: &[&Running]) -> Self {
        Running::join(config_in(dir), Platform::default(), node_id, join)
    }

    /// Starts a single node whose requests wait for longer than any test.
    pub fn start_without_request_timeout(dir: &Path) -> Self {
        Running::launch(Config { request_timeout_ms: NEVER_MS.into(), ..config_in(dir) }, Platform::default(), None)
    }

    fn join(config: Config, platform: Platform, node_id: u64, join: &[&Running]) -> Self {
        let join = join.iter().map(|running| running.node.peer_address().to_owned()).collect();
        Running::launch(Config { node_id: NodeId(node_id), join, ..config }, platform, None)
    }

    /// Starts a single node that offloads to `bucket`, and sweeps it, many times per second.
    pub fn start_tiered(dir: &Path, bucket: Bucket) -> Self {
        let config = Config { monitor_check_ms: 20, remote_delete_delay_ms: 200, ..config_in(dir) };
        Running::launch(config, Platform::default(), Some(bucket))
    }

    pub fn launch(config: Config, platform: Platform, bucket: Option<Bucket>) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let node = runtime.block_on(Node::start_with_bucket(config, platform, bucket)).expect("the node starts");
        Running { node, runtime }
    }

    /// Starts nodes 1, 2, ..., one per directory, and waits until all have their roles in Raft.
    pub fn start_cluster(dirs: &[&Path]) -> Vec<Self> {
        Running::start_cluster_as(config_in, &vec![Platform::default(); dirs.len()], dirs)
    }

    /// Like [`Running::start_cluster`], for a test in which a node must count as failed.
    pub fn start_failover_cluster(dirs: &[&Path]) -> Vec<Self> {
        Running::start_cluster_as(failover_config_in, &vec![Platform::default(); dirs.len()], dirs)
    }

    /// Like [`Running::start_cluster`], with the configuration for a directory, and one platform per node.
    pub fn start_cluster_as(config: impl Fn(&Path) -> Config, platforms: &[Platform], dirs: &[&Path]) -> Vec<Self> {
        let mut nodes: Vec<Running> = Vec::new();
        for (node_id, (platform, dir)) in (1..).zip(platforms.iter().zip(dirs)) {
            let first: Vec<&Running> = nodes.first().into_iter().collect();
            let node = Running::join(config(dir), platform.clone(), node_id, &first);
            nodes.push(node);
        }
        eventually("the voters are complete", || {
            let voters = |running: &Running| {
                let metrics = running.broker().context.metadata.raft_metrics();
                metrics.membership_config.membership().get_joint_config().first().map_or(0, BTreeSet::len)
            };
            let seats = walrus_raft::voter_seats(dirs.len());
            nodes.iter().all(|running| voters(running) == seats).then_some(())
        });
        nodes
    }

    pub fn broker(&self) -> &Arc<Broker> {
        self.node.broker()
    }

    pub fn context(&self) -> &Context {
        &self.broker().context
    }

    pub fn log(&self) -> &Arc<Log> {
        &self.broker().log
    }

    pub fn client(&self) -> Client {
        Client::connect(&self.node.client_address().to_string()).expect("connects")
    }

    /// Blocks the metadata thread, so that the node applies no changes until the returned sender is dropped.
    pub fn stall_metadata(&self) -> Sender<()> {
        let (release, held) = channel();
        let (stopped, stops) = channel();
        self.broker().context.metadata.spawn(async move {
            // The caller waits for this message, so the thread is stalled by the time it gets `release`.
            let _ = stopped.send(());
            let _ = held.recv();
        });
        stops.recv().expect("the metadata thread runs");
        release
    }
}

/// Returns a configuration with the [timeouts of tests](walrus_testkit::timing).
pub fn config_in(dir: &Path) -> Config {
    Config {
        data_dir: dir.to_owned(),
        client_port: 0,
        raft_port: 0,
        segment_entries: RECORDS,
        default_durability: Durability::Synced,
        lease_timeout_ms: LEASE_MS,
        election_timeout_ms: ELECTION_MS,
        balance_delay_ms: NEVER_MS.into(),
        max_fetch_wait_ms: NEVER_MS.into(),
        ..Config::default()
    }
}

/// Like [`config_in`], with the timeouts of production, for a test in which a node must count as failed.
pub fn failover_config_in(dir: &Path) -> Config {
    let Config { lease_timeout_ms, election_timeout_ms, .. } = Config::default();
    Config { lease_timeout_ms, election_timeout_ms, ..config_in(dir) }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Stop the metadata thread now. It would otherwise outlive the node briefly, and could still be using the
        // directory when a test restarts the node in it.
        self.broker().context.metadata.shutdown();
    }
}
