//! Builds `/status.json` from this node's metadata and the metrics of the other nodes.
//!
//! The other nodes are queried with `METRICS` on their client port. That happens only on demand, and at most once per
//! [`MAX_AGE`] regardless of the number of viewers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use walrus_client::{Client, ClientConfig};
use walrus_common::platform::clock::now_ms;
use walrus_common::types::NodeId;
use walrus_metadata::state::{NodeInfo, PartitionInfo, Phase, State};
use walrus_metadata::{RaftMetrics, node_of};

use crate::broker::status::{GroupLag, NodeStatus};
use crate::broker::{Broker, status};
use crate::groups::kafka;
use crate::log::in_sync::ReplicaStates;
use crate::log::partition::Partition;

/// How long a snapshot is cached.
const MAX_AGE: Duration = Duration::from_millis(250);
/// Timeout after which another node is shown as unreachable.
const NODE_TIMEOUT: Duration = Duration::from_millis(400);
/// Timeout for querying all nodes. It also covers DNS lookups, which [`NODE_TIMEOUT`] does not.
const ALL_NODES_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of rows in the partition table and in the group table.
const ROWS_MAX: usize = 200;

/// Builds and caches `/status.json`.
pub(super) struct ClusterView {
    broker: Arc<Broker>,
    last: Mutex<Option<(Instant, Bytes)>>,
}

impl ClusterView {
    pub(super) fn new(broker: Arc<Broker>) -> Self {
        ClusterView { broker, last: Mutex::new(None) }
    }

    /// Returns a snapshot that is no older than [`MAX_AGE`], or `None` if this node's metrics are unavailable.
    pub(super) async fn json(&self) -> Option<Bytes> {
        // The lock is held while the nodes are queried, so that concurrent requests share one snapshot.
        let mut last = self.last.lock().await;
        if let Some((made, json)) = &*last
            && made.elapsed() < MAX_AGE
        {
            return Some(json.clone());
        }
        let json = Bytes::from(self.snapshot().await?.to_string());
        *last = Some((Instant::now(), json.clone()));
        Some(json)
    }

    async fn snapshot(&self) -> Option<Value> {
        let me = self.broker.log.config.node_id;
        let own = status::spawn_node(&self.broker).await?;
        let known = self.broker.log.metadata.view(|state| state.nodes.clone());
        let mut requests = JoinSet::new();
        for (&node_id, info) in known.iter().filter(|(node_id, _)| **node_id != me) {
            let addr = info.client_address.clone();
            // If several nodes advertise the same address, the wrong one may respond.
            let is_expected_node = move |response: &NodeStatus| node_of(response.raft.id) == node_id;
            requests.spawn_blocking(move || fetch_metrics(&addr).filter(is_expected_node));
        }
        let states = self.broker.replica_states().await;
        let mut responses = Vec::new();
        let deadline = tokio::time::Instant::now() + ALL_NODES_TIMEOUT;
        while let Ok(Some(response)) = tokio::time::timeout_at(deadline, requests.join_next()).await {
            // If a task panicked, its node is shown as unreachable.
            responses.extend(response.ok().flatten());
        }
        let all = || std::iter::once(&own).chain(&responses);
        let response_of = |node_id: NodeId| all().find(|response| node_of(response.raft.id) == node_id);
        let not_ready = status::not_ready(&self.broker);
        self.broker.log.metadata.view(|state| {
            let nodes: Vec<Value> = known
                .iter()
                .map(|(&id, info)| node_row(state, &states, &own.raft, id, info, response_of(id)))
                .collect();
            // Hide the internal topic that stores committed offsets.
            let shown =
                || state.topics.keys().filter(|name| *name != kafka::TOPIC).flat_map(|name| state.partitions_of(name));
            let topics: Vec<Value> =
                shown().take(ROWS_MAX).map(|info| self.partition_row(state, &states, &info.name(), info)).collect();
            Some(json!({
                "node_id": me,
                "at_ms": now_ms(),
                "version": env!("CARGO_PKG_VERSION"),
                "feature_level": state.level,
                "not_ready": not_ready,
                "raft": {
                    "leader": own.raft.current_leader.map(node_of),
                    "term": own.raft.current_term,
                    "last_applied": own.raft.last_applied.map(|id| id.index),
                },
                "nodes": nodes,
                "balance": own.broker.balance,
                "topics": topics,
                "consumers": consumer_groups(all()),
                "topics_total": shown().filter(|info| info.index == 0).count(),
                "partitions_total": shown().count(),
                "segments_total": own.broker.segments,
                "under_replicated": own.broker.under_replicated_segments,
                "under_replicated_partitions": status::under_replicated_partitions(state, &states),
                "possible_losses": own.broker.data_loss_events,
            }))
        })
    }

