//! Lets the simulation inspect a node, to check invariants that clients cannot observe.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use walrus_broker::Broker;
use walrus_broker::partition_state::under_replicated_segments;
use walrus_broker::status::Status;
use walrus_common::sim::uses::{self, Mechanism};
use walrus_common::types::{HandoverCause, NodeId, PartitionId};
use walrus_metadata::sim::replicas::ReplicaSetChange;
use walrus_metadata::state::segment_spec::{record_bytes, segment_spec};
use walrus_metadata::state::{Command, PartitionInfo, Phase, SegmentInfo, State};
use walrus_partitions::Log;
use walrus_partitions::partition::{AppendState, Partition};
use walrus_raft::{node_of, voter_seats};

/// A handle to a node. It does not keep the node alive.
#[derive(Clone)]
pub struct Probe(Weak<Broker>, Weak<Status>);

impl Probe {
    pub(crate) fn new(status: &Arc<Status>) -> Self {
        Probe(Arc::downgrade(status.broker()), Arc::downgrade(status))
    }

    /// Calls `read` with the node's metadata, unless the node has stopped.
    pub fn view<R>(&self, read: impl FnOnce(&State) -> R) -> Option<R> {
        Some(self.0.upgrade()?.context.metadata.view(read))
    }

    /// Returns true if the node believes that it is the Raft leader.
    pub fn leads_raft(&self) -> bool {
        self.0.upgrade().is_some_and(|broker| broker.context.metadata.leader() == Some(broker.context.config.node_id))
    }

    pub fn has_lease(&self) -> bool {
        self.0.upgrade().is_some_and(|broker| broker.context.lease.is_valid())
    }

    /// Returns the open segments that the node believes it leads under a valid lease, as (partition id, segment
    /// number).
    pub fn writable(&self) -> Vec<(PartitionId, u64)> {
        let Some(broker) = self.0.upgrade() else { return Vec::new() };
        let partitions = broker.log.partitions().all();
        let leads = |partition: &&Arc<Partition>| {
            broker.log.knows_high_watermark(partition) && matches!(partition.append_state(), AppendState::Open)
        };
        partitions.iter().filter(leads).map(|partition| (partition.id, partition.segment_uid().number)).collect()
    }

    /// Panics if an index behind the ISR, readiness or the metrics differs from a full scan.
    pub fn check_status_indexes(&self) {
        if let Some(status) = self.1.upgrade() {
            status.check_indexes();
        }
    }

    /// Adds this process's metrics to the [`uses`] of the run. Call it once, when the process or the run ends.
    pub fn count_uses(&self) {
        let Some(broker) = self.0.upgrade() else { return };
        let handovers = broker.log.balance().progress().handovers;
        uses::add(Mechanism::MoveForPressure, handovers.get(&HandoverCause::Pressure).copied().unwrap_or(0));
        uses::add(Mechanism::FileReuse, broker.log.store().reused_files());
        uses::add(Mechanism::Referral, broker.counters.referrals.load(Ordering::Relaxed));
        uses::add(Mechanism::ForwardedProduce, broker.counters.forwarded_produce_bytes.load(Ordering::Relaxed));
        uses::add(Mechanism::ForwardedFetch, broker.counters.forwarded_fetch_bytes.load(Ordering::Relaxed));
    }

    /// Returns how often compaction has replaced segments, in all partitions.
    pub fn swaps(&self) -> u64 {
        self.0
            .upgrade()
            .map_or(0, |broker| broker.log.partitions().all().iter().map(|partition| partition.swaps()).sum())
    }

    /// Returns whether the node's replica of a sealed segment is complete, or `None` if that is unknown right now.
    pub fn holds(&self, segment: &ReplicaSetChange) -> Option<bool> {
        let held = self.0.upgrade()?.log.store().held(segment.spec, segment.count).ok()?;
        Some(held >= segment.count)
    }

