//! Detects regressions by comparing this build of the broker with a baseline build in the same run.
//!
//! A pair is a row and its baseline row in the same repeat. Ratios are oriented so that a value below 1 always means
//! that this build is slower, even for measures where lower is better.

use std::fmt;

use walrus_drivers::walrus::BASELINE;

use super::difference::{self, Difference};
use crate::results::measure::Measure;
use crate::results::stats::{Better, PAIRS, Spread, paired_ratios};
use crate::results::units::three_digits;
use crate::results::{RowGroup, RowKey, stats};

/// A median ratio below this may be a regression.
pub const REGRESSION_THRESHOLD: f64 = 0.95;

/// A row measured on the baseline (before) and on this build (after).
pub type BaselinePair = Difference<Change>;

/// The verdict on a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The median is at least [`REGRESSION_THRESHOLD`].
    NoRegression,
    /// The median is below the threshold, and the sign test finds the difference significant.
    Regression,
    /// The median is below the threshold, but the difference is not significant.
    Unclear { slower: usize, count: usize },
    /// There are fewer than [`PAIRS`] pairs.
    TooFewPairs { count: usize },
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoRegression => write!(f, "no regression"),
            Self::Regression => write!(f, "REGRESSION: below {REGRESSION_THRESHOLD}"),
            Self::Unclear { slower, count } => write!(f, "slower in {slower} of {count}: inconclusive, run more pairs"),
            Self::TooFewPairs { count } => write!(f, "{count} of {PAIRS} pairs: too few to tell"),
        }
    }
}

