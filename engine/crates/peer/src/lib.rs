//! The transport between nodes. Each node has one listener, and every connection begins with a [`handshake`].
//!
//! A connection has one purpose. Control connections carry Raft messages, leases and proposals for the metadata layer.
//! Data connections carry records for the log layer. The handshake identifies the cluster, node and incarnation, so a
//! connection from another cluster is rejected before anything else is read.
//!
//! In secure mode, mutual TLS precedes the handshake. In open mode nothing proves that the other side is a node.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

mod acceptor;
pub mod backoff;
mod compatibility;
mod connection_limits;
pub mod control;
pub mod frame;
pub mod handshake;
pub mod load;
pub mod pipeline;
mod problems;
pub mod rpc;
mod served;
pub mod service;
mod transport;

use parking_lot::Mutex;
use walrus_common::level::{Level, LevelTracker};
use walrus_common::platform::net;
use walrus_common::types::NodeId;
use walrus_security::Stream;
use walrus_security::tls::Tls;

pub use self::acceptor::{Acceptor, Claim, PeerListener};
use self::backoff::Backoff;
use self::compatibility::PeerLevels;
use self::connection_limits::Share;
use self::handshake::{Hello, HelloReply, Membership, Purpose, Verdict};
use self::problems::Problems;
use self::transport::Transport;

/// Timeout for establishing a TCP connection to one address. It does not cover the lookup of a name.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the reply to a hello.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the TLS handshake and the reply to a hello. The handshake may have to wait for its turn.
const HANDSHAKE_TIMEOUT_TLS: Duration = Duration::from_secs(5);
/// The message that a node logs when its node id has been taken over by another data directory.
pub const REPLACED: &str = "another data directory has replaced this one in the cluster. If that one ran at the same \
    address, this node rejoins by itself. Otherwise stop it, move this directory's `metadata` aside and start again \
    with --join; or choose another --node-id and --data-dir";
/// Maximum number of addresses learned from handshakes.
const LEARNED_MAX: usize = 1024;
/// Follows the cause of a TLS failure between nodes.
const TLS_REMEDY: &str = "Start all nodes with --security-dir and with node certificates from one CA, or none of them";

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
    /// One side rejected the other's certificate, or only one side uses TLS.
    #[error("TLS with node {node_id} at {address} failed: {reason}")]
    Tls { node_id: NodeId, address: String, reason: String },
    /// The handshake showed a wrong cluster, a wrong node, a replaced data directory or incompatible levels.
    #[error("handshake with node {node_id} at {address} failed: {reason}")]
    Rejected { node_id: NodeId, address: String, reason: &'static str },
}

