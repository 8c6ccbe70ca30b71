//! Implements `harness compare A B`, which compares two separate runs.
//!
//! The repeats of separate runs cannot be paired, so a difference is reported only if the worst repeat of one run beats
//! the best of the other.

use std::collections::HashMap;
use std::fmt::Write as _;

use serde::Serialize;

use crate::report::provenance;
use crate::results::comparisons::Measure;
use crate::results::stats::{Spread, Verdict, unpaired_ratio};
use crate::results::units::{human, human_us, three_digits};
use crate::results::{Results, RowGroup, RowKey, labels};

/// A measurement that both runs contain.
#[derive(Debug, Clone, Serialize)]
pub struct Difference {
    /// Describes the case.
    pub work: String,
    /// System and variant.
    pub system: String,
    pub measure: Measure,
    /// Median of the first run.
    pub before: f64,
    /// Median of the second run.
    pub after: f64,
    /// Second ÷ first, over all pairs of repeats.
    pub ratio: Spread,
    /// The verdict on the second run.
    pub verdict: Verdict,
    /// Whether either measurement is flagged as noisy.
    pub is_noisy: bool,
}

/// The comparison of two runs.
#[derive(Debug, Clone, Serialize)]
pub struct Comparison {
    /// Differences in setup that make the runs hard to compare.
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
    let (old, new) = (before.groups(), after.groups());
    let by_key: HashMap<&RowKey, &RowGroup<'_>> = new.iter().map(|g| (&g.key, g)).collect();
    let is_new = |g: &RowGroup<'_>| by_key.contains_key(&g.key);
    let name = |g: &RowGroup<'_>| format!("{}: {}", work(&g.key), labels::full_name(&g.key));
    Comparison {
        warnings: warnings(before, after),
        rows: old.iter().filter_map(|g| difference(g, by_key.get(&g.key).copied()?)).collect(),
        only_before: old.iter().filter(|g| !is_new(g)).map(name).collect(),
        only_after: new.iter().filter(|g| !old.iter().any(|o| o.key == g.key)).map(name).collect(),
    }
}

fn difference(before: &RowGroup<'_>, after: &RowGroup<'_>) -> Option<Difference> {
    let measure = Measure::of_work(&before.key.workload, before.key.load_mode);
    let values = |g: &RowGroup<'_>| -> Vec<f64> { g.rows.iter().filter_map(|r| measure.of(r)).collect() };
    let (old, new) = (values(before), values(after));
    let ratio = unpaired_ratio(&new, &old)?;
    Some(Difference {
        work: work(&before.key),
        system: labels::full_name(&before.key),
        measure,
        before: Spread::of(&old)?.median,
        after: Spread::of(&new)?.median,
        verdict: Verdict::of(&ratio, measure.better()),
        ratio,
        is_noisy: before.rows.iter().chain(&after.rows).any(|row| row.has_flag("noisy")),
    })
}

/// Describes a case briefly: `scaling networked page-cache 64p 10t`.
pub(crate) fn work(key: &RowKey) -> String {
    let mut text = format!(
        "{}{} {} {} {}p {}t {}B",
        key.workload,
        if key.phase.is_empty() { String::new() } else { format!("-{}", key.phase) },
        labels::deployment_name(key.deployment),
        labels::durability_name(key.durability),
        key.producers,
        key.topics,
        key.record_bytes,
    );
    if key.nodes > 1 {
        let _ = write!(text, " {} nodes", key.nodes);
    }
    if key.offered_per_s > 0 {
        let _ = write!(text, " {}/s", human(key.offered_per_s as f64));
    }
    text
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
    let show = |d: &Difference, v: f64| match d.measure {
        Measure::RecordsPerS => format!("{}/s", human(v)),
        Measure::P99Us => format!("p99 {}", human_us(v)),
        Measure::ServerCores => format!("{} cores", three_digits(v)),
        Measure::GapMs => format!("{v:.0} ms without writes"),
    };
    let heads = ["case", "system", "before", "after", "ratio (min–max)", "verdict"];
    let mut rows = Vec::new();
    for d in &comparison.rows {
        let r = &d.ratio;
        let [median, min, max] = [r.median, r.min, r.max].map(three_digits);
        rows.push([
            d.work.clone(),
            d.system.clone(),
            show(d, d.before),
            show(d, d.after),
            format!("{median} ({min}–{max})"),
            format!("{}{}", d.verdict, if d.is_noisy { " (noisy)" } else { "" }),
        ]);
    }
    text.push_str(&aligned(heads, &rows));
    for (which, names) in [("first", &comparison.only_before), ("second", &comparison.only_after)] {
        for name in names {
            let _ = writeln!(text, "only in the {which} run: {name}");
        }
    }
    text
}

/// Formats a table, padding each column to its widest cell.
pub(crate) fn aligned<const N: usize>(heads: [&str; N], rows: &[[String; N]]) -> String {
    let heads = heads.map(str::to_owned);
    let all = || std::iter::once(&heads).chain(rows);
    let width = |i: usize| all().map(|row| row[i].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    let mut text = String::new();
    for row in all() {
        let padded: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        let _ = writeln!(text, "{}", padded.join("  ").trim_end());
    }
    text
}
