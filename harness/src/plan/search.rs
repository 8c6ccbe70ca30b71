//! Chooses the rates of a case with `search_rate`. Each becomes a point of an ordinary sweep.
//!
//! The rate doubles until no row holds it. Then, for one row after the other, the search halves the gap between the
//! rate that it holds and the next one that was tried. **Invariant:** every row runs at every rate, so that the rounds
//! are paired. The next rate depends only on saved rows, so a resumed run takes the same steps.

use super::{Block, TIMED_BYTES_PER_S};
use crate::results::RowKey;
use crate::results::case::Case;
use crate::results::csv::SummaryRow;
use crate::results::stats::Spread;

/// A system holds a rate only if it achieves this share of it.
const HELD_SHARE: f64 = 0.95;
/// The search ends when a row's gap is at most one part in this many of its rate.
const PRECISION: u64 = 8;
/// A row that does not hold the first rate is tried down to one part in this many of it.
const DESCENT: u64 = 16;
/// The number of steps that the estimate assumes, and their limit.
pub const LIKELY_STEPS: f64 = 12.0;
const STEPS_MAX: usize = 40;

/// Returns true if the rounds of one row hold the rate of their case.
pub fn holds(rounds: &[&SummaryRow]) -> bool {
    let valid = || rounds.iter().filter(|row| row.is_valid());
    let median = |value: fn(&SummaryRow) -> Option<f64>| {
        Spread::of(&valid().filter_map(|row| value(row)).collect::<Vec<_>>()).map(|spread| spread.median)
    };
    valid().next().is_some_and(|SummaryRow { case, .. }| {
        let needed_per_s = HELD_SHARE * case.rate_per_s.unwrap_or(0) as f64;
        median(|row| row.p99_us).is_some_and(|p99_us| p99_us <= f64::from(case.p99_max_ms) * 1e3)
            && median(|row| Some(row.records_per_s)).is_some_and(|per_s| per_s >= needed_per_s)
    })
}

/// Returns the highest rate that a search tries, which bounds its disk space.
pub fn rate_max(case: &Case) -> u64 {
    let per_s = TIMED_BYTES_PER_S / f64::from(case.replicas) / case.record_bytes().mean();
    (per_s as u64).max(case.rate_per_s.unwrap_or(0))
}

/// Returns the step of a search at this rate.
pub fn step(block: &Block, rate_per_s: u64) -> Block {
    let mut varies: Vec<&str> = block.case.varied().chain(["rate_per_s"]).collect();
    varies.sort_unstable();
    varies.dedup();
    let case = Case { rate_per_s: Some(rate_per_s), varies: varies.join(" "), ..block.case.clone() };
    Block { case, ..block.clone() }
}

/// Returns the rate that follows those that were `tried`, given the `rows` of the run, or `None` at the end.
pub fn next_rate(block: &Block, tried: &[u64], rows: &[SummaryRow]) -> Option<u64> {
    let first = block.case.rate_per_s?;
    if tried.is_empty() || tried.len() >= STEPS_MAX {
        return tried.is_empty().then_some(first);
    }

    let mut rates = tried.to_vec();
    rates.sort_unstable();
    let rows_at = |rate: &u64| -> Vec<&SummaryRow> {
        let case = step(block, *rate).case;
        rows.iter().filter(|row| row.workload == block.workload && row.case == case).collect()
    };
    let points: Vec<_> = rates.iter().map(rows_at).collect();

    let of_row = |own: &&SummaryRow| {
        let name = |row: &SummaryRow| RowKey { case: Case::default(), ..RowKey::of(row) };
        let is_held = |point: &&Vec<&SummaryRow>| {
            holds(&point.iter().copied().filter(|row| name(row) == name(own)).collect::<Vec<_>>())
        };
        let (held, others) = rates.split_at(points.iter().take_while(is_held).count());
        match (held.last(), others.first()) {
            (Some(held), None) => Some(2 * held).filter(|rate| *rate <= rate_max(&block.case)),
            (Some(held), Some(missed)) => (missed - held > (held / PRECISION).max(1)).then(|| held.midpoint(*missed)),
            (None, missed) => missed.map(|missed| missed / 2).filter(|rate| *rate >= first.div_ceil(DESCENT)),
        }
    };
    points[0].iter().filter_map(of_row).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::fixture::tail_row;

    /// Returns the rates that a search tries on systems that reach these rates.
    fn search(limits: &[(&str, u64)]) -> Vec<u64> {
        let row = |system| SummaryRow { round: 1, ..tail_row("offered-rates", system, "tuned", 10e3, 1e3) };
        let block = Block { workload: "offered-rates".into(), case: row("kafka").case, ..Block::default() };
        let (mut tried, mut rows) = (Vec::new(), Vec::new());
        while let Some(rate) = next_rate(&block, &tried, &rows) {
            tried.push(rate);
            rows.extend(limits.iter().map(|(system, limit)| SummaryRow {
                case: step(&block, rate).case,
                records_per_s: rate.min(*limit) as f64,
                ..row(system)
            }));
        }
        tried
    }

    #[test]
    fn the_rate_doubles_and_then_closes_in_on_the_limit_of_each_row() {
        let tried = search(&[("kafka", 13_000), ("walrus-kafka", 50_000)]);
        assert_eq!(tried, [10_000, 20_000, 40_000, 80_000, 60_000, 50_000, 55_000, 15_000, 12_500, 13_750]);
    }

    #[test]
    fn a_search_ends_if_no_rate_or_every_rate_is_held() {
        assert_eq!(search(&[("kafka", 1)]), [10_000, 5000, 2500, 1250, 625]);
        assert_eq!(search(&[("kafka", u64::MAX)]).last(), Some(&2_560_000));
    }
}
