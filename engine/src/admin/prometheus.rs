//! Renders a node's metrics in the Prometheus text format.

use std::sync::atomic::AtomicU64;

pub(super) use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use prometheus_client::encoding::prometheus_text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry};
use walrus_common::types::NodeId;
use walrus_metadata::node_of;

use crate::broker::status::{BalanceMetrics, GroupLag, NodeStatus, ReplicationMetrics};

/// Renamed metrics, as (current name, old name). The old names are still exported, so that dashboards keep working.
const DEPRECATED_NAMES: &[(&str, &str)] = &[
    ("walrus_connection_timeouts_total", "walrus_deadlines_missed_total"),
    ("walrus_disk_free_bytes", "walrus_free_bytes"),
    ("walrus_disk_write_blocked", "walrus_disk_refuses"),
    ("walrus_leader_partitions", "walrus_topics_led"),
    ("walrus_under_replicated_segments", "walrus_under_replicated"),
    ("walrus_unreachable_nodes", "walrus_silent_nodes"),
    ("walrus_unreadable_replicas", "walrus_unreadable_copies"),
    ("walrus_data_loss_events", "walrus_possible_losses"),
    ("walrus_lease_remaining_seconds", "walrus_lease_left_seconds"),
];

/// The metrics of one scrape. A metric without a value, such as the lease time of a single node, is omitted.
///
/// The registry ends each help text with a full stop.
#[derive(Default)]
struct Scrape(Registry);

impl Scrape {
    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.add(name, help, || ConstCounter::new(value));
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Into<Option<u64>>) {
        if let Some(value) = value.into() {
            self.add(name, help, || ConstGauge::new(value));
        }
    }

    fn seconds(&mut self, name: &str, help: &str, value_ms: impl Into<Option<u64>>) {
        if let Some(value_ms) = value_ms.into() {
            self.add(name, help, || ConstGauge::new(value_ms as f64 / 1000.0));
        }
    }

    /// Registers a metric under its name and its deprecated name. The encoder restores the `_total` of a counter.
    fn add<M: Metric>(&mut self, name: &str, help: &str, metric: impl Fn() -> M) {
        self.0.register(name.trim_end_matches("_total"), help, metric());
        if let Some((_, old_name)) = DEPRECATED_NAMES.iter().find(|(current, _)| *current == name) {
            self.0.register(old_name.trim_end_matches("_total"), format!("Deprecated: use {name}"), metric());
        }
    }
}

