//! The failure detector: fences the segments of nodes that have failed or restarted.
//!
//! A node has failed when its lease has expired. The Raft leader then proposes `BeginSeal` for every unsealed segment
//! that the node leads or recovers, which raises the segment's epoch and names a live node to recover it. The same
//! applies to the segments of a node's earlier incarnation. A node with a full disk is denied lease renewals, so that
//! its segments move in the same way. The partitions that such a node has claimed for compaction are released.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use walrus_common::causes::RecoveryCause;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{NodeId, SegmentUid};
use walrus_metadata::placement;
use walrus_metadata::placement::LiveNodes;
use walrus_metadata::state::{
    Command, CompactionStep, Incarnation, PartitionIndex, PartitionInfo, Phase, SegmentAt, State,
};

use super::proposals::write;
use crate::raft::RaftNode;

/// How often a follower checks whether it leads, in the absence of a notification.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the leader checks for expired leases.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// Timeout for a command to commit.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of segments in one `BeginSeal`.
const SEALS_MAX: usize = 1000;

/// Runs the failure detector while this node is the Raft leader.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_check = Instant::now();
    let mut detector = Detector::default();
    let mut leadership = raft_node.raft.server_metrics();
    loop {
        if !raft_node.leads() {
            // Poll as well: a leader that stepped down can be re-elected just before it resumes, and resuming sends no
            // notification.
            if timeout(LEADERSHIP_POLL_INTERVAL, leadership.changed()).await.is_ok_and(|changed| changed.is_err()) {
                return;
            }
            last_check = Instant::now();
            continue;
        }
        ticks.tick().await;
        let pause = last_check.elapsed().saturating_sub(CHECK_INTERVAL);
        let factor = raft_node.peers.backoff().factor();
        if pause > raft_node.timeouts.tolerated_pause() * factor {
            // This process granted no leases while it was paused, so a lease may have expired although its node is
            // healthy. Give the nodes time to renew before treating them as failed.
            let grace = pause.min(raft_node.timeouts.lease * factor);
            raft_node.granter.postpone_expiry(raft_node.clock.now().plus(grace));
        }
        check(&raft_node, &mut detector).await;
        last_check = Instant::now();
    }
}

/// Runs one failure-detection pass.
async fn check(raft_node: &RaftNode, detector: &mut Detector) {
    let now = raft_node.clock.now();
    let granter = &raft_node.granter;
    let Some(term) = granter.term() else { return };
    let is_expired = |node_id: &NodeId| granter.is_expired(*node_id, now);
    let lost: BTreeSet<NodeId> =
        raft_node.view.read(|state| state.nodes.keys().copied().filter(is_expired).collect_ordered());
    let live = granter.live(now);
    let full: BTreeSet<NodeId> =
        granter.full().into_iter().filter(|node_id| live.contains_key(node_id)).collect_ordered();
    let nodes = Nodes { lost: lost.clone(), live, full };
    let Actions { seals, releases, full_leaders } = raft_node.view.read(|state| detector.actions(state, nodes));
    // A leader with a full disk may serve its partitions' high watermarks for as long as it has a lease, so its
    // segments cannot be fenced yet. Stop renewing the lease. A later pass seals the segments once it has expired.
    granter.withhold(full_leaders);
    let write_timeout = raft_node.peers.backoff().scale(WRITE_TIMEOUT);
    if seals.is_empty() {
        if !releases.is_empty() {
            // Releasing a claim is always safe, and the next check repeats it if necessary.
            let _ = timeout(write_timeout, write(raft_node, Some(term), releases)).await;
        }
        return;
    }
    let (segments, recoverers): (Vec<_>, Vec<_>) = seals.into_iter().unzip();
    let listed = Vec::from_iter(&lost);
    tracing::info!(lost = ?listed, segments = segments.len(), "sealing the segments of failed or restarted nodes");
    // Stop granting leases to these nodes while their segments are being fenced. There must be no await between
    // checking the leases and this call, or a node could get a new lease and keep serving a segment that it has lost.
    granter.set_reassigning(&lost, true);
    let command = Command::BeginSeal { segments, recoverers, cause: RecoveryCause::ExpiredLease };
    let written = timeout(write_timeout, write(raft_node, Some(term), vec![command])).await;
    if written.is_err() {
        // The quorum is lost and the entry's fate is unknown. Grant these nodes no lease until a quorum responds or
        // this leadership ends.
        while raft_node.leads() && granter.term() == Some(term) && !has_quorum(raft_node).await {
            sleep(CHECK_INTERVAL).await;
        }
    }
    granter.set_reassigning(&lost, false);
}

