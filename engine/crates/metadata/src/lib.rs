//! Metadata: which nodes, topics and segments exist, who leads them, where they end.
//!
//! ```text
//!  any thread            the Raft thread (its own runtime and connections)
//!  ┌──────────┐ propose  ┌───────┐ forward  ┌────────────────────────────┐
//!  │ Metadata │─────────▶│ agent │─────────▶│ Raft leader: fill in, batch │
//!  │  view    │ catch_up │       │          └──────────────┬─────────────┘
//!  │  lease   │          │       │ openraft: log, votes ◀──┘ replicate, commit
//!  └────▲─────┘          └───┬───┘
//!       └────── state ◀──────┘ apply
//! ```
//! [`state`] is the pure state machine; [`Metadata`] is the handle that the rest of the broker holds:
//! it reads the state and proposes changes. A node that is alone is a group of one on the same code.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

mod bootstrap;
mod controller;
mod identity;
pub mod lease;
mod raft;
mod rpc;
#[cfg(feature = "sim")]
pub mod sim;
pub mod state;

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::lock::lock;
use walrus_common::types::Member;
use walrus_peer::handshake::Hello;
use walrus_peer::{PeerListener, Peers};

use self::bootstrap::Started;
pub use self::bootstrap::{ELECTION_MS, Setup};
use self::lease::Lease;
use self::raft::RaftNode;
use self::state::{Command, Outcome, State};

/// Errors of the metadata layer.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// A file could not be read or written.
    #[error("cannot {what} {path}: {error}")]
    Io {
        /// What was attempted.
        what: &'static str,
        /// On which file.
        path: PathBuf,
        /// What the system said.
        error: Arc<std::io::Error>,
    },
    /// A file's content is not what was written.
    #[error(
        "{path} is damaged: {reason}. Put a whole one back; or, in a cluster, move the data directory away and start with \
         --join: the others copy the records back"
    )]
    Corrupt {
        /// Which file.
        path: PathBuf,
        /// What was found.
        reason: String,
    },
    /// The directory was written by another version of the format.
    #[error(
        "{path} has metadata format {found}, this program reads format {wanted}; use the matching version or another --data-dir"
    )]
    Version {
        /// Which file.
        path: PathBuf,
        /// Format version found.
        found: u32,
        /// Format version that this program reads.
        wanted: u32,
    },
    /// The log is full and the disk has no space for a snapshot.
    #[error("the metadata log is full, and a snapshot that would let it shrink is not on the disk yet")]
    Full,
    /// The command is larger than the log takes.
    #[error("a metadata command of {bytes} bytes is too large")]
    TooLarge {
        /// Its size.
        bytes: usize,
    },
    /// The directory belongs to another node.
    #[error("{path} belongs to node {node_id}; use another --data-dir, or --node-id {node_id}")]
    OtherNode {
        /// Which directory.
        path: PathBuf,
        /// The node that it belongs to.
        node_id: u64,
    },
    /// The node was a member of a cluster, and a file is not what its last run left: it may have forgotten
    /// whom it voted for.
    #[error(
        "{path} {found}: this node may have forgotten whom it voted for, so it does not go on as the member that it was. \
         Put the right file back; or move {dir} away and start with --join and the other nodes' addresses: \
         it comes back as a new member, and keeps its records. (A node that was alone needs the file from a backup)",
        dir = .path.parent().unwrap_or(.path).display()
    )]
    Forgotten {
        /// The file, in the metadata's directory.
        path: PathBuf,
        /// What is wrong with it.
        found: &'static str,
    },
    /// A member of a cluster counts this node as one of its own, but the directory founded another
    /// cluster: the node's disk was lost. The directory never serves again.
    #[error(
        "the node at {member} counts this node as a member of its cluster, but {path} is of another one that it founded: \
         the node's disk was probably lost. Move the data directory away and start with --join {member}. \
         (If it is that node which errs, take `claimed_by` out of the file.)"
    )]
    Claimed {
        /// The file that says so.
        path: PathBuf,
        /// Address of the member that called.
        member: String,
    },
    /// The others do not find this node where it says that it is. Nothing was changed.
    #[error(
        "this node does not answer at {0}; --raft-host is where it listens, --raft-advertise-host what others connect to"
    )]
    OutOfReach(String),
    /// The node id is taken by a node that is running.
    #[error("node id {0} belongs to a node that is running; choose another --node-id")]
    NodeIdInUse(u64),
    /// A member of a cluster has no port for the other nodes.
    #[error("this node is a member of a cluster, but cannot listen on {0}; choose another --raft-host or --raft-port")]
    NoListener(String),
    /// Raft cannot work any more; only a restart helps.
    #[error("Raft has stopped: {0}")]
    Raft(Arc<str>),
    /// The broker is stopping.
    #[error("the broker is stopping")]
    Stopped,
    /// Nothing was changed: no Raft leader could be reached in time.
    #[error("the metadata has no leader now; nothing was changed")]
    NoLeader,
    /// Nothing was changed: too few nodes are alive for it.
    #[error("{needed} live nodes are needed and there are {live}; nothing was changed")]
    TooFewNodes {
        /// Nodes needed.
        needed: usize,
        /// Nodes with a running lease.
        live: usize,
    },
    /// The proposal was on its way when its deadline passed: it may or may not be applied, now or
    /// later. Every command is compare-and-set, so the same command may be proposed again.
    #[error("a metadata change was not confirmed in time; it may still happen")]
    Unknown,
}

