//! Accepts connections on the peer port, and hands them on once their handshake is complete.
//!
//! ```text
//! accept ─▶ login slot: TLS, hello ─┬─▶ control connection, on the Raft thread
//!                                   ├─▶ data connection, to the `PeerListener`
//!                                   └─▶ one join request, still within the slot
//! ```
//! **Invariant:** no hello stops this node. In open mode anyone can send one, so a hello that would be fatal only makes
//! the node open a connection of its own to check. Only the answer of an authenticated node, or from an address that
//! the operator has configured or the metadata lists, can stop it. The exception is a confirmed [`Claim`] in open mode,
//! where any client of this port can join the cluster anyway.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use walrus_common::platform::fd_limit;
use walrus_common::platform::local_users::{LocalUsers, Refusal};
use walrus_common::platform::net::{TcpListener, TcpStream};
use walrus_common::types::NodeId;
use walrus_security::login_slots::{LoginSlot, LoginSlots, SLOTS};
use walrus_security::tls::DetachedStream;

use crate::compatibility::PeerLevels;
use crate::connection_limits::{Share, Shares};
use crate::control::{self, Incoming};
use crate::handshake::{self, Hello, HelloReply, Membership, Purpose, Verdict};
use crate::problems::Problems;
use crate::served::Served;
use crate::{CONNECT_TIMEOUT, DataConnection, Peers, TLS_REMEDY};

/// Capacity of the queues of accepted data connections and of incoming control requests.
const BACKLOG: usize = 64;
/// Maximum number of concurrent connections that check a hello.
const CHECKS_MAX: usize = 4;
/// Bounds of the limit on control connections. A cluster needs one per node.
const CONTROL_MIN: usize = 32;
const CONTROL_MAX: usize = 256;
/// Lowest limit on data connections. Under a low open file limit, the minimums draw on the node's own reserve.
const DATA_MIN: usize = 128;

/// Another cluster's statement that this node is one of its members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The address of a member of that cluster.
    pub member: String,
    /// The node that has called.
    pub caller: NodeId,
    /// True if the member has a node certificate, or its address is configured. Otherwise it may be a stranger.
    pub is_trusted: bool,
}

/// The sender of a hello.
#[derive(Clone, Copy)]
struct Caller {
    from: SocketAddr,
    /// True if it has presented a node certificate.
    is_node: bool,
}

/// Yields the data connections that other nodes open.
pub struct PeerListener {
    accepted: mpsc::Receiver<(Hello, DetachedStream, Share)>,
}

impl PeerListener {
    /// Makes the handshake of every further data connection fail. [`PeerListener::accept`] still yields those whose
    /// handshake has succeeded.
    pub fn close(&mut self) {
        self.accepted.close();
    }

    /// Returns the next connection, registered with the caller's runtime, or `None` once the node stops.
    pub async fn accept(&mut self) -> Option<DataConnection> {
        loop {
            let (Hello { from: node_id, incarnation_id, membership, levels, .. }, stream, share) =
                self.accepted.recv().await?;
            let generation = membership.generation;
            let level_max = levels.supported.max;
            match stream.attach() {
                Ok(stream) => {
                    let connection =
                        DataConnection { node_id, incarnation_id, generation, level_max, stream, _share: Some(share) };
                    return Some(connection);
                }
                Err(error) => tracing::warn!(%node_id, %error, "failed to register a peer connection with the runtime"),
            }
        }
    }
}

/// Accepts connections from other nodes and dispatches them by purpose.
pub struct Acceptor {
    peers: Peers,
    /// The runtime that serves control connections.
    control_runtime: Handle,
    /// The addresses of other nodes that the operator has given.
    configured: Vec<String>,
    users: LocalUsers,
    served: Served,
    shares: Shares,
    slots: LoginSlots,
    /// The slots and the pace of the hosts of nodes, which strangers cannot use however many addresses they have.
    node_slots: LoginSlots,
    requests: mpsc::Sender<Incoming>,
    data: mpsc::Sender<(Hello, DetachedStream, Share)>,
    /// The latest confirmed claim. An untrusted one never replaces a trusted one.
    claims: watch::Sender<Option<Claim>>,
    checks: Semaphore,
    /// Separate from those of outgoing connections, which strangers therefore cannot crowd out of the log.
    problems: Problems,
}

