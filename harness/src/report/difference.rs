//! The before/after table. Its rows come from two separate runs ([`super::compare`]), or from two builds of the broker
//! in one run ([`super::baseline`]).

use std::fmt::{Display, Write as _};

use serde::Serialize;

use super::tables::{ratio, value};
use crate::results::comparisons::Measure;
use crate::results::stats::Spread;
use crate::results::units::human;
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
    /// Compares two measurements of one case. `judge` returns the ratio and the verdict for the case's measure.
    pub fn of(
        before: &RowGroup<'_>,
        after: &RowGroup<'_>,
        judge: impl FnOnce(Measure) -> Option<(Spread, V)>,
    ) -> Option<Self> {
        let measure = Measure::of_work(&after.key.workload, after.key.load_mode);
        let (ratio, verdict) = judge(measure)?;
        Some(Self {
            work: work(&after.key),
            system: labels::full_name(&after.key),
            measure,
            before: before.spread(|row| measure.of(row))?.median,
            after: after.spread(|row| measure.of(row))?.median,
            ratio,
            verdict,
            is_noisy: before.rows.iter().chain(&after.rows).any(|row| row.has_flag("noisy")),
        })
    }

    /// Returns the cells of this row.
    pub fn cells(&self) -> [String; 6] {
        [
            self.work.clone(),
            self.system.clone(),
            value(self.measure, self.before),
            value(self.measure, self.after),
            ratio(&self.ratio),
            format!("{}{}", self.verdict, if self.is_noisy { " (noisy)" } else { "" }),
        ]
    }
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
    if key.nodes > 1 {
        let _ = write!(text, " {} nodes", key.nodes);
    }
    if key.offered_per_s > 0 {
        let _ = write!(text, " {}/s", human(key.offered_per_s as f64));
    }
    text
}

/// Formats the table for a terminal, padding each column to its widest cell.
pub fn text<V: Display>(rows: &[Difference<V>]) -> String {
    let lines: Vec<[String; 6]> =
        std::iter::once(HEADS.map(str::to_owned)).chain(rows.iter().map(Difference::cells)).collect();
    let widths: [usize; 6] =
        std::array::from_fn(|column| lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0));
    let mut text = String::new();
    for line in &lines {
        let padded: Vec<String> = line.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        let _ = writeln!(text, "{}", padded.join("  ").trim_end());
    }
    text
}

/// Formats the table as Markdown.
pub fn markdown<V: Display>(rows: &[Difference<V>]) -> String {
    let head = format!("| {} |\n|{}\n", HEADS.join(" | "), "---|".repeat(HEADS.len()));
    rows.iter().fold(head, |text, row| format!("{text}| {} |\n", row.cells().join(" | ")))
}