impl MetadataError {
    fn io(what: &'static str, path: &Path, error: std::io::Error) -> Self {
        MetadataError::Io { what, path: path.to_owned(), error: Arc::new(error) }
    }

    fn forgotten(path: &Path, found: &'static str) -> Self {
        MetadataError::Forgotten { path: path.to_owned(), found }
    }

    fn corrupt(path: &Path, reason: &str) -> Self {
        MetadataError::Corrupt { path: path.to_owned(), reason: reason.to_owned() }
    }
}

/// Proof that the metadata here hold everything that was committed when this run of the node began.
/// Whoever removes something for good asks for it.
#[derive(Debug, Clone, Copy)]
pub struct CaughtUp(());

/// The handle: a view of the state, and proposals. Cheap to clone.
#[derive(Clone)]
pub struct Metadata {
    agent: Arc<RaftNode>,
    /// Where they are kept.
    dir: PathBuf,
    /// The Raft thread's runtime.
    runtime: Handle,
    foreign: watch::Receiver<Option<Hello>>,
    thread: Arc<Mutex<Thread>>,
}

/// How to end the Raft thread. Dropped, it ends as well, unwatched.
struct Thread {
    stop: Option<oneshot::Sender<()>>,
    handle: Option<JoinHandle<()>>,
}

impl Metadata {
    /// Opens or creates the metadata and starts the Raft thread. With `--join` and an empty
    /// directory it returns only once the cluster has let the node in; dropped before that, it has
    /// started nothing.
    pub async fn open(setup: Setup) -> Result<(Self, PeerListener), MetadataError> {
        let dir = setup.dir.clone();
        let (started, start) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let handle =
            spawn(setup, started, stopped).map_err(|error| MetadataError::io("start the thread for", &dir, error))?;
        let begun = start.await.unwrap_or(Err(MetadataError::Stopped))?;
        let (Started { agent, listener, foreign }, runtime) = begun;
        let thread = Arc::new(Mutex::new(Thread { stop: Some(stop), handle }));
        Ok((Metadata { agent, dir, runtime, foreign, thread }, listener))
    }

