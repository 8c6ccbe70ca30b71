//! Checks invariant S1 (see `docs/correctness.md`) for sealed segments: every node in the replica set has the segment
//! and does not delete it.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::time::Duration;

use walrus_common::counts::Loss;
use walrus_common::sim::{elapsed, trace};
use walrus_common::types::{NodeId, PartitionId, SegmentUid};
use walrus_store::SegmentSpec;

use crate::state::segment_spec::segment_spec;
use crate::state::{Command, Outcome, Phase, Replica, State};

/// A change to the replica set of a sealed segment.
#[derive(Debug, Clone)]
pub struct ReplicaSetChange {
    pub spec: SegmentSpec,
    /// Number of records in the segment.
    pub count: u64,
    /// The new replica set.
    pub nodes: Vec<NodeId>,
    /// The node that was added, if any.
    pub new: Option<NodeId>,
}

/// What the check remembers.
#[derive(Default, Clone)]
pub struct ReplicaTracker {
    /// Command number of the newest state that any node has applied.
    commands: u64,
    replica_sets: HashMap<SegmentUid, Vec<Replica>>,
    changes: Vec<ReplicaSetChange>,
    /// Ids of the created topics' first partitions.
    partitions: BTreeSet<PartitionId>,
    /// For each partition with an active leader: its open segment, and since when it has been led without interruption.
    led: HashMap<PartitionId, (u64, Duration)>,
    /// Leader of the most recently sealed segment, until [`take_deposed`] is called.
    deposed: Option<NodeId>,
    /// The start and end of every gap that a partition has had. The metadata forgets those that retention has passed.
    gaps: BTreeSet<(PartitionId, u64, u64)>,
    /// Readers stop at the lost records of some partition.
    stops_readers: bool,
    broken: Option<String>,
}

thread_local! {
    static TRACKER: RefCell<ReplicaTracker> = RefCell::default();
}

/// Records the open segments that currently have an active leader, as (partition id, segment number).
pub fn record_led(open: impl Iterator<Item = (PartitionId, u64)>) {
    let now = elapsed();
    TRACKER.with_borrow_mut(|tracker| {
        let since =
            |partition, number| tracker.led.get(&partition).filter(|(known, _)| *known == number).map(|known| known.1);
        tracker.led =
            open.map(|(partition, number)| (partition, (number, since(partition, number).unwrap_or(now)))).collect();
    });
}

/// Returns the partitions whose open segment has not been led continuously since `time`. Replicas write clean markers
/// only while their segment is led, so a power failure makes these replicas suspect.
pub fn not_led_since(time: Duration) -> Vec<PartitionId> {
    TRACKER.with_borrow(|tracker| {
        let is_led = |partition: &PartitionId| tracker.led.get(partition).is_some_and(|(_, since)| *since <= time);
        tracker.partitions.iter().copied().filter(|partition| !is_led(partition)).collect()
    })
}

/// Tracks the replica sets after `command`. Only the first node to apply it is recorded.
pub(crate) fn applied(state: &State, command: &Command, outcome: &Outcome) {
    TRACKER.with_borrow_mut(|tracker| {
        if state.commands <= tracker.commands {
            return;
        }
        tracker.commands = state.commands;

        if let Outcome::Created(id) = outcome {
            // Each of the topic's partitions has taken one command number as its id.
            tracker.partitions.extend((id.0..=state.commands).map(PartitionId));
        }
        // An unchanged replica set only reports that one replica is complete.
        if let (Command::SetReplicas { uid, from, to, .. }, Outcome::Applied(_)) = (command, outcome)
            && from != to
        {
            tracker.changes.extend(replica_set_change(state, *uid, from));
        }
        if let (Command::SealAndOpen { closings, .. }, Outcome::Applied(_)) = (command, outcome) {
            tracker.deposed = closings.iter().find_map(|closing| leader(state, closing.segment.uid));
        }

        if matches!(
            command,
            Command::SetReplicas { .. }
                | Command::SealAndOpen { .. }
                | Command::RecordLoss { .. }
                | Command::RecordGap { .. }
                | Command::RecordEvictedLoss { .. }
                | Command::RecordAbortedByLoss { .. }
                | Command::AcceptLosses { .. }
                | Command::Trim { .. }
                | Command::Compact { .. }
        ) {
            tracker.stops_readers =
                state.partitions.values().any(|it| it.has_open_loss() && it.lost.iter().any(Loss::stops_readers));
            tracker.replica_sets = replica_sets(state);
            // A segment that has been replaced or deleted since its change has no files left to check.
            tracker.changes.retain(|change| tracker.replica_sets.contains_key(&change.spec.uid));
            for partition in state.partitions.values() {
                tracker.gaps.extend(partition.lost.iter().map(|loss| (partition.id, loss.from.0, loss.next.0)));
            }
        }
    });
}