/// Renders the body of `/metrics`.
pub(super) fn render(NodeStatus { raft, broker }: &NodeStatus, replication: &ReplicationMetrics) -> String {
    let mut out = Scrape::default();
    out.seconds("walrus_uptime_seconds", "Time since the node started", broker.uptime_ms);
    out.gauge("walrus_ready", "1 if the node is ready to serve requests", u64::from(broker.ready));
    out.gauge("walrus_feature_level", "The cluster's feature level", broker.feature_level);
    out.gauge("walrus_feature_level_max", "Highest feature level that this node supports", broker.feature_level_max);
    out.counter("walrus_records_in_total", "Records accepted as partition leader", broker.records_in);
    out.counter("walrus_bytes_in_total", "Bytes read from clients", broker.bytes_in);
    out.counter("walrus_bytes_out_total", "Bytes written to clients", broker.bytes_out);
    out.gauge("walrus_connections", "Open client connections", broker.connections);
    out.gauge("walrus_connections_max", "Maximum number of client connections", broker.connections_max);
    out.counter("walrus_connections_refused_total", "Connections rejected at the limit", broker.connections_refused);
    out.counter("walrus_connection_timeouts_total", "Client connections that timed out", broker.connection_timeouts);
    out.gauge("walrus_connection_buffer_bytes", "Memory for requests and replies", broker.connection_buffer_bytes);
    out.gauge("walrus_read_ahead_bytes", "Memory for records that cursors have read ahead", broker.read_ahead_bytes);
    out.gauge("walrus_producer_state_bytes", "Memory for idempotent producer state", broker.producer_state_bytes);
    out.counter("walrus_producers_evicted_total", "Recently active producers evicted", broker.producers_evicted);
    out.gauge("walrus_group_state_bytes", "Memory for Kafka groups and committed offsets", broker.group_state_bytes);
    out.gauge("walrus_group_member_bytes", "Memory for members of Kafka groups", broker.group_member_bytes);
    out.gauge("walrus_disk_free_bytes", "Free space on the data directory's device", broker.free_bytes);
    out.gauge(
        "walrus_writeback_backlog_bytes",
        "Page-cache records not yet written to the device",
        broker.writeback_backlog_bytes,
    );
    out.gauge(
        "walrus_disk_write_blocked",
        "1 if this node's disk rejects writes",
        u64::from(broker.disk_write_blocked),
    );
    out.gauge("walrus_topics", "Topics in the cluster", broker.topics);
    out.gauge("walrus_partitions", "Partitions in the cluster", broker.partitions);
    out.gauge("walrus_segments", "Segments in the cluster", broker.segments);
    out.gauge("walrus_leader_partitions", "Partitions that this node leads", broker.leader_partitions);
    out.gauge("walrus_under_replicated_segments", "Segments with too few replicas", broker.under_replicated_segments);
    out.gauge(
        "walrus_under_replicated_partitions",
        "Partitions with fewer in-sync replicas than they should have",
        replication.under_replicated_partitions,
    );
    out.gauge(
        "walrus_lagging_partitions",
        "Partitions in which this node lacks records",
        replication.lagging_partitions,
    );
    out.gauge("walrus_unreachable_nodes", "Cluster members that this node cannot reach", replication.unreachable_nodes);
    out.gauge(
        "walrus_unreadable_replicas",
        "Replicas of open segments that this node cannot read",
        broker.unreadable_replicas,
    );
    out.gauge(
        "walrus_data_loss_events",
        "Events in which acknowledged records were or may have been lost",
        broker.data_loss_events,
    );
    out.seconds("walrus_lease_remaining_seconds", "Time until this node's lease expires", broker.lease_remaining_ms);
    out.gauge("walrus_timeout_factor", "Factor by which overload has extended the timeouts", broker.timeout_factor);
    out.gauge("walrus_raft_term", "Raft term", raft.current_term);
    out.gauge("walrus_raft_last_log_index", "Last index of the Raft log", raft.last_log_index);
    out.gauge("walrus_raft_last_applied_index", "Last applied Raft log index", raft.last_applied.map(|id| id.index));
    out.gauge("walrus_raft_is_leader", "1 on the Raft leader", u64::from(raft.current_leader == Some(raft.id)));
    balance(&mut out, node_of(raft.id), &broker.balance);
    lags(&mut out, &broker.consumers);
    let build = Info::new([("version", broker.version.clone()), ("backend", broker.backend.clone())]);
    // The encoder appends `_info`.
    out.0.register("walrus_build", "Always 1; the labels give the version and the I/O backend", build);
    process(&mut out);
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _ = encode(&mut text, &out.0);
    text
}

/// Adds the progress of balancing.
fn balance(out: &mut Scrape, me: NodeId, balance: &BalanceMetrics) {
    let disk = balance.nodes.iter().find(|share| share.node == me).map(|share| share.disk).unwrap_or_default();
    out.counter("walrus_balance_handovers_total", "Segments that this node ended for balance", balance.handovers);
    out.counter("walrus_balance_moved_bytes_total", "Sealed segments moved to this node", balance.moved_bytes);
    out.gauge("walrus_balance_incoming_bytes", "Sealed segments yet to move to this node", disk.incoming_bytes);
    out.gauge("walrus_stored_bytes", "Sealed segments that this node stores", disk.stored_bytes);
    out.gauge(
        "walrus_rack_exposed_segments",
        "Segments with a write quorum in one rack",
        balance.rack_exposed_segments,
    );
}

