//! Determines the in-sync replicas (ISR) of partitions from the reports of nodes.
//!
//! The metadata lists where replicas belong, not what they hold. Each node therefore reports the partitions in which it
//! lacks data ([`crate::incomplete_segments`]), and each leader reports the followers that lag in its open
//! segment. The ISR is informational: commits and recovery use quorums and never read it.
//!
//! **Invariant:** the ISR of a partition is never larger than the number of healthy replicas of any of its segments,
//! sealed or open. It lists only replicas of the open segment, and may omit a leader that lacks sealed segments.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use walrus_client::protocol::status::Condition;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::{NodeId, PartitionId, SegmentUid};
use walrus_metadata::state::{PartitionInfo, Phase, Replica, SegmentInfo, State};

use super::Log;
use super::rpc::call;
use super::rpc::messages::{LedPartition, ReplicaLagReport, ReplicaReport, ReplicaRequest, ReplicaResponse};

/// Timeout for a node's report. A node that misses it is in no ISR.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The combined reports of the nodes that responded.
#[derive(Debug, Default)]
pub struct ReplicaStates {
    nodes: SmallMap<NodeId, Arc<ReplicaLagReport>>,
}

/// Returns the reports of those `nodes` that respond within `timeout`.
pub async fn reports(
    log: &Arc<Log>,
    nodes: BTreeSet<NodeId>,
    request: &ReplicaRequest,
    timeout: Duration,
) -> SmallMap<NodeId, ReplicaReport> {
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
    requests.join_all().await.into_iter().flatten().collect_ordered()
}

/// Returns the lagging replicas that a node knows of, or `None` if it does not respond in time.
pub async fn lag_report(log: &Arc<Log>, node_id: NodeId) -> Option<ReplicaLagReport> {
    match ask(log, node_id, ReplicaRequest::Lag).await? {
        ReplicaResponse::Lag(report) => Some(report),
        _ => None,
    }
}

/// Returns a node's report on those of the `partitions` that it leads, or nothing if it does not respond.
pub async fn led_partitions(log: &Arc<Log>, node_id: NodeId, partitions: Vec<PartitionId>) -> Vec<LedPartition> {
    match ask(log, node_id, ReplicaRequest::Led { partitions }).await {
        Some(ReplicaResponse::Led(led)) => led,
        _ => Vec::new(),
    }
}

/// Requests a part of a node's report.
pub(crate) async fn ask(log: &Arc<Log>, node_id: NodeId, request: ReplicaRequest) -> Option<ReplicaResponse> {
    let timeout = log.context.scaled(REPORT_TIMEOUT);
    Some(tokio::time::timeout(timeout, call(log, node_id, request, &Bytes::new())).await.ok()?.ok()?.0)
}

/// Returns the nodes whose reports determine the ISR of a partition. A node may occur several times.
pub fn holders(partition: &PartitionInfo) -> impl Iterator<Item = NodeId> {
    partition.segments.replica_sets().flat_map(|(example, _)| &example.replicas).map(|replica| replica.node_id)
}

/// Returns the nodes whose reports determine whether this node lags: itself, and the leaders that it follows.
pub fn own_leaders(log: &Log, state: &State) -> BTreeSet<NodeId> {
    let mut nodes = log.incomplete_segments.leaders(state, &log.replicas.me);
    nodes.insert(log.context.config.node_id);
    nodes
}

/// For the simulation: returns this node's real report, together with a made-up report without any lag for every other
/// node.
#[cfg(feature = "sim")]
pub fn local_states(log: &Log) -> ReplicaStates {
    let healthy = |incarnation_id| Arc::new(ReplicaLagReport { incarnation_id, ..ReplicaLagReport::default() });
    let mut nodes: SmallMap<_, _> = log
        .context
        .metadata
        .view(|state| state.nodes.iter().map(|(id, node)| (*id, healthy(node.incarnation_id))).collect());
    nodes.insert(log.context.config.node_id, Arc::new(super::rpc::report::replica_lag(log)));
    ReplicaStates::from_lag_reports(nodes)
}

impl ReplicaStates {
    /// Combines reports that have no offsets.
    pub fn from_lag_reports(nodes: SmallMap<NodeId, Arc<ReplicaLagReport>>) -> Self {
        ReplicaStates { nodes }
    }

