//! What `STATE`, `METRICS` and `TOPICS` show, as JSON.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Map, Value, json};
use walrus_common::platform::exec;
use walrus_common::types::Offset;
use walrus_metadata::state::{PartitionInfo, Phase, Replica, SegmentInfo, State};

use super::Broker;
use crate::error::BrokerError;
use crate::log::in_sync::ReplicaStates;
use crate::log::partition::{AppendState, Chain, Partition, Route, producer_budget};

/// `STATE`: first the fields that the original has, then ours.
pub fn topic_state(broker: &Broker, topic: &Partition) -> Result<Vec<u8>, BrokerError> {
    let name = &*topic.name;
    let value = broker.log.metadata.view(|state| state.topics.get(name).map(|info| describe(state, topic, info)));
    let value = value.map(|mut value| {
        let of_topic = broker.log.copies.unreadable().into_iter().filter(|uid| uid.partition_id == topic.id);
        value["unreadable_copies"] = of_topic.map(|uid| uid.number).collect();
        if !name.contains('/') && topic.partitions() > 1 {
            value["partition_leaders"] =
                broker.log.metadata.view(|state| state.partitions(name).map(|(_, info)| info.last().leader).collect());
        }
        // After the look: its segments may have gone on elsewhere meanwhile.
        value["from_leader"] = broker.log.knows_tail(topic).into();
        value
    });
    value.map(|value| value.to_string().into_bytes()).ok_or_else(|| BrokerError::unknown_topic(name))
}

fn describe(state: &State, topic: &Partition, info: &PartitionInfo) -> Value {
    let last = info.last();
    let mut sealed = Map::new();
    let mut leaders = Map::new();
    let mut bytes = topic.chain().last().segment.as_ref().map_or(0, walrus_store::Segment::size_bytes);
    for segment in &info.segments {
        leaders.insert(segment.number.to_string(), segment.leader.into());
        if let Phase::Sealed { count, bytes: sealed_bytes, .. } = segment.phase {
            sealed.insert(segment.number.to_string(), count.into());
            bytes += sealed_bytes;
        }
    }
    let next_offset = topic.acknowledged_bounds().1;
    let chain = topic.chain();
    let cursors: Map<String, Value> =
        info.cursors.iter().map(|(group, cursor)| (group.clone(), cursor.offset.0.into())).collect();
    json!({
        "current_segment": last.number,
        "leader_node": last.leader,
        "last_sealed_entry_offset": last.base_offset,
        "sealed_segments": sealed,
        "segment_leaders": leaders,
        "topic": &*topic.name,
        "topic_id": info.id,
        "epoch": last.epoch,
        "phase": phase(&last.phase, &chain.writing),
        "replicas": last.replicas.iter().map(|replica| replica.node_id).collect::<Vec<_>>(),
        "under_replicated": under_replicated_segments(state, info),
        "write_quorum": last.write_quorum,
        "first_offset": chain.first_offset,
        "next_offset": next_offset,
        "bytes": bytes,
        "possible_loss": info.lost,
        "losses": info.losses,
        "cursors": cursors,
        "settings": info.config,
    })
}

fn phase(phase: &Phase, writing: &AppendState) -> Value {
    match (phase, writing) {
        (_, AppendState::Refusing(rejection)) => json!({ "refusing": rejection.to_string() }),
        (Phase::Sealing { .. }, _) => "sealing".into(),
        (_, AppendState::RollingOver) => "rolling-over".into(),
        (Phase::Open, _) => "open".into(),
        (Phase::Sealed { .. }, _) => "sealed".into(),
    }
}

/// Id of the node that takes the topic's records; `null` while none does.
fn leader(broker: &Broker, chain: &Chain) -> Value {
    match chain.route() {
        Route::Here => broker.log.config.node_id.into(),
        Route::Node(node_id) => node_id.into(),
        Route::Wait | Route::Deleted => Value::Null,
    }
}