impl PeerError {
    /// Returns the cause, without the node and its address.
    pub fn reason(&self) -> &str {
        match self {
            PeerError::UnknownNode(_) => "its address is unknown",
            PeerError::Unreachable { reason, .. } | PeerError::Tls { reason, .. } => reason,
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
    /// Every write must be flushed; [`Stream::send`] does that.
    pub stream: Stream,
    /// `None` if this node opened the connection.
    _share: Option<Share>,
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
    /// `None` in open mode.
    pub tls: Option<Tls>,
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

/// A member's report that another data directory has taken this node's id.
struct Replacement {
    /// The address of that member.
    member: String,
    /// The cluster has called this process under that id since then. The other directory was therefore used at this
    /// address, and no process runs on it.
    is_called: bool,
}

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
    /// The same report, from an address that is configured or registered.
    replacement: watch::Sender<Option<Replacement>>,
    backoff: Arc<Backoff>,
    /// The address of a node that has reported this node's cluster as one of its former clusters.
    superseded_by: watch::Sender<Option<String>>,
    problems: Arc<Problems>,
    /// See [`Peers::suspect`].
    suspects: Arc<Mutex<BTreeSet<NodeId>>>,
    /// See [`Peers::record_lost_connection`].
    lost_connections: Arc<Mutex<HashMap<NodeId, u64>>>,
    /// When each link was last [busy](load).
    busy_at: Arc<Mutex<HashMap<NodeId, Instant>>>,
    transport: Arc<Transport>,
}

impl Peers {
    pub fn new(local: Arc<Local>, lookup: Arc<NodeLookup>, backoff: Backoff) -> Self {
        Peers {
            transport: Arc::new(Transport::new(local.tls.clone())),
            local,
            lookup,
            learned: Arc::default(),
            replaced: Arc::default(),
            replacement: watch::Sender::new(None),
            backoff: Arc::new(backoff),
            problems: Arc::default(),
            suspects: Arc::default(),
            lost_connections: Arc::default(),
            busy_at: Arc::default(),
            superseded_by: watch::Sender::new(None),
        }
    }

    /// Chooses whether a node in secure mode also talks to nodes in open mode. Existing connections are not affected.
    pub fn set_half_open(&self, is_half_open: bool) {
        self.transport.set_half_open(is_half_open);
    }

    /// Returns the ids of the clusters that this node's cluster has replaced.
    pub fn former_clusters(&self) -> &[u128] {
        self.local.former_clusters.get().map_or_default(Vec::as_slice)
    }

    /// Waits until a node reports that a new cluster has replaced this node's cluster, and returns its address.
    pub async fn superseded(&self) -> String {
        let mut reports = self.superseded_by.subscribe();
        // The wait cannot fail, because `self` holds a sender.
        reports.wait_for(Option::is_some).await.ok().and_then(|address| address.clone()).unwrap_or_default()
    }

    /// Waits until the cluster turns out to expect another data directory at this node's address, and returns the
    /// address of a member. A node that has been replaced by one elsewhere waits forever: if it rejoined, the two would
    /// take the id from each other at every restart.
    pub async fn displaced(&self) -> String {
        let mut reports = self.replacement.subscribe();
        // The wait cannot fail, because `self` holds a sender.
        let report = reports.wait_for(|report| report.as_ref().is_some_and(|it| it.is_called)).await;
        report.ok().and_then(|report| Some(report.as_ref()?.member.clone())).unwrap_or_default()
    }

    /// Records that a member has called this process by its node id.
    fn record_call(&self) {
        self.replacement.send_if_modified(|report| report.as_mut().map(|it| it.is_called = true).is_some());
    }

    /// Returns the factor for every timeout that waits for another node.
    pub fn backoff(&self) -> &Arc<Backoff> {
        &self.backoff
    }

    /// Records that a connection to a node has failed or is slow. That only causes a probe of the link, so a false alarm
    /// is cheap.
    pub fn suspect(&self, node_id: NodeId) {
        self.suspects.lock().insert(node_id);
    }

    /// Records that a connection to a node has failed or timed out, which ends all that are idle in a pool. A firewall
    /// that has forgotten one has forgotten them all, and each would otherwise cost a request its whole timeout.
    pub fn record_lost_connection(&self, node_id: NodeId) {
        *self.lost_connections.lock().entry(node_id).or_default() += 1;
        self.suspect(node_id);
    }

    /// Returns how many connections to a node have been lost.
    pub(crate) fn lost_connections(&self, node_id: NodeId) -> u64 {
        self.lost_connections.lock().get(&node_id).copied().unwrap_or(0)
    }

    /// Returns the nodes that have been suspected since the last call.
    pub fn take_suspects(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut *self.suspects.lock())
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
            let greeted = self.greet(&address, &self.hello(node_id, purpose)).await.and_then(|(stream, answer)| {
                // A learned address comes from a hello, so it may be a stranger's.
                if (self.lookup)(node_id).address.as_ref() == Some(&address) {
                    self.stop_if_obsolete(&address, &answer);
                }
                self.check_verdict(&address, node_id, &answer).map(|()| (stream, answer))
            });
            match greeted {
                Ok((stream, answer)) => {
                    let incarnation_id = answer.incarnation_id;
                    let generation = answer.membership.generation;
                    let level_max = answer.levels.supported.max;
                    return Ok(DataConnection { node_id, incarnation_id, generation, level_max, stream, _share: None });
                }
                Err(error) => last = error,
            }
        }

        self.suspect(node_id);
        Err(last)
    }

