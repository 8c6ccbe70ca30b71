//! The Raft thread: how a node founds, joins or finds its cluster, and which tasks then run.
//!
//! ```text
//! directory        --join   what happens
//! has a cluster    any      it starts as the member that it is
//! empty            given    it asks to be let in, under a new generation of its node id
//! empty            none     it founds a cluster, unless a member of one takes it for its own
//!                           within a moment: then its disk was lost, and it asks to be let in there
//! lacks a file,    any      it is refused: see [`MetadataError::Forgotten`]
//! or has an old one
//! ```
//! An empty directory beside the records of a cluster joins that one again, and founds none.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use openraft::{BasicNode, SnapshotPolicy};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::timeout;
use walrus_common::platform::clock::Clock;
use walrus_common::platform::net;
use walrus_common::platform::net::DetachedListener;
use walrus_common::platform::random::{random_u64, random_u128};
use walrus_common::types::{DirectoryStamp, Member};
use walrus_peer::handshake::Hello;
use walrus_peer::{Acceptor, Known, Local, PeerListener, Peers};
use walrus_store::Health;

use crate::controller::membership;
use crate::identity::{Identity, Origin};
use crate::lease::self_check::SelfCheck;
use crate::lease::{Granter, Lease, self_check};
use crate::raft::log::{RaftLog, file};
use crate::raft::network::Nodes;
use crate::raft::read_index::ReadIndexBatcher;
use crate::raft::state_machine::StateMachine;
use crate::raft::types::{Raft, raft_id};
use crate::raft::{RaftNode, fast_election, read_index};
use crate::state::NodeInfo;
use crate::{MetadataError, controller, identity};

/// Raft's heartbeats, in milliseconds.
const HEARTBEAT_MS: u64 = 50;
/// A follower stands for election after the longest timeout without a heartbeat and one between
/// these, in milliseconds. With the lease's length on top this must stay below two seconds.
pub const ELECTION_MS: std::ops::Range<u64> = 150..300;
/// Longest wait for one piece of a snapshot, in milliseconds.
const SNAPSHOT_PIECE_MS: u64 = 2000;
/// Bytes of a piece of a snapshot.
const SNAPSHOT_PIECE_BYTES: u64 = 256 << 10;
/// How long an empty directory without `--join` listens for a cluster that it was a member of.
/// Members look for one that is missing about every 100 ms.
const FOUNDING_PAUSE: Duration = Duration::from_millis(400);

/// What the metadata of a node need to start.
pub struct Setup {
    /// Directory of their own.
    pub dir: PathBuf,
    /// What leases are measured by.
    pub clock: Arc<dyn Clock>,
    /// Whether records can be stored: without that there is no lease.
    pub health: Arc<Health>,
    /// This node.
    pub node_id: u64,
    /// Disk id of the data directory, in hexadecimal.
    pub disk_id: String,
    /// Where other nodes connect to. `None`: this node stays alone.
    pub listener: Option<DetachedListener>,
    /// Its address as others reach it.
    pub peer_address: String,
    /// Address for clients.
    pub client_address: String,
    /// Members of a cluster to join.
    pub join: Vec<String>,
    /// Others may know this address from an earlier life of this node: an empty directory waits a
    /// moment whether they call, before it founds a cluster.
    pub address_is_known: bool,
    /// What the files of the data directory bear.
    pub mark: DirectoryStamp,
    /// As whom the data directory was last a member of a cluster, by what is kept beside the metadata.
    pub member: Option<Member>,
    /// Between which election timeouts one is drawn, in milliseconds: [`ELECTION_MS`], but for tests.
    pub election_ms: std::ops::Range<u64>,
}

/// What the thread has once it runs.
pub(crate) struct Started {
    pub(crate) agent: Arc<RaftNode>,
    pub(crate) listener: PeerListener,
    pub(crate) foreign: watch::Receiver<Option<Hello>>,
}

/// How the start ended: what runs, and the runtime on which it does.
pub(crate) type Begun = Result<(Started, tokio::runtime::Handle), MetadataError>;

/// The files, opened before anything runs, so that a damaged one is told at once.
struct Files {
    identity_path: PathBuf,
    identity: Option<Identity>,
    log: RaftLog,
    machine: StateMachine,
}

