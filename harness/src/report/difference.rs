//! The before/after table. Its rows come from two separate runs ([`super::compare`]), or from two builds of the broker
//! in one run ([`super::baseline`]).

use std::fmt::{Display, Write as _};

use serde::Serialize;

use crate::results::measure::Measure;
use crate::results::stats::Spread;
use crate::results::units::{human, three_digits};
use crate::results::{RowGroup, RowKey, labels};

const HEADS: [&str; 6] = ["case", "system", "before", "after", "ratio: median (min–max)", "verdict"];

/// A measurement before and after a change, with a verdict of type `V`.
#[derive(Debug, Clone, Serialize)]
pub struct Difference<V> {
    /// Describes the case.
    pub work: String,
    /// System and variant.
    pub system: String,
    pub measure: Measure,
    /// Median of the first run, or of the baseline.
    pub before: f64,
    /// Median of the second run, or of this build.
    pub after: f64,
    /// After ÷ before: of the values for two runs, and of the speeds for two builds.
    pub ratio: Spread,
    pub verdict: V,
    /// Whether either measurement is flagged as noisy.
    pub is_noisy: bool,
}

impl<V: Display> Difference<V> {
    /// Compares two measurements of one case. Returns `None` if one of them lacks the measure.
    pub fn of(
        before: &RowGroup<'_>,
        after: &RowGroup<'_>,
        measure: Measure,
        ratio: Spread,
        verdict: V,
    ) -> Option<Self> {
        let what = match measure {
            Measure::GapMs => ", longest gap",
            Measure::P99Us => ", p99",
            _ => "",
        };
        Some(Self {
            work: work(&after.key) + what,
            system: labels::row_name(&after.key),
            measure,
            before: before.spread(|row| measure.of(row))?.median,
            after: after.spread(|row| measure.of(row))?.median,
            ratio,
            verdict,
            is_noisy: before.rows.iter().chain(&after.rows).any(|row| row.has_flag("noisy")),
        })
    }

    /// Returns the cells of this row.
    pub fn cells(&self) -> Vec<String> {
        let Spread { median, min, max, .. } = self.ratio;
        vec![
            self.work.clone(),
            self.system.clone(),
            self.measure.format(self.before),
            self.measure.format(self.after),
            format!("{} ({}–{})", three_digits(median), three_digits(min), three_digits(max)),
            format!("{}{}", self.verdict, if self.is_noisy { " (noisy)" } else { "" }),
        ]
    }
}

/// Returns the measures in which two measurements of a case are compared.
pub fn measures(key: &RowKey) -> impl Iterator<Item = Measure> + use<> {
    std::iter::once(Measure::of_case(key)).chain((key.workload == "sustained").then_some(Measure::GapMs))
}

/// Describes a case briefly: `scaling networked page-cache 64p 10t`.
pub fn work(key: &RowKey) -> String {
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
    if key.is_one_in_flight() {
        text.push_str(" one in flight");
    }
    if key.nodes > 1 {
        let _ = write!(text, " {} nodes", key.nodes);
    }
    if key.offered_per_s > 0 {
        let _ = write!(text, " {}/s", human(key.offered_per_s as f64));
    }
    text
}

/// Returns the heading and the rows of the table.
pub fn table<V: Display>(rows: &[Difference<V>]) -> Vec<Vec<String>> {
    std::iter::once(HEADS.map(str::to_owned).into()).chain(rows.iter().map(Difference::cells)).collect()
}

/// Formats the table for a terminal.
pub fn text<V: Display>(rows: &[Difference<V>]) -> String {
    super::text::aligned(&table(rows))
}
