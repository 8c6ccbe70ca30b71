//! Start-up of the Raft thread: founds, joins or resumes a cluster, then spawns the background tasks.
//!
//! ```text
//! directory          flag     action
//! has an identity    any      resume as the same member; if that was replaced, rejoin with the records
//! empty              --join   join under the next generation of the node id
//! empty              --seeds  join, or found a cluster if all seeds are empty: see `seeds`
//! empty              none     found a cluster, unless an existing one contacts this node first:
//!                             then the node has lost its disk, and rejoins that cluster
//! a file is missing  any      fail with `MetadataError::Forgotten`
//! or outdated
//! ```
//! A node whose metadata directory is empty but whose store holds a cluster's records can only rejoin that cluster. It
//! never founds a new one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::BasicNode;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use walrus_common::collections::CollectOrdered;
use walrus_common::level::Levels;
use walrus_common::platform::clock::Clock;
use walrus_common::platform::local_users::LocalUsers;
use walrus_common::platform::net;
use walrus_common::platform::net::DetachedListener;
use walrus_common::platform::random::{random_u64, random_u128};
use walrus_common::types::{DirectoryStamp, Member, NodeId};
use walrus_metadata::state::{NodeInfo, SecurityMode};
use walrus_peer::backoff::Backoff;
use walrus_peer::{Acceptor, Claim, Local, NodeRecord, PeerListener, Peers};
use walrus_security::tls::Tls;
use walrus_store::Health;

use crate::config::{Timeouts, raft_config};
use crate::conflicts::{Arrival, Conflicts};
use crate::controller::proposals::{self, Proposal, Proposals};
use crate::controller::{failure_detector, membership, voters};
use crate::delays::DelayTable;
use crate::delays::disk_test::DiskTest;
use crate::exclusion::{self, Links, probes};
use crate::files::{Files, has_been_replaced};
use crate::identity::{Identity, Origin};
use crate::incarnations::Incarnations;
use crate::lease::granter::{self, Granter};
use crate::lease::holder::{self, Holder};
use crate::lease::liveness::Liveness;
use crate::lease::self_check;
use crate::raft::clock::RaftClock;
use crate::raft::election::Election;
use crate::raft::network::{Network, RaftConnections};
use crate::raft::read_index::{self, ReadIndex};
use crate::raft::snapshot_transfer::IncomingSnapshot;
use crate::raft::types::{Raft, raft_id};
use crate::raft::{RaftNode, fast_election, overload, snapshots};
use crate::{MetadataError, security, seeds};

/// How long a node with an empty directory and no `--join` waits to be contacted by a former cluster. Members retry an
/// unreachable node about every 100 ms.
const FOUNDING_PAUSE: Duration = Duration::from_millis(400);
/// Replaces `FOUNDING_PAUSE` in secure mode, where the contact and its confirmation each need a TLS handshake.
const FOUNDING_PAUSE_TLS: Duration = Duration::from_secs(2);
/// How long the stopping Raft thread waits for the peer port to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The parameters of [`Metadata::open`](crate::Metadata::open).
pub struct Setup {
    /// The metadata directory.
    pub dir: PathBuf,
    /// The clock that measures leases.
    pub clock: Arc<dyn Clock>,
    /// Health of the record store. A node whose disk is stalled does not renew its lease.
    pub health: Arc<Health>,
    pub node_id: NodeId,
    /// Disk id of the data directory, in hexadecimal.
    pub disk_id: String,
    /// The node's rack, if it has one.
    pub rack: Option<String>,
    /// Listener for other nodes. `None` for a single node that accepts no peers.
    pub listener: Option<DetachedListener>,
    /// Accepts connections and performs their handshakes, so that unauthenticated clients cannot delay the Raft thread.
    pub listener_runtime: Handle,
    /// The users of this machine that the listener serves.
    pub local_users: LocalUsers,
    /// The certificates for all connections between nodes. `None` in open mode.
    pub tls: Option<Tls>,
    /// True if a node with `tls` also serves the nodes and clients of open mode.
    pub migrates_security: bool,
    /// Address advertised to other nodes.
    pub peer_address: String,
    /// Address advertised to the clients of the first listener.
    pub client_address: String,
    /// See [`NodeInfo::listeners`].
    pub client_listeners: BTreeMap<String, String>,
    /// Addresses of the seeds, which may include this node. If `join` is set too, this node never founds a cluster.
    pub seeds: Vec<String>,
    /// The feature levels that this node supports: [`Levels::SUPPORTED`] except in tests.
    pub levels: Levels,
    /// Whether this build has tiered storage. Without it, the node cannot join a cluster that uses it.
    pub has_tiering: bool,
    /// Addresses of members of the cluster to join.
    pub join: Vec<String>,
    /// True if a cluster may know this node's address from before. A node with an empty directory then waits briefly to
    /// be contacted before it founds a cluster.
    pub address_is_known: bool,
    /// The stamp shared by the files of the data directory.
    pub stamp: DirectoryStamp,
    /// The last cluster membership of the data directory, as recorded by the store.
    pub member: Option<Member>,
    pub timeouts: Timeouts,
}

