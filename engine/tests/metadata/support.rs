//! A test cluster of metadata nodes.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::LazyLock;

use tempfile::TempDir;
use walrus_common::level::Levels;
use walrus_common::types::{DirectoryStamp, NodeId};
use walrus_metadata::state::{Closing, Command, Outcome, PartitionInfo, Placement, SegmentAt, State, fixtures};
use walrus_peer::PeerListener;
use walrus_raft::{Metadata, MetadataError, Setup, Timeouts};
use walrus_testkit::eventually;

/// Metadata nodes by id. Stopped nodes keep their directories.
pub struct MetadataCluster {
    root: TempDir,
    /// The most recent peer address of each node.
    pub addresses: BTreeMap<NodeId, String>,
    pub nodes: BTreeMap<NodeId, Metadata>,
    pub listeners: BTreeMap<NodeId, PeerListener>,
    /// How often each node was wiped. Part of its disk id.
    disks: BTreeMap<NodeId, u64>,
    /// The timeouts of nodes started from now on.
    pub timeouts: Timeouts,
    /// The feature levels that the nodes support.
    levels: Levels,
}

/// Stands in for the main runtime of every node.
static LISTENER_RUNTIME: LazyLock<tokio::runtime::Runtime> =
    LazyLock::new(|| tokio::runtime::Runtime::new().expect("a runtime"));

impl MetadataCluster {
    /// Starts nodes 1 to `count`. Node 1 founds the cluster.
    pub fn start(count: u64) -> Self {
        Self::start_with_timeouts(count, Timeouts::default())
    }

    /// Like [`Self::start`], with custom timeouts.
    pub fn start_with_timeouts(count: u64, timeouts: Timeouts) -> Self {
        Self::found(count, timeouts, Levels::SUPPORTED)
    }

    /// Like [`Self::start`], with a release that supports `levels`.
    pub fn start_with_levels(count: u64, levels: &str) -> Self {
        Self::found(count, Timeouts::default(), levels.parse().expect("is a range"))
    }

    fn found(count: u64, timeouts: Timeouts, levels: Levels) -> Self {
        let mut cluster = MetadataCluster {
            root: tempfile::tempdir().expect("temp dir"),
            addresses: BTreeMap::new(),
            nodes: BTreeMap::new(),
            listeners: BTreeMap::new(),
            disks: BTreeMap::new(),
            timeouts,
            levels,
        };
        cluster.start_node(NodeId(1), &[]);
        for node_id in (2..=count).map(NodeId) {
            cluster.start_node(node_id, &[NodeId(1)]);
        }
        eventually("all nodes vote", || cluster.nodes.values().all(|node| voters(node).len() == count as usize));
        cluster
    }

    pub fn dir(&self, node_id: NodeId) -> PathBuf {
        self.root.path().join(node_id.to_string())
    }

    /// Returns the setup for a node that listens on a free port and joins through the nodes in `join`.
    pub fn setup(&self, node_id: NodeId, join: &[NodeId]) -> Setup {
        self.setup_at(node_id, join, "127.0.0.1:0")
    }

    pub fn setup_at(&self, node_id: NodeId, join: &[NodeId], address: &str) -> Setup {
        let listener = TcpListener::bind(address).expect("the port is free");
        Setup {
            dir: self.dir(node_id),
            clock: walrus_common::platform::clock::BootClock::shared(),
            health: std::sync::Arc::default(),
            node_id,
            disk_id: format!("disk {node_id}.{}", self.disks.get(&node_id).unwrap_or(&0)),
            rack: None,
            peer_address: listener.local_addr().expect("the listener is bound").to_string(),
            listener: Some(listener),
            listener_runtime: LISTENER_RUNTIME.handle().clone(),
            local_users: walrus_common::platform::local_users::LocalUsers::default(),
            tls: None,
            migrates_security: false,
            client_address: format!("client {node_id}"),
            client_listeners: BTreeMap::new(),
            seeds: Vec::new(),
            join: join.iter().map(|node_id| self.addresses[node_id].clone()).collect(),
            levels: self.levels,
            has_tiering: true,
            address_is_known: false,
            stamp: DirectoryStamp::default(),
            member: None,
            timeouts: self.timeouts,
        }
    }

