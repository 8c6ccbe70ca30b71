//! Replicates the cluster's metadata with Raft, and grants the leases that let nodes lead segments.
//!
//! This crate owns the Raft thread, the Raft log and snapshots, this node's identity and its lease. The commands and
//! the state that they change are defined in `walrus-metadata`.
//!
//! ```text
//!  any thread            the Raft thread (its own runtime and connections)
//!  ┌──────────┐ propose  ┌───────┐ forward  ┌────────────────────────────┐
//!  │ Metadata │─────────▶│ Raft  │─────────▶│ controller: place, batch   │
//!  │  view    │ catch_up │ node  │          └──────────────┬─────────────┘
//!  │  lease   │          │       │ openraft: log, votes ◀──┘ replicate, commit
//!  └────▲─────┘          └───┬───┘
//!       └────── state ◀──────┘ apply
//! ```
//! [`Metadata`] is the handle through which the rest of the broker reads the state and proposes changes. The controller
//! is the part that runs only on the Raft leader. A single node runs the same code as a Raft group of one.
//!
//! No record passes through this crate, so it is built with little optimisation. The few functions that the data path
//! calls for each request are `#[inline]`, which compiles them in the calling crate.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use openraft::async_runtime::WatchReceiver;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

mod access;
mod bootstrap;
mod config;
mod conflicts;
mod controller;
mod delays;
mod error;
mod exclusion;
mod files;
mod identity;
mod incarnations;
pub mod lease;
mod offline;
mod quorum;
mod raft;
mod rpc;
mod security;
mod seeds;
#[cfg(all(test, not(feature = "sim")))]
mod tests;

use parking_lot::Mutex;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::level::Level;
use walrus_common::types::{Member, NodeId};
use walrus_metadata::balance::Leases;
use walrus_metadata::events::Events;
use walrus_metadata::state::{Command, Outcome, State};
use walrus_peer::{PeerListener, Peers};

pub use self::bootstrap::Setup;
use self::bootstrap::Started;
pub use self::config::Timeouts;
use self::conflicts::Conflicts;
use self::controller::voters;
pub use self::controller::voters::voter_seats;
pub use self::error::MetadataError;
use self::lease::Lease;
use self::lease::holder::Holder;
pub use self::offline::{PlanError, RecoveryPlan, StoppedMetadata};
pub use self::quorum::{QuorumMember, QuorumStatus, RaftMetrics};
use self::raft::RaftNode;
pub use self::raft::types::node_of;

/// Proof that the local state includes everything that was committed when this process started. Code that deletes data
/// requires it.
#[derive(Debug, Clone, Copy)]
pub struct CaughtUp(());

/// A handle for reading the metadata and proposing changes. Cheap to clone.
#[derive(Clone)]
pub struct Metadata {
    raft_node: Arc<RaftNode>,
    /// The metadata directory.
    dir: PathBuf,
    /// The Raft thread's runtime.
    runtime: Handle,
    conflicts: Conflicts,
    thread: Arc<Mutex<Thread>>,
}

/// Stops the Raft thread. Dropping it also stops the thread, but does not wait for it.
struct Thread {
    stop: Option<oneshot::Sender<()>>,
    handle: Option<JoinHandle<()>>,
}

impl Metadata {
    /// Opens or creates the metadata and starts the Raft thread. With an empty directory, waits until the node has
    /// joined or founded a cluster. Dropping the future before that leaves nothing running.
    pub async fn open(setup: Setup) -> Result<(Self, PeerListener), MetadataError> {
        let dir = setup.dir.clone();
        let (started, start) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let handle =
            spawn(setup, started, stopped).map_err(|error| MetadataError::io("start the thread for", &dir, error))?;
        let result = start.await.unwrap_or(Err(MetadataError::Stopped))?;
        let (Started { raft_node, listener, conflicts }, runtime) = result;
        let thread = Arc::new(Mutex::new(Thread { stop: Some(stop), handle }));
        Ok((Metadata { raft_node, dir, runtime, conflicts, thread }, listener))
    }