/// Returns true if a quorum responds, which implies that all earlier proposals are in the log.
async fn has_quorum(raft_node: &RaftNode) -> bool {
    raft_node.read_index.confirm().await.is_ok()
}

/// What the leases say about the nodes.
#[derive(Default, PartialEq, Eq)]
struct Nodes {
    /// The nodes whose leases have expired.
    lost: BTreeSet<NodeId>,
    live: LiveNodes,
    /// The live nodes whose disks are full.
    full: BTreeSet<NodeId>,
}

/// Tracks the partitions that need an action. It visits all partitions only when the state of a node changes.
#[derive(Default)]
struct Detector {
    /// The state of the nodes for which `affected` was computed. When it changes, `affected` is rebuilt.
    nodes: Nodes,
    affected: PartitionIndex<Needs>,
}

/// The actions that one partition needs.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Needs {
    seal: bool,
    release: bool,
    full_leader: Option<NodeId>,
}

/// The actions of one pass. Each list has at most [`SEALS_MAX`] items.
#[derive(Default)]
struct Actions {
    seals: Vec<(SegmentAt, Incarnation)>,
    releases: Vec<Command>,
    full_leaders: BTreeSet<NodeId>,
}

impl Detector {
    fn actions(&mut self, state: &State, nodes: Nodes) -> Actions {
        if self.nodes != nodes {
            *self = Detector { nodes, affected: PartitionIndex::default() };
        }
        let nodes = &self.nodes;
        let mut actions = Actions::default();
        for (needs, ids) in self.affected.group(state, |partition| nodes.needs(state, partition)) {
            let partitions = || ids.iter().map(|id| &state.partitions[id]);
            if needs.seal {
                let seals = partitions().filter_map(|partition| nodes.orphaned_segment(state, partition));
                actions.seals.extend(seals.take(SEALS_MAX - actions.seals.len()));
            }
            if needs.release {
                let releases = partitions().filter_map(|partition| nodes.orphaned_claim(state, partition));
                actions.releases.extend(releases.take(SEALS_MAX - actions.releases.len()));
            }
            actions.full_leaders.extend(needs.full_leader);
        }
        actions
    }
}

impl Nodes {
    fn needs(&self, state: &State, partition: &PartitionInfo) -> Option<Needs> {
        let needs = Needs {
            seal: self.orphaned_segment(state, partition).is_some(),
            release: self.orphaned_claim(state, partition).is_some(),
            full_leader: self.full_leader(state, partition),
        };
        (needs != Needs::default()).then_some(needs)
    }

    /// Returns the partition's leader if its disk is full and other nodes could take over.
    fn full_leader(&self, state: &State, partition: &PartitionInfo) -> Option<NodeId> {
        let Nodes { live, full, .. } = self;
        let last = partition.last();
        let is_movable = full.contains(&last.leader)
            && last.phase == Phase::Open
            // No other node can recover a segment that has no other live replica. Its leader seals it itself.
            && last.replicas.iter().any(|replica| replica.node_id != last.leader && live.contains_key(&replica.node_id))
            && placement::can_store(state, live, full, state.topic_of(partition).config.replicas);
        is_movable.then_some(last.leader)
    }

    /// Returns true if the incarnation has failed, or its node has restarted.
    fn is_gone(&self, state: &State, node_id: NodeId, incarnation_id: u64) -> bool {
        self.lost.contains(&node_id) || !state.is_current(node_id, incarnation_id)
    }

    /// Returns the command that releases the compaction claim, if a failed or restarted node holds it.
    fn orphaned_claim(&self, state: &State, partition: &PartitionInfo) -> Option<Command> {
        let holder = partition.compaction.claim.as_ref()?.holder;
        let steps = partition.compaction.steps;
        let release = Command::Compact { partition_id: partition.id, steps, step: CompactionStep::Release };
        self.is_gone(state, holder.node_id, holder.incarnation_id).then_some(release)
    }

    /// Returns the last segment and a new recoverer, if its leader or recoverer has failed or restarted.
    fn orphaned_segment(&self, state: &State, partition: &PartitionInfo) -> Option<(SegmentAt, Incarnation)> {
        let last = partition.last();
        let is_orphaned = match last.phase {
            Phase::Open => self.is_gone(state, last.leader, last.leader_incarnation),
            Phase::Sealing { recoverer, recoverer_incarnation } => {
                self.is_gone(state, recoverer, recoverer_incarnation)
            }
            Phase::Sealed { .. } => false,
        };
        let at = SegmentAt { uid: SegmentUid { partition_id: partition.id, number: last.number }, epoch: last.epoch };
        // Skip the segment while all its replicas are down.
        is_orphaned.then(|| Some((at, placement::recoverer(state, &self.live, at)?))).flatten()
    }
}
