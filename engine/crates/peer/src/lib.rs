//! The transport between nodes. Each node has one listener, and every connection begins with a [`handshake`].
//!
//! A connection has one purpose. Control connections carry Raft messages, leases and proposals for the metadata layer.
//! Data connections carry records for the log layer. The handshake identifies the cluster, node and incarnation, so a
//! connection from another cluster is rejected before anything else is read.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc, watch};

pub mod backoff;
mod compatibility;
pub mod control;
pub mod frame;
pub mod handshake;
pub mod rpc;

use parking_lot::Mutex;
use walrus_common::level::{Level, LevelTracker};
use walrus_common::platform::net;
use walrus_common::platform::net::{DetachedStream, TcpListener, TcpStream};
use walrus_common::types::NodeId;

use self::backoff::Backoff;
use self::compatibility::{PeerLevels, Problems, describe_unanswered};
use self::control::Incoming;
use self::handshake::{Hello, HelloReply, Membership, Purpose, Verdict};

/// Timeout for establishing a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The message that a node logs when its node id has been taken over by another data directory.
pub const REPLACED: &str = "another data directory has replaced this one in the cluster; \
    empty this directory and start again with --join, or choose another --node-id";
/// Maximum number of incoming connections handled at once. A cluster needs a few per node.
const CONNECTIONS_MAX: usize = 1024;
/// Capacity of the queues of accepted data connections and of incoming control requests.
const DATA_BACKLOG: usize = 64;

/// Why another node could not be reached.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// No address is known for this node id.
    #[error("there is no node {0}")]
    UnknownNode(NodeId),
    /// The connection failed or was closed during the handshake.
    #[error("node {node_id} at {address} cannot be reached: {reason}")]
    Unreachable { node_id: NodeId, address: String, reason: String },
    /// The handshake showed a wrong cluster, a wrong node, a replaced data directory or incompatible levels.
    #[error("handshake with node {node_id} at {address} failed: {reason}")]
    Rejected { node_id: NodeId, address: String, reason: &'static str },
}

impl PeerError {
    /// Returns the cause, without the node and its address.
    pub fn reason(&self) -> &str {
        match self {
            PeerError::UnknownNode(_) => "its address is unknown",
            PeerError::Unreachable { reason, .. } => reason,
            PeerError::Rejected { reason, .. } => reason,
        }
    }
}

/// A data connection whose handshake is complete. The owner defines the protocol spoken on it.
#[derive(Debug)]
pub struct DataConnection {
    /// The node at the other end.
    pub node_id: NodeId,
    /// The incarnation of that node.
    pub incarnation_id: u64,
    /// The generation of that node's data directory.
    pub generation: u64,
    /// The highest feature level that it supports.
    level_max: Level,
    pub stream: TcpStream,
}

/// A data connection in transit from the runtime that accepted it to the runtime that will use it.
struct Accepted {
    node_id: NodeId,
    incarnation_id: u64,
    generation: u64,
    level_max: Level,
    stream: DetachedStream,
}

/// Yields the data connections that other nodes open.
pub struct PeerListener {
    accepted: mpsc::Receiver<Accepted>,
}

impl PeerListener {
    /// Returns the next connection, registered with the caller's runtime, or `None` once the node stops.
    pub async fn accept(&mut self) -> Option<DataConnection> {
        loop {
            let Accepted { node_id, incarnation_id, generation, level_max, stream } = self.accepted.recv().await?;
            match net::attach(stream) {
                Ok(stream) => return Some(DataConnection { node_id, incarnation_id, generation, level_max, stream }),
                Err(error) => tracing::warn!(%node_id, %error, "failed to register a peer connection with the runtime"),
            }
        }
    }
}

/// The identity that this node presents in handshakes.
#[derive(Debug)]
pub struct Local {
    pub node_id: NodeId,
    pub incarnation_id: u64,
    /// The address advertised to other nodes.
    pub address: String,
    /// Unset until the node has founded or joined a cluster.
    pub membership: OnceLock<Membership>,
    /// The clusters that lost their majority and were replaced by this node's cluster. Set with `membership`.
    pub former_clusters: OnceLock<Vec<u128>>,
    pub level: Arc<LevelTracker>,
}