    /// Reads the state. Keep the closure short, because it blocks the state machine, and do not nest calls.
    pub fn view<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        self.raft_node.view.read(read)
    }

    /// Returns the feature level that this node has applied. It may send and write what this level allows.
    #[inline]
    pub fn level(&self) -> Level {
        self.raft_node.view.level.applied()
    }

    /// Returns the recent events of the cluster.
    pub fn events(&self) -> &Events {
        &self.raft_node.view.events
    }

    /// Returns the random id that this process drew at start-up.
    #[inline]
    pub fn incarnation_id(&self) -> u64 {
        self.raft_node.info.incarnation_id
    }

    /// Returns the `host:port` at which other nodes reach this one.
    pub fn peer_address(&self) -> String {
        self.raft_node.info.peer_address.clone()
    }

    /// Returns the random id that the cluster's first node drew.
    pub fn cluster_id(&self) -> u128 {
        self.raft_node.cluster_id
    }

    /// Returns this node's cluster id and generation.
    pub fn member(&self) -> Member {
        Member { cluster_id: format!("{:032x}", self.raft_node.cluster_id), generation: self.raft_node.info.generation }
    }

    /// Returns this node's lease.
    #[inline]
    pub fn lease(&self) -> Lease {
        self.raft_node.holder.lease().clone()
    }

    /// Returns the handle for connecting to other nodes.
    pub fn peers(&self) -> Peers {
        self.raft_node.peers.clone()
    }

    /// Subscribes to the index of the last locally applied Raft entry, which advances after every state change.
    #[inline]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.raft_node.view.index()
    }

    /// Registers the index up to which the reconciler has brought the local partitions up to date. After a lease has
    /// expired, the next one takes effect only when this index has caught up too. Otherwise the node could resume
    /// serving partitions that it lost while it had no lease.
    pub fn track_reconciler(&self, index: watch::Receiver<u64>) {
        self.raft_node.holder.track_reconciler(index);
    }

    /// Registers the runtime that serves requests. While it runs no task, this node does not renew its lease.
    pub fn track_request_threads(&self, runtime: Handle) {
        self.raft_node.holder.self_check().track_request_threads(runtime);
    }

    /// Returns the node id of the Raft leader, if this node knows one.
    pub fn leader(&self) -> Option<NodeId> {
        self.raft_node.leader()
    }

    /// Returns the leases on which the placement of new segments is based, or `None` unless this is the Raft leader.
    pub fn leases(&self) -> Option<Leases> {
        self.raft_node.leads().then(|| self.raft_node.leases(self.raft_node.clock.now()))
    }

    /// Returns true if this node votes, or is a learner whose vote is not needed. For a node with a new disk, that
    /// requires that its previous identity no longer counts for any Raft quorum.
    pub fn has_final_role(&self) -> bool {
        let group = Arc::clone(&self.raft_node.raft.metrics().borrow_watched().membership_config);
        self.view(|state| voters::has_final_role(state, group.membership(), self.raft_node.raft_id()))
    }

    /// Returns true if this node has stopped renewing its lease, because it is much slower than the others.
    pub fn is_stalled(&self) -> bool {
        self.raft_node.holder.self_check().is_stalled()
    }

    /// Returns true if the voters deny this node a lease, because its links to other nodes fail.
    pub fn is_excluded(&self) -> bool {
        self.raft_node.links.is_excluded()
    }

    /// Returns a rack whose loss would leave Raft without a majority.
    pub fn critical_rack(&self) -> Option<String> {
        let voters = self.raft_node.voters();
        self.view(|state| voters::critical_rack(state, &voters).map(str::to_owned))
    }

    /// Waits until everything committed before the call is applied locally. Concurrent callers share one `ReadIndex`
    /// request. Fails with `NoLeader` on timeout.
    pub async fn catch_up(&self) -> Result<(), MetadataError> {
        self.raft_node.read_index.catch_up().await
    }

    /// Waits until this incarnation is registered and holds a lease. The local state then includes everything that was
    /// committed when the lease was granted.
    pub async fn ready(&self) -> CaughtUp {
        self.raft_node.holder.wait_until(|holder| holder.lease().is_valid()).await;
        CaughtUp(())
    }

    /// Returns `None` until this incarnation has had a lease, because the local state may lack recent entries until
    /// then.
    pub fn caught_up(&self) -> Option<CaughtUp> {
        let caught_up = self.raft_node.holder.was_leased() || injected_bugs::is_on(Bug::RemovedByStaleMetadata);
        caught_up.then_some(CaughtUp(()))
    }

    /// Waits until this incarnation has had a lease, even if it has since expired. The local state then includes
    /// everything that was committed before this process started.
    pub async fn was_ready(&self) {
        self.raft_node.holder.wait_until(Holder::was_leased).await;
    }

    /// Runs a task on the Raft thread.
    #[cfg(feature = "testing")]
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    /// Keeps this node's election timeout from expiring, so that any election has another cause.
    #[cfg(feature = "testing")]
    pub fn stop_election_timer(&self) {
        self.raft_node.log.election_timer().set_stopped(true);
    }

    /// Proposes a change through the Raft leader, and waits until it is committed and applied *on this node*. After
    /// `NoLeader` or `TooFewNodes` nothing has changed. After `Unknown` the change may still be applied.
    pub async fn propose(&self, command: Command) -> Result<Outcome, MetadataError> {
        self.start_proposal(command).await.unwrap_or(Err(MetadataError::Stopped))
    }

    /// Blocking version of [`Metadata::propose`].
    #[cfg(feature = "testing")]
    pub fn propose_blocking(&self, command: Command) -> Result<Outcome, MetadataError> {
        self.start_proposal(command).blocking_recv().unwrap_or(Err(MetadataError::Stopped))
    }

    /// Completes when this node learns that it does not support the cluster's feature level, and returns the error to
    /// exit with. Raft may stop as a consequence.
    pub async fn unsupported_level(&self) -> MetadataError {
        self.raft_node.view.level.refused().await.into()
    }

    /// Completes with the cause when Raft has stopped permanently, or its log has failed.
    pub async fn raft_stopped(&self) -> MetadataError {
        let mut metrics = self.raft_node.raft.metrics();
        let stopped = async {
            loop {
                if let Err(fatal) = &metrics.borrow_and_update().running_state {
                    return fatal.to_string();
                }
                if metrics.changed().await.is_err() {
                    return "its task ended without reporting an error".to_owned();
                }
            }
        };
        // openraft does not report every failed write of its log. It may go on running, and wait for that write forever.
        let cause = tokio::select! {
            biased;
            error = self.raft_node.log.failed() => format!("{error}; free space on that disk or repair it"),
            cause = stopped => cause,
        };
        MetadataError::Raft(cause.into())
    }

    /// Returns true if the Raft log could not be written. The node is then about to restart or exit.
    pub fn has_log_failed(&self) -> bool {
        self.raft_node.log.has_failed()
    }

    /// Tells the controller to give this node no new segments, because it is shutting down. If that fails, the next
    /// lease renewal does so.
    pub async fn announce_stop(&self) {
        let raft_node = Arc::clone(&self.raft_node);
        raft_node.election.begin_stopping();
        let _ = self.runtime.spawn(async move { raft_node.request_lease(raft_node.timeouts.lease).await }).await;
    }

    /// Transfers Raft leadership if this node has it. Call it before shutting down: this
    /// process never leads again. Returns true if another node has taken over.
    pub async fn transfer_leadership(&self) -> bool {
        let has_led = self.raft_node.leads();
        let raft_node = Arc::clone(&self.raft_node);
        let resigned = self.runtime.spawn(async move { raft_node.transfer_leadership().await });
        // An error means that the Raft thread has stopped, so the node no longer leads either way.
        let _ = resigned.await;
        has_led && self.raft_node.leader().is_some_and(|leader| leader != self.raft_node.node_id)
    }

    /// Stops the Raft thread and blocks until it has exited. Later proposals fail with `Stopped`.
    pub fn shutdown(&self) {
        let (stop, handle) = {
            let mut thread = self.thread.lock();
            (thread.stop.take(), thread.handle.take())
        };
        drop(stop);
        if let Some(handle) = handle {
            // A panic on that thread has already been printed.
            let _ = handle.join();
        }
    }

    fn start_proposal(&self, command: Command) -> oneshot::Receiver<Result<Outcome, MetadataError>> {
        let (reply, outcome) = oneshot::channel();
        let raft_node = Arc::clone(&self.raft_node);
        self.runtime.spawn(async move {
            // The proposer may have stopped waiting.
            let _ = reply.send(raft_node.propose(command).await);
        });
        outcome
    }
}

#[cfg(not(feature = "sim"))]
fn spawn(
    setup: Setup,
    started: oneshot::Sender<bootstrap::StartResult>,
    stopped: oneshot::Receiver<()>,
) -> std::io::Result<Option<JoinHandle<()>>> {
    std::thread::Builder::new().name("raft".into()).spawn(move || bootstrap::run(setup, started, stopped)).map(Some)
}

/// The simulation is single-threaded, so Raft runs as a task.
#[cfg(feature = "sim")]
#[expect(clippy::unnecessary_wraps, reason = "a thread may fail to start")]
fn spawn(
    setup: Setup,
    started: oneshot::Sender<bootstrap::StartResult>,
    stopped: oneshot::Receiver<()>,
) -> std::io::Result<Option<JoinHandle<()>>> {
    tokio::spawn(bootstrap::run_here(setup, started, stopped));
    Ok(None)
}