impl Setup {
    fn security_mode(&self) -> SecurityMode {
        match &self.tls {
            None => SecurityMode::Open,
            Some(_) if self.migrates_security => SecurityMode::HalfOpen,
            Some(_) => SecurityMode::Secure,
        }
    }
}

/// What the Raft thread hands to [`crate::Metadata`] once it is running.
pub(crate) struct Started {
    pub(crate) raft_node: Arc<RaftNode>,
    pub(crate) listener: PeerListener,
    pub(crate) conflicts: Conflicts,
}

/// The result of start-up, with the Raft thread's runtime.
pub(crate) type StartResult = Result<(Started, Handle), MetadataError>;

/// Starts everything on the current runtime, which must be the Raft thread's. The peer port's task goes to
/// `accepting`.
async fn start(mut setup: Setup, files: Files, accepting: &mut JoinSet<()>) -> Result<Started, MetadataError> {
    let incarnation_id =
        random_u64().map_err(|error| MetadataError::io("generate an incarnation id for", &setup.dir, error))?;
    #[cfg(feature = "sim")]
    walrus_common::sim::steps::node(setup.node_id, walrus_common::sim::steps::Step::Run { run: incarnation_id });

    let local = Arc::new(Local {
        node_id: setup.node_id,
        incarnation_id,
        address: setup.peer_address.clone(),
        membership: OnceLock::new(),
        former_clusters: OnceLock::new(),
        level: Arc::clone(&files.machine.view().level),
        tls: setup.tls.clone(),
    });
    if let Some(identity) = &files.identity {
        identity.present_as(&local);
    }

    let view = files.machine.view();
    let peers = {
        let view = Arc::clone(&view);
        let known = move |node_id| {
            view.read(|state| NodeRecord {
                address: state.nodes.get(&node_id).map(|node| node.peer_address.clone()),
                generation: state.generation(node_id).unwrap_or(0),
            })
        };
        Peers::new(Arc::clone(&local), Arc::new(known), Backoff::new(setup.timeouts.lease))
    };
    if setup.security_mode() == SecurityMode::HalfOpen {
        peers.set_half_open(true);
        view.allow_half_open();
    }

    let configured = [setup.seeds.as_slice(), &setup.join].concat();
    let (acceptor, incoming, listener, foreign) = Acceptor::new(peers.clone(), configured.clone());
    let is_alone = setup.listener.is_none();
    if let Some(listener) = setup.listener.take() {
        let _entered = setup.listener_runtime.enter();
        let listener = net::attach_listener(listener);
        let listener = listener.map_err(|error| MetadataError::io("start the peer listener for", &setup.dir, error))?;
        accepting.spawn(acceptor.with_users(setup.local_users.clone()).run(listener));
    }

    let info = NodeInfo {
        generation: 0,
        disk_id: setup.disk_id.clone(),
        rack: setup.rack.clone(),
        incarnation_id,
        peer_address: setup.peer_address.clone(),
        client_address: setup.client_address.clone(),
        listeners: setup.client_listeners.clone(),
        levels: setup.levels.registered(),
    };

    let identity = if let Some(identity) = files.identity.clone() {
        // Not an error, because the leader still finds this node if its address is the same.
        if identity.origin == Origin::Joined && configured.is_empty() && files.log.last_index() == 0 {
            tracing::warn!(
                "this node stopped while it was joining, and knows no other member; \
                 if it does not become ready, start it with --join"
            );
        }
        identity
    } else {
        let identity = find_cluster(&setup, is_alone, &files, &peers, &info, foreign.clone()).await?;
        identity.write(&files.identity_path)?;
        identity
    };
    identity.present_as(&local);
    let info = NodeInfo { generation: identity.generation, ..info };
    // Sets the cluster id for future snapshots. `Files::open` has already checked an existing snapshot.
    let _ = files.machine.belongs_to(&identity.member().cluster_id);

    let arrival = match identity.origin {
        Origin::Founding => Arrival::Founded,
        Origin::Founder => Arrival::ResumedAsFounder,
        Origin::Joined if files.identity.is_none() && setup.member.is_some() => Arrival::RejoinedWithRecords,
        // The process that rejoined may have ended before it had looked for lost records in the files.
        Origin::Joined if has_been_replaced(&setup.dir, identity.generation) => Arrival::RejoinedWithRecords,
        Origin::Joined | Origin::Survivor => Arrival::Other,
    };
    // A random port may have been that of another cluster's node a moment ago.
    let believes_strangers = setup.tls.is_none() && setup.address_is_known;
    let conflicts = Conflicts::new(arrival, foreign, believes_strangers);
    let member = identity.member();

    let (raft_node, queue) = start_raft(&setup, files, identity, peers, info).await?;
    // Check the mode here. Raft has applied the committed entries of its log, so the state shows whether secure mode is
    // final, and no request has been served yet.
    raft_node.check_security_mode()?;
    if is_alone && !is_sole_member(&raft_node).await? {
        return Err(MetadataError::NoListener(setup.peer_address));
    }

    // This is the last step that can fail. The next start inherits the stamp of a failed one, so if that start is an
    // older release's, a list with this stamp would stay valid without its incarnation.
    let incarnations = Incarnations::begin(&setup.dir, member, setup.stamp, incarnation_id)?;

    spawn_tasks(&raft_node, queue, incoming, configured, DiskTest::new(setup.dir.join("disk-test")));
    tokio::spawn(membership::register(Arc::clone(&raft_node), incarnations, conflicts.clone()));
    Ok(Started { raft_node, listener, conflicts })
}