impl Acceptor {
    /// Creates an acceptor, with receivers for control requests, data connections and the claims of other clusters.
    /// Control connections will be served on the current runtime. `configured` are the addresses in `--seeds` and
    /// `--join`.
    pub fn new(
        peers: Peers,
        configured: Vec<String>,
    ) -> (Self, mpsc::Receiver<Incoming>, PeerListener, watch::Receiver<Option<Claim>>) {
        let (requests, incoming) = mpsc::channel(BACKLOG);
        let (data, accepted) = mpsc::channel(BACKLOG);
        let (claims, claimed) = watch::channel(None);
        let descriptors = fd_limit::for_peers(fd_limit::limit());
        let control_max = (descriptors / 4).clamp(CONTROL_MIN, CONTROL_MAX);
        let slots = fd_limit::for_port_strangers(fd_limit::limit()).min(SLOTS);
        let for_nodes = if peers.local.tls.is_some() { slots / 2 } else { 0 };
        let acceptor = Acceptor {
            peers,
            control_runtime: Handle::current(),
            configured,
            users: LocalUsers::default(),
            served: Served::new(control_max),
            shares: Shares::new(descriptors.saturating_sub(control_max).max(DATA_MIN)),
            slots: LoginSlots::new(slots - for_nodes),
            node_slots: LoginSlots::new(for_nodes.max(CONTROL_MIN)),
            requests,
            data,
            claims,
            checks: Semaphore::new(CHECKS_MAX),
            problems: Problems::default(),
        };
        (acceptor, incoming, PeerListener { accepted }, claimed)
    }

    /// Serves only these users of the machine.
    #[must_use]
    pub fn with_users(self, users: LocalUsers) -> Self {
        Acceptor { users, ..self }
    }

