//! Removes the replicas that a sealed segment does not need: those of a node that is being decommissioned, those that a
//! reassignment does not list, and any others beyond the replication factor, such as the copies of a cancelled move.
//!
//! **Invariant:** the replicas that stay are [verified](crate::verification) first. The one with the lowest node id
//! does that, and then proposes the change. If it fails, the segment keeps all its replicas, and the job reports why.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::types::{NodeId, SegmentUid};
use walrus_context::jobs::{BoxFuture, Job, JobKind, JobResult, Outcome, Pace, Subject};
use walrus_metadata::placement::sealed::Turns;
use walrus_metadata::state::{Command, PartitionIndex, PartitionInfo, Replica, SegmentInfo, State};
use walrus_partitions::Log;
use walrus_peer::service::Purpose;

use crate::verification::Verifier;

/// Interval between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of segments per round, not counting those that have failed before. Their changes share Raft entries.
const SEGMENTS_MAX: usize = 256;
/// Maximum number of segments that are verified at a time: one for each connection that is kept open.
const CHECKS_MAX: usize = Purpose::Call.idle_max();
/// Verified segments wait for the next multiple of this, so that their changes are proposed together.
const PROPOSAL_INTERVAL_MS: u64 = 100;

/// The job that removes departing and surplus replicas from replica sets.
pub struct DecommissionJob {
    releases: Arc<Releases>,
    /// The partitions with such a replica.
    affected: PartitionIndex,
}

/// What the job shares with its tasks.
struct Releases {
    log: Arc<Log>,
    verifier: Verifier,
    slots: Semaphore,
    created: Instant,
}

impl Releases {
    fn next_proposals(&self) -> Instant {
        let elapsed_ms = self.created.elapsed().as_millis() as u64;
        self.created + Duration::from_millis((elapsed_ms + 1).next_multiple_of(PROPOSAL_INTERVAL_MS))
    }
}

impl DecommissionJob {
    pub fn new(log: Arc<Log>) -> Self {
        let verifier = Verifier::new(log.context().config.repair_bytes_per_second);
        let releases = Arc::new(Releases { log, verifier, slots: Semaphore::new(CHECKS_MAX), created: Instant::now() });
        DecommissionJob { releases, affected: PartitionIndex::default() }
    }

    fn submit_due(&mut self, state: &State, turns: &mut Turns) {
        let DecommissionJob { releases, affected } = self;
        let context = releases.log.context();
        let is_affected = |partition: &PartitionInfo| {
            partition.segments.replica_sets().any(|(info, _)| has_unwanted(state, partition, info))
        };
        let due = affected
            .filter(state, is_affected)
            .flat_map(|partition| partition.segments.iter().map(move |info| (partition, info)))
            .filter(|(partition, info)| staying(state, partition, info, turns, context.config.node_id).is_some())
            .map(|(partition, info)| info.uid(partition.id))
            .filter(|uid| !context.jobs.is_retrying(JobKind::Decommission, &Subject::Segment(*uid)));
        for uid in due.take(SEGMENTS_MAX) {
            context.jobs.submit(JobKind::Decommission, Subject::Segment(uid), (Arc::clone(releases), uid), release);
        }
    }
}

impl Job for DecommissionJob {
    fn pace(&self) -> Pace {
        Pace::every(INTERVAL, SEGMENTS_MAX)
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            let log = Arc::clone(&self.releases.log);
            let mut turns = Turns::new(log.context().metadata.unreachable_nodes());
            log.context().metadata.view(|state| self.submit_due(state, &mut turns));
            Ok(Outcome::Done)
        })
    }
}

/// Verifies the replicas that a segment keeps, and removes the others from its replica set.
async fn release((releases, uid): (Arc<Releases>, SegmentUid)) -> JobResult {
    let log = &releases.log;
    let slot = releases.slots.acquire().await?;
    let Some((info, to)) = plan(log, uid) else { return Ok(Outcome::Done) };
    let Some(partition) = log.partitions().by_id(uid.partition_id) else { return Ok(Outcome::Postponed) };
    let own = [log.local_replica().clone()];
    let checked = if injected_bugs::is_on(Bug::DecommissionUnchecked) { &own[..] } else { &to };
    let verified = releases.verifier.verify(log, &partition, &info, checked).await;
    drop(slot);
    sleep_until(releases.next_proposals()).await;

    // Meanwhile, the segment may have been deleted, or the operator may have changed the goal.
    match plan(log, uid) {
        None => return Ok(Outcome::Done),
        Some((current, wanted)) if current.replicas != info.replicas || wanted != to => return Ok(Outcome::Postponed),
        Some(_) => verified?,
    }
    let metadata = &log.context().metadata;
    let incarnation_id = metadata.incarnation_id();
    metadata.propose(Command::SetReplicas { incarnation_id, uid, from: info.replicas, to }).await?;
    Ok(Outcome::Progressed)
}

/// Returns the segment and the result of [`staying`], by the current metadata.
fn plan(log: &Log, uid: SegmentUid) -> Option<(SegmentInfo, Vec<Replica>)> {
    let mut turns = Turns::new(log.context().metadata.unreachable_nodes());
    log.context().metadata.view(|state| {
        let info = state.segment(uid)?;
        let partition = state.partition_by_id(uid.partition_id)?;
        let to = staying(state, partition, info, &mut turns, log.context().config.node_id)?;
        Some((info.clone(), to))
    })
}

/// Returns true if a sealed segment has a departing replica, or more than its topic's factor.
fn has_unwanted(state: &State, partition: &PartitionInfo, info: &SegmentInfo) -> bool {
    let departs = |node_id| state.leaving.contains(&node_id) || partition.is_reassigned_from(node_id);
    let existing = info.replicas.iter().filter(|replica| state.exists(replica)).count();
    let has_surplus = existing > state.target_replicas(&state.topic_of(partition).config);
    info.is_sealed() && (has_surplus || info.nodes().any(departs))
}

/// Returns the replicas that a segment keeps, if it can do without the others, and the node `me` is to decide that.
fn staying(
    state: &State,
    partition: &PartitionInfo,
    info: &SegmentInfo,
    turns: &mut Turns,
    me: NodeId,
) -> Option<Vec<Replica>> {
    if !info.nodes().any(|node_id| node_id == me) || !has_unwanted(state, partition, info) {
        return None;
    }
    let target = state.target_replicas(&state.topic_of(partition).config);
    let leaves = |replica: &Replica| state.leaving.contains(&replica.node_id);
    let mut to: Vec<Replica> = info.replicas.iter().filter(|one| state.exists(one) && !leaves(one)).cloned().collect();

    // Until the nodes of a reassignment have the segment, the others keep it. A leaving node does not wait for that.
    let is_listed = |replica: &Replica| !partition.is_reassigned_from(replica.node_id);
    if partition.reassignment.is_none() {
        turns.remove_surplus(state, partition, info, &mut to);
    } else if to.iter().filter(|replica| is_listed(replica)).count() >= target {
        to.retain(is_listed);
    }

    let decides = to.iter().map(|replica| replica.node_id).min() == Some(me);
    (decides && to.len() >= target && to != info.replicas).then_some(to)
}
