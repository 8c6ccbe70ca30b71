//! Implements `harness compare A B`, which compares two separate runs.
//!
//! Rounds are paired by their number and judged as in the scorecard. They were not interleaved, so the interval does
//! not cover what changed on the machine between the runs.

use std::collections::HashMap;
use std::fmt::Write as _;

use serde::Serialize;

use super::{provenance, text, view};
use crate::results::case::{Case, Kind};
use crate::results::measure::Measure;
use crate::results::verdict::Ratio;
use crate::results::{Results, RowGroup, RowKey, labels};

const NOT_INTERLEAVED: &str = "the rounds of separate runs were not interleaved, so a verdict may reflect the machine";

/// A measurement in both runs.
#[derive(Debug, Clone, Serialize)]
pub struct Difference {
    /// Describes the case.
    pub work: String,
    /// System and variant.
    pub system: String,
    pub measure: Measure,
    /// Says how long a round lasted.
    pub length: String,
    /// Median of the first run.
    pub before: f64,
    /// Median of the second run.
    pub after: f64,
    /// After ÷ before.
    pub ratio: Ratio,
}

/// The comparison of two runs.
#[derive(Debug, Clone, Serialize)]
pub struct Comparison {
    /// What makes the runs hard to compare.
    pub warnings: Vec<String>,
    /// Measurements in both runs.
    pub rows: Vec<Difference>,
    /// Measurements only in the first run.
    pub only_before: Vec<String>,
    /// Measurements only in the second run.
    pub only_after: Vec<String>,
}

/// Compares the second run with the first.
pub fn compare(before: &Results, after: &Results) -> Comparison {
    let old = before.groups();
    let new = after.groups();
    // A profile may run only some values of a sweep, which changes nothing but the names.
    let identity = |group: &RowGroup<'_>| RowKey {
        case: Case { varies: String::new(), ..group.key.case.clone() },
        ..group.key.clone()
    };
    let by_key: HashMap<RowKey, &RowGroup<'_>> = new.iter().map(|g| (identity(g), g)).collect();
    let is_new = |g: &RowGroup<'_>| by_key.contains_key(&identity(g));
    let name = |g: &RowGroup<'_>| format!("{}: {}", labels::case_name(&g.key), labels::row_name(&g.key));
    Comparison {
        warnings: warnings(before, after),
        rows: old.iter().filter_map(|g| Some(differences(g, by_key.get(&identity(g)).copied()?))).flatten().collect(),
        only_before: old.iter().filter(|g| !is_new(g)).map(name).collect(),
        only_after: new.iter().filter(|g| !old.iter().any(|o| identity(o) == identity(g))).map(name).collect(),
    }
}

fn differences(before: &RowGroup<'_>, after: &RowGroup<'_>) -> Vec<Difference> {
    let key = &after.key;
    let old_rounds = in_rounds_of(before, after);
    let new_rounds = in_rounds_of(after, before);
    let compare = |measure: Measure| {
        let old = view::read(&old_rounds, measure)?;
        let new = view::read(&new_rounds, measure)?;
        let what = match measure {
            Measure::GapMs => ", longest gap",
            Measure::P99Us => ", p99",
            _ => "",
        };
        Some(Difference {
            work: labels::case_name(key) + what,
            system: labels::row_name(key),
            measure,
            length: view::length(&[&old_rounds, &new_rounds]),
            before: old.spread.median,
            after: new.spread.median,
            ratio: Ratio::of(&new, &old, measure.better())?,
        })
    };
    let gap = (key.case.kind == Kind::Sustained).then_some(Measure::GapMs);
    std::iter::once(Measure::of_case(key)).chain(gap).filter_map(compare).collect()
}

/// Keeps the rounds that `other` has too, if there are any. Only those enter the ratio, and a median that included the
/// rest could contradict it.
fn in_rounds_of<'a>(group: &RowGroup<'a>, other: &RowGroup<'_>) -> RowGroup<'a> {
    let mut common = group.clone();
    common.rows.retain(|row| other.rows.iter().any(|partner| partner.round == row.round));
    if common.rows.is_empty() { group.clone() } else { common }
}

/// Labels and `env.json` paths of the machine properties that should match between two runs.
const MACHINE: [(&str, &str); 6] = [
    ("CPU", "/machine/cpu"),
    ("cores", "/machine/cores"),
    ("memory", "/machine/memory_bytes"),
    ("kernel", "/machine/kernel"),
    ("filesystem", "/filesystem/kind"),
    ("device cache", "/filesystem/device_cache"),
];

/// Labels and `env.json` paths of the load parameters that should match between two runs.
const WORK: [(&str, &str); 3] =
    [("profile", "/profile"), ("burst volume", "/page_cache/burst_bytes"), ("seconds", "/fingerprint/seconds")];

fn warnings(before: &Results, after: &Results) -> Vec<String> {
    let mut all = vec![NOT_INTERLEAVED.to_owned()];
    let machine = MACHINE.map(|value| ("machine", value));
    for (what, (name, path)) in machine.into_iter().chain(WORK.map(|value| ("load", value))) {
        // Compare the rounded values, so that a few kilobytes of memory do not count as a different machine.
        let describe = |results: &Results| {
            let value = results.env.pointer(path);
            value.map_or("unknown".to_owned(), |v| provenance::readable(path, v))
        };
        let old = describe(before);
        let new = describe(after);
        if old != new {
            all.push(format!("different {what}: {name} changed from {old} to {new}"));
        }
    }
    all.extend(other_settings(before, after));
    for results in [before, after] {
        let failed = results.failed().count();
        if failed > 0 {
            all.push(format!("{}: {failed} failed rows are excluded", results.dir.display()));
        }
    }
    all
}

/// Returns a warning that names the systems whose settings differ between the runs.
fn other_settings(before: &Results, after: &Results) -> Option<String> {
    let old = before.env["settings"].as_object()?;
    let new = after.env["settings"].as_object()?;
    let changed = old.iter().filter(|(system, settings)| new.get(*system).is_some_and(|now| now != *settings));
    let names: Vec<&str> = changed.map(|(system, _)| system.as_str()).collect();
    (!names.is_empty()).then(|| format!("different settings for {}", names.join(", ")))
}

/// Formats the comparison as a table for a terminal.
pub fn table(comparison: &Comparison) -> String {
    let mut text = String::new();
    for warning in &comparison.warnings {
        let _ = writeln!(text, "warning: {warning}");
    }
    let mut rows = vec![["case", "system", "before", "after", "after ÷ before"].map(str::to_owned).to_vec()];
    for row in &comparison.rows {
        let [before, after] = [row.before, row.after].map(|value| row.measure.format(value));
        rows.push(vec![
            format!("{}, {}", row.work, row.length),
            row.system.clone(),
            before,
            after,
            row.ratio.to_string(),
        ]);
    }
    text.push_str(&text::aligned(&rows));
    for (which, names) in [("first", &comparison.only_before), ("second", &comparison.only_after)] {
        for name in names {
            let _ = writeln!(text, "only in the {which} run: {name}");
        }
    }
    text
}