/// Compares every row that ran on both builds.
pub fn pairs(groups: &[RowGroup<'_>]) -> Vec<BaselinePair> {
    let mut pairs = Vec::new();
    for old in groups.iter().filter(|group| group.key.system == BASELINE) {
        let key = |system: &str| RowKey { system: system.to_owned(), ..old.key.clone() };
        let Some(new) = groups.iter().find(|new| [key("walrus"), key("walrus-kafka")].contains(&new.key)) else {
            continue;
        };
        pairs.extend(difference::measures(&new.key).filter_map(|measure| paired(old, new, measure)));
    }
    pairs
}

fn paired(old: &RowGroup<'_>, new: &RowGroup<'_>, measure: Measure) -> Option<BaselinePair> {
    let (after, before) = (new.repeats(|row| measure.of(row)), old.repeats(|row| measure.of(row)));
    let speeds = match measure.better() {
        Better::Higher => paired_ratios(&after, &before),
        Better::Lower => paired_ratios(&before, &after),
    };
    let speed = Spread::of(&speeds)?;
    let slower = speeds.iter().filter(|speed| **speed < 1.0).count();
    let change = match speed.count {
        count if count < PAIRS as usize => Change::TooFewPairs { count },
        _ if speed.median >= REGRESSION_THRESHOLD => Change::NoRegression,
        count if stats::is_significant(slower, count) => Change::Regression,
        // The longest gap varies severalfold between runs of one build, so a low median alone means nothing.
        _ if measure != Measure::of_case(&new.key) => Change::NoRegression,
        count => Change::Unclear { slower, count },
    };
    Difference::of(old, new, measure, speed, change)
}

/// Summarizes the comparison in one sentence. Returns `None` if there was no baseline.
pub fn sentence(pairs: &[BaselinePair]) -> Option<String> {
    let medians: Vec<f64> = pairs.iter().map(|pair| pair.ratio.median).collect();
    let Spread { min, max, count, .. } = Spread::of(&medians)?;
    let with = |change: Change| pairs.iter().filter(|pair| pair.verdict == change).count();
    let found = match (with(Change::Regression), pairs.len() - with(Change::Regression) - with(Change::NoRegression)) {
        (0, 0) => "no regression".to_owned(),
        (0, few) => format!("{few} inconclusive"),
        (slower, _) => format!("a regression in {slower}"),
    };
    let range = format!("{}–{}", three_digits(min), three_digits(max));
    Some(format!(
        "{count} rows compared with the baseline: {found} (median ratios {range}). Below 1, this build is slower."
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::report::difference::text;
    use crate::results::csv::SummaryRow;
    use crate::results::fixture::plain_row;

    /// Returns one repeat of `system` per value.
    fn rows(system: &str, values: &[f64]) -> Vec<SummaryRow> {
        let row = |(repeat, value): (u32, &f64)| SummaryRow {
            repeat,
            p99_us: Some(*value),
            ..plain_row("writes-burst", system, "put-tuned", *value)
        };
        (1..).zip(values).map(row).collect()
    }

    fn compared(new: &[SummaryRow], old: &[SummaryRow]) -> Vec<BaselinePair> {
        let group = |rows: &[SummaryRow]| RowKey::of(&rows[0]);
        let groups = [new, old].map(|rows| RowGroup { key: group(rows), rows: rows.iter().collect() });
        pairs(&groups)
    }

    #[test]
    fn nine_pairs_with_a_median_below_the_threshold_are_a_regression() {
        let old = rows(BASELINE, &[1e6; 9]);
        // One low and one high outlier do not affect the verdict.
        let of = |usual: f64| {
            let new = rows("walrus", &[1e5, usual, usual, usual, usual, usual, usual, usual, 9e6]);
            compared(&new, &old)[0].verdict
        };
        assert_eq!(of(0.94e6), Change::Regression);
        assert_eq!(of(0.96e6), Change::NoRegression);
    }

    #[test]
    fn pairs_that_disagree_show_no_regression() {
        let old = rows(BASELINE, &[1e6; 9]);
        // The same build on both sides, on a noisy machine.
        let new = rows("walrus", &[0.7e6, 0.8e6, 0.8e6, 0.9e6, 0.93e6, 0.94e6, 1.1e6, 1.2e6, 1.3e6]);
        let pairs = compared(&new, &old);
        assert_eq!(pairs[0].verdict, Change::Unclear { slower: 6, count: 9 });
        assert!(text(&pairs).contains("slower in 6 of 9"), "{}", text(&pairs));
    }

    #[test]
    fn the_ratio_is_taken_within_each_pair() {
        // The machine slows down steadily, which affects both builds.
        let values: Vec<f64> = (1..=9).map(|repeat| 1e6 / f64::from(repeat)).collect();
        let pairs = compared(&rows("walrus", &values), &rows(BASELINE, &values));
        assert_eq!((pairs[0].ratio.min.to_bits(), pairs[0].ratio.max.to_bits()), (1f64.to_bits(), 1f64.to_bits()));
    }

    #[test]
    fn too_few_pairs_give_no_verdict() {
        let pairs = compared(&rows("walrus", &[1e5; 8]), &rows(BASELINE, &[1e6; 9]));
        assert_eq!(pairs[0].verdict, Change::TooFewPairs { count: 8 });
        assert!(text(&pairs).contains("8 of 9 pairs"), "{}", text(&pairs));
    }

    #[test]
    fn more_latency_is_a_regression_and_less_is_none() {
        let open = |system: &str, us: f64| {
            let mut rows = rows(system, &[us; 9]);
            rows.iter_mut().for_each(|row| row.offered_per_s = Some(1e3));
            rows
        };
        let change = |new: f64, old: f64| compared(&open("walrus", new), &open(BASELINE, old))[0].verdict;
        assert_eq!(change(1200.0, 1000.0), Change::Regression);
        assert_eq!(change(1000.0, 1200.0), Change::NoRegression);
    }

    #[test]
    fn a_sustained_row_also_compares_its_longest_gap() {
        let sustained = |system: &str, gap_ms: u32| {
            let mut rows = rows(system, &[6e5; 9]);
            for row in &mut rows {
                (row.workload, row.variant) = ("sustained".into(), "light-tuned".into());
                row.add_flag(&format!("gap_ms={gap_ms}"));
            }
            rows
        };
        let pairs = compared(&sustained("walrus-kafka", 2400), &sustained(BASELINE, 600));
        assert_eq!(
            pairs.iter().map(|pair| pair.verdict).collect::<Vec<_>>(),
            [Change::NoRegression, Change::Regression]
        );
        let gap = pairs[1].cells();
        assert!(gap[0].ends_with("longest gap") && gap[2] == "600 ms" && gap[3] == "2.4 s", "{gap:?}");
    }

    #[test]
    fn the_sentence_counts_what_got_slower() {
        let slow = compared(&rows("walrus", &[8e5; 9]), &rows(BASELINE, &[1e6; 9]));
        let found = sentence(&slow).unwrap();
        assert!(found.contains("a regression in 1") && found.contains("0.8"), "{found}");
        assert_eq!(sentence(&[]), None);
    }
}