    /// Returns true if every known address of the node refuses connections, which means that its process is gone. A
    /// timeout does not count.
    pub async fn is_gone(&self, node_id: NodeId) -> bool {
        let addresses = self.addresses(node_id);
        for address in &addresses {
            let connected = net::connect(address, CONNECT_TIMEOUT).await;
            if !matches!(connected, Err(error) if error.kind() == io::ErrorKind::ConnectionRefused) {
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

    /// Connects to an address that the operator has configured or the metadata lists, and performs the handshake. A
    /// `node_id` of 0 accepts any node.
    pub async fn connect_to(
        &self,
        address: &str,
        node_id: NodeId,
        purpose: Purpose,
    ) -> Result<(Stream, HelloReply), PeerError> {
        let (stream, answer) = self.greet(address, &self.hello(node_id, purpose)).await?;
        self.stop_if_obsolete(address, &answer);
        self.check_verdict(address, node_id, &answer).map(|()| (stream, answer))
    }

    /// Stops this node if `answer` shows that its release does not suit the cluster, or that its cluster or its data
    /// directory was replaced.
    fn stop_if_obsolete(&self, address: &str, answer: &HelloReply) {
        match answer.verdict {
            Verdict::Incompatible => {
                // The node watches the tracker for a failed check.
                let _ = self.level().check_reached(answer.levels.applied);
            }
            Verdict::Replaced if answer.membership.cluster_id != self.local.membership().cluster_id => {
                self.superseded_by.send_replace(Some(address.to_owned()));
            }
            Verdict::Replaced => self.replacement.send_modify(|report| {
                report.get_or_insert_with(|| Replacement { member: address.to_owned(), is_called: false });
            }),
            _ => {}
        }
    }

    fn check_verdict(&self, address: &str, node_id: NodeId, answer: &HelloReply) -> Result<(), PeerError> {
        let rejected = |reason| PeerError::Rejected { node_id, address: address.to_owned(), reason };
        match answer.verdict {
            Verdict::Welcome if answer.membership.generation < self.generation(answer.node_id) => {
                Err(rejected("its data directory was replaced by another one"))
            }
            Verdict::Welcome => Ok(()),
            Verdict::Incompatible => {
                self.problems.incompatible(answer.node_id, address, PeerLevels::of(self.level()), answer.levels);
                Err(rejected("no feature level suits both nodes"))
            }
            // A node that the Raft leader has just admitted is called before it has received the cluster id.
            Verdict::OtherCluster if answer.membership.cluster_id == 0 => {
                Err(rejected("it has not joined a cluster yet"))
            }
            Verdict::OtherCluster => Err(rejected("it belongs to another cluster")),
            Verdict::OtherNode => Err(rejected("another node listens there")),
            Verdict::Replaced if answer.membership.cluster_id != self.local.membership().cluster_id => {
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

    /// Asks the node at `address` for its identity, whichever cluster it belongs to. Unless that is this node's
    /// cluster, only the [`handshake::fingerprint`] of the cluster id in the reply is meaningful.
    pub async fn probe(&self, address: &str) -> Result<HelloReply, PeerError> {
        // Address it as node 0. A hello with its own id would make it conclude that it is already a member.
        Ok(self.greet(address, &self.hello(NodeId::NONE, Purpose::Control)).await?.1)
    }

    /// Returns true if the node at `address` is a member of the cluster that `hello` names.
    async fn confirms(&self, address: &str, hello: &Hello) -> bool {
        // The question must change nothing over there, so it carries no address to learn and no level to stop for.
        let question = Hello {
            membership: hello.membership,
            address: String::new(),
            levels: PeerLevels { supported: self.level().supported(), applied: Level::EMPTY },
            ..self.hello(NodeId::NONE, Purpose::Control)
        };
        let Ok((_, answer)) = self.try_greet(address, &question).await else { return false };
        // The ids alone are not enough: a hello that names a fingerprint would get the same one back.
        answer.verdict != Verdict::OtherCluster && answer.membership.cluster_id == hello.membership.cluster_id
    }

    fn hello(&self, to: NodeId, purpose: Purpose) -> Hello {
        Hello {
            purpose,
            membership: self.local.membership(),
            from: self.local.node_id,
            incarnation_id: self.local.incarnation_id,
            to,
            address: self.local.address.clone(),
            levels: PeerLevels::of(self.level()),
        }
    }

    /// Like [`Peers::try_greet`], but logs a TLS failure, which persists until the operator acts.
    async fn greet(&self, address: &str, hello: &Hello) -> Result<(Stream, HelloReply), PeerError> {
        let greeted = self.try_greet(address, hello).await;
        if let Err(PeerError::Tls { reason, .. }) = &greeted
            && self.problems.is_new(address, reason)
        {
            tracing::warn!(address, reason, "failed to secure the connection to a node");
        }
        greeted
    }

    /// Connects and exchanges the handshake, without checking the verdict.
    async fn try_greet(&self, address: &str, hello: &Hello) -> Result<(Stream, HelloReply), PeerError> {
        let node_id = hello.to;
        let unreachable = |reason: String| PeerError::Unreachable { node_id, address: address.to_owned(), reason };
        let connected = net::connect(address, self.backoff.scale(CONNECT_TIMEOUT)).await;
        let socket = connected.map_err(|error| unreachable(error.to_string()))?;
        let greeted = async {
            let mut stream = self.transport.open(socket, address, self.backoff.scale(CONNECT_TIMEOUT)).await?;
            handshake::greet(&mut stream, hello).await.map(|answer| (stream, answer))
        };
        let timeout = if self.local.tls.is_some() { HANDSHAKE_TIMEOUT_TLS } else { HANDSHAKE_TIMEOUT };
        let greeted = tokio::time::timeout(self.backoff.scale(timeout), greeted).await;
        greeted.map_err(|_| unreachable("handshake timed out".into()))?.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => {
                PeerError::Tls { node_id, address: address.to_owned(), reason: format!("{error}. {TLS_REMEDY}") }
            }
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                unreachable("it closed the connection; it may be stopping, or its log gives the reason".into())
            }
            _ => unreachable(error.to_string()),
        })
    }

    /// Records the address that a node has advertised.
    pub fn learn(&self, node_id: NodeId, address: &str) {
        if address.is_empty() {
            return;
        }
        let mut learned = self.learned.lock();
        if learned.len() >= LEARNED_MAX {
            // Only made-up node ids fill the table. The metadata and later handshakes supply the real addresses.
            learned.clear();
        }
        learned.insert(node_id, address.to_owned());
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