    pub fn start_with(&mut self, setup: Setup) {
        let (node_id, address) = (setup.node_id, setup.peer_address.clone());
        let (node, listener) = open(setup).expect("the node starts");
        self.addresses.insert(node_id, address);
        self.nodes.insert(node_id, node);
        self.listeners.insert(node_id, listener);
    }

    pub fn start_node(&mut self, node_id: NodeId, join: &[NodeId]) {
        self.start_with(self.setup(node_id, join));
    }

    pub fn stop_node(&mut self, node_id: NodeId) {
        self.listeners.remove(&node_id);
        self.nodes.remove(&node_id).expect("it runs").shutdown();
    }

    /// Makes a node lead every partition, as a recovery would. Until then, the disk of a stopped leader may hold only
    /// copies, and cannot be replaced.
    pub fn hand_over_to(&self, leader: NodeId) {
        let node = &self.nodes[&leader];
        let closing = |partition: &PartitionInfo| {
            let last = partition.last();
            let next = Placement { leader, replicas: last.replicas.clone(), ..Placement::default() };
            let at = SegmentAt { uid: last.uid(partition.id), epoch: last.epoch };
            (last.leader != leader).then(|| Closing { next, ..Closing::new(at, 0, 0) })
        };
        eventually("the node leads every partition", || {
            let closings: Vec<_> = self.state().partitions.values().filter_map(closing).collect();
            let is_done = closings.is_empty();
            propose(node, &Command::SealAndOpen { closings, at_ms: 1 });
            is_done
        });
    }

    /// Simulates replacing the disk of a stopped node.
    pub fn wipe(&mut self, node_id: NodeId) {
        std::fs::remove_dir_all(self.dir(node_id)).expect("it has a directory");
        *self.disks.entry(node_id).or_default() += 1;
    }

    pub fn leader(&self) -> NodeId {
        let mut leader = NodeId::NONE;
        eventually("the nodes agree on a leader", || {
            let leaders: Vec<Option<NodeId>> = self.nodes.values().map(Metadata::leader).collect();
            leader = leaders[0].unwrap_or(NodeId::NONE);
            self.nodes.contains_key(&leader) && leaders.iter().all(|it| *it == leaders[0])
        });
        leader
    }

    /// Waits until all running nodes have the same state, and returns it.
    pub fn state(&self) -> State {
        let mut states = Vec::new();
        eventually("all nodes have the same state", || {
            states = self.nodes.values().map(|node| node.view(State::clone)).collect();
            states.iter().all(|state| *state == states[0])
        });
        states.swap_remove(0)
    }
}

impl Drop for MetadataCluster {
    fn drop(&mut self) {
        for node in self.nodes.values() {
            node.shutdown();
        }
    }
}

/// Opens a node's metadata, blocking until it has joined.
pub fn open(setup: Setup) -> Result<(Metadata, PeerListener), MetadataError> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
    runtime.block_on(Metadata::open(setup))
}

/// Returns the Raft ids of the voters as `node` sees them, or nothing during a membership change.
pub fn voters(node: &Metadata) -> Vec<u64> {
    match &node.raft_metrics().membership_config.membership().get_joint_config()[..] {
        [one] => one.iter().copied().collect(),
        _ => Vec::new(),
    }
}

pub fn create(name: &str) -> Command {
    fixtures::create_topic(name, 3)
}

/// Proposes `command`, retrying until its outcome is known.
pub fn propose(node: &Metadata, command: &Command) -> Outcome {
    eventually("the outcome of a proposal is known", || match node.propose_blocking(command.clone()) {
        Ok(outcome) => Some(outcome),
        Err(MetadataError::NoLeader | MetadataError::TooFewNodes { .. } | MetadataError::Unknown) => None,
        Err(error) => panic!("{error}"),
    })
}
