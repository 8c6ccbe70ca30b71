//! Determines the in-sync replicas (ISR) and the high watermark of every partition from the reports of all nodes.
//!
//! The metadata lists where replicas belong, not what they hold. Each node therefore reports the partitions in which it
//! lacks data ([`crate::log::catch_up`]), and each leader reports the followers that lag in its open
//! segment. The ISR is informational: commits and recovery use quorums and never read it.
//!
//! **Invariant:** the ISR of a partition is never larger than the number of healthy replicas of any of its segments,
//! sealed or open. It lists only replicas of the open segment, and may omit a leader that lacks sealed segments.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use walrus_common::types::{NodeId, Offset, PartitionId, SegmentUid};
use walrus_metadata::state::{PartitionInfo, Replica, SegmentInfo, State};

use super::Log;
use super::rpc::call;
use super::rpc::messages::{LedPartition, NodeReport, ReplicaRequest, ReplicaResponse};

/// Timeout for a node's report. A node that misses it is in no ISR.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The combined reports of the nodes that responded.
#[derive(Debug, Default)]
pub struct ReplicaStates {
    /// Reports by node id. Their `led` entries have been moved to the field below.
    nodes: BTreeMap<NodeId, NodeReport>,
    /// By partition id.
    led: HashMap<PartitionId, LedPartition>,
    /// By partition id: the smallest number of healthy replicas that one of its sealed segments has.
    weakest: HashMap<PartitionId, usize>,
}

/// Returns the reports of those `nodes` that respond within `timeout`.
pub async fn reports(
    log: &Arc<Log>,
    nodes: BTreeSet<NodeId>,
    request: &ReplicaRequest,
    timeout: Duration,
) -> BTreeMap<NodeId, NodeReport> {
    let mut requests = JoinSet::new();
    for node_id in nodes {
        let log = Arc::clone(log);
        let request = request.clone();
        requests.spawn(async move {
            match tokio::time::timeout(timeout, call(&log, node_id, request, &Bytes::new())).await {
                Ok(Ok((ReplicaResponse::Report(report), _))) => Some((node_id, report)),
                _ => None,
            }
        });
    }
    requests.join_all().await.into_iter().flatten().collect()
}

impl ReplicaStates {
    /// Requests the reports of all nodes that are not in `skipped`.
    pub async fn collect(log: &Arc<Log>, skipped: &BTreeSet<NodeId>) -> Self {
        let mut nodes: BTreeSet<NodeId> = log.context.metadata.view(|state| state.nodes.keys().copied().collect());
        nodes.retain(|node_id| !skipped.contains(node_id));
        nodes.insert(log.context.config.node_id);
        let reports = reports(log, nodes, &ReplicaRequest::Report, log.context.scaled(REPORT_TIMEOUT)).await;
        log.context.metadata.view(|state| Self::new(state, reports))
    }

    fn new(state: &State, mut nodes: BTreeMap<NodeId, NodeReport>) -> Self {
        let mut led: Vec<LedPartition> = nodes.values_mut().flat_map(|report| report.led.drain(..)).collect();
        // A deposed leader may still report. The report on the newest segment comes last and replaces it.
        led.sort_by_key(|partition| partition.uid);
        let led = led.into_iter().map(|partition| (partition.uid.partition_id, partition)).collect();
        let mut states = ReplicaStates { nodes, led, weakest: HashMap::new() };
        let weakest = |partition: &PartitionInfo| {
            let healthy = |info: &SegmentInfo| {
                let complete = info.replicas.iter().filter(|replica| !info.incomplete.contains(&replica.node_id));
                complete.filter(|replica| states.is_healthy(state, partition, replica)).count()
            };
            let sealed = partition.segments.replica_sets().map(|(example, _)| example).filter(|info| info.is_sealed());
            Some((partition.id, sealed.map(healthy).min()?))
        };
        states.weakest = state.partitions.values().filter_map(weakest).collect();
        states
    }

    /// Returns whether the replica's disk exists and its current process reports no missing data in the partition.
    fn is_healthy(&self, state: &State, partition: &PartitionInfo, replica: &Replica) -> bool {
        let incarnation_id = state.nodes.get(&replica.node_id).map(|node| node.incarnation_id);
        let report = self.nodes.get(&replica.node_id).filter(|report| Some(report.incarnation_id) == incarnation_id);
        state.exists(replica) && report.is_some_and(|report| !report.lagging.contains(&partition.id))
    }

    /// Returns the followers that lag in an open segment, or `None` if its leader has not reported on it.
    pub fn lagging_followers(&self, uid: SegmentUid) -> Option<&[NodeId]> {
        self.led.get(&uid.partition_id).filter(|led| led.uid == uid).map(|led| led.lagging.as_slice())
    }

    fn lags_in_open_segment(&self, partition: &PartitionInfo, node_id: NodeId) -> bool {
        let uid = SegmentUid { partition_id: partition.id, number: partition.last().number };
        self.lagging_followers(uid).is_some_and(|lagging| lagging.contains(&node_id))
    }

