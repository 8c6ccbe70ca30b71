//! Renders the values of the `METRICS` response in the Prometheus text format.

use std::fmt::Write as _;

use serde_json::Value;

/// The definition of one exported metric.
struct Metric {
    name: &'static str,
    kind: &'static str,
    /// JSON pointer to the value in the `METRICS` response.
    pointer: &'static str,
    /// Factor that converts the value to the Prometheus base unit.
    scale: f64,
    help: &'static str,
}

const fn counter(name: &'static str, pointer: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: "counter", pointer, scale: 1.0, help }
}

const fn gauge(name: &'static str, pointer: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: "gauge", pointer, scale: 1.0, help }
}

const fn seconds(name: &'static str, pointer_ms: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: "gauge", pointer: pointer_ms, scale: 1e-3, help }
}

/// The exported metrics. One without a value, such as the lease time of a single node, is omitted.
const METRICS: &[Metric] = &[
    seconds("walrus_uptime_seconds", "/walrus/uptime_ms", "Time since the node started."),
    gauge("walrus_ready", "/walrus/ready", "1 if the node is ready to serve requests."),
    counter("walrus_records_in_total", "/walrus/records_in", "Records accepted as partition leader."),
    counter("walrus_bytes_in_total", "/walrus/bytes_in", "Bytes read from clients."),
    counter("walrus_bytes_out_total", "/walrus/bytes_out", "Bytes written to clients."),
    gauge("walrus_connections", "/walrus/connections", "Open client connections."),
    gauge("walrus_connections_max", "/walrus/connections_max", "Maximum number of client connections."),
    counter("walrus_connections_refused_total", "/walrus/connections_refused", "Connections rejected at the limit."),
    counter("walrus_connection_timeouts_total", "/walrus/deadlines_missed", "Client connections that timed out."),
    gauge("walrus_connection_buffer_bytes", "/walrus/connection_buffer_bytes", "Memory for requests and replies."),
    gauge("walrus_read_ahead_bytes", "/walrus/read_ahead_bytes", "Memory for records that cursors have read ahead."),
    gauge("walrus_producer_state_bytes", "/walrus/producer_state_bytes", "Memory for idempotent producer state."),
    counter("walrus_producers_evicted_total", "/walrus/producers_evicted", "Recently active producers evicted."),
    gauge("walrus_group_state_bytes", "/walrus/group_state_bytes", "Memory for Kafka groups and committed offsets."),
    gauge("walrus_group_member_bytes", "/walrus/group_member_bytes", "Memory for members of Kafka groups."),
    gauge("walrus_disk_free_bytes", "/walrus/free_bytes", "Free space on the data directory's device."),
    gauge("walrus_disk_write_blocked", "/walrus/disk_refuses", "1 if this node's disk rejects writes."),
    gauge("walrus_topics", "/walrus/topics", "Topics in the cluster."),
    gauge("walrus_partitions", "/walrus/partitions", "Partitions in the cluster."),
    gauge("walrus_segments", "/walrus/segments", "Segments in the cluster."),
    gauge("walrus_leader_partitions", "/walrus/topics_led", "Partitions that this node leads."),
    gauge("walrus_under_replicated_segments", "/walrus/under_replicated", "Segments with too few replicas."),
    gauge(
        "walrus_under_replicated_partitions",
        "/walrus/under_replicated_partitions",
        "Partitions with fewer in-sync replicas than they should have.",
    ),
    gauge("walrus_lagging_partitions", "/walrus/lagging_partitions", "Partitions in which this node lacks records."),
    gauge("walrus_unreachable_nodes", "/walrus/silent_nodes", "Cluster members that this node cannot reach."),
    gauge(
        "walrus_unreadable_replicas",
        "/walrus/unreadable_copies",
        "Replicas of open segments that this node cannot read.",
    ),
    gauge(
        "walrus_data_loss_events",
        "/walrus/possible_losses",
        "Events in which acknowledged records were or may have been lost.",
    ),
    seconds("walrus_lease_remaining_seconds", "/walrus/lease_left_ms", "Time until this node's lease expires."),
    gauge("walrus_raft_term", "/current_term", "Raft term."),
    gauge("walrus_raft_last_log_index", "/last_log_index", "Last index of the Raft log."),
    gauge("walrus_raft_last_applied_index", "/last_applied/index", "Last applied Raft log index."),
];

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