    /// Reads the state. Keep it short: changes wait meanwhile.
    pub fn view<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        self.agent.view.read(read)
    }

    /// The run id of this process: random, drawn at its start.
    pub fn incarnation_id(&self) -> u64 {
        self.agent.info.incarnation_id
    }

    /// `host:port` under which other nodes reach this one.
    pub fn peer_address(&self) -> String {
        self.agent.info.peer_address.clone()
    }

    /// As whom this node is a member of its cluster.
    pub fn member(&self) -> Member {
        Member { cluster_id: format!("{:032x}", self.agent.cluster_id), generation: self.agent.info.generation }
    }

    /// This node's lease.
    pub fn lease(&self) -> Lease {
        self.agent.lease.clone()
    }

    /// Connections to the other nodes.
    pub fn peers(&self) -> Peers {
        self.agent.peers.clone()
    }

    /// Index of the last Raft log entry that is applied here. It moves after each change of the
    /// state, so that a task can compare the state with what it knew.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.agent.view.index()
    }

    /// Somebody brings topics in step with the state, and tells up to which index. After a pause the node
    /// gets its next lease only once that has caught up.
    pub fn followed_by(&self, index: watch::Receiver<u64>) {
        // There is one broker a node.
        let _ = self.agent.followed.set(index);
    }

    /// Node id of the Raft leader, if there is one as far as this node knows.
    pub fn leader(&self) -> Option<u64> {
        self.agent.leader()
    }

    /// Returns whether this node votes. A node with a new disk does so only once its previous identity no longer counts
    /// for any Raft quorum.
    pub fn is_voter(&self) -> bool {
        let metrics = self.agent.raft.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.membership().get_joint_config().iter().all(|voters| voters.contains(&metrics.id))
    }

    /// Returns once everything that was committed before the call is applied here. Concurrent
    /// callers share one question to the Raft leader. `NoLeader`: nobody answered in time.
    pub async fn catch_up(&self) -> Result<(), MetadataError> {
        self.agent.catch_up().await
    }

    /// Returns once this run of the node is registered and has a lease. Then the state here holds
    /// everything that was committed when the lease was granted.
    pub async fn ready(&self) -> CaughtUp {
        self.wait_leased(|agent| agent.lease.is_valid()).await;
        CaughtUp(())
    }

    /// `None` until this run has had a lease: what is here may lack its last entries.
    pub fn caught_up(&self) -> Option<CaughtUp> {
        let caught_up =
            self.agent.was_leased.load(Ordering::Acquire) || injected_bugs::is_on(Bug::RemovedByOldMetadata);
        caught_up.then_some(CaughtUp(()))
    }

    /// Returns once this run has had a lease, whether it runs now or not. Then the state here is no
    /// older than this run.
    pub async fn was_ready(&self) {
        self.wait_leased(|agent| agent.was_leased.load(Ordering::Acquire)).await;
    }

    async fn wait_leased(&self, enough: impl Fn(&RaftNode) -> bool) {
        loop {
            let mut leased = std::pin::pin!(self.agent.leased.notified());
            // Listening begins before the look, so that no renewal falls in between.
            leased.as_mut().enable();
            if enough(&self.agent) {
                return;
            }
            leased.await;
        }
    }

    /// Runs a task on the Raft thread.
    #[doc(hidden)]
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    /// openraft's metrics in the form in which they serialise.
    pub fn raft_metrics_json(&self) -> serde_json::Value {
        let metrics = self.agent.raft.metrics();
        // They are numbers, texts and maps with number keys: nothing that JSON could not hold.
        serde_json::to_value(&*metrics.borrow()).unwrap_or_default()
    }

    /// Proposes a change, through the Raft leader wherever it is; returns once it is durable on a
    /// quorum and applied *on this node*. `NoLeader` and `TooFewNodes`: nothing was changed.
    /// `Unknown`: it may have been.
    pub async fn propose(&self, command: Command) -> Result<Outcome, MetadataError> {
        self.start_proposal(command).await.unwrap_or(Err(MetadataError::Stopped))
    }

    /// As [`Metadata::propose`], for threads that may block.
    pub fn propose_blocking(&self, command: Command) -> Result<Outcome, MetadataError> {
        self.start_proposal(command).blocking_recv().unwrap_or(Err(MetadataError::Stopped))
    }

    /// Returns when another cluster has taken this node for its own while this one is a cluster of
    /// one: its disk was lost, and it must not go on beside the cluster that it belongs to. From
    /// then on it acknowledges nothing, and no later start from this directory does. Gives the error
    /// to end with.
    pub async fn claimed(&self) -> MetadataError {
        let mut foreign = self.foreign.clone();
        loop {
            // Until a node has joined, the cluster that it is about to join is another one to it as well.
            let is_other = |hello: &Hello| hello.membership.cluster_id != self.agent.cluster_id;
            let claim = foreign.borrow_and_update().clone().filter(is_other);
            if let Some(Hello { address, .. }) = claim
                && self.view(|state| state.nodes.len() <= 1)
            {
                self.agent.lease.revoke();
                let path = identity::path_in(&self.dir);
                if let Err(error) = identity::give_up(&path, &address) {
                    tracing::warn!(%error, "the next start has to be told again that it must not serve");
                }
                return MetadataError::Claimed { path, member: address };
            }
            if foreign.changed().await.is_err() {
                // Nobody listens any more: the node is stopping.
                return std::future::pending().await;
            }
        }
    }

    /// Returns when Raft has stopped here for good, with the reason: openraft does so when its log fails, and now
    /// and then when it was about to send a snapshot to a node that has just been elected.
    pub async fn raft_stopped(&self) -> MetadataError {
        let mut metrics = self.agent.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_and_update().running_state {
                return MetadataError::Raft(fatal.to_string().into());
            }
            if metrics.changed().await.is_err() {
                return MetadataError::Raft("it has ended without a word".into());
            }
        }
    }

    /// If this node is the Raft leader, has another one elected, which takes about 0.3 s. Before a
    /// stop; it never leads again in this process.
    pub async fn resign(&self) {
        let agent = Arc::clone(&self.agent);
        let resigned = self.runtime.spawn(async move { agent.resign().await });
        // An error means that the thread has stopped, which comes to the same.
        let _ = resigned.await;
    }

    /// Stops the Raft thread. Later proposals answer `Stopped`. Blocks.
    pub fn shutdown(&self) {
        let (stop, handle) = {
            let mut thread = lock(&self.thread);
            (thread.stop.take(), thread.handle.take())
        };
        drop(stop);
        if let Some(handle) = handle {
            // A panic there was already printed, and there is nothing left to stop.
            let _ = handle.join();
        }
    }

    fn start_proposal(&self, command: Command) -> oneshot::Receiver<Result<Outcome, MetadataError>> {
        let (reply, outcome) = oneshot::channel();
        let agent = Arc::clone(&self.agent);
        self.runtime.spawn(async move {
            // A proposer that no longer waits does not mind.
            let _ = reply.send(agent.propose(command).await);
        });
        outcome
    }
}

#[cfg(not(feature = "sim"))]
fn spawn(
    setup: Setup,
    started: oneshot::Sender<bootstrap::Begun>,
    stopped: oneshot::Receiver<()>,
) -> std::io::Result<Option<JoinHandle<()>>> {
    std::thread::Builder::new().name("raft".into()).spawn(move || bootstrap::run(setup, started, stopped)).map(Some)
}

/// In the simulation there is one thread for everything.
#[cfg(feature = "sim")]
#[expect(clippy::unnecessary_wraps, reason = "a thread may fail to start")]
fn spawn(
    setup: Setup,
    started: oneshot::Sender<bootstrap::Begun>,
    stopped: oneshot::Receiver<()>,
) -> std::io::Result<Option<JoinHandle<()>>> {
    tokio::spawn(bootstrap::run_here(setup, started, stopped));
    Ok(None)
}
