//! Presents a run with `--hosts`: the machines, what each has used, and the bytes between their zones.

use serde_json::Value;

use super::text::Table;
use super::view::View;
use crate::results::csv::{HostRow, SummaryRow};
use crate::results::labels::{self, count};
use crate::results::units::{human_bytes, thousands, three_digits};
use crate::results::{RowGroup, RowKey};

const COLUMNS: [fn(&HostRow) -> Option<f64>; 7] = [
    |host| Some(host.cpu_pct),
    |host| Some(host.peak_memory_mb),
    |host| host.disk_written_mb_per_s,
    |host| host.disk_read_mb_per_s,
    |host| host.disk_busy_pct,
    |host| Some(host.sent_mb_per_s),
    |host| Some(host.received_mb_per_s),
];

/// Describes the brokers' hosts: `3 × AMD EPYC, 8 cores, 32 GiB`.
pub fn brokers(env: &Value) -> String {
    let is_broker = |host: &&Value| host["name"].as_str().is_some_and(|name| name.starts_with("broker"));
    let describe = |host: &Value| {
        let cores = host["cores"].as_u64().map(|cores| count(cores, "core"));
        let parts = [host["cpu"].as_str().map(Into::into), cores, host["memory_bytes"].as_f64().map(human_bytes)];
        parts.into_iter().flatten().collect::<Vec<String>>().join(", ")
    };
    let each: Vec<String> = env["hosts"].as_array().into_iter().flatten().filter(is_broker).map(describe).collect();
    let kinds = each.chunk_by(PartialEq::eq).map(|equal| format!("{} × {}", equal.len(), equal[0]));
    kinds.collect::<Vec<_>>().join("; ")
}

/// Returns the table with a line for each valid row and host.
pub fn usage(view: &View<'_>) -> Table {
    let hosts_of = |row: &SummaryRow| view.results.hosts.get(&row.run_id).map_or(&[][..], Vec::as_slice);
    let mut rows = Vec::new();
    for group in groups(view) {
        for (index, host) in hosts_of(group.rows[0]).iter().enumerate() {
            let name = host.zone.as_ref().map_or(host.host.clone(), |zone| format!("{}, zone {zone}", host.host));
            let values = COLUMNS.map(|value| median(group, |row| value(hosts_of(row).get(index)?), three_digits));
            rows.push(names(&group.key).into_iter().chain([name]).chain(values).collect());
        }
    }

    Table {
        title: "What each host used",
        about: "Medians of the rounds, by each kernel's counters, which include other programs. The limit is likely a CPU \
            or a disk near 100%, or a network near its speed. Memory is without the page cache.",
        heads: &[
            "Case",
            "Row",
            "Host",
            "#CPU, %",
            "#Peak memory, MB",
            "#Disk written, MB/s",
            "#Disk read, MB/s",
            "#Disk busy, %",
            "#Sent, MB/s",
            "#Received, MB/s",
        ],
        rows,
    }
}

/// Returns the table with a line for each valid row whose hosts have zones.
pub fn zones(view: &View<'_>) -> Table {
    let cells = |group: &RowGroup<'_>| {
        let of_nodes =
            |row: &SummaryRow| Some(row.zone_bytes_per_payload_byte? - row.zone_client_bytes_per_payload_byte?);
        let mb_per_s = |row: &SummaryRow| Some(row.zone_bytes_per_payload_byte? * row.payload_mb_per_s);
        let values = [
            median(group, |row| row.zone_client_bytes_per_payload_byte, three_digits),
            median(group, of_nodes, three_digits),
            median(group, mb_per_s, three_digits),
            median(group, |row| super::zones::price_per_month(row, mb_per_s(row)? * 1e6), thousands),
        ];
        names(&group.key).into_iter().chain(values).collect()
    };
    let has_zones = |group: &&RowGroup<'_>| group.rows[0].zone_bytes_per_payload_byte.is_some();

    Table {
        title: "Bytes between zones",
        about: "The bytes of TCP connections per payload byte, which is counted before compression. Packet headers are \
            not included. The cost needs `zones` and `price_per_gb` in the workload.",
        heads: &["Case", "Row", "#Clients", "#Nodes", "#All, MB/s", "#Cost per month"],
        rows: groups(view).filter(has_zones).map(cells).collect(),
    }
}

fn groups<'v>(view: &'v View<'_>) -> impl Iterator<Item = &'v RowGroup<'v>> {
    let groups = view.cases.iter().flat_map(|key| view.systems(key));
    groups.filter(|group| view.results.is_on_hosts() && group.rows[0].is_valid())
}

fn names(key: &RowKey) -> [String; 2] {
    [labels::case_name(key), labels::row_name(key)]
}

fn median(group: &RowGroup<'_>, value: impl Fn(&SummaryRow) -> Option<f64>, format: fn(f64) -> String) -> String {
    group.spread(value).map_or(String::new(), |spread| format(spread.median))
}
