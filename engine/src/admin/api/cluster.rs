//! Describes the cluster as a whole: its health, its totals and its nodes.

use std::sync::Arc;

use serde_json::{Value, json};
use walrus_client::protocol::metrics::{DAMAGE_NOTICE, HALF_OPEN_NOTICE, TIERING_NOTICE};
use walrus_common::types::NodeId;
use walrus_metadata::state::{NodeInfo, PartitionInfo, Phase, State};
use walrus_metadata::{RaftMetrics, node_of};

use super::Api;
use super::snapshot::{NodeTotals, Snapshot, TopicTotals};
use crate::access::Session;
use crate::admin::shows_topic;
use crate::broker::status;
use crate::coordinators::internal_topic::is_internal;
use crate::log::in_sync::ReplicaStates;
use crate::log::partition::Partition;

/// Maximum number of partitions in `/status.json`.
const STATUS_PARTITIONS_MAX: usize = 200;
/// An open transaction is a problem after this long. Kafka would have aborted it after 15 minutes.
const STALLED_MINUTES: u64 = 20;

impl Api {
    pub(in crate::admin) async fn cluster(&self, session: &Session) -> Value {
        self.describe_cluster(session, &*self.snapshot().await)
    }

    /// Returns `/status.json`.
    pub(in crate::admin) async fn status(&self, session: &Session) -> Value {
        let snapshot = self.snapshot().await;
        let mut status = self.describe_cluster(session, &snapshot);
        status["topics"] = self.broker.context.metadata.view(|state| {
            let names = state.topics.keys().filter(|name| is_listed(session, name));
            let shown = names.flat_map(|name| state.partitions_of(name)).take(STATUS_PARTITIONS_MAX);
            shown.map(|info| self.partition_row(state, &snapshot.states, &info.name(), info)).collect()
        });
        status
    }

    fn describe_cluster(&self, session: &Session, snapshot: &Snapshot) -> Value {
        let context = &self.broker.context;
        let (raft, not_ready) = (context.metadata.raft_metrics(), status::not_ready(&self.broker));
        let (known, leaving) = context.metadata.view(|state| (state.nodes.clone(), state.leaving.clone()));
        let node = |(id, info): (&NodeId, &NodeInfo)| {
            let mut row = node_row(snapshot, *id, info);
            row["raft_role"] = role(&raft, *id).into();
            row["leaving"] = leaving.contains(id).into();
            row["incoming_bytes"] =
                self.broker.log.balance_progress().disks.get(id).map_or(0, |disk| disk.incoming_bytes).into();
            row
        };
        let mut problems = problems(snapshot, context.config.node_id, not_ready);
        if context.metadata.is_half_open() {
            problems.push(json!({ "severity": "warning", "text": format!("The cluster {HALF_OPEN_NOTICE}") }));
        }
        let visible = || snapshot.topics.iter().filter(|(name, _)| is_listed(session, name)).map(|(_, topic)| topic);
        json!({
            "node_id": context.config.node_id,
            "at_ms": snapshot.at_ms,
            "version": env!("CARGO_PKG_VERSION"),
            "feature_level": context.metadata.level(),
            "needs_upgrade": known.len() > 1 && !self.nodes.can_ask_others(),
            "not_ready": not_ready,
            "problems": problems,
            "raft": {
                "leader": raft.current_leader.map(node_of),
                "term": raft.current_term,
                "last_applied": raft.last_applied.map(|id| id.index),
            },
            "nodes": known.iter().map(node).collect::<Value>(),
            "topics_total": visible().count(),
            "partitions_total": visible().map(|topic| topic.partitions).sum::<usize>(),
            "bytes_total": visible().map(|topic| topic.bytes).sum::<u64>(),
            "remote_bytes_total": visible().map(|topic| topic.remote_bytes).sum::<u64>(),
            "segments_total": total(snapshot, |topic| topic.segments),
            "under_replicated": total(snapshot, |topic| topic.under_replicated_segments),
            "under_replicated_partitions": total(snapshot, |topic| topic.under_replicated),
            "possible_losses": total(snapshot, |topic| topic.losses as usize),
        })
    }

    fn partition_row(&self, state: &State, states: &ReplicaStates, name: &str, info: &PartitionInfo) -> Value {
        let last = info.last();
        // Without a report from the leader or a local replica, this node knows only where the open segment starts.
        // Showing that offset would make the partition appear to stall and then jump.
        let is_known = |partition: &Arc<Partition>| {
            states.high_watermark(partition.id).is_some() || partition.last_segment().replica.is_some()
        };
        let partition = self.broker.log.partitions().get(name).filter(is_known);
        let next_offset = partition.map(|partition| status::high_watermark(states, &partition));
        json!({
            "topic": name,
            "leader": last.leader,
            "phase": match last.phase {
                Phase::Open => "open",
                Phase::Sealing { .. } => "sealing",
                Phase::Sealed { .. } => "sealed",
            },
            "segment": last.number,
            "segments": info.segments.len(),
            "epoch": last.epoch,
            "first_offset": info.first_offset(),
            "next_offset": next_offset,
            "records": next_offset.map(|next| info.records_between(info.first_offset(), next)),
            "replicas": last.replicas.iter().map(|replica| replica.node_id).collect::<Vec<_>>(),
            "in_sync": states.in_sync(state, info),
            "fully_replicated": !states.is_under_replicated(state, info),
            "replicas_wanted": state.target_replicas(&state.topic_of(info).config),
            "write_quorum": last.write_quorum,
            "tier": state.topic_of(info).config.effective_durability(),
            "losses": info.losses,
        })
    }
}