    /// Returns the node ids of a partition's in-sync replicas.
    pub fn in_sync(&self, state: &State, partition: &PartitionInfo) -> Vec<NodeId> {
        let healthy = partition.last().replicas.iter().filter(|replica| self.is_healthy(state, partition, replica));
        let current =
            healthy.map(|replica| replica.node_id).filter(|node_id| !self.lags_in_open_segment(partition, *node_id));
        current.take(self.weakest.get(&partition.id).copied().unwrap_or(usize::MAX)).collect()
    }

    /// Returns whether a partition has fewer in-sync replicas than it should have.
    pub fn is_under_replicated(&self, state: &State, partition: &PartitionInfo) -> bool {
        self.in_sync(state, partition).len() < state.target_replicas(&state.topic_of(partition).config)
    }

    /// Returns the names of the partitions in which a node lacks data, by its own report or by the leader's.
    pub fn lagging_partitions(&self, state: &State, node_id: NodeId) -> Vec<String> {
        let lagging = state.partitions.values().filter(|partition| self.lags(state, partition, node_id));
        lagging.map(PartitionInfo::name).collect()
    }

    /// Returns whether a node lacks data in a partition, by its own report or by the leader's.
    pub fn lags(&self, state: &State, partition: &PartitionInfo, node_id: NodeId) -> bool {
        let reported = self.nodes.get(&node_id).is_some_and(|own| own.lagging.contains(&partition.id));
        // The leader also reports the replica on a replaced disk, which this node is not expected to catch up with.
        let is_replica =
            || partition.last().replicas.iter().any(|replica| replica.node_id == node_id && state.exists(replica));
        reported || (self.lags_in_open_segment(partition, node_id) && is_replica())
    }

    /// Returns whether a node responded.
    pub fn has_report(&self, node_id: NodeId) -> bool {
        self.nodes.contains_key(&node_id)
    }

    /// Returns the average stored size of a record in a partition's open segment, or 0 if it is unknown.
    pub fn record_bytes(&self, partition_id: PartitionId) -> u64 {
        self.led.get(&partition_id).map_or(0, |led| led.record_bytes)
    }

    /// Returns a partition's high watermark as its leader reported it.
    pub fn high_watermark(&self, partition_id: PartitionId) -> Option<Offset> {
        self.led.get(&partition_id).map(|led| led.high_watermark)
    }

    /// Returns the last stable offset of a transactional partition, if its leader reported one.
    pub fn last_stable_offset(&self, partition_id: PartitionId) -> Option<Offset> {
        self.led.get(&partition_id)?.last_stable_offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::catch_up::tests::{INCARNATION_ID, cluster};

    /// Returns the ISR of `t` after `change` has edited the reports of a healthy cluster.
    fn in_sync(state: &State, change: impl FnOnce(&mut BTreeMap<NodeId, NodeReport>)) -> Vec<u64> {
        let healthy =
            |node_id: &NodeId| (*node_id, NodeReport { incarnation_id: INCARNATION_ID, ..NodeReport::default() });
        let mut reports = state.nodes.keys().map(healthy).collect();
        change(&mut reports);
        ReplicaStates::new(state, reports).in_sync(state, state.named("t")).iter().map(|node_id| node_id.0).collect()
    }

    #[test]
    fn a_replica_is_in_sync_only_if_neither_it_nor_its_leader_reports_a_lag() {
        let state = cluster(3, &[1, 2, 3], &[1, 2, 3]);
        let partition_id = state.named("t").id;
        assert_eq!(in_sync(&state, |_| {}), [1, 2, 3]);
        assert_eq!(in_sync(&state, |reports| drop(reports.remove(&NodeId(2)))), [1, 3]);
        assert_eq!(in_sync(&state, |reports| reports.get_mut(&NodeId(2)).expect("exists").incarnation_id += 1), [1, 3]);
        assert_eq!(
            in_sync(&state, |reports| reports.get_mut(&NodeId(1)).expect("exists").lagging.extend([partition_id])),
            [2, 3]
        );
        let led = LedPartition {
            uid: SegmentUid { partition_id, number: 2 },
            high_watermark: Offset(1),
            last_stable_offset: None,
            record_bytes: 1,
            lagging: vec![NodeId(3)],
        };
        assert_eq!(in_sync(&state, |reports| reports.get_mut(&NodeId(1)).expect("exists").led.push(led)), [1, 2]);
    }

    #[test]
    fn an_under_replicated_sealed_segment_on_other_nodes_shrinks_the_isr() {
        assert_eq!(in_sync(&cluster(5, &[4, 5], &[1, 2, 3]), |_| {}), [1, 2]);
        assert_eq!(in_sync(&cluster(5, &[3, 4, 5], &[1, 2, 3]), |reports| drop(reports.remove(&NodeId(5)))), [1, 2]);
    }
}
