//! Builds the responses to `STATE`, `METRICS` and `TOPICS`, and decides whether the node is ready.

mod degraded;
pub mod history;
mod tiering;
mod topic_metrics;
mod types;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};
use walrus_client::protocol::metrics::{BalanceMetrics, BrokerMetrics, NodeShare};
use walrus_common::level::Level;
use walrus_common::types::{NodeId, Offset, SegmentUid};
use walrus_metadata::state::{PartitionInfo, Phase, Replica, SegmentInfo, State};

pub use self::degraded::DegradedPartitions;
use self::degraded::Totals;
pub use self::tiering::{TieredPartitions, tiering_metrics};
pub use self::topic_metrics::{TopicMetrics, topic_metrics};
pub use self::types::{NodeStatus, PartitionPhase, PartitionStatus, RemoteStatus, ReplicationMetrics};
use super::Broker;
use crate::access::{Operation, Resource, Session, topic_of};
use crate::error::BrokerError;
use crate::log::in_sync::{ReplicaStates, own_leaders};
use crate::log::partition::{AppendState, Partition, Route};

/// Returns this node's view of a partition.
pub fn partition(broker: &Broker, partition: &Partition) -> Result<PartitionStatus, BrokerError> {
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
    PartitionStatus {
        current_segment: last.number,
        leader_node: last.leader,
        last_sealed_entry_offset: last.base_offset,
        sealed_segments,
        segment_leaders: info.segments.iter().map(|segment| (segment.number, segment.leader)).collect(),
        name: partition.name.to_string(),
        partition_id: info.id,
        epoch: last.epoch,
        phase: phase(&last.phase, &partition.append_state()),
        replicas: last.replicas.iter().map(|replica| replica.node_id).collect(),
        under_replicated: under_replicated_segments(state, info),
        write_quorum: last.write_quorum,
        first_offset: offsets.log_start_offset,
        next_offset: offsets.high_watermark,
        bytes,
        remote: RemoteStatus::of(info),
        possible_loss: info.lost.clone(),
        losses: info.losses,
        cursors: info.cursors.iter().map(|(group, cursor)| (group.clone(), cursor.offset)).collect(),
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

/// Returns the node id of the partition's leader, or `null` if there is none.
fn leader(broker: &Broker, partition: &Partition) -> Value {
    match partition.route() {
        Route::Here => json!(broker.context.config.node_id),
        Route::Node(node_id) => json!(node_id),
        Route::Wait | Route::Deleted => Value::Null,
    }
}

/// Returns a partition's high watermark: the leader's, or what this node knows if the leader did not report.
pub fn high_watermark(states: &ReplicaStates, partition: &Partition) -> Offset {
    partition.offsets().high_watermark.max(states.high_watermark(partition.id).unwrap_or_default())
}

/// Returns the offset before which each key has at most one record, or `None` if the topic is not compacted.
pub fn compacted_offset(state: &State, info: &PartitionInfo) -> Option<Offset> {
    state.topic_of(info).config.compaction(state.level).map(|_| info.compaction.cleaned_end.max(info.first_offset()))
}

/// Returns the `TOPICS` response: the offsets, leader and in-sync replicas of each partition, sorted by name. Omits
/// the topics and groups that `session` may not describe.
pub async fn topics(broker: &Broker, session: &Session) -> Vec<u8> {
    let states = broker.replica_states().await;
    let mut partitions = broker.log.partitions().all();
    partitions.retain(|partition| session.allows(Operation::Describe, topic_of(&partition.name)));
    partitions.sort_by(|a, b| a.name.cmp(&b.name));
    // An operator needs the names to read from a survivor, so a node without a lease still lists them.
    let is_stale = !broker.context.lease.is_valid();
    let rows: Vec<Value> = partitions
        .iter()
        .map(|partition| {
            let next_offset = high_watermark(&states, partition);
            let replication = broker.context.metadata.view(|state| {
                let info = state.partition_by_id(partition.id)?;
                let visible = info
                    .cursors
                    .iter()
                    .filter(|(group, _)| session.allows(Operation::Describe, Resource::Group(group)));
                let cursors: Value = visible.map(|(group, at)| (group.as_str(), at.offset.0)).collect();
                let (in_sync, is_under_replicated) =
                    (states.in_sync(state, info), states.is_under_replicated(state, info));
                Some((in_sync, is_under_replicated, info.lost.clone(), cursors, compacted_offset(state, info)))
            });
            let (in_sync, is_under_replicated, gaps, cursors, compacted_offset) =
                replication.unwrap_or_else(|| (Vec::new(), false, Vec::new(), json!({}), None));
            let config = partition.config();
            json!({
                "topic": &*partition.name,
                "first_offset": partition.offsets().log_start_offset,
                "next_offset": next_offset,
                "transactional": partition.is_transactional(),
                "last_stable_offset": states.last_stable_offset(partition.id),
                "compacted_offset": compacted_offset,
                "mirror_of": config.mirror.as_ref().filter(|mirror| !mirror.promoted).map(|mirror| &mirror.source),
                "leader_node": if is_stale { Value::Null } else { leader(broker, partition) },
                "segments": partition.segment_count(),
                "in_sync": in_sync,
                "fully_replicated": !is_under_replicated,
                "stale": is_stale,
                "possible_loss": gaps,
                "cursors": cursors,
            })
        })
        .collect();
    Value::from(rows).to_string().into_bytes()
}

/// Returns the `METRICS` response.
pub fn node(broker: &Broker) -> NodeStatus {
    let raft = broker.context.metadata.raft_metrics();
    NodeStatus {
        raft,
        broker: broker_metrics(broker, &broker.context.metadata.view(|state| broker.degraded.totals(state))),
    }
}

/// Counts the segments of a partition that have too few complete replicas.
pub fn under_replicated_segments(state: &State, info: &PartitionInfo) -> usize {
    let wanted = state.target_replicas(&state.topic_of(info).config);
    let stays = |replica: &&Replica| state.exists(replica) && !state.leaving.contains(&replica.node_id);
    let has_too_few = |segment: &SegmentInfo| {
        let complete = segment.replicas.iter().filter(|replica| !segment.incomplete.contains(&replica.node_id));
        complete.filter(stays).count() < wanted
    };
    info.segments.count_by_replicas(has_too_few)
}

/// Returns the reason why the node is not ready for requests, or `None` if it is ready.
pub fn not_ready(broker: &Broker) -> Option<&'static str> {
    // Check this first: a stopping node also gives up Raft leadership, which would be a misleading reason.
    if broker.context.shutdown.is_leaving() {
        return Some("the node is being stopped");
    }
    let is_non_member =
        |state: &State| !state.nodes.is_empty() && !state.nodes.contains_key(&broker.context.config.node_id);
    if broker.context.metadata.view(is_non_member) {
        return Some("the node is not a member of the cluster: it has left, or is still joining");
    }
    if broker.context.metadata.leader().is_none() {
        return Some("no Raft leader is known");
    }
    if !broker.context.metadata.lease().is_valid() {
        return Some("the lease has expired");
    }
    (!broker.initialized.load(Ordering::Relaxed)).then_some("partitions are being opened")
}

/// Returns why `/readyz` fails, or `None` if this node serves requests and another node may be taken down.
pub async fn readiness_problem(broker: &Broker) -> Option<String> {
    if let Some(reason) = not_ready(broker) {
        return Some(reason.to_owned());
    }
    if !broker.context.metadata.has_final_role() {
        return Some("the node is waiting for a change of the Raft voters".to_owned());
    }
    let states = broker.replica_lag(|state| own_leaders(&broker.log, state)).await;
    let catching_up = broker.context.metadata.view(|state| {
        let lagging = states.lagging_partitions(state, broker.context.config.node_id);
        let count = lagging.len();
        let first = lagging.first()?.name();
        // In secure mode, the answer goes to clients that have not logged in.
        let example = if broker.security.is_some() { String::new() } else { format!(", including `{first}`") };
        Some(format!("the node serves requests, but lacks records of {count} partition(s){example}"))
    });
    // Checked again: without a lease, no leader was asked.
    catching_up.or_else(|| not_ready(broker).map(str::to_owned))
}

/// Asks the other nodes for the state of their replicas.
pub async fn replication_metrics(broker: &Broker) -> ReplicationMetrics {
    let me = broker.context.config.node_id;
    let had_lease = broker.context.lease.is_valid();
    // At lower levels the reports are large, so a healthy node may miss the timeout. Only its ping counts then.
    let are_reports_small = broker.context.metadata.level() >= Level::LIVENESS;
    let unreachable = broker.unreachable.check(&broker.log).await;
    let states = broker.replica_lag(|state| state.nodes.keys().copied().chain([me]).collect()).await;
    let has_lease = had_lease && broker.context.lease.is_valid();
    let is_down = |id: NodeId| !states.has_report(id) && (are_reports_small || unreachable.contains(&id));
    broker.context.metadata.view(|state| broker.degraded.replication_metrics(state, &states, me, has_lease, is_down))
}

/// Updates the indexes behind the ISR, readiness and the metrics. Each of them then compares itself with a full scan.
#[cfg(feature = "sim")]
pub fn check_indexes(broker: &Broker) {
    let states = crate::log::in_sync::local_states(&broker.log);
    broker.context.metadata.view(|state| {
        own_leaders(&broker.log, state);
        broker.degraded.replication_metrics(state, &states, broker.context.config.node_id, true, |_| false);
    });
    tiering_metrics(broker);
}

/// Counts the partitions whose last segment a node leads.
fn leader_partitions(state: &State, node_id: NodeId) -> u64 {
    state.partitions.totals().leaders().get(&node_id).map_or(0, |count| *count as u64)
}

/// Returns the remaining lease time, or `None` if the lease does not expire, as in a single-node cluster.
pub fn lease_remaining_ms(broker: &Broker) -> Option<u64> {
    const LONGEST_MS: u64 = 24 * 3_600_000;
    Some(broker.context.metadata.lease().remaining_ms()).filter(|left| *left < LONGEST_MS)
}

fn balance_metrics(broker: &Broker) -> BalanceMetrics {
    let balance = broker.log.balance_progress();
    broker.context.metadata.view(|state| {
        let share = |node: &NodeId| NodeShare {
            node: *node,
            rack: state.rack(*node).map(str::to_owned),
            leaders: leader_partitions(state, *node),
            disk: balance.disks.get(node).copied().unwrap_or_default(),
        };
        BalanceMetrics {
            handovers: balance.handovers,
            balanced_checks: Some(balance.balanced_checks),
            delay_ms: broker.context.config.balance_delay_ms,
            moves_disabled: broker.context.config.balance_bytes_per_second == 0,
            moved_bytes: balance.moved_bytes,
            rack_exposed_segments: state.rack_exposed_segments() as u64,
            nodes: state.nodes.keys().map(share).collect(),
        }
    })
}

fn expired_certificates(broker: &Broker) -> Vec<String> {
    let expiries = broker.security.iter().flat_map(|security| security.tls.expiries());
    expiries.filter(|expiry| expiry.not_after.elapsed().is_ok()).map(|expiry| expiry.name.to_owned()).collect()
}

fn broker_metrics(broker: &Broker, totals: &Totals) -> BrokerMetrics {
    let counters = &broker.counters;
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    BrokerMetrics {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: broker.context.metadata.level().0.into(),
        feature_level_max: broker.context.config.levels.max.0.into(),
        backend: broker.log.store().backend().to_owned(),
        disk_id: broker.log.local_replica().disk_id.clone(),
        free_bytes: broker.log.store().free_bytes(),
        writeback_backlog_bytes: broker.log.store().backlog_bytes(),
        disk_write_blocked: broker.log.store().health().write_error().is_some(),
        ready: not_ready(broker).is_none(),
        half_open: broker.context.metadata.is_half_open(),
        expired_certificates: expired_certificates(broker),
        lease_remaining_ms: lease_remaining_ms(broker),
        timeout_factor: broker.context.peers.backoff().factor().into(),
        leader_partitions: broker
            .context
            .metadata
            .view(|state| leader_partitions(state, broker.context.config.node_id)),
        uptime_ms: counters.started.elapsed().as_millis() as u64,
        topics: totals.topics as u64,
        partitions: totals.partitions as u64,
        segments: totals.segments as u64,
        under_replicated_segments: totals.under_replicated as u64,
        unreadable_replicas: broker.log.unreadable_replicas().len() as u64,
        data_loss_events: totals.losses,
        connections: broker.connections.used() as u64,
        connections_max: broker.connections.limit() as u64,
        connections_refused: count(&counters.connections_rejected),
        connection_buffer_bytes: broker.memory.buffered_bytes() as u64,
        read_ahead_bytes: broker.cursors.read_ahead.used() as u64,
        fetch_state_bytes: broker.memory.fetch_state.used() as u64,
        producer_state_bytes: broker.log.producer_state_bytes() as u64,
        producers_evicted: broker.log.producers_evicted(),
        group_state_bytes: broker.groups.state_bytes() as u64,
        group_member_bytes: broker.groups.member_bytes() as u64,
        damaged_coordinators: broker.transactions.damaged(),
        connection_timeouts: count(&counters.connection_timeouts),
        consumers: broker.lags(),
        users: broker.usage_by_user(),
        records_in: count(&counters.records_in),
        bytes_in: count(&counters.bytes_in),
        bytes_out: count(&counters.bytes_out),
        produce_latency: counters.protocols().iter().map(|(_, protocol)| protocol.produce.snapshot()).sum(),
        fetch_latency: counters.protocols().iter().map(|(_, protocol)| protocol.fetch.snapshot()).sum(),
        balance: balance_metrics(broker),
        tiering: tiering_metrics(broker),
    }
}