fn is_listed(session: &Session, topic: &str) -> bool {
    !is_internal(topic) && shows_topic(session, topic)
}

fn total(snapshot: &Snapshot, count: impl Fn(&TopicTotals) -> usize) -> usize {
    snapshot.topics.values().map(count).sum()
}

/// Returns why the cluster is not healthy. A `critical` problem affects clients or data; a `warning` does not yet.
fn problems(snapshot: &Snapshot, me: NodeId, not_ready: Option<&str>) -> Vec<Value> {
    let mut all = Vec::new();
    let mut add = |severity: &str, text: String| all.push(json!({ "severity": severity, "text": text }));
    if let Some(reason) = not_ready {
        add("critical", format!("Node {me} is not ready, so this view may be outdated: {reason}"));
    }
    for (id, node) in &snapshot.nodes {
        let summary = node.summary.as_ref();
        if !snapshot.is_reachable(*id) {
            add("warning", format!("Node {id} is unreachable"));
        } else if summary.is_some_and(|summary| summary.disk_write_blocked) {
            add("critical", format!("The disk of node {id} rejects writes"));
        } else if let Some(reason) = summary.and_then(|summary| summary.not_ready.as_ref()).filter(|_| *id != me) {
            add("warning", format!("Node {id} is not ready: {reason}"));
        }
        if summary.is_some_and(|summary| summary.damaged_coordinators > 0) {
            add("critical", format!("Node {id} {DAMAGE_NOTICE}"));
        }
        if let Some(problem) = summary.and_then(|summary| summary.tiering_problem.as_ref()) {
            add("warning", format!("Node {id} {TIERING_NOTICE}: {problem}"));
        }
        if let Some(minutes) = summary.map(|summary| summary.stalled_ms / 60_000).filter(|it| *it >= STALLED_MINUTES) {
            let remedy = "run `walrus-cli transaction list`";
            add("warning", format!("A transaction has held up consumers on node {id} for {minutes} minutes; {remedy}"));
        }
    }
    let mut add_count = |severity: &str, count: usize, one: &str, many: &str| match count {
        0 => {}
        1 => add(severity, format!("1 {one}")),
        _ => add(severity, format!("{count} {many}")),
    };
    let leaderless = total(snapshot, |topic| topic.leaderless);
    add_count("critical", leaderless, "partition has no leader", "partitions have no leader");
    let lossy = total(snapshot, |topic| usize::from(topic.losses > 0));
    add_count("critical", lossy, "topic has reported possible data loss", "topics have reported possible data loss");
    let partitions = total(snapshot, |topic| topic.under_replicated);
    add_count("warning", partitions, "partition is under-replicated", "partitions are under-replicated");
    let segments = total(snapshot, |topic| topic.under_replicated_segments);
    add_count("warning", segments, "segment has too few replicas", "segments have too few replicas");
    all
}

fn node_row(snapshot: &Snapshot, id: NodeId, info: &NodeInfo) -> Value {
    // The node may have joined since the snapshot was taken.
    let unknown = NodeTotals::default();
    let totals = snapshot.nodes.get(&id).unwrap_or(&unknown);
    let summary = totals.summary.as_ref();
    json!({
        "node_id": id,
        "client_address": info.client_address,
        "peer_address": info.peer_address,
        "rack": info.rack,
        "feature_levels": info.levels,
        "reachable": snapshot.is_reachable(id),
        "leads": totals.leads,
        "segments": totals.segments,
        "stored_bytes": totals.stored_bytes,
        "lagging_partitions": totals.lagging_partitions,
        "ready": summary.map(|node| node.not_ready.is_none()),
        "applied": summary.map(|node| node.applied),
        "lease_left_ms": summary.and_then(|node| node.lease_left_ms),
        "connections": summary.map(|node| node.connections),
        "records_in": summary.map(|node| node.records_in),
        "bytes_in": summary.map(|node| node.bytes_in),
        "bytes_out": summary.map(|node| node.bytes_out),
        "free_bytes": summary.map(|node| node.free_bytes),
        "uptime_ms": summary.map(|node| node.uptime_ms),
        "version": summary.map(|node| &node.version),
    })
}

/// Returns `voter` or `learner`, or `None` if the node is not in the Raft membership.
fn role(own: &RaftMetrics, id: NodeId) -> Option<&'static str> {
    if own.membership_config.voter_ids().any(|raft_id| node_of(raft_id) == id) {
        return Some("voter");
    }
    own.membership_config.nodes().any(|(raft_id, _)| node_of(*raft_id) == id).then_some("learner")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_lookup_ignores_the_generation_in_a_raft_id() {
        let node = json!({ "addr": "" });
        let mut response = json!(RaftMetrics::new_initial(1));
        response["membership_config"]["membership"] =
            json!({ "configs": [[1, 65536 + 2]], "nodes": { "1": node, "65538": node, "3": node } });
        let own = serde_json::from_str(&response.to_string()).expect("valid metrics");
        assert_eq!(role(&own, NodeId(1)), Some("voter"));
        assert_eq!(role(&own, NodeId(2)), Some("voter"));
        assert_eq!(role(&own, NodeId(3)), Some("learner"));
        assert_eq!(role(&own, NodeId(4)), None);
    }
}
