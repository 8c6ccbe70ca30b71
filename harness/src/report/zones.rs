//! Presents the traffic between zones: beside its theory, and as a cost per month.

use super::text::Table;
use super::view::View;
use crate::results::csv::SummaryRow;
use crate::results::measure::Measure;
use crate::results::units::{human, thousands};
use crate::results::{RowGroup, labels};

const MONTH_S: f64 = 30.0 * 86_400.0;

/// Returns the table with a line for each valid row that has zones.
pub fn traffic(view: &View<'_>) -> Table {
    let cells = |group: &RowGroup<'_>| {
        let row = group.typical(Measure::ZoneBytes);
        let number = |value: Option<f64>| value.map_or(String::new(), |value| format!("{value:.2}"));
        let all_and_clients = row.zone_bytes_per_payload_byte.zip(row.zone_client_bytes_per_payload_byte);
        let of_nodes = all_and_clients.map(|(all, of_clients)| all - of_clients);
        let theory = row.sent_bytes_per_payload_byte.zip(row.case.remote_followers());
        let theory = theory.map(|(sent, followers)| sent * f64::from(followers));
        vec![
            labels::case_name(&group.key),
            labels::row_name(&group.key),
            number(row.measured_round_trip_ms),
            number(row.zone_client_bytes_per_payload_byte),
            number(of_nodes),
            number(theory),
            number(of_nodes.zip(theory).map(|(measured, theory)| measured / theory).filter(|it| it.is_finite())),
            idle_bytes_per_s(group).map_or(String::new(), human),
            cost_per_month(group).map_or(String::new(), thousands),
        ]
    };

    Table {
        title: "Bytes between zones",
        about: "The bytes of IP packets per payload byte, which is counted before compression. In theory, the nodes pass \
            what the clients sent, after compression, once to each follower in another zone. “Idle” is without clients. \
            The cost needs `price_per_gb`.",
        heads: &[
            "Case",
            "Row",
            "#Round trip, ms",
            "#Clients",
            "#Nodes",
            "#Theory",
            "#Nodes ÷ theory",
            "#Idle, B/s",
            "#Cost per month",
        ],
        rows: with_zones(view).map(cells).collect(),
    }
}

/// Returns a sentence for each case with a price, and one that says what they count.
pub fn costs(view: &View<'_>) -> Vec<String> {
    let of_row = |group: &RowGroup<'_>| {
        let idle = idle_bytes_per_s(group).and_then(|bytes_per_s| price_per_month(group.rows[0], bytes_per_s));
        let idle = idle.map_or(String::new(), |cost| format!(" ({} when idle)", thousands(cost)));
        Some(format!("{}{idle} with {}", thousands(cost_per_month(group)?), labels::row_name(&group.key)))
    };
    let of_case = |key| {
        let costs: Vec<String> = view.systems(key).into_iter().filter_map(of_row).collect();
        let name = labels::case_name(key);
        (!costs.is_empty()).then(|| format!("In “{name}”, a month between zones costs {}.", costs.join(", and ")))
    };

    let mut sentences: Vec<String> = view.cases.iter().filter_map(of_case).collect();
    if !sentences.is_empty() {
        sentences.push(
            "A month is 30 days at the measured rate. Every byte between zones is paid once: those of producers, \
             replication and consumers, the idle traffic, and the IP headers."
                .to_owned(),
        );
    }
    sentences
}

fn with_zones<'v>(view: &'v View<'_>) -> impl Iterator<Item = &'v RowGroup<'v>> {
    // Real hosts have a table of their own.
    let modelled = view.cases.iter().filter(|key| key.case.zones.is_some() && !view.results.is_on_hosts());
    let groups = modelled.flat_map(|key| view.systems(key));
    groups.filter(|group| group.rows[0].is_valid())
}

fn idle_bytes_per_s(group: &RowGroup<'_>) -> Option<f64> {
    Some(group.spread(|row| row.zone_idle_bytes_per_s)?.median)
}

/// The idle traffic goes on during the load, so it is not added again.
fn cost_per_month(group: &RowGroup<'_>) -> Option<f64> {
    let cost = |row: &SummaryRow| price_per_month(row, row.zone_bytes_per_payload_byte? * row.payload_mb_per_s * 1e6);
    Some(group.spread(cost).filter(|_| group.rows[0].is_valid())?.median)
}

pub(super) fn price_per_month(row: &SummaryRow, bytes_per_s: f64) -> Option<f64> {
    Some(bytes_per_s * MONTH_S / 1e9 * row.case.price_per_gb?.0)
}