/// Adds the lag and size of the Kafka consumer groups that this node coordinates.
fn lags(out: &mut Scrape, consumers: &[GroupLag]) {
    type ByGroupAndTopic = Family<[(&'static str, String); 2], Gauge<u64, AtomicU64>>;
    let (lag, members) = (ByGroupAndTopic::default(), ByGroupAndTopic::default());
    for row in consumers {
        let labels = [("group", row.group.clone()), ("topic", row.topic.clone())];
        lag.get_or_create(&labels).set(row.lag);
        members.get_or_create(&labels).set(row.members);
    }
    out.0.register("walrus_group_lag", "Records that a group has not read yet", lag);
    out.0.register("walrus_group_members", "Members of a group", members);
}

/// Adds the standard process metrics, if `/proc` is available.
fn process(out: &mut Scrape) {
    let Ok(memory) = std::fs::read_to_string("/proc/self/statm") else { return };
    // SAFETY: `sysconf` only returns a system constant and takes no pointers.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(0) as u64;
    if let Some(pages) = memory.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()) {
        out.gauge("process_resident_memory_bytes", "Resident memory size in bytes", pages * page_bytes);
    }
    if let Some(cpu_s) = cpu_seconds() {
        let help = "Total user and system CPU time spent in seconds";
        out.add("process_cpu_seconds_total", help, || ConstCounter::new(cpu_s));
    }
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        out.gauge("process_open_fds", "Number of open file descriptors", open.count() as u64);
    }
}

fn cpu_seconds() -> Option<f64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) } != 0;
    (!failed).then_some(time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use walrus_metadata::RaftMetrics;

    use super::*;
    use crate::broker::status::BrokerMetrics;

    /// Renders the metrics of a Raft leader, given the `walrus` object of its `METRICS` response.
    fn rendered(broker: serde_json::Value) -> String {
        let broker: BrokerMetrics = serde_json::from_value(broker).expect("valid metrics");
        let applied = json!({ "leader_id": { "term": 3, "node_id": 1 }, "index": 17 });
        let last_applied = serde_json::from_value(applied).expect("a log id");
        let raft = RaftMetrics { current_leader: Some(1), last_applied, ..RaftMetrics::new_initial(1) };
        render(&NodeStatus { raft, broker }, &ReplicationMetrics { unreachable_nodes: 1, ..Default::default() })
    }

    #[test]
    fn values_have_help_type_and_base_units() {
        let text = rendered(json!({
            "records_in": 5, "ready": true, "lease_left_ms": 750, "version": "0.1.0", "backend": "threads",
        }));
        assert!(text.contains("# TYPE walrus_records_in_total counter\nwalrus_records_in_total 5\n"), "{text}");
        assert!(text.contains("walrus_ready 1\n") && text.contains("walrus_lease_remaining_seconds 0.75\n"), "{text}");
        assert!(text.contains("walrus_raft_last_applied_index 17\n") && text.contains("walrus_raft_is_leader 1\n"));
        assert!(text.contains("walrus_build_info{version=\"0.1.0\",backend=\"threads\"} 1\n"), "{text}");
        assert!(!text.contains("walrus_raft_last_log_index"), "metrics without a value are omitted");
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').expect("name and value");
            let name = name.split('{').next().expect("a name");
            assert!(text.contains(&format!("# TYPE {name} ")), "{name} has no type");
            assert!(value.parse::<f64>().is_ok(), "{line}");
        }
    }

    #[test]
    fn group_names_are_escaped() {
        assert!(!rendered(json!({})).contains("walrus_group_lag"), "there are no groups");
        let row = json!({ "group": "a\"b\\c\n", "topic": "t", "members": 2, "lag": 7 });
        let text = rendered(json!({ "consumers": [row] }));
        assert!(text.contains(r#"walrus_group_lag{group="a\"b\\c\n",topic="t"} 7"#), "{text}");
        assert!(text.contains(r#"walrus_group_members{group="a\"b\\c\n",topic="t"} 2"#), "{text}");
    }

    #[test]
    fn renamed_metrics_are_also_exported_under_their_old_names() {
        let text = rendered(json!({
            "deadlines_missed": 1, "free_bytes": 1, "disk_refuses": true, "topics_led": 1, "under_replicated": 1,
            "unreadable_copies": 1, "possible_losses": 1, "lease_left_ms": 1000,
        }));
        assert_eq!(DEPRECATED_NAMES.len(), 9, "each old name is a public interface");
        for (name, old_name) in DEPRECATED_NAMES {
            let one = if name.ends_with("_seconds") { "1.0" } else { "1" };
            assert!(text.contains(&format!("\n{name} {one}\n")), "{name}: {text}");
            assert!(text.contains(&format!("\n{old_name} {one}\n")), "{old_name}: {text}");
            assert!(text.contains(&format!("# HELP {old_name} Deprecated: use {name}.\n")), "{old_name}: {text}");
        }
    }
}