impl Files {
    fn open(setup: &Setup) -> Result<Self, MetadataError> {
        let dir = &setup.dir;
        std::fs::create_dir_all(dir).map_err(|error| MetadataError::io("create", dir, error))?;
        let (identity_path, log_path, snapshot_path) = (identity::path_in(dir), dir.join("log"), dir.join("snapshot"));
        let identity = Identity::read(&identity_path)?;
        if let Some(identity) = &identity {
            check_identity(setup, &identity_path, identity)?;
            match file::read_mark(&log_path)? {
                None => return Err(MetadataError::forgotten(&log_path, "is missing or empty")),
                found if !setup.mark.takes(found) => return Err(MetadataError::forgotten(&log_path, OLD)),
                _ => {}
            }
        }
        let log = RaftLog::open(&log_path)?;
        file::write_mark(&log_path, setup.mark.now)?;
        let machine = StateMachine::open(&snapshot_path)?;
        match &identity {
            None if !log.is_pristine() => return Err(MetadataError::forgotten(&identity_path, "is missing")),
            Some(is) if is.origin == Origin::Founder && log.is_pristine() => {
                return Err(MetadataError::forgotten(&log_path, "holds nothing"));
            }
            Some(is) if !machine.belongs_to(&is.member().cluster_id) => {
                return Err(MetadataError::forgotten(&snapshot_path, "is of another cluster"));
            }
            _ => {}
        }
        if machine.view().snapshot_index() < log.purged_index() {
            return Err(MetadataError::forgotten(&snapshot_path, "is missing or older than the log beside it"));
        }
        log.purge_behind(machine.view().snapshots());
        Ok(Files { identity_path, identity, log, machine })
    }
}

/// What is said of a file that is there, but not the right one.
const OLD: &str = "is not what the last run left there (it comes from a backup or another node)";

/// May this node start as the member that its directory names?
fn check_identity(setup: &Setup, path: &Path, is: &Identity) -> Result<(), MetadataError> {
    if is.node_id != setup.node_id {
        return Err(MetadataError::OtherNode { path: setup.dir.clone(), node_id: is.node_id });
    }
    if let Some(member) = &is.claimed_by {
        return Err(MetadataError::Claimed { path: path.to_owned(), member: member.clone() });
    }
    // It may be newer: a run that was let in anew may have ended before that was noted elsewhere.
    let is_last = |last: &Member| last.cluster_id == is.member().cluster_id && last.generation <= is.generation;
    if setup.member.as_ref().is_none_or(is_last) {
        return Ok(());
    }
    Err(MetadataError::forgotten(path, OLD))
}

/// Starts everything on the current runtime, which must be the Raft thread's.
async fn start(mut setup: Setup, files: Files) -> Result<Started, MetadataError> {
    let incarnation_id = random_u64().map_err(|error| MetadataError::io("draw a run id for", &setup.dir, error))?;
    #[cfg(feature = "sim")]
    walrus_common::sim::steps::node(
        setup.node_id,
        walrus_common::sim::steps::Step::Incarnation { run: incarnation_id },
    );
    let local = Arc::new(Local {
        node_id: setup.node_id,
        incarnation_id,
        address: setup.peer_address.clone(),
        membership: OnceLock::new(),
    });
    if let Some(identity) = &files.identity {
        // It was made just now and is empty.
        let _ = local.membership.set(identity.membership());
    }
    let view = files.machine.view();
    if setup.listener.is_none() && view.read(|state| state.nodes.len() > 1) {
        return Err(MetadataError::NoListener(setup.peer_address.clone()));
    }
    let peers = {
        let view = Arc::clone(&view);
        let known = move |node_id| {
            view.read(|state| Known {
                address: state.nodes.get(&node_id).map(|node| node.peer_address.clone()),
                generation: state.generation(node_id).unwrap_or(0),
            })
        };
        Peers::new(Arc::clone(&local), Arc::new(known))
    };
    let (acceptor, incoming, listener, foreign) = Acceptor::new(peers.clone());
    let is_alone = setup.listener.is_none();
    if let Some(listener) = setup.listener.take() {
        let listener = net::attach_listener(listener);
        tokio::spawn(
            acceptor.run(listener.map_err(|error| MetadataError::io("listen for the nodes of", &setup.dir, error))?),
        );
    }
    let info = NodeInfo {
        generation: 0,
        disk_id: setup.disk_id.clone(),
        incarnation_id,
        peer_address: setup.peer_address.clone(),
        client_address: setup.client_address.clone(),
    };
    let identity = match files.identity.clone() {
        Some(identity) => identity,
        None => find_cluster(&setup, is_alone, &files, &peers, &info, foreign.clone()).await?,
    };
    // Set already if the directory had one.
    let _ = local.membership.set(identity.membership());
    let info = NodeInfo { generation: identity.generation, ..info };
    // Nothing else is in a snapshot by now.
    let _ = files.machine.belongs_to(&identity.member().cluster_id);
    let (agent, queue) = start_raft(&setup, files, identity, peers, info).await?;
    spawn_tasks(&agent, queue, incoming, setup.join);
    Ok(Started { agent, listener, foreign })
}

