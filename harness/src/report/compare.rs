//! Implements `harness compare A B`, which compares two separate runs.
//!
//! The repeats of separate runs cannot be paired, so a difference is reported only if the worst repeat of one run beats
//! the best of the other.

use std::collections::HashMap;
use std::fmt::Write as _;

use serde::Serialize;

use super::difference::{self, Difference, work};
use super::provenance;
use crate::results::measure::Measure;
use crate::results::stats::{Verdict, unpaired_ratio};
use crate::results::{Results, RowGroup, RowKey, labels};

/// The comparison of two runs.
#[derive(Debug, Clone, Serialize)]
pub struct Comparison {
    /// Differences in setup that make the runs hard to compare.
    pub warnings: Vec<String>,
    /// Measurements in both runs.
    pub rows: Vec<Difference<Verdict>>,
    /// Measurements only in the first run.
    pub only_before: Vec<String>,
    /// Measurements only in the second run.
    pub only_after: Vec<String>,
}

/// Compares the second run with the first.
pub fn compare(before: &Results, after: &Results) -> Comparison {
    let (old, new) = (before.groups(), after.groups());
    let by_key: HashMap<&RowKey, &RowGroup<'_>> = new.iter().map(|g| (&g.key, g)).collect();
    let is_new = |g: &RowGroup<'_>| by_key.contains_key(&g.key);
    let name = |g: &RowGroup<'_>| format!("{}: {}", work(&g.key), labels::row_name(&g.key));
    Comparison {
        warnings: warnings(before, after),
        rows: old.iter().filter_map(|g| Some(unpaired(g, by_key.get(&g.key).copied()?))).flatten().collect(),
        only_before: old.iter().filter(|g| !is_new(g)).map(name).collect(),
        only_after: new.iter().filter(|g| !old.iter().any(|o| o.key == g.key)).map(name).collect(),
    }
}

fn unpaired(before: &RowGroup<'_>, after: &RowGroup<'_>) -> Vec<Difference<Verdict>> {
    let compare = |measure: Measure| {
        let values = |g: &RowGroup<'_>| -> Vec<f64> { g.rows.iter().filter_map(|r| measure.of(r)).collect() };
        let ratio = unpaired_ratio(&values(after), &values(before))?;
        Difference::of(before, after, measure, ratio, Verdict::of(&ratio, measure.better()))
    };
    difference::measures(&after.key).filter_map(compare).collect()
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
    let mut all = Vec::new();
    let machine = MACHINE.map(|value| ("machine", value));
    for (what, (name, path)) in machine.into_iter().chain(WORK.map(|value| ("load", value))) {
        // Compare the rounded values, so that a few kilobytes of memory do not count as a different machine.
        let describe = |results: &Results| {
            let value = results.env.pointer(path);
            value.map_or("unknown".to_owned(), |v| provenance::readable(path, v))
        };
        let (old, new) = (describe(before), describe(after));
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
    let (old, new) = (before.env["settings"].as_object()?, after.env["settings"].as_object()?);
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
    text.push_str(&difference::text(&comparison.rows));
    for (which, names) in [("first", &comparison.only_before), ("second", &comparison.only_after)] {
        for name in names {
            let _ = writeln!(text, "only in the {which} run: {name}");
        }
    }
    text
}