impl Local {
    fn membership(&self) -> Membership {
        self.membership.get().copied().unwrap_or_default()
    }
}

/// What the metadata records about a node id.
#[derive(Debug, Default)]
pub struct NodeRecord {
    /// The peer address, if the node is a member.
    pub address: Option<String>,
    /// The latest generation under which the node id was ever registered.
    pub generation: u64,
}

type NodeLookup = dyn Fn(NodeId) -> NodeRecord + Send + Sync;

/// Opens connections to other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    local: Arc<Local>,
    lookup: Arc<NodeLookup>,
    /// Addresses learned from handshakes, which may be newer than those in the metadata.
    learned: Arc<Mutex<HashMap<NodeId, String>>>,
    /// True once a peer has reported that this data directory was replaced. Keeps the error from being logged
    /// repeatedly.
    replaced: Arc<AtomicBool>,
    backoff: Arc<Backoff>,
    /// The address of a node that has reported this node's cluster as one of its former clusters.
    superseded_by: watch::Sender<Option<String>>,
    problems: Arc<Problems>,
}

impl Peers {
    pub fn new(local: Arc<Local>, lookup: Arc<NodeLookup>, backoff: Backoff) -> Self {
        Peers {
            local,
            lookup,
            learned: Arc::default(),
            replaced: Arc::default(),
            backoff: Arc::new(backoff),
            problems: Arc::default(),
            superseded_by: watch::Sender::new(None),
        }
    }

    /// Returns the ids of the clusters that this node's cluster has replaced.
    pub fn former_clusters(&self) -> &[u128] {
        self.local.former_clusters.get().map(Vec::as_slice).unwrap_or_default()
    }

    /// Waits until a node reports that a new cluster has replaced this node's cluster, and returns its address.
    pub async fn superseded(&self) -> String {
        let mut reports = self.superseded_by.subscribe();
        // The wait cannot fail, because `self` holds a sender.
        reports.wait_for(Option::is_some).await.ok().and_then(|address| address.clone()).unwrap_or_default()
    }

    /// Returns the factor for every timeout that waits for another node.
    pub fn backoff(&self) -> &Arc<Backoff> {
        &self.backoff
    }

    /// Returns what this node knows about its cluster's feature level.
    pub fn level(&self) -> &LevelTracker {
        &self.local.level
    }

    /// Returns the current generation of a node id. A peer that presents an older one has been replaced.
    pub fn generation(&self, node_id: NodeId) -> u64 {
        (self.lookup)(node_id).generation
    }

    /// Opens a data connection to a node on the caller's runtime. Does not retry.
    pub async fn connect_data(&self, node_id: NodeId) -> Result<DataConnection, PeerError> {
        self.connect(node_id, Purpose::Data).await
    }