/// Returns true if the Raft group consists of this node only. The applied state cannot tell, because it may be older
/// than the log. Neither can Raft's metrics, which are empty until its task has run.
async fn is_sole_member(raft_node: &RaftNode) -> Result<bool, MetadataError> {
    let own = raft_node.raft_id();
    let is_sole = raft_node
        .raft
        .with_raft_state(move |state| state.membership_state.effective().nodes().map(|(id, _)| *id).eq([own]));
    is_sole.await.map_err(|error| MetadataError::Raft(error.to_string().into()))
}

/// Joins or founds a cluster when the directory is empty.
async fn find_cluster(
    setup: &Setup,
    is_alone: bool,
    files: &Files,
    peers: &Peers,
    info: &NodeInfo,
    mut foreign: watch::Receiver<Option<Claim>>,
) -> Result<Identity, MetadataError> {
    let applicant = membership::Applicant { node_id: setup.node_id, info, has_tiering: setup.has_tiering };
    let mut join = setup.join.clone();
    if let Some(member) = &files.rejoin_at {
        join.extend(setup.seeds.iter().chain([member]).cloned());
    }
    if join.is_empty()
        && !setup.seeds.is_empty()
        && let Some(joined) = seeds::join(peers, &setup.seeds, applicant, setup.member.as_ref(), &foreign).await
    {
        return Ok(Identity::joined(setup.node_id, joined));
    }

    if join.is_empty() && setup.address_is_known && !is_alone {
        let pause = if setup.tls.is_some() { FOUNDING_PAUSE_TLS } else { FOUNDING_PAUSE };
        let called = timeout(pause, foreign.wait_for(Option::is_some)).await;
        if let Ok(Ok(claim)) = called
            && let Some(claim) = &*claim
        {
            tracing::warn!(
                node_id = %setup.node_id, member = %claim.member,
                "the data directory is empty, but a cluster lists this node; rejoining it instead of founding a new one"
            );
            join.push(claim.member.clone());
        }
    }

    if join.is_empty() && setup.member.is_some() {
        // Founding a new cluster would discard the records of the old one.
        return Err(MetadataError::forgotten(&files.identity_path, "is missing"));
    }

    Ok(if join.is_empty() {
        let cluster_id =
            random_u128().map_err(|error| MetadataError::io("generate a cluster id for", &setup.dir, error))?;
        Identity::new(cluster_id, setup.node_id, 0, Origin::Founding)
    } else {
        let joined = membership::join(peers, &join, applicant, setup.member.as_ref()).await?;
        Identity::joined(setup.node_id, joined)
    })
}