    /// Returns true if the node's metadata lists `node_id` as a member.
    pub fn knows(&self, node_id: NodeId) -> bool {
        self.0.upgrade().is_some_and(|broker| broker.context.metadata.view(|state| state.nodes.contains_key(&node_id)))
    }

    /// Returns the latest generation of `node_id` in the node's metadata.
    pub fn generation(&self, node_id: NodeId) -> Option<u64> {
        self.0.upgrade()?.log.context().metadata.view(|state| state.generation(node_id))
    }

    /// Declares a node's disk lost, as an operator would, if the cluster accepts no other one until then. Does not wait
    /// for the outcome. Returns true if it has proposed that.
    pub fn give_up_disk(&self, node_id: NodeId) -> bool {
        let Some(broker) = self.0.upgrade() else { return false };
        let metadata = &broker.context.metadata;
        let awaited = metadata.view(|state| {
            state.only_copies(node_id).next()?;
            state.generation(node_id)
        });
        let Some(generation) = awaited else { return false };
        // The first poll hands the command to the Raft task.
        let _ = metadata.propose(Command::LeaveNode { node_id, generation, lost: true }).now_or_never();
        true
    }

    /// Returns the length of the longest lease that a node may hold, according to this node's metadata.
    pub fn lease_limit(&self) -> Duration {
        self.0.upgrade().map_or(Duration::ZERO, |broker| broker.context.metadata.view(State::lease_limit))
    }

    /// Returns true if this node counts `node_id` as a Raft voter.
    pub fn is_voter(&self, node_id: NodeId) -> bool {
        let Some(broker) = self.0.upgrade() else { return false };
        broker.context.metadata.raft_metrics().membership_config.voter_ids().any(|id| node_of(id) == node_id)
    }

    /// Describes the voters, unless they have the right number and can survive the loss of any rack.
    pub fn pending_voter_change(&self) -> Option<String> {
        let Some(broker) = self.0.upgrade() else { return Some("it is not running".to_owned()) };
        let metadata = &broker.context.metadata;
        let group = metadata.raft_metrics().membership_config;
        let configs = group.membership().get_joint_config();
        let is_full = matches!(&configs[..], [one] if one.len() == voter_seats(self.members()));
        let is_final = is_full && metadata.has_final_role() && metadata.critical_rack().is_none();
        (!is_final).then(|| format!("the voters are {configs:?}"))
    }

    /// Describes the voters if there are too many, or if one of them has been removed from the cluster.
    pub fn invalid_voters(&self) -> Option<String> {
        let broker = self.0.upgrade()?;
        let metadata = &broker.context.metadata;
        let raft = metadata.raft_metrics();
        let group = &raft.membership_config;
        // The metadata state and the Raft metrics are published separately, so either may be ahead. Compare the voters
        // with the members only if both reflect the same log entry.
        let is_comparable = *group.log_id() <= raft.last_applied
            && raft.last_applied?.index == *metadata.applied().borrow()
            && self.members() > 0;
        let configs = group.membership().get_joint_config();
        let is_invalid = configs.iter().any(|voters| voters.len() > voter_seats(usize::MAX))
            || is_comparable && group.voter_ids().any(|id| !self.knows(node_of(id)));
        is_invalid.then(|| format!("the voters {configs:?} are too many, or include a node that was removed"))
    }

    /// Returns the number of members in the node's metadata.
    pub fn members(&self) -> usize {
        self.0.upgrade().map_or(0, |broker| broker.context.metadata.view(|state| state.nodes.len()))
    }

    /// Describes the first reason why, in this node's view, not every partition is fully replicated.
    pub fn pending_repair(&self) -> Option<String> {
        self.first_pending(|log, state, info| {
            if !state.exists(log.local_replica()) {
                Some("the node has not registered its disk")
            } else if under_replicated_segments(state, info) > 0 {
                Some("it is under-replicated")
            } else {
                log.lags(state, info.id).then_some("the node lags")
            }
        })
    }