/// Renders the body of `/metrics` from a `METRICS` response.
pub(super) fn render(metrics: &Value) -> String {
    let mut out = String::with_capacity(4096);
    for metric in METRICS {
        if let Some(value) = metrics.pointer(metric.pointer).and_then(number) {
            header(&mut out, metric.name, metric.kind, metric.help);
            line(&mut out, metric.name, "", value * metric.scale);
            if let Some((_, old_name)) = DEPRECATED_NAMES.iter().find(|(name, _)| *name == metric.name) {
                header(&mut out, old_name, metric.kind, &format!("Deprecated: use {}.", metric.name));
                line(&mut out, old_name, "", value * metric.scale);
            }
        }
    }
    header(&mut out, "walrus_raft_is_leader", "gauge", "1 on the Raft leader.");
    let is_leader = metrics["current_leader"] == metrics["id"];
    line(&mut out, "walrus_raft_is_leader", "", f64::from(u8::from(is_leader)));
    lags(&mut out, &metrics["walrus"]["consumers"]);
    header(&mut out, "walrus_build_info", "gauge", "Always 1; the labels give the version and the I/O backend.");
    let text =
        |pointer: &str| metrics.pointer(pointer).and_then(Value::as_str).unwrap_or("unknown").replace(['"', '\\'], "");
    let labels = format!("{{version=\"{}\",backend=\"{}\"}}", text("/walrus/version"), text("/walrus/backend"));
    line(&mut out, "walrus_build_info", &labels, 1.0);
    process(&mut out);
    out
}

/// Writes the lag and size of the Kafka consumer groups that this node coordinates.
fn lags(out: &mut String, consumers: &Value) {
    let Some(rows) = consumers.as_array().filter(|rows| !rows.is_empty()) else { return };
    let kinds = [
        ("walrus_group_lag", "lag", "Records that a group has not read yet."),
        ("walrus_group_members", "members", "Members of a group."),
    ];
    for (name, field, help) in kinds {
        header(out, name, "gauge", help);
        for row in rows {
            // Group names may contain any character.
            let text = |key: &str| escaped(row[key].as_str().unwrap_or_default());
            let labels = format!("{{group=\"{}\",topic=\"{}\"}}", text("group"), text("topic"));
            line(out, name, &labels, number(&row[field]).unwrap_or_default());
        }
    }
}

fn escaped(label: &str) -> String {
    label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// Writes the standard process metrics, if `/proc` is available.
fn process(out: &mut String) {
    let Ok(memory) = std::fs::read_to_string("/proc/self/statm") else { return };
    // SAFETY: `sysconf` only returns a system constant and takes no pointers.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(0) as u64;
    if let Some(pages) = memory.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()) {
        header(out, "process_resident_memory_bytes", "gauge", "Resident memory size in bytes.");
        line(out, "process_resident_memory_bytes", "", (pages * page_bytes) as f64);
    }
    if let Some(cpu_s) = cpu_seconds() {
        header(out, "process_cpu_seconds_total", "counter", "Total user and system CPU time spent in seconds.");
        line(out, "process_cpu_seconds_total", "", cpu_s);
    }
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        header(out, "process_open_fds", "gauge", "Number of open file descriptors.");
        line(out, "process_open_fds", "", open.count() as f64);
    }
}

fn cpu_seconds() -> Option<f64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) } != 0;
    (!failed).then_some(time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9)
}

fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Bool(yes) => Some(f64::from(u8::from(*yes))),
        other => other.as_f64(),
    }
}

// Writing to a `String` cannot fail.
fn header(out: &mut String, name: &str, kind: &str, help: &str) {
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

fn line(out: &mut String, name: &str, labels: &str, value: f64) {
    let _ = writeln!(out, "{name}{labels} {value}");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_have_help_type_and_base_units() {
        let text = render(&json!({
            "id": 1, "current_leader": 1, "current_term": 3, "last_applied": { "index": 17 },
            "walrus": { "records_in": 5, "ready": true, "lease_left_ms": 750, "version": "0.1.0" },
        }));
        assert!(text.contains("# TYPE walrus_records_in_total counter\nwalrus_records_in_total 5\n"), "{text}");
        assert!(text.contains("walrus_ready 1\n") && text.contains("walrus_lease_remaining_seconds 0.75\n"), "{text}");
        assert!(text.contains("walrus_raft_last_applied_index 17\n") && text.contains("walrus_raft_is_leader 1\n"));
        assert!(text.contains("walrus_build_info{version=\"0.1.0\",backend=\"unknown\"} 1\n"), "{text}");
        assert!(!text.contains("walrus_connections "), "metrics without a value are omitted");
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').expect("name and value");
            let name = name.split('{').next().expect("a name");
            assert!(text.contains(&format!("# TYPE {name} ")), "{name} has no type");
            assert!(value.parse::<f64>().is_ok(), "{line}");
        }
    }

    #[test]
    fn renamed_metrics_are_also_exported_under_their_old_names() {
        let text = render(&json!({ "walrus": {
            "deadlines_missed": 1, "free_bytes": 1, "disk_refuses": true, "topics_led": 1, "under_replicated": 1,
            "silent_nodes": 1, "unreadable_copies": 1, "possible_losses": 1, "lease_left_ms": 1000,
        }}));
        assert_eq!(DEPRECATED_NAMES.len(), 9, "each old name is a public interface");
        for (name, old_name) in DEPRECATED_NAMES {
            assert!(text.contains(&format!("\n{name} 1\n")), "{name}: {text}");
            assert!(text.contains(&format!("\n{old_name} 1\n")), "{old_name}: {text}");
            assert!(text.contains(&format!("# HELP {old_name} Deprecated: use {name}.\n")), "{old_name}: {text}");
        }
    }
}
