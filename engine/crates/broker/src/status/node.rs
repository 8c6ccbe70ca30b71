//! What this node knows about itself: its report, its metrics, and whether it is ready.

use futures_util::future::BoxFuture;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;
use walrus_client::protocol::metrics::{BalanceMetrics, BrokerMetrics, NodeShare};
use walrus_client::protocol::status::{GroupRow, NodeReport, RequestKind};
use walrus_common::types::NodeId;
use walrus_context::access::{Operation, Resource, Session, topic_of};
use walrus_metadata::state::{Incarnation, State};
use walrus_partitions::in_sync::own_leaders;
use walrus_partitions::transactions::unstable;
use walrus_raft::RaftMetrics;
use walrus_store::StoreError;

use super::Status;
use super::groups::Ages;
use crate::Broker;

/// The `METRICS` response: Raft's metrics, with the broker's under the key `walrus`.
#[derive(Debug, Serialize)]
pub struct NodeMetrics {
    #[serde(flatten)]
    pub raft: RaftMetrics,
    #[serde(rename = "walrus")]
    pub broker: BrokerMetrics,
}

impl Status {
    /// Returns what this node's health depends on. It asks no other node.
    pub(crate) fn node_report(&self) -> NodeReport {
        let broker = &*self.broker;
        let counters = &broker.counters;
        let log = &broker.log;
        let unstable = unstable(&broker.log);
        let applied = *log.context().metadata.applied().borrow();
        let mut failing = log.failures().lasting();
        failing.extend(broker.context.jobs.lasting());
        if broker.security.is_some() {
            // The error may name the dead-letter topic, which the reader of the report may not be allowed to describe.
            failing.iter_mut().filter(|it| it.kind == RequestKind::Deliver).for_each(|it| it.error = None);
        }
        let write_error = log.store().health().write_error();
        let has_log_failed = broker.context.metadata.has_log_failed();
        let disk_error = match &write_error {
            Some(StoreError::DiskFull) => None,
            Some(error) => Some(error.to_string()),
            None => {
                has_log_failed.then(|| "a write of the metadata has failed; the node's log has the cause".to_owned())
            }
        };
        NodeReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            not_ready: not_ready(broker).map(str::to_owned),
            applied,
            lease_remaining_ms: lease_remaining_ms(broker),
            uptime_ms: counters.started.elapsed().as_millis() as u64,
            connections: broker.connections.used() as u64,
            records_in: counters.records_in.load(Ordering::Relaxed),
            bytes_in: counters.bytes_in.load(Ordering::Relaxed),
            bytes_out: counters.bytes_out.load(Ordering::Relaxed),
            // The simulation keeps its files on a real file system, whose free space would make no two runs alike.
            free_bytes: if cfg!(feature = "sim") { 0 } else { log.store().free_bytes() },
            disk_write_blocked: write_error.is_some() || has_log_failed,
            disk_error,
            stalled_ms: unstable.stalled_for.as_millis() as u64,
            damaged_coordinators: broker.transactions.damaged(),
            tiering_problem: self.tiering_metrics().problem,
            stalled_partition: unstable.stalled_partition.as_deref().map(str::to_owned),
            expired_certificates: expired_certificates(broker),
            unreadable_replicas: log.unreadable_replicas().len() as u64,
            failing,
            failing_records: broker.failing_records(),
            stored_bytes: log.partitions().all().iter().filter_map(|partition| log.stored_bytes(partition)).sum(),
            memory_limit_bytes: broker.context.config.budgets.limit.bytes() as u64,
            pressure: log.store().health().pressure(),
            handovers: log.balance_progress().handovers,
        }
    }

    /// Handles `METRICS`. Omits the topics and groups that `session` may not describe.
    pub fn metrics_for<'a>(&'a self, session: &'a Session) -> BoxFuture<'a, NodeMetrics> {
        Box::pin(async move {
            let mut metrics = self.metrics(self.own_consumer_lags(session, Ages::Omitted).await);
            metrics.broker.report.redact(
                |partition| session.allows(Operation::Describe, topic_of(partition)),
                |group| session.allows(Operation::Describe, Resource::Group(group)),
            );
            metrics
        })
    }

    /// Returns the metrics of this node, with these lags of its groups.
    pub fn metrics(&self, consumers: Vec<GroupRow>) -> NodeMetrics {
        NodeMetrics { raft: self.broker.context.metadata.raft_metrics(), broker: self.broker_metrics(consumers) }
    }

    fn broker_metrics(&self, consumers: Vec<GroupRow>) -> BrokerMetrics {
        let broker = &*self.broker;
        let report = self.node_report();
        let totals = broker.context.metadata.view(|state| self.degraded.totals(state));
        let counters = &broker.counters;
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let incarnation_id = broker.context.metadata.incarnation_id();
        let process = Incarnation { node_id: broker.context.config.node_id, incarnation_id };
        let counts = broker.context.metadata.events().counts(process);

        BrokerMetrics {
            version: report.version.clone(),
            feature_level: broker.context.metadata.level().0.into(),
            feature_level_max: broker.context.config.levels.max.0.into(),
            backend: broker.log.store().backend().to_owned(),
            disk_id: broker.log.local_replica().disk_id.clone(),
            free_bytes: report.free_bytes,
            writeback_backlog_bytes: broker.log.store().backlog_bytes(),
            disk_write_blocked: report.disk_write_blocked,
            ready: report.not_ready.is_none(),
            half_open: broker.context.metadata.is_half_open(),
            expired_certificates: report.expired_certificates.clone(),
            slow_nodes: broker.context.metadata.slow_nodes(),
            lease_remaining_ms: report.lease_remaining_ms,
            timeout_factor: broker.context.peers.backoff().factor().into(),
            leader_partitions: broker
                .context
                .metadata
                .view(|state| leader_partitions(state, broker.context.config.node_id)),
            uptime_ms: report.uptime_ms,
            topics: totals.topics as u64,
            partitions: totals.partitions as u64,
            segments: totals.segments as u64,
            under_replicated_segments: totals.under_replicated as u64,
            unreadable_replicas: report.unreadable_replicas,
            data_loss_events: totals.losses,
            recoveries: counts.recoveries,
            leader_changes: counts.leader_changes,
            peers: broker.log.led().links(),
            connections: report.connections,
            connections_max: broker.connections.limit() as u64,
            connections_refused: count(&counters.connections_rejected),
            connection_buffer_bytes: broker.memory.buffered_bytes() as u64,
            read_ahead_bytes: broker.cursors.read_ahead.used() as u64,
            fetch_state_bytes: broker.memory.fetch_state.used() as u64,
            producer_state_bytes: broker.log.producer_state_bytes() as u64,
            producers_evicted: broker.log.producers_evicted(),
            group_state_bytes: broker.groups.state_bytes() as u64,
            group_member_bytes: broker.groups.member_bytes() as u64,
            damaged_coordinators: report.damaged_coordinators,
            connection_timeouts: count(&counters.connection_timeouts),
            consumers,
            users: broker.usage_by_user(),
            records_in: report.records_in,
            bytes_in: report.bytes_in,
            bytes_out: report.bytes_out,
            produce_latency: counters.protocols().iter().map(|(_, protocol)| protocol.produce.snapshot()).sum(),
            fetch_latency: counters.protocols().iter().map(|(_, protocol)| protocol.fetch.snapshot()).sum(),
            balance: balance_metrics(broker),
            tiering: self.tiering_metrics(),
            report,
        }
    }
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
    if !broker.context.metadata.lease().is_valid() && broker.context.metadata.is_excluded() {
        return Some("the node is excluded, because its links to other nodes fail");
    }
    if broker.context.metadata.leader().is_none() {
        return Some("no Raft leader is known");
    }
    if !broker.context.metadata.lease().is_valid() {
        return Some("the lease has expired");
    }
    (!broker.is_initialized()).then_some("partitions are being opened")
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
        // Do not name a partition in secure mode, because `/readyz` is served to clients that have not logged in.
        let example = if broker.security.is_some() { String::new() } else { format!(", including `{first}`") };
        Some(format!("the node serves requests, but lacks records of {count} partition(s){example}"))
    });
    // Check again, because the lease may have expired in the meantime. No leader is asked without a lease, so the node
    // would wrongly appear to have caught up.
    catching_up.or_else(|| not_ready(broker).map(str::to_owned))
}

/// Counts the partitions whose last segment a node leads.
fn leader_partitions(state: &State, node_id: NodeId) -> u64 {
    state.partitions.totals().leaders().get(&node_id).map_or(0, |count| *count as u64)
}

/// Returns the remaining lease time, or `None` if the lease does not expire, as in a single-node cluster.
fn lease_remaining_ms(broker: &Broker) -> Option<u64> {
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
            handovers: balance.handovers.values().sum(),
            balanced_checks: balance.balanced_checks,
            held_back_partitions: balance.held_back_partitions,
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