    /// Requests the full reports of all nodes that are not in `skipped`.
    pub async fn collect(log: &Arc<Log>, skipped: &BTreeSet<NodeId>) -> (Self, Vec<LedPartition>) {
        let mut nodes: BTreeSet<NodeId> =
            log.context.metadata.view(|state| state.nodes.keys().copied().collect_ordered());
        nodes.retain(|node_id| !skipped.contains(node_id));
        nodes.insert(log.context.config.node_id);
        let reports = reports(log, nodes, &ReplicaRequest::Report, log.context.scaled(REPORT_TIMEOUT)).await;
        (Self::new(&reports), reports.into_iter().flat_map(|(_, report)| report.led).collect())
    }

    fn new(reports: &SmallMap<NodeId, ReplicaReport>) -> Self {
        ReplicaStates {
            nodes: reports.iter().map(|(node_id, report)| (*node_id, Arc::new(report.into()))).collect_ordered(),
        }
    }

    /// Returns the smallest number of healthy replicas that one of the partition's sealed segments has.
    fn weakest(&self, state: &State, partition: &PartitionInfo) -> Option<usize> {
        let healthy = |info: &SegmentInfo| {
            let complete = info.replicas.iter().filter(|replica| !info.incomplete.contains(&replica.node_id));
            complete.filter(|replica| self.is_healthy(state, partition, replica)).count()
        };
        let sealed = partition.segments.replica_sets().map(|(example, _)| example).filter(|info| info.is_sealed());
        sealed.map(healthy).min()
    }

    /// Returns a node's report, unless it comes from another process than the registered one.
    fn current_report(&self, state: &State, node_id: NodeId) -> Option<&ReplicaLagReport> {
        let report = self.nodes.get(&node_id)?;
        (report.incarnation_id == state.nodes.get(&node_id)?.incarnation_id).then_some(report)
    }

    /// Returns whether the replica's disk exists and its current process reports no missing data in the partition.
    fn is_healthy(&self, state: &State, partition: &PartitionInfo, replica: &Replica) -> bool {
        let report = self.current_report(state, replica.node_id);
        state.exists(replica) && report.is_some_and(|report| !report.lagging.contains(&partition.id))
    }

    fn lags_in_open_segment(&self, partition: &PartitionInfo, node_id: NodeId) -> bool {
        let last = partition.last();
        let uid = SegmentUid { partition_id: partition.id, number: last.number };
        self.nodes.get(&last.leader).is_some_and(|report| {
            let leads = last.phase == Phase::Open && last.leader_incarnation == report.incarnation_id;
            leads && (report.disconnected.contains(&node_id) || report.followers.contains(&(node_id, uid)))
        })
    }

    /// Returns the node ids of a partition's in-sync replicas.
    pub fn in_sync(&self, state: &State, partition: &PartitionInfo) -> Vec<NodeId> {
        let healthy = partition.last().replicas.iter().filter(|replica| self.is_healthy(state, partition, replica));
        let current =
            healthy.map(|replica| replica.node_id).filter(|node_id| !self.lags_in_open_segment(partition, *node_id));
        current.take(self.weakest(state, partition).unwrap_or(usize::MAX)).collect()
    }

    /// Returns how well a partition is served.
    pub fn condition(&self, state: &State, partition: &PartitionInfo) -> Condition {
        let in_sync = self.in_sync(state, partition);
        let is_full = in_sync.len() >= state.target_replicas(&state.topic_of(partition).config);
        Condition::of(self.leader(partition), &in_sync, is_full)
    }

    /// Returns the partitions that are not healthy. `degraded` must include those that, according to the metadata, have
    /// no leader or too few complete replicas.
    pub fn impaired<'a>(
        &self,
        state: &'a State,
        degraded: impl Iterator<Item = PartitionId>,
    ) -> Vec<(&'a PartitionInfo, Condition)> {
        let is_connected = |id: &NodeId| self.current_report(state, *id).is_some() && !self.is_disconnected(*id);
        let candidates =
            state.nodes.keys().all(is_connected).then(|| self.mentioned().chain(degraded).collect_ordered());
        select(state, candidates, |partition| {
            Some((partition, self.condition(state, partition))).filter(|(_, it)| *it != Condition::Healthy)
        })
    }

    /// Returns a partition's leader, unless the partition is being recovered or that node has not responded.
    pub fn leader(&self, partition: &PartitionInfo) -> Option<NodeId> {
        let last = partition.last();
        (last.phase == Phase::Open && self.has_report(last.leader)).then_some(last.leader)
    }

    /// Returns the partitions in which a node lacks data, by its own report or by the leader's.
    pub fn lagging_partitions<'a>(&self, state: &'a State, node_id: NodeId) -> Vec<&'a PartitionInfo> {
        let candidates = (!self.is_disconnected(node_id)).then(|| self.mentioned().collect_ordered());
        select(state, candidates, |partition| self.lags(state, partition, node_id).then_some(partition))
    }

    fn is_disconnected(&self, node_id: NodeId) -> bool {
        self.nodes.values().any(|report| report.disconnected.contains(&node_id))
    }

    /// Returns the partitions in which a report names a lagging replica.
    fn mentioned(&self) -> impl Iterator<Item = PartitionId> {
        self.nodes.values().flat_map(|report| {
            report.lagging.iter().copied().chain(report.followers.iter().map(|(_, uid)| uid.partition_id))
        })
    }

    /// Returns whether a node lacks data in a partition, by its own report or by the leader's.
    pub fn lags(&self, state: &State, partition: &PartitionInfo, node_id: NodeId) -> bool {
        let reported = self.nodes.get(&node_id).is_some_and(|own| own.lagging.contains(&partition.id));
        // If this node's disk was replaced, the replica set still lists the old disk, and the leader reports that
        // replica as lagging. The node is not expected to catch up with it, so that does not count.
        let is_replica =
            || partition.last().replicas.iter().any(|replica| replica.node_id == node_id && state.exists(replica));
        reported || (self.lags_in_open_segment(partition, node_id) && is_replica())
    }

    /// Returns whether a node responded.
    pub fn has_report(&self, node_id: NodeId) -> bool {
        self.nodes.contains_key(&node_id)
    }
}