/// Joins or founds a cluster, for an empty directory.
async fn find_cluster(
    setup: &Setup,
    is_alone: bool,
    files: &Files,
    peers: &Peers,
    info: &NodeInfo,
    mut foreign: watch::Receiver<Option<Hello>>,
) -> Result<Identity, MetadataError> {
    let mut join = setup.join.clone();
    if join.is_empty() && setup.address_is_known && !is_alone {
        let called = timeout(FOUNDING_PAUSE, foreign.wait_for(Option::is_some)).await;
        if let Ok(Ok(hello)) = called
            && let Some(hello) = &*hello
        {
            tracing::warn!(
                node_id = setup.node_id, member = %hello.address,
                "the data directory is empty, but a cluster knows this node: it joins again instead of founding another"
            );
            join.push(hello.address.clone());
        }
    }
    if join.is_empty() && setup.member.is_some() {
        // Another cluster over the records of this one would lose them.
        return Err(MetadataError::forgotten(&files.identity_path, "is missing"));
    }
    let identity = if join.is_empty() {
        let cluster_id =
            random_u128().map_err(|error| MetadataError::io("draw a cluster id for", &setup.dir, error))?;
        Identity::new(cluster_id, setup.node_id, 0, Origin::Founding)
    } else {
        let joined = membership::join(peers, &join, setup.node_id, info, setup.member.as_ref()).await?;
        let cluster_id = u128::from_str_radix(&joined.cluster_id, 16).unwrap_or(0);
        Identity::new(cluster_id, setup.node_id, joined.generation, Origin::Joined)
    };
    identity.write(&files.identity_path)?;
    Ok(identity)
}

type Queue = mpsc::Receiver<controller::Queued>;

async fn start_raft(
    setup: &Setup,
    files: Files,
    identity: Identity,
    peers: Peers,
    info: NodeInfo,
) -> Result<(Arc<RaftNode>, Queue), MetadataError> {
    let raft_id = raft_id(identity.generation, setup.node_id);
    let nodes = Nodes::new(peers.clone());
    let (view, inherited) = (files.machine.view(), files.log.last_index());
    let stopped = |error: &dyn std::fmt::Display| MetadataError::Raft(error.to_string().into());
    let raft =
        Raft::new(raft_id, Arc::new(raft_config(&setup.election_ms)), nodes.clone(), files.log.clone(), files.machine)
            .await
            .map_err(|error| stopped(&error))?;
    if identity.origin == Origin::Founding {
        if files.log.is_pristine() {
            let member = BasicNode::new(setup.peer_address.clone());
            raft.initialize([(raft_id, member)].into_iter().collect::<std::collections::BTreeMap<_, _>>())
                .await
                .map_err(|error| stopped(&error))?;
        }
        identity.clone().with_origin(Origin::Founder).write(&files.identity_path)?;
    }
    files.log.elections().pace(raft.clone());
    let clock = Arc::clone(&setup.clock);
    let (queue, queued) = mpsc::channel(controller::QUEUED_MAX);
    let agent = RaftNode {
        raft,
        raft_id,
        node_id: setup.node_id,
        cluster_id: identity.cluster_id(),
        info,
        log: files.log,
        inherited,
        view,
        peers,
        nodes,
        lease: Lease::new(Arc::clone(&clock)),
        leased: Notify::new(),
        followed: OnceLock::new(),
        was_leased: AtomicBool::new(false),
        clock,
        granter: Mutex::new(Granter::default()),
        resigned: AtomicBool::new(false),
        stopping: AtomicBool::new(false),
        self_check: SelfCheck::new(Arc::clone(&setup.health)),
        loyalty: Duration::from_millis(setup.election_ms.end),
        rounds: ReadIndexBatcher::default(),
        queue,
        batches: AtomicU64::new(0),
        catching_up: Mutex::default(),
        catch_up_wanted: Notify::new(),
    };
    Ok((Arc::new(agent), queued))
}

