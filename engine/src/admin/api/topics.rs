//! Describes the list of topics, and one topic with its settings and segment chains.

use std::cmp::Reverse;

use serde_json::{Value, json};
use walrus_metadata::state::segment_spec::record_bytes;
use walrus_metadata::state::{PartitionInfo, Phase, SegmentInfo, State, TopicConfig};

use super::snapshot::{Snapshot, TopicTotals};
use super::{Api, page_of};
use crate::access::{Operation, Resource, Session};
use crate::admin::routes::{Failure, List};
use crate::admin::shows_topic;
use crate::broker::settings::{self, Source};
use crate::broker::status::{self, RemoteStatus};
use crate::coordinators::internal_topic::is_internal;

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
            topics.sort_by_key(|(_, totals)| Reverse(totals.bytes));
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
        let (snapshot, metadata) = (self.snapshot().await, &self.broker.context.metadata);
        let config = self.config_of(name)?;
        // The topic may have been created since the snapshot was taken.
        let new = TopicTotals { partitions: config.partitions as usize, ..TopicTotals::default() };
        let totals = snapshot.topics.get(name).unwrap_or(&new);
        let indices = if unhealthy { totals.unhealthy.clone() } else { (0..config.partitions).collect() };
        let mut topic = metadata.view(|state| topic_row(state, name, totals));
        topic["partition_list"] = page_of(&indices, page, |index| {
            metadata
                .view(|state| state.partition(name, *index).map(|info| partition_row(&snapshot, state, info)).into())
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
        "leaderless": totals.leaderless,
        "losses": totals.losses,
        "replicas": config.map(|config| state.target_replicas(config)),
        "durability": config.map(|config| config.effective_durability().to_string()),
        "is_compacted": config.is_some_and(|config| config.compaction(state.level).is_some()),
        "retention_ms": config.and_then(TopicConfig::effective_retention_ms),
        "retention_bytes": config.and_then(TopicConfig::effective_retention_bytes),
    })
}

fn partition_row(snapshot: &Snapshot, state: &State, info: &PartitionInfo) -> Value {
    let (first, end, last) = (info.first_offset(), snapshot.high_watermark(info), info.last());
    let wanted = state.target_replicas(&state.topic_of(info).config);
    let replicas = |segment: &SegmentInfo| -> Vec<_> {
        let is_lagging = |node| !segment.is_sealed() && snapshot.states.lags(state, info, node);
        let health = segment.replicas.iter().map(|replica| {
            let node = replica.node_id;
            let is_present = state.exists(replica) && snapshot.is_reachable(node);
            (node, is_present && !segment.incomplete.contains(&node) && !is_lagging(node))
        });
        health.collect()
    };
    let describe = |segment: &SegmentInfo| {
        let (records, bytes, phase) = match segment.phase {
            Phase::Sealed { count, bytes, .. } => (count, record_bytes(bytes), "sealed"),
            Phase::Sealing { .. } => (end.since(segment.base_offset), snapshot.open_bytes(info), "sealing"),
            Phase::Open => (end.since(segment.base_offset), snapshot.open_bytes(info), "open"),
        };
        let replicas = replicas(segment);
        json!({
            "number": segment.number,
            "leader": segment.leader,
            "phase": phase,
            "offset": segment.base_offset.to_string(),
            "records": records,
            "bytes": bytes,
            "opened_at_ms": segment.opened_at_ms,
            "is_offloaded": segment.sealed_end().is_some_and(|end| end <= info.offloaded_end()),
            "is_healthy": replicas.iter().filter(|(_, is_healthy)| *is_healthy).count() >= wanted,
            "replicas": replicas,
        })
    };
    let earlier = info.segments.len().saturating_sub(SEGMENTS_MAX);
    let stable = snapshot.states.last_stable_offset(info.id);
    let gaps = info.lost.iter().rev().take(GAPS_MAX);
    json!({
        "index": info.index,
        "leader": (!snapshot.is_leaderless(info)).then_some(last.leader),
        "under_replicated": snapshot.states.is_under_replicated(state, info),
        "losses": info.losses,
        "gaps": gaps.map(|gap| json!([gap.from.to_string(), gap.next.to_string(), gap.exact])).collect::<Value>(),
        "first_offset": first.to_string(),
        "next_offset": end.to_string(),
        "compacted_offset": status::compacted_offset(state, info).map(|offset| offset.to_string()),
        "last_stable_offset": stable.map(|stable| stable.to_string()),
        "has_open_transaction": stable.is_some() && stable < snapshot.states.high_watermark(info.id),
        "records": info.records_between(first, end),
        "bytes": info.segments.sealed_bytes() + snapshot.open_bytes(info),
        "remote": RemoteStatus::of(info).map(|remote| json!({
            "first_local_offset": remote.first_local_offset.to_string(),
            "next_offset": remote.next_offset.to_string(),
            "evicted_records": info.records_between(first, remote.first_local_offset),
            "segments": remote.segments,
            "bytes": remote.bytes,
        })),
        "earlier_segments": earlier,
        "segments": (earlier..info.segments.len()).map(|index| describe(&info.segments[index])).collect::<Value>(),
    })
}