/// Returns a partition's high watermark: the leader's, or what this node knows if the leader did not report.
pub fn high_watermark(states: &ReplicaStates, topic: &Partition) -> Offset {
    topic.acknowledged_bounds().1.max(states.high_watermark(topic.id).unwrap_or_default())
}

/// `TOPICS`: names, heads, tails, leaders and in-sync replicas, in order of name.
pub async fn topics(broker: &Broker) -> Vec<u8> {
    let states = broker.replica_states().await;
    let mut topics = broker.log.partitions.all();
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    // An operator needs the names to read from a survivor, so a node without a lease still lists them.
    let is_stale = !broker.log.lease.is_valid();
    let rows: Vec<Value> = topics
        .iter()
        .map(|topic| {
            let next_offset = high_watermark(&states, topic);
            let replication = broker.log.metadata.view(|state| {
                let (_, info) = state.partition_by_id(topic.id)?;
                Some((states.in_sync(state, info), states.is_under_replicated(state, info)))
            });
            let (in_sync, is_under_replicated) = replication.unwrap_or_default();
            let chain = topic.chain();
            json!({
                "topic": &*topic.name,
                "first_offset": chain.first_offset,
                "next_offset": next_offset,
                "leader_node": if is_stale { Value::Null } else { leader(broker, &chain) },
                "segments": chain.segments.len(),
                "in_sync": in_sync,
                "fully_replicated": !is_under_replicated,
                "stale": is_stale,
            })
        })
        .collect();
    Value::from(rows).to_string().into_bytes()
}

/// `METRICS`: see [`metrics_value`].
pub fn metrics(broker: &Broker) -> Vec<u8> {
    metrics_value(broker).to_string().into_bytes()
}

/// [`metrics_value`] on a thread of its own: with thousands of groups and partitions it takes a while.
pub async fn metrics_aside(broker: &Arc<Broker>) -> Value {
    let broker = Arc::clone(broker);
    exec::spawn_blocking(move || metrics_value(&broker)).await.unwrap_or_default()
}

/// openraft's metrics as they serialise, and ours.
pub fn metrics_value(broker: &Broker) -> Value {
    let mut value = broker.log.metadata.raft_metrics_json();
    value["walrus"] = ours(broker, &broker.log.metadata.view(Totals::of));
    value
}

/// What the metadata say of all topics together.
struct Totals {
    topics: usize,
    partitions: usize,
    segments: usize,
    /// Segments with fewer whole copies, on disks that exist and nodes that stay, than there should be.
    under_replicated: usize,
    losses: u64,
}

impl Totals {
    fn of(state: &State) -> Self {
        Totals {
            topics: state.topics.keys().filter(|name| !name.contains('/')).count(),
            partitions: state.topics.len(),
            segments: state.topics.values().map(|info| info.segments.len()).sum(),
            under_replicated: state.topics.values().map(|info| under_replicated_segments(state, info)).sum(),
            losses: state.topics.values().map(|info| info.losses).sum(),
        }
    }
}

/// Counts the segments of a partition for [`Totals::under_replicated`].
fn under_replicated_segments(state: &State, info: &PartitionInfo) -> usize {
    let wanted = state.wanted_copies(&info.config);
    let stays = |replica: &&Replica| state.exists(replica) && !state.leaving.contains(&replica.node_id);
    let has_too_few = |segment: &&SegmentInfo| {
        let complete = segment.replicas.iter().filter(|replica| !segment.short.contains(&replica.node_id));
        complete.filter(stays).count() < wanted
    };
    info.segments.iter().filter(has_too_few).count()
}

/// Why the node takes no requests now; `None` if it does.
pub fn not_ready(broker: &Broker) -> Option<&'static str> {
    // First: a node that stops resigns from Raft as well.
    if broker.log.shutdown.is_leaving() {
        return Some("the node is being stopped");
    }
    let is_stranger = |state: &State| !state.nodes.is_empty() && !state.nodes.contains_key(&broker.log.config.node_id);
    if broker.log.metadata.view(is_stranger) {
        return Some("the node is no member of the cluster: it has left, or has only just come");
    }
    if broker.log.metadata.leader().is_none() {
        return Some("no Raft leader is known");
    }
    if !broker.log.metadata.lease().is_valid() {
        return Some("the lease has run out");
    }
    (!broker.settled.load(Ordering::Relaxed)).then_some("topics are being opened")
}