type Queue = mpsc::Receiver<Proposal>;

async fn start_raft(
    setup: &Setup,
    files: Files,
    identity: Identity,
    peers: Peers,
    info: NodeInfo,
) -> Result<(Arc<RaftNode>, Queue), MetadataError> {
    let raft_id = raft_id(identity.generation, setup.node_id);
    let connections = RaftConnections::new(peers.clone());
    let view = files.machine.view();
    let election = Arc::<Election>::default();
    let stopped = |error: &dyn std::fmt::Display| MetadataError::Raft(error.to_string().into());
    let network = Network {
        connections: connections.clone(),
        log: files.log.clone(),
        view: Arc::clone(&view),
        election: Arc::clone(&election),
        timeouts: setup.timeouts,
    };

    let config = raft_config(setup.timeouts).validate().map_err(|error| stopped(&error))?;
    let raft_clock = RaftClock::install(Arc::clone(peers.backoff()));
    let raft = Raft::new(raft_id, Arc::new(config), network, files.log.clone(), files.machine).await;
    let raft = raft.map_err(|error| stopped(&error))?;

    if identity.origin == Origin::Founding {
        if files.log.is_pristine() {
            let member = BasicNode::new(setup.peer_address.clone());
            raft.initialize([(raft_id, member)].into_iter().collect_ordered::<BTreeMap<_, _>>())
                .await
                .map_err(|error| stopped(&error))?;
        }
        identity.clone().with_origin(Origin::Founder).write(&files.identity_path)?;
    }

    files.log.election_timer().pace(raft.clone());
    let (proposals, queued) = Proposals::new();
    let links = Links::new(peers.backoff().for_lease(probes::REPORT_LIFETIME));
    let raft_node = RaftNode {
        node_id: setup.node_id,
        cluster_id: identity.cluster_id(),
        info,
        security_mode: setup.security_mode(),
        timeouts: setup.timeouts,
        clock: Arc::clone(&setup.clock),
        peers,
        connections,
        raft,
        raft_clock,
        log: files.log,
        view,
        holder: Holder::new(Arc::clone(&setup.clock), setup.timeouts.lease, Arc::clone(&setup.health)),
        granter: Granter::default(),
        liveness: Liveness::default(),
        links,
        delays: DelayTable::default(),
        election,
        incoming_snapshot: IncomingSnapshot::default(),
        read_index: ReadIndex::new(),
        proposals,
    };
    Ok((Arc::new(raft_node), queued))
}

