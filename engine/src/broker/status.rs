//! Builds the JSON responses of `STATE`, `METRICS` and `TOPICS`, and decides whether the node is ready.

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

/// Returns the `STATE` response. Its first five fields are those of the original Walrus.
pub fn partition_state(broker: &Broker, partition: &Partition) -> Result<Vec<u8>, BrokerError> {
    let name = &*partition.name;
    let value =
        broker.log.metadata.view(|state| state.partitions.get(name).map(|info| describe(state, partition, info)));
    let value = value.map(|mut value| {
        let unreadable = broker.log.replicas.unreadable().into_iter().filter(|uid| uid.partition_id == partition.id);
        value["unreadable_copies"] = unreadable.map(|uid| uid.number).collect();
        if !name.contains('/') && partition.partitions() > 1 {
            value["partition_leaders"] = broker
                .log
                .metadata
                .view(|state| state.partitions_of(name).map(|(_, info)| info.last().leader).collect());
        }
        // Check this last, because leadership may have moved while the state was read.
        value["from_leader"] = broker.log.knows_tail(partition).into();
        value
    });
    value.map(|value| value.to_string().into_bytes()).ok_or_else(|| BrokerError::unknown_topic(name))
}

fn describe(state: &State, partition: &Partition, info: &PartitionInfo) -> Value {
    let last = info.last();
    let mut sealed = Map::new();
    let mut leaders = Map::new();
    let mut bytes = partition.chain().last().segment.as_ref().map_or(0, walrus_store::Segment::size_bytes);
    for segment in &info.segments {
        leaders.insert(segment.number.to_string(), segment.leader.into());
        if let Phase::Sealed { count, bytes: sealed_bytes, .. } = segment.phase {
            sealed.insert(segment.number.to_string(), count.into());
            bytes += sealed_bytes;
        }
    }
    let next_offset = partition.acknowledged_bounds().1;
    let chain = partition.chain();
    let cursors: Map<String, Value> =
        info.cursors.iter().map(|(group, cursor)| (group.clone(), cursor.offset.0.into())).collect();
    json!({
        "current_segment": last.number,
        "leader_node": last.leader,
        "last_sealed_entry_offset": last.base_offset,
        "sealed_segments": sealed,
        "segment_leaders": leaders,
        "topic": &*partition.name,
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
        (_, AppendState::Rejecting(rejection)) => json!({ "refusing": rejection.to_string() }),
        (Phase::Sealing { .. }, _) => "sealing".into(),
        (_, AppendState::RollingOver) => "rolling-over".into(),
        (Phase::Open, _) => "open".into(),
        (Phase::Sealed { .. }, _) => "sealed".into(),
    }
}

/// Returns the node id of the partition's leader, or `null` if there is none.
fn leader(broker: &Broker, chain: &Chain) -> Value {
    match chain.route() {
        Route::Here => broker.log.config.node_id.into(),
        Route::Node(node_id) => node_id.into(),
        Route::Wait | Route::Deleted => Value::Null,
    }
}

/// Returns a partition's high watermark: the leader's, or what this node knows if the leader did not report.
pub fn high_watermark(states: &ReplicaStates, partition: &Partition) -> Offset {
    partition.acknowledged_bounds().1.max(states.high_watermark(partition.id).unwrap_or_default())
}

/// Returns the `TOPICS` response: the offsets, leader and in-sync replicas of each partition, sorted by name.
pub async fn topics(broker: &Broker) -> Vec<u8> {
    let states = broker.replica_states().await;
    let mut partitions = broker.log.partitions.all();
    partitions.sort_by(|a, b| a.name.cmp(&b.name));
    // An operator needs the names to read from a survivor, so a node without a lease still lists them.
    let is_stale = !broker.log.lease.is_valid();
    let rows: Vec<Value> = partitions
        .iter()
        .map(|partition| {
            let next_offset = high_watermark(&states, partition);
            let replication = broker.log.metadata.view(|state| {
                let (_, info) = state.partition_by_id(partition.id)?;
                Some((states.in_sync(state, info), states.is_under_replicated(state, info)))
            });
            let (in_sync, is_under_replicated) = replication.unwrap_or_default();
            let chain = partition.chain();
            json!({
                "topic": &*partition.name,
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

/// Returns the `METRICS` response. See [`metrics_value`].
pub fn metrics(broker: &Broker) -> Vec<u8> {
    metrics_value(broker).to_string().into_bytes()
}

/// Runs [`metrics_value`] on a blocking thread, because it is slow with thousands of groups and partitions.
pub async fn spawn_metrics(broker: &Arc<Broker>) -> Value {
    let broker = Arc::clone(broker);
    exec::spawn_blocking(move || metrics_value(&broker)).await.unwrap_or_default()
}

/// Returns openraft's metrics, with this node's own metrics under the key `walrus`.
pub fn metrics_value(broker: &Broker) -> Value {
    let mut value = broker.log.metadata.raft_metrics_json();
    value["walrus"] = walrus_metrics(broker, &broker.log.metadata.view(Totals::of));
    value
}

/// Cluster-wide totals from the metadata.
struct Totals {
    topics: usize,
    partitions: usize,
    segments: usize,
    /// Segments with too few complete replicas. Replicas on lost disks or on leaving nodes do not count.
    under_replicated: usize,
    losses: u64,
}

impl Totals {
    fn of(state: &State) -> Self {
        Totals {
            topics: state.partitions.keys().filter(|name| !name.contains('/')).count(),
            partitions: state.partitions.len(),
            segments: state.partitions.values().map(|info| info.segments.len()).sum(),
            under_replicated: state.partitions.values().map(|info| under_replicated_segments(state, info)).sum(),
            losses: state.partitions.values().map(|info| info.losses).sum(),
        }
    }
}

/// Counts the segments of a partition for [`Totals::under_replicated`].
fn under_replicated_segments(state: &State, info: &PartitionInfo) -> usize {
    let wanted = state.target_replicas(&info.config);
    let stays = |replica: &&Replica| state.exists(replica) && !state.leaving.contains(&replica.node_id);
    let has_too_few = |segment: &&SegmentInfo| {
        let complete = segment.replicas.iter().filter(|replica| !segment.incomplete.contains(&replica.node_id));
        complete.filter(stays).count() < wanted
    };
    info.segments.iter().filter(has_too_few).count()
}

/// Returns the reason why the node is not ready for requests, or `None` if it is ready.
pub fn not_ready(broker: &Broker) -> Option<&'static str> {
    // Check this first: a stopping node also gives up Raft leadership, which would be a misleading reason.
    if broker.log.shutdown.is_leaving() {
        return Some("the node is being stopped");
    }
    let is_non_member =
        |state: &State| !state.nodes.is_empty() && !state.nodes.contains_key(&broker.log.config.node_id);
    if broker.log.metadata.view(is_non_member) {
        return Some("the node is not a member of the cluster: it has left, or is still joining");
    }
    if broker.log.metadata.leader().is_none() {
        return Some("no Raft leader is known");
    }
    if !broker.log.metadata.lease().is_valid() {
        return Some("the lease has expired");
    }
    (!broker.initialized.load(Ordering::Relaxed)).then_some("partitions are being opened")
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
    state.partitions.values().filter(|info| states.is_under_replicated(state, info)).count()
}

/// Adds the metrics that need the other nodes' reports. `METRICS` omits them, because it must not wait for a peer.
pub async fn add_replica_metrics(broker: &Broker, metrics: &mut Value) {
    let states = broker.replica_states().await;
    broker.log.metadata.view(|state| {
        metrics["lagging_partitions"] = states.lagging_partitions(state, broker.log.config.node_id).len().into();
        metrics["under_replicated_partitions"] = under_replicated_partitions(state, &states).into();
    });
}

/// Counts the partitions whose last segment this node leads.
fn leader_partitions(broker: &Broker) -> usize {
    let me = broker.log.config.node_id;
    broker.log.metadata.view(|state| state.partitions.values().filter(|info| info.last().leader == me).count())
}

/// Returns the remaining lease time, or `None` if the lease does not expire, as in a single-node cluster.
fn lease_remaining_ms(broker: &Broker) -> Option<u64> {
    const LONGEST_MS: u64 = 24 * 3_600_000;
    Some(broker.log.metadata.lease().remaining_ms()).filter(|left| *left < LONGEST_MS)
}

fn walrus_metrics(broker: &Broker, totals: &Totals) -> Value {
    let counters = &broker.counters;
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "backend": broker.log.store.backend(),
        "disk_id": broker.log.disk_id(),
        "free_bytes": broker.log.store.free_bytes(),
        "disk_refuses": broker.log.store.health().write_error().is_some(),
        "ready": not_ready(broker).is_none(),
        "lease_left_ms": lease_remaining_ms(broker),
        "topics_led": leader_partitions(broker),
        "uptime_ms": counters.started.elapsed().as_millis() as u64,
        "topics": totals.topics,
        "partitions": totals.partitions,
        "segments": totals.segments,
        "under_replicated": totals.under_replicated,
        "unreadable_copies": broker.log.replicas.unreadable().len(),
        "possible_losses": totals.losses,
        "connections": counters.connections.load(Ordering::Relaxed),
        "connections_max": broker.connections_max,
        "connections_refused": count(&counters.connections_rejected),
        "connection_buffer_bytes": broker.buffers.used_bytes() + broker.replies.used_bytes(),
        "read_ahead_bytes": broker.groups.read_ahead.used_bytes(),
        "producer_state_bytes": producer_budget::used_bytes(&broker.log.partitions),
        "producers_evicted": broker.log.producer_budget.evicted(),
        "group_state_bytes": broker.consumers.state_bytes(),
        "group_member_bytes": broker.consumers.member_bytes(),
        "deadlines_missed": count(&counters.connection_timeouts),
        "consumers": broker.lags(),
        "records_in": count(&counters.records_in),
        "bytes_in": count(&counters.bytes_in),
        "bytes_out": count(&counters.bytes_out),
    })
}
