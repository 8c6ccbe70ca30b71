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
use walrus_common::types::split_partition;
use walrus_metadata::state::{NodeInfo, PartitionInfo, Phase, State};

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

/// Extracts the node id from a Raft id. The upper bits hold the generation, which changes when a node loses its disk.
const NODE_ID_MASK: u64 = 0xffff;

/// Builds and caches `/status.json`.
pub(super) struct ClusterView {
    broker: Arc<Broker>,
    last: Mutex<Option<(Instant, Bytes)>>,
}

impl ClusterView {
    pub(super) fn new(broker: Arc<Broker>) -> Self {
        ClusterView { broker, last: Mutex::new(None) }
    }

    /// Returns a snapshot that is no older than [`MAX_AGE`].
    pub(super) async fn json(&self) -> Bytes {
        // The lock is held while the nodes are queried, so that concurrent requests share one snapshot.
        let mut last = self.last.lock().await;
        if let Some((made, json)) = &*last
            && made.elapsed() < MAX_AGE
        {
            return json.clone();
        }
        let json = Bytes::from(self.snapshot().await.to_string());
        *last = Some((Instant::now(), json.clone()));
        json
    }

    async fn snapshot(&self) -> Value {
        let me = self.broker.log.config.node_id;
        let own = status::spawn_metrics(&self.broker).await;
        let known = self.broker.log.metadata.view(|state| state.nodes.clone());
        let mut requests = JoinSet::new();
        for (&node_id, info) in known.iter().filter(|(node_id, _)| **node_id != me) {
            let addr = info.client_address.clone();
            // If several nodes advertise the same address, the wrong one may respond.
            let is_expected_node =
                move |response: &Value| response["id"].as_u64().is_some_and(|id| id & NODE_ID_MASK == node_id);
            requests.spawn_blocking(move || (node_id, fetch_metrics(&addr).filter(is_expected_node)));
        }
        let states = self.broker.replica_states().await;
        let mut responses = vec![(me, Some(own.clone()))];
        let deadline = tokio::time::Instant::now() + ALL_NODES_TIMEOUT;
        while let Ok(Some(response)) = tokio::time::timeout_at(deadline, requests.join_next()).await {
            // If a task panicked, its node is shown as unreachable.
            responses.extend(response.ok());
        }
        let response_of =
            |node_id: u64| responses.iter().find(|(id, _)| *id == node_id).and_then(|(_, response)| response.as_ref());
        let not_ready = status::not_ready(&self.broker);
        self.broker.log.metadata.view(|state| {
            let nodes: Vec<Value> =
                known.iter().map(|(&id, info)| node_row(state, &states, &own, id, info, response_of(id))).collect();
            // Hide the internal topic that stores committed offsets.
            let shown = || state.partitions.iter().filter(|(name, _)| split_partition(name).0 != kafka::TOPIC);
            let topics: Vec<Value> =
                shown().take(ROWS_MAX).map(|(name, info)| self.partition_row(state, &states, name, info)).collect();
            json!({
                "node_id": me,
                "at_ms": now_ms(),
                "version": env!("CARGO_PKG_VERSION"),
                "not_ready": not_ready,
                "raft": {
                    "leader": own["current_leader"].as_u64().map(|id| id & NODE_ID_MASK),
                    "term": own["current_term"],
                    "last_applied": own["last_applied"]["index"],
                },
                "nodes": nodes,
                "topics": topics,
                "consumers": consumer_groups(&responses),
                "topics_total": shown().filter(|(name, _)| !name.contains('/')).count(),
                "partitions_total": shown().count(),
                "segments_total": own["walrus"]["segments"],
                "under_replicated": own["walrus"]["under_replicated"],
                "under_replicated_partitions": status::under_replicated_partitions(state, &states),
                "possible_losses": own["walrus"]["possible_losses"],
            })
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
            "replicas_wanted": info.config.replicas,
            "write_quorum": last.write_quorum,
            "tier": info.config.durability,
            "losses": info.losses,
        })
    }
}