fn spawn_tasks(
    raft_node: &Arc<RaftNode>,
    queue: Queue,
    incoming: mpsc::Receiver<walrus_peer::control::Incoming>,
    join: Vec<String>,
    disk_test: DiskTest,
) {
    tokio::spawn(granter::watch_leadership(Arc::clone(raft_node)));
    tokio::spawn(read_index::serve_rounds(Arc::clone(raft_node)));
    tokio::spawn(proposals::run_queue(Arc::clone(raft_node), queue));
    tokio::spawn(granter::adjust_lease_limit(Arc::clone(raft_node)));
    tokio::spawn(overload::watch_pauses(Arc::clone(raft_node)));
    tokio::spawn(failure_detector::run(Arc::clone(raft_node)));
    tokio::spawn(Arc::clone(raft_node).serve(incoming));
    tokio::spawn(read_index::serve_catch_ups(Arc::clone(raft_node)));
    tokio::spawn(holder::run(Arc::clone(raft_node)));
    tokio::spawn(self_check::watch_stalls(Arc::clone(raft_node), disk_test));
    tokio::spawn(membership::raise_level(Arc::clone(raft_node)));
    tokio::spawn(security::report(Arc::clone(raft_node)));
    tokio::spawn(voters::reconcile(Arc::clone(raft_node)));
    tokio::spawn(probes::run(Arc::clone(raft_node)));
    tokio::spawn(exclusion::run(Arc::clone(raft_node)));
    tokio::spawn(fast_election::run(Arc::clone(raft_node)));
    tokio::spawn(snapshots::run(Arc::clone(raft_node)));
    tokio::spawn(membership::introduce(Arc::clone(raft_node), join));
}

/// Runs the Raft thread: starts up, reports the result on `started`, and serves until `stop` fires.
#[cfg(not(feature = "sim"))]
pub(crate) fn run(setup: Setup, started: oneshot::Sender<StartResult>, stop: oneshot::Receiver<()>) {
    let opened = Files::open(&setup).and_then(|files| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok((files, runtime.map_err(|error| MetadataError::io("start the runtime of", &setup.dir, error))?))
    });
    let (files, runtime) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            // The caller may have stopped waiting.
            let _ = started.send(Err(error));
            return;
        }
    };
    let log = files.log.clone();
    runtime.block_on(serve(setup, files, started, stop));
    drop(runtime);
    log.shutdown();
}

/// Like `run`, but on the current runtime, because the simulation is single-threaded.
#[cfg(feature = "sim")]
pub(crate) async fn run_here(setup: Setup, started: oneshot::Sender<StartResult>, stop: oneshot::Receiver<()>) {
    match Files::open(&setup) {
        Ok(files) => serve(setup, files, started, stop).await,
        Err(error) => drop(started.send(Err(error))),
    }
}

async fn serve(setup: Setup, files: Files, started: oneshot::Sender<StartResult>, mut stop: oneshot::Receiver<()>) {
    let level = Arc::clone(&files.machine.view().level);
    let mut accepting = JoinSet::new();
    let result = tokio::select! {
        // Raft fails to start if its log raises the feature level beyond what this release supports. Report that cause
        // instead of Raft's error.
        result = start(setup, files, &mut accepting) => result.map_err(|error| level.refusal().map_or(error, MetadataError::from)),
        error = level.refused() => Err(error.into()),
        _ = &mut stop => Err(MetadataError::Stopped),
    };
    let raft = result.as_ref().ok().map(|result| result.raft_node.raft.clone());
    // If the caller has stopped waiting, it has also dropped the sender of `stop`.
    let _ = started.send(result.map(|result| (result, Handle::current())));
    if let Some(raft) = raft {
        // An error means that the handle was dropped, which also requests a stop.
        let _ = stop.await;
        if let Err(error) = raft.shutdown().await {
            tracing::warn!(%error, "failed to shut down Raft cleanly");
        }
    }
    // The listener's task runs on the listener runtime, which the caller may be blocking while it waits for this
    // thread. Use a timeout to avoid that deadlock. The port then closes later.
    let _ = timeout(CLOSE_TIMEOUT, accepting.shutdown()).await;
}