    /// Accepts connections and performs their handshakes, until the future is dropped. Strangers can keep it busy, so
    /// it must not run on the Raft thread.
    pub async fn run(self, listener: TcpListener) {
        let this = Arc::new(self);
        let mut handshakes = JoinSet::new();
        loop {
            let (socket, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Most likely the process is out of file descriptors. Wait for some to be closed.
                    tracing::warn!(%error, "failed to accept a peer connection");
                    tokio::time::sleep(CONNECT_TIMEOUT).await;
                    continue;
                }
            };

            let slots = if this.peers.transport.is_node_host(from.ip()) { &this.node_slots } else { &this.slots };
            let acquired = slots.acquire(from.ip()).await;
            let Ok(slot) = acquired.inspect_err(|lost| this.log_rejection(from, &lost.to_string())) else { continue };

            let this = Arc::clone(&this);
            while handshakes.try_join_next().is_some() {}
            handshakes.spawn(async move {
                match slot.run(this.handle_connection(socket, from, &slot)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => this.log_failure(from, &error),
                    Err(lost) => this.log_rejection(from, &lost.to_string()),
                }
            });
        }
    }

    fn log_failure(&self, from: SocketAddr, error: &io::Error) {
        match error.kind() {
            io::ErrorKind::InvalidData => self.log_rejection(from, &format!("{error}. {TLS_REMEDY}")),
            io::ErrorKind::InvalidInput => self.log_rejection(from, &error.to_string()),
            // Health checks and `Peers::is_gone` connect and close.
            _ => tracing::debug!(%from, %error, "failed to complete the handshake with a peer"),
        }
    }

    fn log_rejection(&self, from: SocketAddr, reason: &str) {
        if self.problems.is_new(&from.ip().to_string(), reason) {
            tracing::warn!(%from, reason, "rejected a connection to the peer port");
        }
    }

    async fn handle_connection(&self, socket: TcpStream, from: SocketAddr, slot: &LoginSlot) -> io::Result<()> {
        self.users.check(&socket).await.map_err(|refusal| match refusal {
            Refusal::Closed => io::Error::other(refusal),
            _ => io::Error::new(io::ErrorKind::InvalidInput, refusal),
        })?;
        let mut stream = self.peers.transport.accept(socket, slot).await?;
        let hello = handshake::receive(&mut stream).await?;
        let reply = self.reply_to(&hello);
        let is_data = hello.purpose == Purpose::Data && reply.verdict == Verdict::Welcome;

        // Refused before the reply, so that the other node knows that no request has been sent.
        let too_many = || {
            let text = "its host has too many data connections; if it is a node, raise this node's open file limit";
            io::Error::new(io::ErrorKind::InvalidInput, text)
        };
        let share = is_data.then(|| self.shares.take(from.ip()).ok_or_else(too_many)).transpose()?;
        // A stopping node has closed the listener, and also refuses the connection before the reply.
        let permit = if is_data { Some(self.data.reserve().await.map_err(io::Error::other)?) } else { None };
        handshake::answer(&mut stream, &reply).await?;

        if reply.verdict != Verdict::Welcome {
            let caller = Caller { from, is_node: stream.is_tls() };
            drop(stream);
            self.check_refused(hello, &reply, caller).await;
            return Ok(());
        }
        if hello.purpose == Purpose::Join {
            return control::serve_once(stream, hello, &self.requests).await;
        }

        self.peers.learn(hello.from, &hello.address);
        if hello.to == reply.node_id {
            self.peers.record_call();
        }
        let stream = stream.detach()?;
        if let Some((permit, share)) = permit.zip(share) {
            permit.send((hello, stream, share));
            return Ok(());
        }

        let requests = self.requests.clone();
        let entry = self.served.insert();
        self.control_runtime.spawn(async move {
            match stream.attach() {
                Ok(stream) => control::serve(stream, hello, requests, entry).await,
                Err(error) => tracing::warn!(%from, %error, "failed to register a peer connection with the runtime"),
            }
        });
        Ok(())
    }

    fn reply_to(&self, hello: &Hello) -> HelloReply {
        let local = &self.peers.local;
        let own = local.membership();
        let levels = PeerLevels::of(&local.level);
        let verdict = match verdict(hello, local.node_id, own.cluster_id) {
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

        let is_entitled = hello.membership.cluster_id == own.cluster_id;
        let cluster_id = if is_entitled { own.cluster_id } else { handshake::fingerprint(own.cluster_id) };
        let membership = Membership { cluster_id, ..own };
        HelloReply { verdict, membership, node_id: local.node_id, incarnation_id: local.incarnation_id, levels }
    }

    /// Finds out whether a refused hello means that this node is the one at fault.
    async fn check_refused(&self, hello: Hello, reply: &HelloReply, caller: Caller) {
        if reply.verdict == Verdict::Incompatible {
            self.problems.incompatible(hello.from, &hello.address, reply.levels, hello.levels);
        }
        // A real node repeats its hello, so it will get its turn.
        let Ok(_permit) = self.checks.try_acquire() else { return };
        match reply.verdict {
            Verdict::Incompatible if hello.levels.applied > reply.levels.supported.max => {
                // This stops the node if the member confirms the level at its registered address.
                let _ = self.peers.connect(hello.from, Purpose::Control).await;
            }
            Verdict::OtherCluster if hello.membership.cluster_id != 0 && hello.to == reply.node_id => {
                self.check_claim(&hello, reply.membership.cluster_id != 0, caller).await;
            }
            _ => {}
        }
    }

    /// Reports that another cluster lists this node, if the sender of `hello` confirms it.
    async fn check_claim(&self, hello: &Hello, has_cluster: bool, Caller { from, is_node }: Caller) {
        if !self.peers.confirms(&hello.address, hello).await {
            let reason = "it names another cluster, but no node of that cluster answers at its address";
            return self.log_rejection(from, reason);
        }

        let mut claim = Claim { member: hello.address.clone(), caller: hello.from, is_trusted: is_node };
        // An empty node has nothing to stop, and little time before it founds a cluster.
        if has_cluster && !claim.is_trusted {
            for address in &self.configured {
                if self.peers.confirms(address, hello).await {
                    claim = Claim { member: address.clone(), caller: hello.from, is_trusted: true };
                    break;
                }
            }
        }

        if has_cluster && self.problems.is_new(&from.ip().to_string(), "claim") {
            tracing::error!(
                member = %claim.member, %from,
                "another cluster lists this node, so there may be two clusters. If that cluster is yours, stop this \
                 node and mount its volume; if the disk is lost, move the data directory aside and start with --join. \
                 Otherwise block the sender from the peer port"
            );
        }

        self.claims.send_if_modified(|latest| {
            let replaces = claim.is_trusted || !latest.as_ref().is_some_and(|latest| latest.is_trusted);
            if replaces {
                *latest = Some(claim);
            }
            replaces
        });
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