    /// Connects to a node, trying each of its known addresses.
    pub(crate) async fn connect(&self, node_id: NodeId, purpose: Purpose) -> Result<DataConnection, PeerError> {
        let mut last = PeerError::UnknownNode(node_id);
        for address in self.addresses(node_id) {
            match self.connect_to(&address, node_id, purpose).await {
                Ok((stream, answer)) => {
                    let (incarnation_id, generation) = (answer.incarnation_id, answer.membership.generation);
                    let level_max = answer.levels.supported.max;
                    return Ok(DataConnection { node_id, incarnation_id, generation, level_max, stream });
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Returns true if every known address of the node refuses connections, which means that its process is gone. A
    /// timeout does not count.
    pub async fn is_gone(&self, node_id: NodeId) -> bool {
        let addresses = self.addresses(node_id);
        for address in &addresses {
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, net::connect(address)).await;
            if !matches!(connected, Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused) {
                return false;
            }
        }
        !addresses.is_empty()
    }

    /// Returns the known addresses of a node, newest first.
    fn addresses(&self, node_id: NodeId) -> Vec<String> {
        let learned = self.learned.lock().get(&node_id).cloned();
        let known = (self.lookup)(node_id).address.filter(|address| learned.as_ref() != Some(address));
        learned.into_iter().chain(known).collect()
    }

    /// Connects to an address and performs the handshake. A `node_id` of 0 accepts any node.
    pub async fn connect_to(
        &self,
        address: &str,
        node_id: NodeId,
        purpose: Purpose,
    ) -> Result<(TcpStream, HelloReply), PeerError> {
        let (stream, answer) = self.greet(address, node_id, purpose).await?;
        let rejected = |reason| PeerError::Rejected { node_id, address: address.to_owned(), reason };
        match answer.verdict {
            Verdict::Welcome if answer.membership.generation < self.generation(answer.node_id) => {
                Err(rejected("its data directory was replaced by another one"))
            }
            Verdict::Welcome => {
                self.problems.solved(address);
                Ok((stream, answer))
            }
            Verdict::Incompatible => {
                self.problems.incompatible(answer.node_id, address, PeerLevels::of(self.level()), answer.levels);
                // A failed check stops this node.
                let _ = self.level().check_reached(answer.levels.applied);
                Err(rejected("no feature level suits both nodes"))
            }
            Verdict::OtherCluster => Err(rejected("it belongs to another cluster")),
            Verdict::OtherNode => Err(rejected("another node listens there")),
            Verdict::Replaced if answer.membership.cluster_id != self.local.membership().cluster_id => {
                self.superseded_by.send_replace(Some(address.to_owned()));
                Err(rejected("its cluster has replaced this one"))
            }
            Verdict::Replaced => {
                if !self.replaced.swap(true, Ordering::Relaxed) {
                    tracing::error!("{REPLACED}");
                }
                Err(rejected("another data directory has replaced this one"))
            }
        }
    }

    /// Returns true if this incarnation listens at `address` and has not joined a cluster yet.
    pub async fn is_waiting_at(&self, address: &str, node_id: NodeId, incarnation_id: u64) -> bool {
        self.found_at(address, node_id, incarnation_id).await.is_some_and(|membership| membership.cluster_id == 0)
    }

    /// Returns true if this incarnation is reachable at `address`.
    pub async fn is_at(&self, address: &str, node_id: NodeId, incarnation_id: u64) -> bool {
        self.found_at(address, node_id, incarnation_id).await.is_some()
    }

    async fn found_at(&self, address: &str, node_id: NodeId, incarnation_id: u64) -> Option<Membership> {
        let answer = self.probe(address).await.ok()?;
        ((answer.node_id, answer.incarnation_id) == (node_id, incarnation_id)).then_some(answer.membership)
    }

    /// Asks the node at `address` for its identity, whichever cluster it belongs to.
    pub async fn probe(&self, address: &str) -> Result<HelloReply, PeerError> {
        // Address it as node 0. A hello with its own id would make it conclude that it is already a member.
        Ok(self.greet(address, NodeId::NONE, Purpose::Control).await?.1)
    }

    /// Connects and exchanges the handshake, without checking the verdict.
    async fn greet(
        &self,
        address: &str,
        node_id: NodeId,
        purpose: Purpose,
    ) -> Result<(TcpStream, HelloReply), PeerError> {
        let unreachable = |reason: String| PeerError::Unreachable { node_id, address: address.to_owned(), reason };
        let connected = tokio::time::timeout(self.backoff.scale(CONNECT_TIMEOUT), net::connect(address)).await;
        let mut stream = connected
            .map_err(|_| unreachable("connection timed out".into()))?
            .map_err(|error| unreachable(error.to_string()))?;
        let hello = Hello {
            purpose,
            membership: self.local.membership(),
            from: self.local.node_id,
            incarnation_id: self.local.incarnation_id,
            to: node_id,
            address: self.local.address.clone(),
            levels: PeerLevels::of(self.level()),
        };
        let answer = handshake::greet(&mut stream, &hello, &self.backoff).await;
        let answer = answer.map_err(|error| unreachable(describe_unanswered(&error)))?;
        Ok((stream, answer))
    }

    /// Records the address that a node has advertised.
    pub fn learn(&self, node_id: NodeId, address: &str) {
        if !address.is_empty() {
            self.learned.lock().insert(node_id, address.to_owned());
        }
    }
}

/// Accepts connections from other nodes and dispatches them by purpose.
pub struct Acceptor {
    peers: Peers,
    requests: mpsc::Sender<Incoming>,
    data: mpsc::Sender<Accepted>,
    /// The latest hello in which another cluster addressed this node as one of its members.
    foreign: watch::Sender<Option<Hello>>,
}

impl Acceptor {
    /// Creates an acceptor, with receivers for control requests, data connections and hellos from other clusters.
    pub fn new(peers: Peers) -> (Self, mpsc::Receiver<Incoming>, PeerListener, watch::Receiver<Option<Hello>>) {
        let (requests, incoming) = mpsc::channel(DATA_BACKLOG);
        let (data, accepted) = mpsc::channel(DATA_BACKLOG);
        let (foreign, foreign_hellos) = watch::channel(None);
        (Acceptor { peers, requests, data, foreign }, incoming, PeerListener { accepted }, foreign_hellos)
    }

    /// Accepts connections until the runtime shuts down.
    pub async fn run(self, listener: TcpListener) {
        let (this, slots) = (Arc::new(self), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
        loop {
            let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
            match listener.accept().await {
                Ok((stream, _)) => {
                    let this = Arc::clone(&this);
                    tokio::spawn(async move {
                        if let Err(error) = this.handle_connection(stream).await {
                            tracing::debug!(%error, "failed to complete the handshake with a peer");
                        }
                        drop(slot);
                    });
                }
                Err(error) => {
                    // Most likely the process is out of file descriptors. Wait for some to be closed.
                    tracing::warn!(%error, "failed to accept a peer connection");
                    tokio::time::sleep(CONNECT_TIMEOUT).await;
                }
            }
        }
    }

    async fn handle_connection(&self, mut stream: TcpStream) -> std::io::Result<()> {
        let hello = handshake::receive(&mut stream, &self.peers.backoff).await?;
        let local = &self.peers.local;
        let (membership, levels) = (local.membership(), PeerLevels::of(&local.level));
        let verdict = match verdict(&hello, local.node_id, membership.cluster_id) {
            // A joining node has no generation yet.
            Verdict::Welcome
                if hello.purpose != Purpose::Join
                    && hello.membership.generation < self.peers.generation(hello.from) =>
            {
                Verdict::Replaced
            }
            Verdict::OtherCluster if self.peers.former_clusters().contains(&hello.membership.cluster_id) => {
                Verdict::Replaced
            }
            Verdict::Welcome if !levels.is_compatible_with(hello.levels) => Verdict::Incompatible,
            verdict => verdict,
        };
        let answer =
            HelloReply { verdict, membership, node_id: local.node_id, incarnation_id: local.incarnation_id, levels };
        handshake::answer(&mut stream, &answer).await?;
        if verdict == Verdict::Incompatible {
            self.peers.problems.incompatible(hello.from, &hello.address, levels, hello.levels);
            // Only a member knows the cluster's level. A failed check stops this node.
            if hello.purpose != Purpose::Join {
                let _ = local.level.check_reached(hello.levels.applied);
            }
        }
        if verdict == Verdict::OtherCluster && hello.membership.cluster_id != 0 && hello.to == local.node_id {
            let earlier = self.foreign.send_replace(Some(hello.clone()));
            if earlier.is_none() && membership.cluster_id != 0 {
                tracing::error!(member = %hello.address, "another cluster lists this node; there may be two clusters");
            }
        }
        if verdict != Verdict::Welcome {
            return Ok(());
        }
        if hello.purpose != Purpose::Join {
            self.peers.learn(hello.from, &hello.address);
        }
        match hello.purpose {
            Purpose::Control | Purpose::Join => control::serve(stream, hello, self.requests.clone()).await,
            Purpose::Data => {
                let (node_id, incarnation_id, generation) =
                    (hello.from, hello.incarnation_id, hello.membership.generation);
                let level_max = hello.levels.supported.max;
                let accepted =
                    Accepted { node_id, incarnation_id, generation, level_max, stream: net::detach(stream)? };
                // If the listener is gone, dropping the connection closes it.
                let _ = self.data.send(accepted).await;
            }
        }
        Ok(())
    }
}

fn verdict(hello: &Hello, node_id: NodeId, cluster_id: u128) -> Verdict {
    let theirs = hello.membership.cluster_id;
    let joins = hello.purpose == Purpose::Join && theirs == 0 && cluster_id != 0;
    if !joins && (theirs != cluster_id || cluster_id == 0) {
        Verdict::OtherCluster
    } else if hello.to != NodeId::NONE && hello.to != node_id {
        Verdict::OtherNode
    } else {
        Verdict::Welcome
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