fn raft_config(election_ms: &std::ops::Range<u64>) -> openraft::Config {
    openraft::Config {
        cluster_name: "walrus".into(),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: election_ms.start,
        election_timeout_max: election_ms.end,
        install_snapshot_timeout: SNAPSHOT_PIECE_MS,
        snapshot_max_chunk_size: SNAPSHOT_PIECE_BYTES,
        // Both go by the size of the log: see `member::compact`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    }
}

fn spawn_tasks(
    agent: &Arc<RaftNode>,
    queue: Queue,
    incoming: mpsc::Receiver<walrus_peer::control::Incoming>,
    join: Vec<String>,
) {
    tokio::spawn(controller::watch_leadership(Arc::clone(agent)));
    tokio::spawn(read_index::run(Arc::clone(agent)));
    tokio::spawn(controller::run_queue(Arc::clone(agent), queue));
    tokio::spawn(controller::seal_lost(Arc::clone(agent)));
    tokio::spawn(controller::see_off(Arc::clone(agent)));
    tokio::spawn(Arc::clone(agent).serve(incoming));
    tokio::spawn(Arc::clone(agent).answer_catch_up());
    tokio::spawn(Arc::clone(agent).hold_lease());
    tokio::spawn(self_check::watch_disk(Arc::clone(agent)));
    tokio::spawn(membership::register(Arc::clone(agent)));
    tokio::spawn(membership::reconcile(Arc::clone(agent)));
    tokio::spawn(membership::watch_elections(Arc::clone(agent), 2 * agent.loyalty));
    tokio::spawn(fast_election::stand(Arc::clone(agent)));
    tokio::spawn(membership::compact(Arc::clone(agent)));
    tokio::spawn(membership::introduce(Arc::clone(agent), join));
}

/// The body of the Raft thread: starts, says so, and runs until it is told to stop.
#[cfg(not(feature = "sim"))]
pub(crate) fn run(setup: Setup, started: oneshot::Sender<Begun>, stop: oneshot::Receiver<()>) {
    let opened = Files::open(&setup).and_then(|files| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok((files, runtime.map_err(|error| MetadataError::io("start the runtime of", &setup.dir, error))?))
    });
    let (files, runtime) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            // Whoever no longer waits does not mind.
            let _ = started.send(Err(error));
            return;
        }
    };
    let log = files.log.clone();
    runtime.block_on(serve(setup, files, started, stop));
    drop(runtime);
    log.shutdown();
}

/// The same on the runtime that there is: in the simulation everything is on one thread.
#[cfg(feature = "sim")]
pub(crate) async fn run_here(setup: Setup, started: oneshot::Sender<Begun>, stop: oneshot::Receiver<()>) {
    match Files::open(&setup) {
        Ok(files) => serve(setup, files, started, stop).await,
        Err(error) => drop(started.send(Err(error))),
    }
}

async fn serve(setup: Setup, files: Files, started: oneshot::Sender<Begun>, mut stop: oneshot::Receiver<()>) {
    let begun = tokio::select! {
        begun = start(setup, files) => begun,
        _ = &mut stop => Err(MetadataError::Stopped),
    };
    let raft = begun.as_ref().ok().map(|begun| begun.agent.raft.clone());
    // Whoever no longer waits has dropped the sender of `stop` as well.
    let _ = started.send(begun.map(|begun| (begun, tokio::runtime::Handle::current())));
    if let Some(raft) = raft {
        // An error means that the node was dropped, which is a stop as well.
        let _ = stop.await;
        if let Err(error) = raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop in order");
        }
    }
}
