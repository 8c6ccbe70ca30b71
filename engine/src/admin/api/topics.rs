//! Describes the list of topics, and one topic with its settings and segment chains.

use std::cmp::Reverse;

use serde::Serialize;
use serde_json::{Value, json};
use walrus_broker::partition_state::RemoteStatus;
use walrus_broker::settings;
use walrus_broker::settings::Source;
use walrus_broker::status::partitions;
use walrus_broker::status::snapshot::{Snapshot, TopicTotals};
use walrus_client::protocol::status::Condition;
use walrus_common::collections::SortCold;
use walrus_common::types::NodeId;
use walrus_context::access::{Operation, Resource, Session};
use walrus_coordinators::internal_topic::is_internal;
use walrus_metadata::state::segment_spec::record_bytes;
use walrus_metadata::state::{PartitionInfo, Phase, SegmentInfo, State, TopicConfig};

use super::{Api, Exact, page_of};
use crate::admin::routes::{Failure, List};
use crate::admin::shows_topic;

/// Number of segments that are shown per partition, counted from the newest.
const SEGMENTS_MAX: usize = 24;
/// Number of offset gaps that are shown per partition, counted from the newest.
const GAPS_MAX: usize = 3;

impl Api {
    pub(in crate::admin) async fn topics(&self, session: &Session, list: &List, internal: bool) -> Value {
        let snapshot = self.snapshot().await;
        let is_shown = |name: &str| (internal || !is_internal(name)) && name.to_lowercase().contains(&list.search);
        let mut topics: Vec<_> =
            snapshot.topics.iter().filter(|(name, _)| is_shown(name) && shows_topic(session, name)).collect();
        if list.largest_first {
            topics.sort_cold_by_key(|(_, totals)| Reverse(totals.bytes));
        }
        self.broker
            .context
            .metadata
            .view(|state| page_of(&topics, list.page, |(name, totals)| topic_row(state, name, totals)))
    }

    pub(in crate::admin) async fn topic(
        &self,
        session: &Session,
        name: &str,
        page: usize,
        unhealthy: bool,
    ) -> Result<Value, Failure> {
        let snapshot = self.snapshot().await;
        let metadata = &self.broker.context.metadata;
        let config = self.config_of(name)?;
        // The topic may have been created since the snapshot was taken.
        let new = TopicTotals { partitions: config.partitions as usize, ..TopicTotals::default() };
        let totals = snapshot.topics.get(name).unwrap_or(&new);
        let indices = if unhealthy { totals.unhealthy.clone() } else { (0..config.partitions).collect() };

        let mut topic = metadata.view(|state| topic_row(state, name, totals));
        topic["partition_list"] = page_of(&indices, page, |index| {
            metadata.view(|state| state.partition(name, *index).map(|info| PartitionView::new(&snapshot, state, info)))
        });

        let setting = |entry: settings::Entry| {
            let settings::Value { name, text, source } = entry.value;
            json!({ "name": name, "value": text, "is_set": source == Source::Topic, "help": entry.documentation })
        };
        let mut entries = settings::describe_topic(&config, &self.broker.setting_defaults());
        if !session.allows(Operation::DescribeConfigs, Resource::Topic(name)) {
            entries.clear();
        }
        topic["settings"] = entries.into_iter().map(setting).collect();
        Ok(topic)
    }

    pub(super) fn config_of(&self, topic: &str) -> Result<TopicConfig, Failure> {
        let config = self.broker.context.metadata.view(|state| Some(state.topics.get(topic)?.config.clone()));
        config.ok_or_else(|| Failure::not_found(format!("there is no topic `{topic}`; it may have been deleted")))
    }
}

fn topic_row(state: &State, name: &str, totals: &TopicTotals) -> Value {
    let config = state.topics.get(name).map(|topic| &topic.config);
    json!({
        "name": name,
        "partitions": totals.partitions,
        "segments": totals.segments,
        "records": totals.records,
        "bytes": totals.bytes,
        "remote_bytes": totals.remote_bytes,
        "is_tiered": totals.remote_bytes > 0 || config.is_some_and(TopicConfig::has_remote_storage),
        "under_replicated": totals.under_replicated,
        "unavailable": totals.unavailable,
        "incomplete": totals.incomplete,
        "failing": totals.failing,
        "replicas": config.map(|config| state.target_replicas(config)),
        "durability": config.map(|config| config.effective_durability().to_string()),
        "is_compacted": config.is_some_and(|config| config.compaction().is_some()),
        "retention_ms": config.and_then(TopicConfig::effective_retention_ms),
        "retention_bytes": config.and_then(TopicConfig::effective_retention_bytes),
    })
}

