//! Builds the response to `STATE`. The field names are a public interface.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{Epoch, NodeId, Offset, PartitionId, SegmentUid};
use walrus_context::error::BrokerError;
use walrus_metadata::state::{Loss, PartitionInfo, Phase, Replica, SegmentInfo, State, TopicConfig};
use walrus_partitions::partition::transactions::try_last_stable_offset;
use walrus_partitions::partition::{AppendState, Partition};

use super::Broker;

/// The `STATE` response. Its first five fields are those of the original Walrus.
#[derive(Debug, Serialize, Deserialize)]
pub struct PartitionStatus {
    pub current_segment: u64,
    pub leader_node: NodeId,
    /// The base offset of the last segment.
    pub last_sealed_entry_offset: Offset,
    /// Record counts by segment number.
    pub sealed_segments: BTreeMap<u64, u64>,
    /// Node ids by segment number.
    pub segment_leaders: BTreeMap<u64, NodeId>,
    /// The nodes that hold each segment, by segment number.
    pub segment_replicas: BTreeMap<u64, Vec<NodeId>>,
    #[serde(rename = "topic")]
    pub name: String,
    pub partition_id: PartitionId,
    pub epoch: Epoch,
    pub phase: PartitionPhase,
    /// Node ids of the last segment's replicas.
    pub replicas: Vec<NodeId>,
    /// Number of segments with too few complete replicas.
    pub under_replicated_segments: usize,
    pub write_quorum: u32,
    /// The log start offset.
    pub first_offset: Offset,
    /// The high watermark. It is reliable only if `from_leader` is set.
    pub next_offset: Offset,
    /// The first offset of the oldest open transaction, or else the high watermark. `None` unless the partition has had
    /// a transaction and this node knows the offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_stable_offset: Option<Offset>,
    /// Size of one replica of the segments on disk.
    pub bytes: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteStatus>,
    pub possible_loss: Vec<Loss>,
    /// See [`PartitionInfo::aborted_by_loss`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aborted_by_loss: Vec<Loss>,
    pub losses: u64,
    pub cursors: BTreeMap<String, Offset>,
    pub settings: TopicConfig,
    /// Numbers of the segments whose local replica cannot be read.
    pub unreadable_replicas: Vec<u64>,
    /// The leader of each partition, if the request names a topic with several partitions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition_leaders: Option<Vec<NodeId>>,
    pub from_leader: bool,
}

/// The part of a partition that is in the bucket.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoteStatus {
    /// The records before this offset are evicted.
    pub first_local_offset: Offset,
    /// The offset after the last record that was offloaded.
    pub next_offset: Offset,
    pub segments: u64,
    pub bytes: u64,
}

impl RemoteStatus {
    /// Returns `None` if nothing was offloaded.
    pub fn of(info: &PartitionInfo) -> Option<Self> {
        info.offloaded.as_deref().map(|offloaded| RemoteStatus {
            first_local_offset: info.first_local_offset(),
            next_offset: offloaded.end,
            segments: offloaded.segments,
            bytes: offloaded.bytes,
        })
    }
}

/// The state of a partition's last segment.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PartitionPhase {
    Open,
    RollingOver,
    Sealing,
    Sealed,
    /// Appends fail with this error.
    Rejecting(String),
}

/// Returns this node's view of a partition.
pub(crate) fn partition(broker: &Broker, partition: &Partition) -> Result<PartitionStatus, BrokerError> {
    let name = &*partition.name;
    let status = broker
        .context
        .metadata
        .view(|state| state.partition_by_id(partition.id).map(|info| describe(state, partition, info)));
    let mut status = status.ok_or_else(|| BrokerError::unknown_topic(name))?;
    let unreadable = broker.log.unreadable_replicas().into_iter().filter(|uid| uid.partition_id == partition.id);
    status.unreadable_replicas = unreadable.map(SegmentUid::position).collect();
    if !name.contains('/') && partition.partitions() > 1 {
        let leaders = |state: &State| state.partitions_of(name).map(|info| info.last().leader).collect();
        status.partition_leaders = Some(broker.context.metadata.view(leaders));
    }
    if partition.is_transactional() && partition.is_led_here() {
        status.last_stable_offset = try_last_stable_offset(partition).map(|stable| stable.min(status.next_offset));
    }
    // Check this last, because leadership may have moved while the state was read.
    status.from_leader = broker.log.knows_high_watermark(partition);
    Ok(status)
}

/// Fills in the fields that are read under the metadata lock.
fn describe(state: &State, partition: &Partition, info: &PartitionInfo) -> PartitionStatus {
    let last = info.last();
    let mut sealed_segments = BTreeMap::new();
    let mut bytes = partition.last_segment().replica.as_ref().map_or(0, walrus_store::Segment::size_bytes);
    for segment in &info.segments {
        if let Phase::Sealed { count, bytes: sealed_bytes, .. } = segment.phase {
            sealed_segments.insert(segment.number, count);
            bytes += sealed_bytes;
        }
    }
    let offsets = partition.offsets();
    let holders = |segment: &SegmentInfo| segment.replicas.iter().map(|replica| replica.node_id).collect::<Vec<_>>();
    PartitionStatus {
        current_segment: last.number,
        leader_node: last.leader,
        last_sealed_entry_offset: last.base_offset,
        sealed_segments,
        segment_leaders: info.segments.iter().map(|segment| (segment.number, segment.leader)).collect_ordered(),
        segment_replicas: info.segments.iter().map(|segment| (segment.number, holders(segment))).collect_ordered(),
        name: partition.name.to_string(),
        partition_id: info.id,
        epoch: last.epoch,
        phase: phase(&last.phase, &partition.append_state()),
        replicas: holders(last),
        under_replicated_segments: under_replicated_segments(state, info),
        write_quorum: last.write_quorum,
        first_offset: offsets.log_start_offset,
        next_offset: offsets.high_watermark,
        last_stable_offset: None,
        bytes,
        remote: RemoteStatus::of(info),
        possible_loss: info.lost.clone(),
        aborted_by_loss: info.aborted_by_loss.clone(),
        losses: info.losses,
        cursors: info.cursors.iter().map(|(group, cursor)| (group.clone(), cursor.offset)).collect_ordered(),
        settings: state.topic_of(info).config.effective(),
        unreadable_replicas: Vec::new(),
        partition_leaders: None,
        from_leader: false,
    }
}

fn phase(phase: &Phase, writing: &AppendState) -> PartitionPhase {
    match (phase, writing) {
        (_, AppendState::Rejecting(rejection)) => PartitionPhase::Rejecting(rejection.to_string()),
        (Phase::Sealing { .. }, _) => PartitionPhase::Sealing,
        (_, AppendState::RollingOver) => PartitionPhase::RollingOver,
        (Phase::Open, _) => PartitionPhase::Open,
        (Phase::Sealed { .. }, _) => PartitionPhase::Sealed,
    }
}

/// Counts the segments of a partition that have too few complete replicas. Those on lost disks or on leaving nodes do
/// not count.
pub fn under_replicated_segments(state: &State, info: &PartitionInfo) -> usize {
    let wanted = state.target_replicas(&state.topic_of(info).config);
    let stays = |replica: &&Replica| state.exists(replica) && !state.leaving.contains(&replica.node_id);
    let has_too_few = |segment: &SegmentInfo| {
        let complete = segment.replicas.iter().filter(|replica| !segment.incomplete.contains(&replica.node_id));
        complete.filter(stays).count() < wanted
    };
    info.segments.count_by_replicas(has_too_few)
}
