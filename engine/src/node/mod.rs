//! One node: puts the parts together, starts them in order, and stops them in the reverse order.
//!
//! ```text
//! start   store (lock, files) → metadata → topics in step with it → listen → serve
//! stop    leadership handed over → no new requests → owed replies sent → cursors committed → other nodes → metadata → store flushed
//! ```

#[cfg(feature = "sim")]
pub mod probe;
#[cfg(all(test, not(feature = "sim")))]
pub(crate) mod test_nodes;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use walrus_common::platform::net::{DetachedListener, TcpListener};
use walrus_common::platform::{Platform, exec, fd_limit, net};
use walrus_metadata::{ELECTION_MS, Metadata, MetadataError, Setup};
use walrus_peer::PeerListener;
use walrus_store::{Store, StoreError};

use crate::broker::{Broker, status};
use crate::config::{Config, ConfigError, host_port};
use crate::groups::cursors::checkpoint::{Committer, commit_moved};
use crate::groups::cursors::expiry;
use crate::log::Log;
use crate::log::lifecycle::{
    disk_full, producer_replay, readiness, reconciler, removal, repair, retention, rollover, watchdog,
};
use crate::server::peers;
use crate::{admin, broker, server};

/// Longest wait, at a stop, for other nodes to take over what this one leads.
const LEAVE_TIME: Duration = Duration::from_secs(5);

/// A node that fails sooner than this after its start would fail again.
const WORKED: Duration = Duration::from_secs(10);

/// How long tasks of a node that has ended may still hold its data directory.
const LET_GO: Duration = Duration::from_secs(10);

/// Why a node does not start, or ends.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// A setting cannot work.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The metadata cannot be used.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// A port cannot be used.
    #[error("cannot listen on {address}: {error}; choose another {flags}")]
    Listen {
        /// The flags that choose it.
        flags: &'static str,
        /// `host:port` as it was asked for.
        address: String,
        /// What the system said.
        error: std::io::Error,
    },
    /// The start was broken off.
    #[error("the start was given up")]
    Aborted,
}

/// A running node. Stop it with [`Node::stop`]; a node that is merely dropped stops like a
/// process that is killed, and loses nothing that it acknowledged.
pub struct Node {
    broker: Arc<Broker>,
    address: SocketAddr,
    admin_address: Option<SocketAddr>,
    peer_address: String,
    /// Tasks that serve clients.
    tasks: Vec<JoinHandle<()>>,
    /// Tasks that other nodes, and the tasks above, depend on, and the admin port.
    internal: Vec<JoinHandle<()>>,
}

/// How long a member of a cluster waits before it serves without a lease.
const READY_PATIENCE: Duration = Duration::from_secs(2);
/// Before what earlier runs have left is removed again, if that failed.
const CLEAN_AGAIN: Duration = Duration::from_secs(1);

impl Node {
    /// Recovers the data directory and begins to serve.
    pub async fn start(config: Config) -> Result<Node, NodeError> {
        Self::start_on(config, Platform::default()).await
    }