/// Applies `find` to the `candidates`, or to all partitions if that is `None`, and returns the results. The caller
/// guarantees that `find` returns `None` for every partition that is not a candidate.
fn select<'a, T>(
    state: &'a State,
    candidates: Option<BTreeSet<PartitionId>>,
    find: impl Fn(&'a PartitionInfo) -> Option<T>,
) -> Vec<T> {
    let scan = state.partitions.values().filter_map(&find);
    let Some(candidates) = candidates else { return scan.collect() };
    let found: Vec<_> = candidates.into_iter().filter_map(|id| state.partition_by_id(id)).filter_map(&find).collect();
    if state.partitions.are_checked() {
        assert_eq!(found.len(), scan.count(), "the candidates lack a partition that a full scan finds");
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incomplete_segments::tests::{INCARNATION_ID, cluster};

    /// Returns the ISR of `t` after `change` has edited the reports of a healthy cluster.
    fn in_sync(state: &State, change: impl FnOnce(&mut SmallMap<NodeId, ReplicaReport>)) -> Vec<u64> {
        let healthy =
            |node_id: &NodeId| (*node_id, ReplicaReport { incarnation_id: INCARNATION_ID, ..ReplicaReport::default() });
        let mut reports = state.nodes.keys().map(healthy).collect();
        change(&mut reports);
        ReplicaStates::new(&reports).in_sync(state, state.named("t")).iter().map(|node_id| node_id.0).collect()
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
            high_watermark: walrus_common::types::Offset(1),
            holes: walrus_common::counts::Holes::NONE,
            last_stable_offset: None,
            record_bytes: 1,
            lagging: vec![NodeId(3)],
        };
        assert_eq!(in_sync(&state, |reports| reports.get_mut(&NodeId(1)).expect("exists").led.push(led)), [1, 2]);
    }

    #[test]
    fn a_disconnected_follower_lags_only_in_the_segments_of_the_leader_that_reports_it() {
        let state = cluster(4, &[1, 2, 3], &[1, 2, 3]);
        let lagging_and_under_replicated = |reporter, follower| {
            let report = |node_id: &NodeId| {
                let disconnected = (node_id.0 == reporter).then_some(NodeId(follower)).into_iter().collect();
                (
                    *node_id,
                    Arc::new(ReplicaLagReport {
                        incarnation_id: INCARNATION_ID,
                        disconnected,
                        ..ReplicaLagReport::default()
                    }),
                )
            };
            let states = ReplicaStates::from_lag_reports(state.nodes.keys().map(report).collect());
            let lagging = states.lagging_partitions(&state, NodeId(follower)).len();
            (lagging, states.impaired(&state, std::iter::empty()).len())
        };
        assert_eq!(lagging_and_under_replicated(1, 3), (1, 1));
        assert_eq!(lagging_and_under_replicated(2, 3), (0, 0));
        assert_eq!(lagging_and_under_replicated(1, 4), (0, 0));
    }

    #[test]
    fn an_under_replicated_sealed_segment_on_other_nodes_shrinks_the_isr() {
        assert_eq!(in_sync(&cluster(5, &[4, 5], &[1, 2, 3]), |_| {}), [1, 2]);
        assert_eq!(in_sync(&cluster(5, &[3, 4, 5], &[1, 2, 3]), |reports| drop(reports.remove(&NodeId(5)))), [1, 2]);
    }
}