fn leader(state: &State, uid: SegmentUid) -> Option<NodeId> {
    let partition = state.partition_by_id(uid.partition_id)?;
    partition.segments.by_number(uid.number).map(|info| info.leader)
}

fn replica_set_change(state: &State, uid: SegmentUid, from: &[Replica]) -> Option<ReplicaSetChange> {
    let partition = state.partition_by_id(uid.partition_id)?;
    let info = partition.segments.by_file(uid)?;
    let Phase::Sealed { count, .. } = info.phase else { return None };
    let new = info.replicas.iter().find(|replica| !from.contains(replica)).map(|replica| replica.node_id);
    let nodes = info.replicas.iter().map(|replica| replica.node_id).collect();
    Some(ReplicaSetChange {
        spec: segment_spec(partition.id, &state.topic_of(partition).config, info),
        count,
        nodes,
        new,
    })
}

/// Returns the replica sets of all sealed segments.
fn replica_sets(state: &State) -> HashMap<SegmentUid, Vec<Replica>> {
    let segments =
        state.partitions.values().flat_map(|partition| partition.segments.iter().map(move |info| (partition.id, info)));
    let sealed = segments.filter(|(_, info)| matches!(info.phase, Phase::Sealed { .. }));
    sealed.map(|(partition_id, info)| (info.uid(partition_id), info.replicas.clone())).collect()
}

/// Records that a node deleted its replica, which violates S1 if the replica set still includes it.
pub fn removed(uid: SegmentUid, by: &Replica) {
    trace::note(format!("n{}", by.node_id), format!("removes its replica of segment {uid}"));
    TRACKER.with_borrow_mut(|tracker| {
        if tracker.replica_sets.get(&uid).is_some_and(|replicas| replicas.contains(by)) {
            let broken = format!("S1: node {} removed segment {uid} while in its replica set", by.node_id);
            tracker.broken.get_or_insert(broken);
        }
    });
}

/// Returns the replica set changes since the last call.
pub fn take_replica_set_changes() -> Vec<ReplicaSetChange> {
    TRACKER.with_borrow_mut(|tracker| std::mem::take(&mut tracker.changes))
}

/// Returns the leader of a segment that was sealed since the last call. That node may not have applied the seal yet.
pub fn take_deposed() -> Option<NodeId> {
    TRACKER.with_borrow_mut(|tracker| tracker.deposed.take())
}

/// Returns true if readers stop at lost records until an operator accepts the loss.
pub fn stops_readers() -> bool {
    TRACKER.with_borrow(|tracker| tracker.stops_readers)
}

/// Returns all offsets that a partition has ever reported as lost. The ranges may overlap.
pub fn gaps(partition: PartitionId) -> Vec<Range<u64>> {
    TRACKER.with_borrow(|tracker| {
        tracker.gaps.iter().filter(|(id, ..)| *id == partition).map(|(_, from, next)| *from..*next).collect()
    })
}

/// Returns the state of the check, for a snapshot of all machines.
pub fn save() -> ReplicaTracker {
    TRACKER.with_borrow(ReplicaTracker::clone)
}

/// Forgets what has happened since [`save`], because the machines have returned to that snapshot.
pub fn restore(saved: ReplicaTracker) {
    TRACKER.set(saved);
}

/// Returns the first violation, if any.
pub fn broken() -> Option<String> {
    TRACKER.with_borrow(|tracker| tracker.broken.clone())
}