    /// As [`Node::start`], on a machine with other parts.
    pub async fn start_on(config: Config, machine: Platform) -> Result<Node, NodeError> {
        config.validate()?;
        let address = host_port(&config.client_host, config.client_port);
        // Before the recovery, which may take long: a taken port is found at once. Clients that
        // come early wait in the backlog.
        let flags = "--client-host or --client-port";
        let cannot = |error| NodeError::Listen { flags, address: address.clone(), error };
        let listener = net::bind(&address).await.map_err(cannot)?;
        let local = listener.local_addr().map_err(cannot)?;
        let admin = open_admin_port(&config).await?;
        let peer_listener = bind_peers(&config).await?;
        let starting = async {
            match &admin {
                Some((listener, _)) => admin::starting(listener).await,
                None => std::future::pending().await,
            }
        };
        let (broker, data_connections) = tokio::select! {
            opened = open(config, machine, local, peer_listener) => opened?,
            never = starting => match never {},
        };
        let broker = Arc::new(broker);
        say_limits(&broker);
        say_address(&broker.log.config.client_address(local), &broker.log.metadata.peer_address());
        let mut internal = vec![
            tokio::spawn(reconciler::run(Arc::clone(&broker.log))),
            tokio::spawn(watchdog::run(Arc::clone(&broker.log))),
            tokio::spawn(disk_full::run(Arc::clone(&broker.log))),
            tokio::spawn(repair::run(Arc::clone(&broker.log))),
            tokio::spawn(readiness::run(Arc::clone(&broker.log))),
            tokio::spawn(peers::run(data_connections, Arc::clone(&broker))),
        ];
        let mut admin_address = None;
        if let Some((listener, address)) = admin {
            internal.push(tokio::spawn(admin::run(listener, Arc::clone(&broker))));
            admin_address = Some(address);
            tracing::info!("status page: http://{address}/");
        }
        // A node alone is ready in a moment, and nobody else could serve meanwhile. A member of a
        // cluster may have to wait for others: until then it says so, and serves what it can.
        let settled = tokio::spawn(settle(Arc::clone(&broker), local));
        let alone = broker.log.metadata.view(|state| match state.nodes.len() {
            // A node that has just been let in knows of nobody yet, itself included.
            0 => broker.log.config.join.is_empty(),
            nodes => nodes == 1,
        });
        let patience = if alone { Duration::MAX } else { READY_PATIENCE };
        if let Ok(settled) = tokio::time::timeout(patience, settled).await {
            settled.unwrap_or(Err(NodeError::Aborted))?;
        } else {
            let reason = status::not_ready(&broker).unwrap_or("topics are being opened");
            tracing::warn!(reason, "not ready yet");
        }
        let tasks = vec![
            tokio::spawn(server::run(listener, Arc::clone(&broker))),
            tokio::spawn(Committer::run(Arc::clone(&broker.groups))),
            tokio::spawn(retention::run(Arc::clone(&broker.log))),
            tokio::spawn(expiry::run(Arc::clone(&broker.log))),
            tokio::spawn(Arc::clone(&broker.consumers).run()),
            tokio::spawn(producer_replay::run(Arc::clone(&broker.log))),
        ];
        let peer_address = broker.log.metadata.peer_address();
        Ok(Node { broker, address: local, admin_address, peer_address, tasks, internal })
    }

    /// Where clients connect; useful with port 0.
    pub fn client_address(&self) -> SocketAddr {
        self.address
    }

    /// Where the admin port is, if there is one.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin_address
    }

    /// Where other nodes connect; useful with port 0.
    pub fn peer_address(&self) -> &str {
        &self.peer_address
    }

    /// What its parts share.
    #[cfg(test)]
    pub(crate) fn broker(&self) -> &Arc<Broker> {
        &self.broker
    }

    /// A look into it.
    #[cfg(feature = "sim")]
    pub fn probe(&self) -> probe::Probe {
        probe::Probe::new(&self.broker)
    }

    /// Returns when the node cannot go on, and must be stopped: its cluster has found that its disk was lost, or
    /// ([`MetadataError::Raft`]) Raft has given up, which another start mends.
    pub async fn failed(&self) -> MetadataError {
        tokio::select! {
            error = self.broker.log.metadata.claimed() => error,
            error = self.broker.log.metadata.raft_stopped() => error,
        }
    }

    /// Hands over what this node leads, while it still serves: its clients' requests are passed on.
    async fn leave(&self) {
        if self.broker.log.metadata.view(|state| state.nodes.len() <= 1) {
            return;
        }
        self.broker.log.shutdown.stop_leading();
        let left = async {
            loop {
                let led: Vec<_> =
                    self.broker.log.partitions.all().into_iter().filter(|topic| topic.is_led_here()).collect();
                if led.is_empty() {
                    return;
                }
                rollover::hand_over(&self.broker.log, led).await;
                self.broker.log.in_step().await;
            }
        };
        // Without a lease there is no other node that could take over.
        let cut_off = async {
            while self.broker.log.lease.is_valid() {
                tokio::time::sleep(broker::TRY_AGAIN).await;
            }
        };
        let in_time = async {
            tokio::select! {
                () = left => true,
                () = cut_off => false,
            }
        };
        if !tokio::time::timeout(LEAVE_TIME, in_time).await.unwrap_or(false) {
            tracing::warn!("some topics could not be handed over; the others will recover them");
        }
    }

    /// Stops: what was acknowledged is flushed, and reader positions are committed.
    pub async fn stop(self) {
        self.leave().await;
        self.broker.log.metadata.resign().await;
        self.broker.log.shutdown.stop();
        for task in self.tasks {
            // A task that panicked has said so; the others still want to be stopped.
            let _ = task.await;
        }
        commit_moved(&self.broker.groups).await;
        self.broker.log.shutdown.stop_all();
        for task in self.internal {
            let _ = task.await;
        }
        let broker = self.broker;
        let closed = exec::spawn_blocking(move || {
            broker.log.metadata.shutdown();
            broker.log.store.shutdown();
        });
        let _ = closed.await;
    }
}

