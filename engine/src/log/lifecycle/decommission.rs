//! Removes a departing node from the replica sets of sealed segments once enough complete copies remain.
//!
//! The metadata do not tell a copy that is still being completed from a complete one, so each remaining node is first
//! asked for the segment's last record. The remaining node with the lowest id does this.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::types::SegmentUid;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Command, PartitionInfo, Phase, Replica, SegmentInfo, State};
use walrus_store::SegmentSpec;

use crate::log::Log;
use crate::log::rpc::call;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// Segments in one round.
const SEGMENTS_MAX: usize = 256;

/// A sealed segment that names a leaving node and need not.
struct Departure {
    spec: SegmentSpec,
    count: u64,
    from: Vec<Replica>,
    to: Vec<Replica>,
}

/// Looks once at all segments. `whole`: those of which this node's own copy was found whole.
pub async fn round(log: &Arc<Log>, whole: &HashSet<SegmentUid>) {
    let departures = log.metadata.view(|state| plan(log, state, whole));
    let mut short = HashSet::new();
    for Departure { spec, count, from, to } in departures {
        // Asked once a round: a node that does not answer would hold up all the others.
        if to.iter().any(|replica| short.contains(&replica.node_id)) {
            continue;
        }
        if let Some(node_id) = first_that_lacks(log, spec, count, &to).await {
            tracing::debug!(segment = %spec.uid, "node {node_id} does not hold all of it yet, so no other may leave");
            short.insert(node_id);
            continue;
        }
        let command = Command::SetReplicas { incarnation_id: log.metadata.incarnation_id(), uid: spec.uid, from, to };
        if let Err(error) = log.metadata.propose(command).await {
            tracing::debug!(segment = %spec.uid, %error, "a leaving node is still named");
            return;
        }
    }
}

fn plan(log: &Log, state: &State, whole: &HashSet<SegmentUid>) -> Vec<Departure> {
    if state.leaving.is_empty() {
        return Vec::new();
    }
    let segments = state.topics.values().flat_map(|topic| topic.segments.iter().map(move |info| (topic, info)));
    segments.filter_map(|(topic, info)| departure(log, state, topic, info, whole)).take(SEGMENTS_MAX).collect()
}

fn departure(
    log: &Log,
    state: &State,
    topic: &PartitionInfo,
    info: &SegmentInfo,
    whole: &HashSet<SegmentUid>,
) -> Option<Departure> {
    let Phase::Sealed { count, .. } = info.phase else { return None };
    let leaves = |replica: &Replica| state.leaving.contains(&replica.node_id);
    let to: Vec<Replica> = info.replicas.iter().filter(|one| state.exists(one) && !leaves(one)).cloned().collect();
    let me = log.config.node_id;
    let asks = to.iter().map(|replica| replica.node_id).min() == Some(me);
    let spec = segment_spec(topic.id, &topic.config, info);
    let due = info.replicas.iter().any(leaves)
        && to.len() >= state.wanted_copies(&topic.config)
        && asks
        && whole.contains(&spec.uid);
    due.then(|| Departure { spec, count, from: info.replicas.clone(), to })
}

/// The first of these nodes that is not known to hold the segment to its end.
async fn first_that_lacks(log: &Arc<Log>, spec: SegmentSpec, count: u64, nodes: &[Replica]) -> Option<u64> {
    if injected_bugs::is_on(Bug::LetGoUnasked) {
        return None;
    }
    for replica in nodes.iter().filter(|replica| replica.node_id != log.config.node_id) {
        let last = ReplicaRequest::Read { spec: spec.into(), from: count.saturating_sub(1), max_bytes: 1 };
        match call(log, replica.node_id, last, &Bytes::new()).await {
            Ok((ReplicaResponse::Batches { end_index, .. }, _)) if end_index >= count => {}
            _ => return Some(replica.node_id),
        }
    }
    None
}
