//! Removes a departing node from the replica sets of sealed segments once enough complete replicas remain. A node
//! departs from all partitions if it is being decommissioned, and from one if a reassignment does not list it.
//!
//! The metadata does not prove that a replica is complete, so the remaining replica with the lowest node id first reads
//! the segment's last record from each of the others.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::exec;
use walrus_common::types::NodeId;
use walrus_context::jobs::{BoxFuture, Job, JobError, JobResult, Outcome, Pace};
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Command, PartitionIndex, PartitionInfo, Phase, Replica, SegmentInfo, State};
use walrus_partitions::Log;
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};
use walrus_peer::service::Purpose;
use walrus_store::SegmentSpec;

use crate::repair::Repairs;

/// Interval between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of segments per round.
const SEGMENTS_MAX: usize = 256;
/// Maximum number of segments that are checked at a time: one for each connection that is kept open.
const CHECKS_MAX: usize = Purpose::Call.idle_max();

/// A planned change that removes departing nodes from a sealed segment's replica set.
struct Departure {
    spec: SegmentSpec,
    count: u64,
    from: Vec<Replica>,
    to: Vec<Replica>,
    /// True if the repair job has found the local replica complete.
    is_verified: bool,
}

/// The job that removes departing nodes from replica sets.
pub struct DecommissionJob {
    repairs: Arc<Repairs>,
    /// The partitions with a departing replica.
    affected: PartitionIndex,
}

impl DecommissionJob {
    pub fn new(repairs: Arc<Repairs>) -> Self {
        DecommissionJob { repairs, affected: PartitionIndex::default() }
    }
}

impl Job for DecommissionJob {
    fn pace(&self) -> Pace {
        Pace::every(INTERVAL, 1)
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            let log = self.repairs.log();
            let departures = log.context().metadata.view(|state| plan(log, state, &self.repairs, &mut self.affected));
            let slots = Semaphore::new(CHECKS_MAX);
            let short = Mutex::default();
            let checked = join_all(departures.into_iter().map(|departure| check(log, departure, &slots, &short))).await;
            // Propose all changes concurrently, so that they share Raft entries.
            let proposed = join_all(checked.into_iter().flatten().map(|departure| propose(log, departure))).await;
            let count = proposed.len();
            proposed.into_iter().collect::<Result<(), _>>()?;
            match short.into_inner().into_iter().min() {
                Some(node_id) if count == 0 => Err(format!("node {node_id} has not shown a complete replica").into()),
                _ if count == SEGMENTS_MAX => Ok(Outcome::Progressed),
                _ => Ok(Outcome::Done),
            }
        })
    }
}

/// Returns the departure if the remaining replicas are complete. `short` holds the nodes that have failed a check in
/// this round. They are not asked again, or their timeouts would delay all other segments.
async fn check(
    log: &Arc<Log>,
    departure: Departure,
    slots: &Semaphore,
    short: &Mutex<HashSet<NodeId>>,
) -> Option<Departure> {
    let Departure { spec, count, ref to, .. } = departure;
    let _slot = slots.acquire().await;
    if to.iter().any(|replica| short.lock().contains(&replica.node_id)) {
        return None;
    }
    if !departure.is_verified && !is_complete_here(log, spec).await {
        return None;
    }
    let Some(node_id) = first_that_lacks(log, spec, count, to).await else { return Some(departure) };
    short.lock().insert(node_id);
    None
}

async fn propose(log: &Log, Departure { spec, from, to, .. }: Departure) -> Result<(), JobError> {
    let command =
        Command::SetReplicas { incarnation_id: log.context().metadata.incarnation_id(), uid: spec.uid, from, to };
    log.context().metadata.propose(command).await?;
    Ok(())
}

fn plan(log: &Log, state: &State, repairs: &Repairs, affected: &mut PartitionIndex) -> Vec<Departure> {
    let is_left = |partition: &PartitionInfo, info: &SegmentInfo| {
        info.nodes().any(|node_id| state.leaving.contains(&node_id) || partition.is_reassigned_from(node_id))
    };
    let is_affected =
        |partition: &PartitionInfo| partition.segments.replica_sets().any(|(info, _)| is_left(partition, info));
    affected
        .filter(state, is_affected)
        .flat_map(|partition| partition.segments.iter().map(move |info| (partition, info)))
        .filter(|(partition, info)| is_left(partition, info))
        .filter_map(|(partition, info)| departure(log, state, partition, info, repairs))
        .take(SEGMENTS_MAX)
        .collect()
}

fn departure(
    log: &Log,
    state: &State,
    partition: &PartitionInfo,
    info: &SegmentInfo,
    repairs: &Repairs,
) -> Option<Departure> {
    let Phase::Sealed { count, .. } = info.phase else { return None };
    let config = &state.topic_of(partition).config;
    let target = state.target_replicas(config);
    let leaves = |replica: &Replica| state.leaving.contains(&replica.node_id);
    let mut to: Vec<Replica> = info.replicas.iter().filter(|one| state.exists(one) && !leaves(one)).cloned().collect();

    // Until the nodes of a reassignment have the segment, the others keep it. A leaving node does not wait for that.
    let is_listed = |replica: &Replica| !partition.is_reassigned_from(replica.node_id);
    if to.iter().filter(|replica| is_listed(replica)).count() >= target {
        to.retain(is_listed);
    }
    if to == info.replicas {
        return None;
    }

    let me = log.context().config.node_id;
    let asks = to.iter().map(|replica| replica.node_id).min() == Some(me);
    let spec = segment_spec(partition.id, config, info);
    let is_verified = repairs.is_verified(spec.uid);
    // Do not wait for the repair job to verify an output of compaction. Frequent passes could replace the file between
    // that job's round and this one every time, and the node would never leave.
    let is_synced_output = info.rewrite != 0 && !info.incomplete.contains(&me);
    let due = to.len() >= target && asks && (is_verified || is_synced_output);
    due.then(|| Departure { spec, count, from: info.replicas.clone(), to, is_verified })
}

/// Returns true if the local replica has all records and its final fsync is not pending.
async fn is_complete_here(log: &Log, spec: SegmentSpec) -> bool {
    let partition = log.partitions().by_id(spec.uid.partition_id);
    let Some(segment) = partition.and_then(|partition| partition.segment(spec.uid)) else { return false };
    let is_complete = move || !segment.is_being_finished() && matches!(segment.is_complete(), Ok(true));
    exec::spawn_blocking(is_complete).await.unwrap_or(false)
}

/// Returns the first of `nodes` that fails to confirm that it holds the segment's last record.
async fn first_that_lacks(log: &Arc<Log>, spec: SegmentSpec, count: u64, nodes: &[Replica]) -> Option<NodeId> {
    if injected_bugs::is_on(Bug::DecommissionUnchecked) {
        return None;
    }
    for replica in nodes.iter().filter(|replica| replica.node_id != log.context().config.node_id) {
        let last = ReplicaRequest::Read { spec: spec.into(), from: count.saturating_sub(1), max_bytes: 1 };
        match call(log, replica.node_id, last, &Bytes::new()).await {
            Ok((ReplicaResponse::Batches { end_index, .. }, _)) if end_index >= count => {}
            _ => return Some(replica.node_id),
        }
    }
    None
}
