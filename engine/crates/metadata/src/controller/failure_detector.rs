//! The failure detector: fences the segments of nodes that have failed or restarted.
//!
//! A node has failed when its lease has expired. The Raft leader then proposes `BeginSeal` for every unsealed segment
//! that the node leads or recovers, which raises the segment's epoch and names a live node to recover it. The same
//! applies to the segments of a node's earlier incarnation. A node with a full disk is denied lease renewals, so that
//! its segments move in the same way. The partitions that such a node has claimed for compaction are released.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use walrus_common::types::{NodeId, SegmentUid};

use super::placement::{self, LiveNodes};
use super::proposals::write;
use crate::raft::RaftNode;
use crate::state::{Command, CompactionStep, Incarnation, PartitionInfo, Phase, SegmentAt, State};

/// How often a follower checks whether it leads, in the absence of a notification.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the leader checks for expired leases.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum number of segments in one `BeginSeal`.
const SEALS_MAX: usize = 1000;

/// Runs the failure detector while this node is the Raft leader.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_check = Instant::now();
    let mut seen = 0;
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
            // This process granted nothing during its pause, so expired leases prove nothing about the other nodes.
            let grace = pause.min(raft_node.timeouts.lease * factor);
            raft_node.granter.postpone_expiry(raft_node.clock.now().plus(grace));
        }
        seen = check(&raft_node, seen).await;
        last_check = Instant::now();
    }
}

/// Runs one failure-detection pass. `seen` is the last applied index at which no unsealed segment belonged to an old
/// incarnation. Returns its new value.
async fn check(raft_node: &RaftNode, seen: u64) -> u64 {
    let applied = raft_node.view.applied_index();
    let now = raft_node.clock.now();
    let granter = &raft_node.granter;
    let Some(term) = granter.term() else { return seen };
    let is_expired = |node_id: &NodeId| granter.is_expired(*node_id, now);
    let lost: BTreeSet<NodeId> = raft_node.view.read(|state| state.nodes.keys().copied().filter(is_expired).collect());
    let live = granter.live(now);
    let full: BTreeSet<NodeId> = granter.full().into_iter().filter(|node_id| live.contains_key(node_id)).collect();
    // A node with a full disk may serve its partitions' high watermarks while it has a lease, so let that expire first.
    let full_leaders = raft_node.view.read(|state| full_leaders(state, &live, &full));
    granter.withhold(full_leaders);
    if lost.is_empty() && applied == seen {
        return seen;
    }
    let (segments, recoverers) = raft_node.view.read(|state| orphaned_segments(state, &live, &lost));
    if segments.is_empty() {
        let releases = raft_node.view.read(|state| orphaned_claims(state, &lost));
        if releases.is_empty() {
            return applied;
        }
        // Releasing a claim is always safe, and the next check repeats it if necessary.
        let _ = timeout(Duration::from_secs(1), write(raft_node, Some(term), releases)).await;
        return seen;
    }
    let listed = Vec::from_iter(&lost);
    tracing::info!(lost = ?listed, segments = segments.len(), "sealing the segments of failed or restarted nodes");
    // There is no await between checking the leases and this call, so no grant can intervene.
    granter.set_reassigning(&lost, true);
    let command = Command::BeginSeal { segments, recoverers };
    let written = timeout(Duration::from_secs(1), write(raft_node, Some(term), vec![command])).await;
    if written.is_err() {
        // The quorum is lost and the entry's fate is unknown. Grant these nodes no lease until a quorum responds or
        // this leadership ends.
        while raft_node.leads() && granter.term() == Some(term) && !has_quorum(raft_node).await {
            sleep(CHECK_INTERVAL).await;
        }
    }
    granter.set_reassigning(&lost, false);
    seen
}

/// Returns true if a quorum responds, which implies that all earlier proposals are in the log.
async fn has_quorum(raft_node: &RaftNode) -> bool {
    raft_node.read_index.confirm().await.is_ok()
}

/// Returns the nodes with a full disk that lead a partition which other nodes could take over.
fn full_leaders(state: &State, live: &LiveNodes, full: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    if full.is_empty() {
        return BTreeSet::new();
    }
    let open = state.partitions.values().filter(|partition| partition.last().phase == Phase::Open);
    let on_full_disks = open.filter(|partition| full.contains(&partition.last().leader));
    let movable = on_full_disks.filter(|partition| {
        let last = partition.last();
        // No other node can recover a segment that has no other live replica. Its leader seals it itself.
        let has_live_follower =
            last.replicas.iter().any(|replica| replica.node_id != last.leader && live.contains_key(&replica.node_id));
        has_live_follower && placement::can_store(state, live, full, state.topic_of(partition).config.replicas)
    });
    movable.map(|partition| partition.last().leader).collect()
}

/// Returns true if the incarnation has failed, or its node has restarted.
fn is_gone(state: &State, lost: &BTreeSet<NodeId>, Incarnation { node_id, incarnation_id }: Incarnation) -> bool {
    lost.contains(&node_id) || !state.is_current(node_id, incarnation_id)
}

/// Returns the commands that release the compaction claims of failed or restarted nodes.
fn orphaned_claims(state: &State, lost: &BTreeSet<NodeId>) -> Vec<Command> {
    let release = |info: &PartitionInfo| {
        let (steps, holder) = (info.compaction.steps, info.compaction.claim.as_ref()?.holder);
        let step = CompactionStep::Release;
        is_gone(state, lost, holder).then_some(Command::Compact { partition_id: info.id, steps, step })
    };
    state.partitions.values().filter_map(release).take(SEALS_MAX).collect()
}

/// Returns the unsealed segments whose leader or recoverer has failed or restarted, and a new recoverer for each.
fn orphaned_segments(state: &State, live: &LiveNodes, lost: &BTreeSet<NodeId>) -> (Vec<SegmentAt>, Vec<Incarnation>) {
    let gone = |node_id, incarnation_id| is_gone(state, lost, Incarnation { node_id, incarnation_id });
    state
        .partitions
        .values()
        .filter_map(|partition| {
            let last = partition.last();
            let is_orphaned = match last.phase {
                Phase::Open => gone(last.leader, last.leader_incarnation),
                Phase::Sealing { recoverer, recoverer_incarnation } => gone(recoverer, recoverer_incarnation),
                Phase::Sealed { .. } => false,
            };
            let uid = SegmentUid { partition_id: partition.id, number: last.number };
            let at = SegmentAt { uid, epoch: last.epoch };
            // Skip the segment while all its replicas are down.
            is_orphaned.then(|| Some((at, placement::recoverer(state, live, at)?))).flatten()
        })
        .take(SEALS_MAX)
        .unzip()
}