    fn partition_row(&self, state: &State, states: &ReplicaStates, name: &str, info: &PartitionInfo) -> Value {
        let last = info.last();
        // Without a report from the leader or a local replica, this node knows only where the open segment starts.
        // Showing that offset would make the partition appear to stall and then jump.
        let is_known = |partition: &Arc<Partition>| {
            states.high_watermark(partition.id).is_some() || partition.chain().last().segment.is_some()
        };
        let partition = self.broker.log.partitions.get(name).filter(is_known);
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

/// Merges the Kafka consumer groups that each node reports as their coordinator.
fn consumer_groups<'a>(responses: impl Iterator<Item = &'a NodeStatus>) -> Vec<&'a GroupLag> {
    let mut all: Vec<&GroupLag> = responses.flat_map(|response| &response.broker.consumers).collect();
    // Keep the groups with the largest lag.
    all.sort_by_key(|row| std::cmp::Reverse(row.lag));
    all.truncate(ROWS_MAX);
    all
}

/// Builds one row of the node table. `response` holds the node's own metrics, if it responded.
fn node_row(
    state: &State,
    states: &ReplicaStates,
    own: &RaftMetrics,
    id: NodeId,
    info: &NodeInfo,
    response: Option<&NodeStatus>,
) -> Value {
    let leads = state.partitions.values().filter(|partition| partition.last().leader == id).count();
    let stores = |replicas: &[walrus_metadata::state::Replica]| replicas.iter().any(|replica| replica.node_id == id);
    let segments: usize = state
        .partitions
        .values()
        .map(|partition| partition.segments.count_by_replicas(|segment| stores(&segment.replicas)))
        .sum();
    let (raft, broker) = response.map(|response| (&response.raft, &response.broker)).unzip();
    json!({
        "node_id": id,
        "client_address": info.client_address,
        "peer_address": info.peer_address,
        "feature_levels": info.levels,
        "reachable": response.is_some(),
        "ready": broker.map(|broker| broker.ready),
        "lagging_partitions": states.lagging_partitions(state, id).len(),
        "raft_role": role(own, id),
        "raft_state": raft.map(|raft| raft.state),
        "applied": raft.and_then(|raft| raft.last_applied).map(|id| id.index),
        "lease_left_ms": broker.and_then(|broker| broker.lease_remaining_ms),
        "leads": leads,
        "segments": segments,
        "connections": broker.map(|broker| broker.connections),
        "records_in": broker.map(|broker| broker.records_in),
        "bytes_in": broker.map(|broker| broker.bytes_in),
        "bytes_out": broker.map(|broker| broker.bytes_out),
        "free_bytes": broker.map(|broker| broker.free_bytes),
        "uptime_ms": broker.map(|broker| broker.uptime_ms),
        "version": broker.map(|broker| &broker.version),
    })
}

/// Returns `voter` or `learner`, or `None` if the node is not in the Raft membership.
fn role(own: &RaftMetrics, id: NodeId) -> Option<&'static str> {
    if own.membership_config.voter_ids().any(|raft_id| node_of(raft_id) == id) {
        return Some("voter");
    }
    own.membership_config.nodes().any(|(raft_id, _)| node_of(*raft_id) == id).then_some("learner")
}

/// Sends `METRICS` to another node. Blocks for at most twice [`NODE_TIMEOUT`].
fn fetch_metrics(addr: &str) -> Option<NodeStatus> {
    let config =
        ClientConfig { connect_timeout: NODE_TIMEOUT, request_timeout: NODE_TIMEOUT, ..ClientConfig::new(addr) };
    let mut client = Client::with_config(config).ok()?;
    NodeStatus::from_json(client.metrics().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::status::BrokerMetrics;

    #[test]
    fn the_role_lookup_ignores_the_generation_in_a_raft_id() {
        let node = json!({ "addr": "" });
        let mut response = json!(NodeStatus { raft: RaftMetrics::new_initial(1), broker: BrokerMetrics::default() });
        response["membership_config"]["membership"] =
            json!({ "configs": [[1, 65536 + 2]], "nodes": { "1": node, "65538": node, "3": node } });
        let own = NodeStatus::from_json(&response.to_string()).expect("a valid response").raft;
        assert_eq!(role(&own, NodeId(1)), Some("voter"));
        assert_eq!(role(&own, NodeId(2)), Some("voter"));
        assert_eq!(role(&own, NodeId(3)), Some("learner"));
        assert_eq!(role(&own, NodeId(4)), None);
    }
}