/// How many clients there is room for; a warning if that is less than was asked for.
fn say_limits(broker: &Broker) {
    let (descriptors, connections_max) = (fd_limit::limit(), broker.connections_max);
    if connections_max < broker.log.config.max_connections {
        tracing::warn!(
            descriptors,
            connections_max,
            "fewer clients than --max-connections can connect; raise the limit of open files (ulimit -Hn, LimitNOFILE=)"
        );
    } else {
        tracing::info!(descriptors, connections_max, "limits");
    }
}

/// Clients of Kafka go where the nodes are said to be.
fn say_address(address: &str, peer_address: &str) {
    let is_local = |address: &str| {
        address.starts_with("localhost:") || address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
    };
    if is_local(address) && !is_local(peer_address) {
        tracing::warn!(
            address,
            "Kafka's clients on other machines will look for this node on their own; \
             --client-host 0.0.0.0 (or an address of this machine) lets them in"
        );
    }
}

async fn open_admin_port(config: &Config) -> Result<Option<(TcpListener, SocketAddr)>, NodeError> {
    let Some(port) = config.admin_port else { return Ok(None) };
    let flags = "--admin-host or --admin-port";
    let address = host_port(&config.admin_host, port);
    let listening = admin::listen(&address).await;
    listening.map(Some).map_err(|error| NodeError::Listen { flags, address, error })
}

/// The port for other nodes. A node that is told of no cluster does without if it is taken.
async fn bind_peers(config: &Config) -> Result<Option<DetachedListener>, NodeError> {
    let address = host_port(&config.raft_host, config.raft_port);
    match net::bind_detached(&address).await {
        Ok(listener) => Ok(Some(listener)),
        Err(error) if config.join.is_empty() => {
            tracing::warn!(port = config.raft_port, %error, "no other node can join this one: the port for nodes cannot be used");
            Ok(None)
        }
        Err(error) => Err(NodeError::Listen { address, flags: "--raft-host or --raft-port", error }),
    }
}

async fn open(
    config: Config,
    machine: Platform,
    client_address: SocketAddr,
    peer_listener: Option<DetachedListener>,
) -> Result<(Broker, PeerListener), NodeError> {
    let store_config = config.store_config();
    let store = exec::spawn_blocking(move || Store::begin(store_config, machine.disk)).await;
    let store = store.map_err(|_| NodeError::Aborted)??;
    let port = peer_listener.as_ref().and_then(|listener| listener.local_addr().ok());
    let setup = Setup {
        dir: config.data_dir.join("metadata"),
        clock: machine.clock,
        health: Arc::clone(store.health()),
        node_id: config.node_id,
        disk_id: format!("{:032x}", store.disk_id()),
        peer_address: config.peer_address(port.map_or(config.raft_port, |address| address.port())),
        listener: peer_listener,
        client_address: config.client_address(client_address),
        join: config.join.clone(),
        address_is_known: config.raft_port != 0,
        mark: store.mark(),
        member: store.member(),
        election_ms: ELECTION_MS,
    };
    let (metadata, data_connections) = Metadata::open(setup).await?;
    let (begun, member) = (store.clone(), metadata.member());
    exec::spawn_blocking(move || begun.begun(Some(member))).await.map_err(|_| NodeError::Aborted)?;
    Ok((Broker::new(Log::new(config, store, metadata)), data_connections))
}

