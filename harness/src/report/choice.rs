//! The interactive part of the page: filters for systems, durability and workloads, and responsive bar lists.
//!
//! The page contains all results. `choice.js` only hides the ones that are filtered out and keeps the filters in the
//! URL. Without JavaScript the form is hidden and everything is shown.

use std::collections::BTreeSet;

use maud::{Markup, html};

use super::html::non_empty;
use crate::chart::theme;
use crate::results::comparisons::caveats;
use crate::results::csv::SummaryRow;
use crate::results::units::{human, human_us, three_digits};
use crate::results::{RowGroup, RowKey, labels};

/// Workloads with many cases, which are drawn as curves instead of bar lists.
const CURVES: [&str; 4] = ["everyday", "latency", "scaling", "sizes"];

/// A measurement and the machine that it ran on.
pub struct MachineGroup<'r> {
    /// The machine's slug and label. Both are empty on the page of a single run.
    pub machine: (String, String),
    pub group: RowGroup<'r>,
}

impl<'r> MachineGroup<'r> {
    /// Wraps a measurement for the page of a single run.
    pub fn here(group: &RowGroup<'r>) -> Self {
        MachineGroup { machine: Default::default(), group: group.clone() }
    }
}

/// Renders the filter form, with a checkbox for each machine, system, durability level and workload.
pub fn form(measured: &[MachineGroup<'_>]) -> Markup {
    let machines = measured.iter().filter(|row| !row.machine.0.is_empty());
    let machines = distinct(machines.map(|row| (row.machine.0.clone(), row.machine.1.clone(), String::new())));
    let groups = || measured.iter().map(|row| &row.group);
    let systems = distinct(groups().filter(|group| labels::is_system(group)).map(|group| {
        let name = labels::system_name(&group.key.system);
        (labels::slug(name), name.to_owned(), theme::of_system(&group.key.system).hex())
    }));
    let durabilities = distinct(groups().map(|group| {
        let name = labels::durability_name(group.key.durability);
        (name.to_owned(), name.to_owned(), String::new())
    }));
    let workloads = distinct(groups().map(|group| {
        let name = &group.key.workload;
        (name.clone(), labels::workload_name(name).to_owned(), String::new())
    }));
    html! {
        form id="choice" hidden {
            (fieldset("Machines", "machine", &machines))
            (fieldset("Systems", "system", &systems))
            (fieldset("Durability", "tier", &durabilities))
            (fieldset("Workloads", "workload", &workloads))
            p {
                button type="reset" { "Show everything" } " " output {} " The URL of this page includes your filters."
            }
        }
    }
}

fn fieldset(legend: &str, name: &str, boxes: &[(String, String, String)]) -> Markup {
    html! {
        @if !boxes.is_empty() {
            fieldset {
                legend { (legend) }
                @for (value, label, tone) in boxes {
                    label { input type="checkbox" name=(name) value=(value) data-tone=(tone) checked; " " (label) }
                }
            }
            "\n"
        }
    }
}

fn distinct(boxes: impl Iterator<Item = (String, String, String)>) -> Vec<(String, String, String)> {
    let mut seen = BTreeSet::new();
    boxes.filter(|(value, ..)| seen.insert(value.clone())).collect()
}

/// The quantity by which the systems of a case are compared.
struct BarMetric {
    unit: &'static str,
    more_is_better: bool,
    value: fn(&SummaryRow) -> Option<f64>,
    text: fn(f64) -> String,
}

const RATE: BarMetric =
    BarMetric { unit: "records/s", more_is_better: true, value: |row| Some(row.records_per_s), text: human };
const LATENCY: BarMetric =
    BarMetric { unit: "p99 latency", more_is_better: false, value: |row| row.p99_us, text: human_us };
const GAP: BarMetric = BarMetric {
    unit: "seconds without writes",
    more_is_better: false,
    value: |row| Some(row.flag_value("gap_ms")? / 1e3),
    text: three_digits,
};

fn measure_of(key: &RowKey) -> BarMetric {
    match (key.workload.starts_with("failover"), key.offered_per_s) {
        (true, _) => GAP,
        (false, 0) => RATE,
        (false, _) => LATENCY,
    }
}

/// Returns true if `one` beats `other` in the measure that applies to their case.
pub fn is_better(one: &RowGroup<'_>, other: &RowGroup<'_>) -> bool {
    let measure = measure_of(&one.key);
    let median = |group: &RowGroup<'_>| group.spread(measure.value).map(|spread| spread.median);
    let (Some(one), Some(other)) = (median(one), median(other)) else { return false };
    if measure.more_is_better { one > other } else { one < other }
}

/// Returns the key of a row's case: everything except the system and its variant.
pub fn case_of(key: &RowKey) -> RowKey {
    RowKey { system: String::new(), variant: String::new(), ..key.clone() }
}

/// Renders a bar list for each case that at least two systems ran.
pub fn cases(measured: &[MachineGroup<'_>]) -> Markup {
    let compared = measured
        .iter()
        .filter(|row| labels::is_system(&row.group) && !CURVES.contains(&row.group.key.workload.as_str()));
    let mut cases: Vec<(RowKey, Vec<&MachineGroup<'_>>)> = Vec::new();
    for row in compared {
        let key = case_of(&row.group.key);
        match cases.iter_mut().find(|(case, _)| *case == key) {
            Some((_, entries)) => entries.push(row),
            None => cases.push((key, vec![row])),
        }
    }
    cases.retain(|(_, entries)| {
        let names: BTreeSet<&str> = entries.iter().map(|row| labels::system_name(&row.group.key.system)).collect();
        names.len() > 1
    });
    html! {
        @if !cases.is_empty() {
            div.cases { @for (key, entries) in &cases { (case(key, entries)) } }
        }
    }
}

fn case(key: &RowKey, entries: &[&MachineGroup<'_>]) -> Markup {
    let measure = measure_of(key);
    let mut bars: Vec<(&MachineGroup<'_>, f64)> =
        entries.iter().filter_map(|row| Some((*row, row.group.spread(measure.value)?.median))).collect();
    let most = bars.iter().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);
    // Sort the best first.
    bars.sort_by(|(_, a), (_, b)| if measure.more_is_better { b.total_cmp(a) } else { a.total_cmp(b) });
    let durability = labels::durability_name(key.durability);
    html! {
        section.case data-tier=(durability) data-workload=(key.workload) {
            h3 { (title(key)) }
            p.small {
                (durability) ", " (labels::deployment_name(key.deployment)) br;
                (labels::full_load(key)) br;
                (measure.unit) ", " @if measure.more_is_better { "higher" } @else { "lower" } " is better"
            }
            ol.bars {
                @for (row, value) in bars { "\n" (bar(row, value, value / most, &(measure.text)(value))) }
            }
        }
        "\n"
    }
}

fn title(key: &RowKey) -> String {
    let extra = [(key.is_one_in_flight(), "one in flight"), (!key.phase.is_empty(), key.phase)];
    let extra = extra.iter().filter(|(holds, _)| *holds).map(|(_, words)| format!(", {words}"));
    format!("{}{}", labels::workload_name(&key.workload), extra.collect::<String>())
}

fn bar(row: &MachineGroup<'_>, value: f64, share: f64, text: &str) -> Markup {
    let key = &row.group.key;
    let tone = theme::of_system(&key.system);
    let system = labels::slug(labels::system_name(&key.system));
    let (machine, machine_label) = &row.machine;
    let mut known = caveats(&row.group);
    if row.group.rows.len() == 1 {
        known.insert(0, "one repeat".to_owned());
    }
    let style = format!("--light:{};--dark:{};--share:{share:.4}", tone.hex(), tone.dark_hex());
    html! {
        li data-system=(system) data-machine=[non_empty(machine)] data-value=(value) style=(style) {
            span {
                (labels::full_name(key))
                @if !machine_label.is_empty() { br; small { (machine_label) } }
                @if !known.is_empty() { br; small { (known.join(", ")) } }
            }
            " " b { (text) }
        }
    }
}