/// A partition on its topic's page.
#[derive(Serialize)]
#[expect(clippy::struct_excessive_bools, reason = "each is one badge")]
struct PartitionView {
    index: u32,
    leader: Option<NodeId>,
    unavailable: bool,
    under_replicated: bool,
    /// It has a gap that no operator has accepted.
    incomplete: bool,
    /// Requests to it keep failing.
    failing: bool,
    /// The first offset, the next offset, and whether the loss is certain. The newest gap comes first.
    gaps: Vec<(Exact, Exact, bool)>,
    first_offset: Exact,
    next_offset: Exact,
    compacted_offset: Option<Exact>,
    last_stable_offset: Option<Exact>,
    has_open_transaction: bool,
    records: u64,
    bytes: u64,
    remote: Option<RemoteView>,
    /// Number of segments before those that are listed.
    earlier_segments: usize,
    segments: Vec<SegmentView>,
}

#[derive(Serialize)]
struct RemoteView {
    first_local_offset: Exact,
    next_offset: Exact,
    evicted_records: u64,
    segments: u64,
    bytes: u64,
}

#[derive(Serialize)]
struct SegmentView {
    number: u64,
    leader: NodeId,
    phase: &'static str,
    offset: Exact,
    records: u64,
    bytes: u64,
    opened_at_ms: u64,
    is_offloaded: bool,
    is_healthy: bool,
    /// Each node, and whether its replica is healthy.
    replicas: Vec<(NodeId, bool)>,
}

impl PartitionView {
    fn new(snapshot: &Snapshot, state: &State, info: &PartitionInfo) -> Self {
        let row = partitions::row(&snapshot.replicas, state, info);
        let wanted = state.target_replicas(&state.topic_of(info).config);

        let describe = |segment: &SegmentInfo| {
            let is_lagging = |node| !segment.is_sealed() && snapshot.replicas.states.lags(state, info, node);
            let replicas = segment.replicas.iter().map(|replica| {
                let node = replica.node_id;
                let is_present = state.exists(replica) && snapshot.is_reachable(node);
                (node, is_present && !segment.incomplete.contains(&node) && !is_lagging(node))
            });
            let replicas: Vec<_> = replicas.collect();
            SegmentView {
                number: segment.number,
                leader: segment.leader,
                phase: phase_name(&segment.phase),
                offset: Exact(segment.base_offset),
                records: row.records_in(segment.base_offset..segment.sealed_end().unwrap_or(row.next_offset)),
                bytes: match segment.phase {
                    Phase::Sealed { bytes, .. } => record_bytes(bytes),
                    Phase::Open | Phase::Sealing { .. } => snapshot.open_bytes(info),
                },
                opened_at_ms: segment.opened_at_ms,
                is_offloaded: segment.sealed_end().is_some_and(|end| end <= info.offloaded_end()),
                is_healthy: replicas.iter().filter(|(_, is_healthy)| *is_healthy).count() >= wanted,
                replicas,
            }
        };

        let earlier = info.segments.len().saturating_sub(SEGMENTS_MAX);
        let gaps = row.possible_loss.iter().rev().take(GAPS_MAX);
        PartitionView {
            index: info.index,
            leader: row.leader_node,
            unavailable: row.condition() == Condition::Unavailable,
            under_replicated: row.condition() == Condition::UnderReplicated,
            incomplete: row.has_open_loss(),
            failing: snapshot.is_failing(info),
            gaps: gaps.map(|gap| (Exact(gap.from), Exact(gap.next), gap.exact)).collect(),
            first_offset: Exact(row.first_offset),
            next_offset: Exact(row.next_offset),
            compacted_offset: row.compacted_offset.map(Exact),
            last_stable_offset: row.last_stable_offset.map(Exact),
            has_open_transaction: row.last_stable_offset.is_some_and(|stable| stable < row.next_offset),
            records: row.records,
            bytes: info.segments.sealed_bytes() + snapshot.open_bytes(info),
            remote: RemoteStatus::of(info).map(|remote| RemoteView {
                first_local_offset: Exact(remote.first_local_offset),
                next_offset: Exact(remote.next_offset),
                evicted_records: row.records_in(row.first_offset..remote.first_local_offset),
                segments: remote.segments,
                bytes: remote.bytes,
            }),
            earlier_segments: earlier,
            segments: (earlier..info.segments.len()).map(|index| describe(&info.segments[index])).collect(),
        }
    }
}

pub(super) fn phase_name(phase: &Phase) -> &'static str {
    match phase {
        Phase::Open => "open",
        Phase::Sealing { .. } => "sealing",
        Phase::Sealed { .. } => "sealed",
    }
}