/// Merges the Kafka consumer groups that each node reports as their coordinator.
fn consumer_groups(responses: &[(u64, Option<Value>)]) -> Vec<Value> {
    let of_node = |response: &Value| response["walrus"]["consumers"].as_array().cloned().unwrap_or_default();
    let mut all: Vec<Value> =
        responses.iter().filter_map(|(_, response)| response.as_ref()).flat_map(of_node).collect();
    // Keep the groups with the largest lag.
    all.sort_by_key(|row| std::cmp::Reverse(row["lag"].as_u64()));
    all.truncate(ROWS_MAX);
    all
}

/// Builds one row of the node table. `response` holds the node's own metrics, if it responded.
fn node_row(
    state: &State,
    states: &ReplicaStates,
    own: &Value,
    id: u64,
    info: &NodeInfo,
    response: Option<&Value>,
) -> Value {
    let leads = state.partitions.values().filter(|partition| partition.last().leader == id).count();
    let stores = |replicas: &[walrus_metadata::state::Replica]| replicas.iter().any(|replica| replica.node_id == id);
    let segments: usize = state
        .partitions
        .values()
        .map(|partition| partition.segments.iter().filter(|segment| stores(&segment.replicas)).count())
        .sum();
    let of = |key: &str| response.map_or(Value::Null, |response| response["walrus"][key].clone());
    let applied = |metrics: &Value| metrics["last_applied"]["index"].as_u64();
    json!({
        "node_id": id,
        "client_address": info.client_address,
        "peer_address": info.peer_address,
        "reachable": response.is_some(),
        "ready": of("ready"),
        "lagging_partitions": states.lagging_partitions(state, id).len(),
        "raft_role": role(own, id),
        "raft_state": response.map_or(Value::Null, |response| response["state"].clone()),
        "applied": response.and_then(applied),
        "lease_left_ms": of("lease_left_ms"),
        "leads": leads,
        "segments": segments,
        "connections": of("connections"),
        "records_in": of("records_in"),
        "bytes_in": of("bytes_in"),
        "bytes_out": of("bytes_out"),
        "free_bytes": of("free_bytes"),
        "uptime_ms": of("uptime_ms"),
        "version": of("version"),
    })
}

/// Returns `voter` or `learner`, or `None` if the node is not in the Raft membership.
fn role(own: &Value, id: u64) -> Option<&'static str> {
    let membership = &own["membership_config"]["membership"];
    let is_node = |raft_id: u64| raft_id & NODE_ID_MASK == id;
    let votes = |config: &Value| config.as_array().is_some_and(|ids| ids.iter().filter_map(Value::as_u64).any(is_node));
    if membership["configs"].as_array().is_some_and(|configs| configs.iter().any(votes)) {
        return Some("voter");
    }
    let known = membership["nodes"].as_object()?;
    known.keys().filter_map(|key| key.parse().ok()).any(is_node).then_some("learner")
}

/// Sends `METRICS` to another node. Blocks for at most twice [`NODE_TIMEOUT`].
fn fetch_metrics(addr: &str) -> Option<Value> {
    let config =
        ClientConfig { connect_timeout: NODE_TIMEOUT, request_timeout: NODE_TIMEOUT, ..ClientConfig::new(addr) };
    let mut client = Client::with_config(config).ok()?;
    serde_json::from_str(client.metrics().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_lookup_ignores_the_generation_in_a_raft_id() {
        let own = json!({ "membership_config": { "membership": {
            "configs": [[1, 65536 + 2]], "nodes": { "1": {}, "65538": {}, "3": {} },
        }}});
        assert_eq!(role(&own, 1), Some("voter"));
        assert_eq!(role(&own, 2), Some("voter"));
        assert_eq!(role(&own, 3), Some("learner"));
        assert_eq!(role(&own, 4), None);
    }
}