    /// Describes the first sealed segment that lists this node although its file is incomplete. It reads the disk.
    pub fn missing_file(&self) -> Option<String> {
        self.first_pending(|log, state, info| {
            let is_short = |segment: &SegmentInfo| {
                let Phase::Sealed { count, .. } = segment.phase else { return false };
                let spec = segment_spec(info.id, &state.topic_of(info).config, segment);
                segment.replicas.contains(log.local_replica())
                    && !log.store().held(spec, count).is_ok_and(|held| held >= count)
            };
            info.segments.iter().any(is_short).then_some("a listed replica is incomplete")
        })
    }

    /// Describes the first partition that has records which compaction has not covered, or which retention must delete.
    pub fn pending_cleanup(&self) -> Option<String> {
        self.first_pending(|log, state, info| {
            let config = &state.topic_of(info).config;
            let sealed = |segment: &SegmentInfo| match segment.phase {
                Phase::Sealed { count, bytes, .. } => Some((segment.base_offset + count, record_bytes(bytes))),
                Phase::Open | Phase::Sealing { .. } => None,
            };
            let is_dirty = info.segments.iter().filter_map(sealed).any(|(end, _)| end > info.compaction.cleaned_end)
                || log
                    .partitions()
                    .by_id(info.id)
                    .is_none_or(|partition| partition.offsets().readable_end > info.last().base_offset);
            let later_bytes: u64 = info.segments.iter().skip(1).filter_map(sealed).map(|(_, bytes)| bytes).sum();
            if info.compaction.claim.is_some() {
                Some("it is claimed for compaction")
            } else if is_dirty && config.compaction().is_some() {
                Some("it has records that are not compacted")
            } else {
                let is_too_large = config.effective_retention_bytes().is_some_and(|limit| later_bytes >= limit);
                is_too_large.then_some("it exceeds retention.bytes")
            }
        })
    }

    /// Describes the first tiered partition on which tiering has work left: a record is not offloaded, a segment is not
    /// evicted (compacted topics keep theirs), the manifest is outdated, or the objects exceed `retention.bytes`.
    pub fn pending_offload(&self) -> Option<String> {
        self.first_pending(|log, state, info| {
            let topic = state.topic_of(info);
            topic.config.tiering()?;
            let sealed = info.segments.len() - 1;
            let partition = log.partitions().by_id(info.id);
            if partition.is_none_or(|partition| partition.offsets().readable_end > info.last().base_offset) {
                return Some("its open segment has records");
            } else if info.segments_below(info.offloaded_end()) < sealed {
                return Some("a sealed segment is not offloaded");
            } else if sealed > 0 && !topic.config.has_compact_policy() {
                return Some("an offloaded segment is not evicted");
            }
            let offloaded = info.offloaded.as_deref()?;
            let later_bytes = offloaded.bytes - offloaded.oldest.map_or(0, |oldest| oldest.bytes);
            if offloaded.configured != topic.configured
                || offloaded.log_start_offset < info.first_offset().min(offloaded.end)
            {
                return Some("its manifest is outdated");
            }
            let is_too_large = topic.config.effective_retention_bytes().is_some_and(|limit| later_bytes >= limit);
            is_too_large.then_some("its objects exceed retention.bytes")
        })
    }

    fn first_pending(&self, pending: impl Fn(&Log, &State, &PartitionInfo) -> Option<&'static str>) -> Option<String> {
        let Some(broker) = self.0.upgrade() else { return Some("it is not running".to_owned()) };
        broker.context.metadata.view(|state| {
            let describe = |info: &PartitionInfo| {
                pending(&broker.log, state, info).map(|reason| format!("partition {}: {reason}", info.name()))
            };
            let is_behind = state.partitions.is_empty().then(|| "it has no metadata yet".to_owned());
            is_behind.or_else(|| state.partitions.values().find_map(describe))
        })
    }
}