/// Returns why `/readyz` fails, or `None` if this node serves requests and another node may be taken down.
pub async fn readiness_problem(broker: &Broker) -> Option<String> {
    if let Some(reason) = not_ready(broker) {
        return Some(reason.to_owned());
    }
    if !broker.log.metadata.is_voter() {
        return Some("the node is not a Raft voter".to_owned());
    }
    let states = broker.replica_states().await;
    let catching_up = broker.log.metadata.view(|state| {
        let lagging = states.lagging_partitions(state, broker.log.config.node_id);
        let (count, first) = (lagging.len(), lagging.first()?);
        Some(format!("the node serves requests, but lacks records of {count} partition(s), including `{first}`"))
    });
    // Checked again: without a lease, no leader was asked.
    catching_up.or_else(|| not_ready(broker).map(str::to_owned))
}

/// Counts the partitions that have fewer in-sync replicas than they should.
pub fn under_replicated_partitions(state: &State, states: &ReplicaStates) -> usize {
    state.topics.values().filter(|info| states.is_under_replicated(state, info)).count()
}

/// Adds the metrics that need the other nodes' reports. `METRICS` omits them, because it must not wait for a peer.
pub async fn add_replica_metrics(broker: &Broker, metrics: &mut Value) {
    let states = broker.replica_states().await;
    broker.log.metadata.view(|state| {
        metrics["lagging_partitions"] = states.lagging_partitions(state, broker.log.config.node_id).len().into();
        metrics["under_replicated_partitions"] = under_replicated_partitions(state, &states).into();
    });
}

/// Topics whose open segment this node leads.
fn topics_led(broker: &Broker) -> usize {
    let me = broker.log.config.node_id;
    broker.log.metadata.view(|state| state.topics.values().filter(|info| info.last().leader == me).count())
}

/// What is left of the lease; `None` in a cluster of one, whose lease does not run out.
fn lease_left_ms(broker: &Broker) -> Option<u64> {
    const LONGEST_MS: u64 = 24 * 3_600_000;
    Some(broker.log.metadata.lease().remaining_ms()).filter(|left| *left < LONGEST_MS)
}

fn ours(broker: &Broker, totals: &Totals) -> Value {
    let counters = &broker.counters;
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "backend": broker.log.store.backend(),
        "disk_id": broker.log.disk_id(),
        "free_bytes": broker.log.store.free_bytes(),
        "disk_refuses": broker.log.store.health().refusal().is_some(),
        "ready": not_ready(broker).is_none(),
        "lease_left_ms": lease_left_ms(broker),
        "topics_led": topics_led(broker),
        "uptime_ms": counters.started.elapsed().as_millis() as u64,
        "topics": totals.topics,
        "partitions": totals.partitions,
        "segments": totals.segments,
        "under_replicated": totals.under_replicated,
        "unreadable_copies": broker.log.copies.unreadable().len(),
        "possible_losses": totals.losses,
        "connections": counters.connections.load(Ordering::Relaxed),
        "connections_max": broker.connections_max,
        "connections_refused": count(&counters.connections_refused),
        "connection_buffer_bytes": broker.buffers.used_bytes() + broker.replies.used_bytes(),
        "read_ahead_bytes": broker.groups.read_ahead.used_bytes(),
        "producer_state_bytes": producer_budget::used_bytes(&broker.log.partitions),
        "producers_evicted": broker.log.producer_budget.evicted(),
        "group_state_bytes": broker.consumers.state_bytes(),
        "group_member_bytes": broker.consumers.member_bytes(),
        "deadlines_missed": count(&counters.deadlines_missed),
        "consumers": broker.lags(),
        "records_in": count(&counters.records_in),
        "bytes_in": count(&counters.bytes_in),
        "bytes_out": count(&counters.bytes_out),
    })
}
