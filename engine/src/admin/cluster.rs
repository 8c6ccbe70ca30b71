//! The cluster as one node sees it: its own metadata, and what the other nodes say of themselves.
//!
//! The others are asked with `METRICS` on their client port, as any client would, at most once in
//! [`MAX_AGE`] however many people look, and not at all while nobody does.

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

/// An answer is reused for this long.
const MAX_AGE: Duration = Duration::from_millis(250);
/// Longest wait for another node's answer; then it is shown as out of reach.
const NODE_TIMEOUT: Duration = Duration::from_millis(400);
/// Longest wait for all of them: a name server may take longer than any node.
const ANSWERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Partitions that are listed, and groups; the number of all partitions stands beside them.
const TOPICS_MAX: usize = 200;

/// Raft ids hold a generation above the node id (a node that lost its disk comes back with a new one).
const NODE_ID_MASK: u64 = 0xffff;

/// Makes `/status.json`.
pub(super) struct ClusterView {
    broker: Arc<Broker>,
    last: Mutex<Option<(Instant, Bytes)>>,
}

impl ClusterView {
    pub(super) fn new(broker: Arc<Broker>) -> Self {
        ClusterView { broker, last: Mutex::new(None) }
    }

    /// The picture, no older than [`MAX_AGE`].
    pub(super) async fn json(&self) -> Bytes {
        // Held while the nodes are asked: whoever comes meanwhile gets the same answer.
        let mut last = self.last.lock().await;
        if let Some((made, json)) = &*last
            && made.elapsed() < MAX_AGE
        {
            return json.clone();
        }
        let json = Bytes::from(self.picture().await.to_string());
        *last = Some((Instant::now(), json.clone()));
        json
    }

    async fn picture(&self) -> Value {
        let me = self.broker.log.config.node_id;
        let own = status::metrics_aside(&self.broker).await;
        let known = self.broker.log.metadata.view(|state| state.nodes.clone());
        let mut asked = JoinSet::new();
        for (&node_id, info) in known.iter().filter(|(node_id, _)| **node_id != me) {
            let addr = info.client_address.clone();
            // Where several nodes name the same address, another one may answer.
            let is_meant = move |answer: &Value| answer["id"].as_u64().is_some_and(|id| id & NODE_ID_MASK == node_id);
            asked.spawn_blocking(move || (node_id, ask(&addr).filter(is_meant)));
        }
        let states = self.broker.replica_states().await;
        let mut answers = vec![(me, Some(own.clone()))];
        let deadline = tokio::time::Instant::now() + ANSWERS_TIMEOUT;
        while let Ok(Some(answer)) = tokio::time::timeout_at(deadline, asked.join_next()).await {
            // A task that failed is a node without an answer.
            answers.extend(answer.ok());
        }
        let answer_of =
            |node_id: u64| answers.iter().find(|(id, _)| *id == node_id).and_then(|(_, answer)| answer.as_ref());
        let not_ready = status::not_ready(&self.broker);
        self.broker.log.metadata.view(|state| {
            let nodes: Vec<Value> =
                known.iter().map(|(&id, info)| node(state, &states, &own, id, info, answer_of(id))).collect();
            // Where groups keep their positions is nobody's topic.
            let shown = || state.topics.iter().filter(|(name, _)| split_partition(name).0 != kafka::TOPIC);
            let topics: Vec<Value> =
                shown().take(TOPICS_MAX).map(|(name, info)| self.topic(state, &states, name, info)).collect();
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
                "consumers": consumer_groups(&answers),
                "topics_total": shown().filter(|(name, _)| !name.contains('/')).count(),
                "partitions_total": shown().count(),
                "segments_total": own["walrus"]["segments"],
                "under_replicated": own["walrus"]["under_replicated"],
                "under_replicated_partitions": status::under_replicated_partitions(state, &states),
                "possible_losses": own["walrus"]["possible_losses"],
            })
        })
    }

    fn topic(&self, state: &State, states: &ReplicaStates, name: &str, info: &PartitionInfo) -> Value {
        let last = info.last();
        // A node without a copy of the open segment knows its start only, which looks like a topic that stands still and jumps.
        let is_known = |topic: &Arc<Partition>| {
            states.high_watermark(topic.id).is_some() || topic.chain().last().segment.is_some()
        };
        let topic = self.broker.log.partitions.get(name).filter(is_known);
        let next_offset = topic.map(|topic| status::high_watermark(states, &topic));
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

/// Groups of Kafka's consumers; each is named by the node that coordinates it.
fn consumer_groups(answers: &[(u64, Option<Value>)]) -> Vec<Value> {
    let of_node = |answer: &Value| answer["walrus"]["consumers"].as_array().cloned().unwrap_or_default();
    let mut all: Vec<Value> = answers.iter().filter_map(|(_, answer)| answer.as_ref()).flat_map(of_node).collect();
    // Those that are furthest behind are looked for.
    all.sort_by_key(|row| std::cmp::Reverse(row["lag"].as_u64()));
    all.truncate(TOPICS_MAX);
    all
}

/// One row of the table of nodes. `answer` is what the node says of itself, if it says anything.
fn node(state: &State, states: &ReplicaStates, own: &Value, id: u64, info: &NodeInfo, answer: Option<&Value>) -> Value {
    let leads = state.topics.values().filter(|topic| topic.last().leader == id).count();
    let stores = |replicas: &[walrus_metadata::state::Replica]| replicas.iter().any(|replica| replica.node_id == id);
    let segments: usize = state
        .topics
        .values()
        .map(|topic| topic.segments.iter().filter(|segment| stores(&segment.replicas)).count())
        .sum();
    let of = |key: &str| answer.map_or(Value::Null, |answer| answer["walrus"][key].clone());
    let applied = |metrics: &Value| metrics["last_applied"]["index"].as_u64();
    json!({
        "node_id": id,
        "client_address": info.client_address,
        "peer_address": info.peer_address,
        "reachable": answer.is_some(),
        "ready": of("ready"),
        "lagging_partitions": states.lagging_partitions(state, id).len(),
        "raft_role": role(own, id),
        "raft_state": answer.map_or(Value::Null, |answer| answer["state"].clone()),
        "applied": answer.and_then(applied),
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

/// `voter` or `learner`, or nothing if Raft does not know the node (any more).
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

/// `METRICS` of another node. Blocks for [`NODE_TIMEOUT`] twice at most.
fn ask(addr: &str) -> Option<Value> {
    let config =
        ClientConfig { connect_timeout: NODE_TIMEOUT, request_timeout: NODE_TIMEOUT, ..ClientConfig::new(addr) };
    let mut client = Client::with_config(config).ok()?;
    serde_json::from_str(client.metrics().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_found_through_the_generations_of_a_node() {
        let own = json!({ "membership_config": { "membership": {
            "configs": [[1, 65536 + 2]], "nodes": { "1": {}, "65538": {}, "3": {} },
        }}});
        assert_eq!(role(&own, 1), Some("voter"));
        assert_eq!(role(&own, 2), Some("voter"));
        assert_eq!(role(&own, 3), Some("learner"));
        assert_eq!(role(&own, 4), None);
    }
}
