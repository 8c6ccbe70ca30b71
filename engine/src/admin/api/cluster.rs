//! Describes the cluster as a whole: its health, its totals and its nodes.

use serde::Serialize;
use serde_json::{Value, json};
use walrus_broker::status::cluster::Verdict;
use walrus_broker::status::node::not_ready;
use walrus_broker::status::partitions;
use walrus_broker::status::snapshot::{NodeTotals, Snapshot, TopicTotals};
use walrus_client::protocol::status::{Health, Member, PartitionRow, Severity};
use walrus_common::types::{Durability, Epoch, NodeId, Offset};
use walrus_context::access::Session;
use walrus_coordinators::internal_topic::is_internal;
use walrus_metadata::state::{NodeInfo, PartitionInfo, State};
use walrus_raft::{RaftMetrics, node_of};

use super::Api;
use super::topics::phase_name;
use crate::admin::shows_topic;

/// Maximum number of partitions in `/status.json`.
const STATUS_PARTITIONS_MAX: usize = 200;

/// A partition in `/status.json`. The field names are a public interface.
#[derive(Serialize)]
struct StatusRow {
    topic: String,
    leader: NodeId,
    phase: &'static str,
    segment: u64,
    segments: usize,
    epoch: Epoch,
    first_offset: Offset,
    /// `None` if this node knows only where the open segment starts. Showing that offset would make the partition
    /// appear to stall and then jump.
    next_offset: Option<Offset>,
    records: Option<u64>,
    remote_bytes: u64,
    replicas: Vec<NodeId>,
    in_sync: Vec<NodeId>,
    fully_replicated: bool,
    replicas_wanted: usize,
    write_quorum: u32,
    durability: Durability,
    losses: u64,
}

impl StatusRow {
    fn new(snapshot: &Snapshot, state: &State, info: &PartitionInfo) -> Self {
        let PartitionRow {
            name,
            segments,
            first_offset,
            next_offset,
            records,
            remote_bytes,
            in_sync,
            fully_replicated,
            ..
        } = partitions::row(&snapshot.replicas, state, info);
        let last = info.last();
        let config = &state.topic_of(info).config;
        let is_known = snapshot.replicas.ends.get(info).is_known;
        StatusRow {
            topic: name,
            leader: last.leader,
            phase: phase_name(&last.phase),
            segment: last.number,
            segments,
            epoch: last.epoch,
            first_offset,
            next_offset: is_known.then_some(next_offset),
            records: is_known.then_some(records),
            remote_bytes,
            replicas: last.replicas.iter().map(|replica| replica.node_id).collect(),
            in_sync,
            fully_replicated,
            replicas_wanted: state.target_replicas(config),
            write_quorum: last.write_quorum,
            durability: config.effective_durability(),
            losses: info.losses,
        }
    }
}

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
            json!(shown.map(|info| StatusRow::new(&snapshot, state, info)).collect::<Vec<_>>())
        });
        status
    }

    fn describe_cluster(&self, session: &Session, snapshot: &Snapshot) -> Value {
        let context = &self.broker.context;
        let raft = context.metadata.raft_metrics();
        let not_ready = not_ready(&self.broker);
        let (known, leaving) = context.metadata.view(|state| (state.nodes.clone(), state.leaving.clone()));
        let Verdict { problems, .. } = Verdict::of(snapshot.report.clone(), session);

        let node = |(id, info): (&NodeId, &NodeInfo)| {
            let mut row = node_row(snapshot, *id, info);
            row["raft_role"] = role(&raft, *id).into();
            let mut own = problems.iter().filter(|problem| problem.node_id == Some(*id));
            row["problem"] = own.find_map(|problem| problem.kind.node_state()).into();
            row["leaving"] = leaving.contains(id).into();
            row["incoming_bytes"] =
                self.broker.log.balance_progress().disks.get(id).map_or(0, |disk| disk.incoming_bytes).into();
            row
        };

        let health = Health::of(&problems);
        let (notes, problems): (Vec<_>, Vec<_>) = problems.iter().partition(|it| it.severity == Severity::Note);
        let visible = || snapshot.topics.iter().filter(|(name, _)| is_listed(session, name)).map(|(_, topic)| topic);
        json!({
            "node_id": context.config.node_id,
            "at_ms": snapshot.at_ms,
            "version": env!("CARGO_PKG_VERSION"),
            "feature_level": context.metadata.level(),
            "not_ready": not_ready,
            "health": health,
            "problems": problems,
            "notes": notes,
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
            "under_replicated_segments": total(snapshot, |topic| topic.under_replicated_segments),
            "under_replicated_partitions": total(snapshot, |topic| topic.under_replicated + topic.unavailable),
            "data_loss_events": total(snapshot, |topic| topic.losses as usize),
        })
    }
}

fn is_listed(session: &Session, topic: &str) -> bool {
    !is_internal(topic) && shows_topic(session, topic)
}

fn total(snapshot: &Snapshot, count: impl Fn(&TopicTotals) -> usize) -> usize {
    snapshot.topics.values().map(count).sum()
}

fn node_row(snapshot: &Snapshot, id: NodeId, info: &NodeInfo) -> Value {
    // The node may have joined since the snapshot was taken.
    let unknown = NodeTotals::default();
    let totals = snapshot.nodes.get(&id).unwrap_or(&unknown);
    let summary = snapshot.report.node(id).and_then(Member::report);
    json!({
        "node_id": id,
        "client_address": info.client_address,
        "peer_address": info.peer_address,
        "rack": info.rack,
        "feature_levels": info.levels,
        "reachable": snapshot.is_reachable(id),
        "leads": totals.leads,
        "segments": totals.segments,
        "stored_bytes": summary.map(|node| node.stored_bytes),
        "lagging_partitions": totals.lagging_partitions,
        "ready": summary.map(|node| node.not_ready.is_none()),
        "applied": summary.map(|node| node.applied),
        "lease_remaining_ms": summary.and_then(|node| node.lease_remaining_ms),
        "connections": summary.map(|node| node.connections),
        "records_in": summary.map(|node| node.records_in),
        "bytes_in": summary.map(|node| node.bytes_in),
        "bytes_out": summary.map(|node| node.bytes_out),
        "free_bytes": summary.map(|node| node.free_bytes),
        "pressure": summary.map(|node| node.pressure),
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