/// Gets ready, unless the node is stopped before.
async fn settle(broker: Arc<Broker>, local: SocketAddr) -> Result<(), NodeError> {
    let settled = tokio::select! {
        settled = get_ready(&broker) => settled,
        () = broker.log.shutdown.stopped() => return Err(NodeError::Aborted),
    };
    match &settled {
        Ok(()) => {
            let (backend, topics) = (broker.log.store.backend(), broker.log.partitions.all().len());
            tracing::info!(address = %local, backend, topics, "ready");
        }
        Err(error) => tracing::error!(%error, "the node does not get ready"),
    }
    settled
}

/// Waits until the cluster knows this run, and until the topics are in step with the metadata. A
/// node alone also waits until what an earlier run left open is recovered.
async fn get_ready(broker: &Arc<Broker>) -> Result<(), NodeError> {
    let caught_up = broker.log.metadata.ready().await;
    broker.log.in_step().await;
    let alone = broker.log.metadata.view(|state| state.nodes.len() <= 1);
    if alone {
        for topic in broker.log.partitions.all() {
            topic.wait_writable().await;
        }
    }
    broker.settled.store(true, Ordering::Relaxed);
    loop {
        let cleaner = Arc::clone(broker);
        let cleaned = exec::spawn_blocking(move || removal::remove_leftovers(&cleaner.log, caught_up)).await;
        match cleaned.map_err(|_| NodeError::Aborted)? {
            Ok(()) => break,
            // Nobody else could serve meanwhile: its operator is to know.
            Err(error) if alone => return Err(error.into()),
            // Repairs wait for it, too.
            Err(error) => tracing::warn!(%error, "what earlier runs have left could not be removed yet"),
        }
        tokio::time::sleep(CLEAN_AGAIN).await;
    }
    broker.log.cleaned.store(true, Ordering::Release);
    Ok(())
}

/// Runs a node until SIGTERM or SIGINT (Ctrl-C). A node that cannot go on after it has worked for a while is
/// started anew.
pub async fn run(config: Config) -> Result<(), NodeError> {
    use tokio::signal::unix::{SignalKind, signal};
    fd_limit::raise_limit();
    let handlers = signal(SignalKind::terminate()).and_then(|term| Ok((term, signal(SignalKind::interrupt())?)));
    let (mut term, mut interrupt) = handlers.map_err(|_| NodeError::Aborted)?;
    let mut ended = None;
    loop {
        let node = tokio::select! {
            node = start_again(&config, ended) => node?,
            // Nothing was served yet, so there is nothing to bring to an end.
            _ = term.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        };
        let began = Instant::now();
        let failure = tokio::select! {
            _ = term.recv() => None,
            _ = interrupt.recv() => None,
            error = node.failed() => Some(error),
        };
        tracing::info!("stopping");
        node.stop().await;
        tracing::info!("stopped");
        match failure {
            None => return Ok(()),
            Some(error @ MetadataError::Raft(_)) if began.elapsed() >= WORKED => {
                tracing::error!(%error, "the node starts anew");
                ended = Some(Instant::now());
            }
            Some(error) => return Err(error.into()),
        }
    }
}

/// Starts a node: the first of this process or, after one has `ended`, the next.
async fn start_again(config: &Config, ended: Option<Instant>) -> Result<Node, NodeError> {
    loop {
        match Node::start(config.clone()).await {
            Err(NodeError::Store(StoreError::InUse { .. })) if ended.is_some_and(|at| at.elapsed() < LET_GO) => {}
            started => return started,
        }
        tokio::time::sleep(broker::TRY_AGAIN).await;
    }
}
