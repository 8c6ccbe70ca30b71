//! Determines the in-sync replicas (ISR) of partitions from the reports of nodes.
//!
//! The metadata lists where replicas belong, not what they hold. Each node therefore reports the partitions in which it
//! lacks data ([`crate::incomplete_segments`]), and each leader reports the followers that lag in its open
//! segment. The ISR is informational: commits and recovery use quorums and never read it.
//!
//! Kafka has one list of replicas per partition, so a partition is described by its *weakest* segment: the one with the
//! fewest healthy replicas. In a healthy partition, that is the open one.
//!
//! **Invariant:** the ISR of a partition is never larger than the number of healthy replicas of any of its segments,
//! sealed or open. It omits the leader if the weakest segment has no healthy replica there.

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

/// Returns one segment for each of the partition's replica sets.
fn replica_sets(partition: &PartitionInfo) -> impl Iterator<Item = &SegmentInfo> {
    partition.segments.replica_sets().map(|(example, _)| example)
}

/// Returns the nodes whose reports determine the ISR of a partition. A node may occur several times.
pub fn holders(partition: &PartitionInfo) -> impl Iterator<Item = NodeId> {
    replica_sets(partition).flat_map(SegmentInfo::nodes)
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

    /// Returns the nodes that have a healthy replica of a segment.
    fn healthy(&self, state: &State, partition: &PartitionInfo, info: &SegmentInfo) -> impl Iterator<Item = NodeId> {
        let lacks_records = move |node_id| {
            if info.is_sealed() {
                info.incomplete.contains(&node_id)
            } else {
                self.lags_in_open_segment(partition, node_id)
            }
        };
        let healthy = info.replicas.iter().filter(move |replica| self.is_healthy(state, partition, replica));
        healthy.map(|replica| replica.node_id).filter(move |node_id| !lacks_records(*node_id))
    }

    /// Returns a segment with the fewest healthy replicas. Only the fields that define its replica set are current.
    fn weakest<'a>(&self, state: &State, partition: &'a PartitionInfo) -> &'a SegmentInfo {
        // Among equals, one that a reassignment has yet to move comes first, as in Kafka. Then comes the open one, on
        // which the writes depend, and then the oldest, so that rollovers do not change the choice.
        let rank = |info: &&SegmentInfo| {
            let is_in_place = !info.nodes().any(|node_id| partition.is_reassigned_from(node_id));
            (self.healthy(state, partition, info).count(), is_in_place, info.is_sealed(), info.number)
        };
        replica_sets(partition).min_by_key(rank).expect("a chain is never empty")
    }

    /// Returns a node's report, unless it comes from another process than the registered one, or from one that is
    /// about to exit.
    fn current_report(&self, state: &State, node_id: NodeId) -> Option<&ReplicaLagReport> {
        let report = self.nodes.get(&node_id)?;
        let is_registered = report.incarnation_id == state.nodes.get(&node_id)?.incarnation_id;
        (is_registered && !report.is_stopping).then_some(report)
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
        self.healthy(state, partition, self.weakest(state, partition)).collect()
    }

    /// Returns the nodes that Kafka's clients see as a partition's replicas. Operators' tools decide from them and from
    /// the ISR whether a node may stop. They are, in this order:
    ///
    /// 1. during a reassignment, the nodes that it lists and those that it has yet to empty;
    /// 2. the replicas of the weakest segment;
    /// 3. every other holder that is not healthy;
    /// 4. the healthy replicas of any other degraded segment that cannot spare one. These look out of sync, but
    ///    otherwise nothing would keep an operator from stopping them.
    pub fn replicas(&self, state: &State, partition: &PartitionInfo) -> Vec<NodeId> {
        let mut replicas = Vec::new();
        let mut add = |node_id| {
            if !replicas.contains(&node_id) {
                replicas.push(node_id);
            }
        };

        if let Some(reassignment) = &partition.reassignment {
            let listed = &reassignment.replicas;
            listed.iter().copied().chain(partition.holders_outside(listed)).for_each(&mut add);
        }
        self.weakest(state, partition).nodes().for_each(&mut add);

        let target = state.target_replicas(&state.topic_of(partition).config);
        for info in replica_sets(partition) {
            let healthy = self.healthy(state, partition, info).count();
            let needed = if info.is_sealed() { 1 } else { info.write_quorum as usize };
            if healthy < target.max(info.replicas.len()) && healthy <= needed {
                info.nodes().for_each(&mut add);
            } else {
                let unhealthy = info.replicas.iter().filter(|replica| !self.is_healthy(state, partition, replica));
                unhealthy.map(|replica| replica.node_id).for_each(&mut add);
            }
        }
        replicas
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
    use crate::incomplete_segments::tests::{INCARNATION_ID, cluster, replica};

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

    /// Returns a cluster of nine nodes whose topic `t` has these sealed segments, and its open one on nodes 7, 8 and 9.
    fn moved(sealed: &[[u64; 3]]) -> State {
        let mut state = cluster(9, &sealed[0], &[7, 8, 9]);
        let chain = &state.named("t").segments;
        let sealed = sealed.iter().map(|nodes| SegmentInfo { replicas: nodes.map(replica).into(), ..chain[0].clone() });
        let all = sealed.chain([chain[1].clone()]).zip(1..).map(|(info, number)| SegmentInfo { number, ..info });
        let segments = all.collect::<Vec<_>>().into();
        state.named_mut("t").segments = segments;
        state
    }

    /// Returns the replicas and the ISR of `t` while these nodes are down.
    fn described(state: &State, down: &[u64]) -> (Vec<u64>, Vec<u64>) {
        let report = ReplicaReport { incarnation_id: INCARNATION_ID, ..ReplicaReport::default() };
        let up = state.nodes.keys().filter(|node_id| !down.contains(&node_id.0));
        let states = ReplicaStates::new(&up.map(|node_id| (*node_id, report.clone())).collect());
        let ids = |nodes: Vec<NodeId>| nodes.iter().map(|node_id| node_id.0).collect();
        (ids(states.replicas(state, state.named("t"))), ids(states.in_sync(state, state.named("t"))))
    }

    #[test]
    fn a_partition_is_described_by_its_weakest_segment() {
        let state = moved(&[[1, 2, 3], [1, 4, 5], [4, 5, 7]]);
        assert_eq!(described(&state, &[]), (vec![7, 8, 9], vec![7, 8, 9]));
        assert_eq!(described(&state, &[1]), (vec![1, 2, 3], vec![2, 3]));
        assert_eq!(described(&state, &[7]), (vec![7, 8, 9], vec![8, 9]));
        assert_eq!(described(&state, &[2, 4]), (vec![1, 2, 3, 4], vec![1, 3]));
        assert_eq!(described(&state, &[1, 4]), (vec![1, 4, 5], vec![5]));
        assert_eq!(described(&cluster(5, &[4, 5], &[1, 2, 3]), &[]), (vec![4, 5], vec![4, 5]));
    }

    #[test]
    fn a_node_that_is_stopping_is_not_in_sync() {
        let state = cluster(3, &[1, 2, 3], &[1, 2, 3]);
        assert_eq!(in_sync(&state, |reports| reports.get_mut(&NodeId(2)).expect("exists").is_stopping = true), [1, 3]);
    }

    #[test]
    fn the_usual_check_never_lets_the_last_copy_or_the_write_quorum_go() {
        for state in [moved(&[[1, 2, 3], [4, 5, 6]]), moved(&[[1, 2, 3], [3, 4, 5], [5, 6, 7], [1, 4, 8]])] {
            let is_served = |down: &[u64]| {
                state.named("t").segments.iter().all(|info| {
                    let up = info.nodes().filter(|node_id| !down.contains(&node_id.0)).count();
                    up >= if info.is_sealed() { 1 } else { 2 }
                })
            };
            let all_sets =
                (0..1 << 9).map(|bits| (1..=9).filter(|id| (bits >> (id - 1)) & 1 == 1).collect::<Vec<u64>>());
            for down in all_sets.filter(|down| is_served(down)) {
                let (replicas, in_sync) = described(&state, &down);
                assert!(down.iter().all(|id| replicas.contains(id) && !in_sync.contains(id)), "{down:?}");
                for id in (1..=9).filter(|id| !replicas.contains(id) || in_sync.len() > 2) {
                    assert!(is_served(&[&down[..], &[id]].concat()), "node {id} may stop after {down:?}");
                }
            }
        }
    }
}
