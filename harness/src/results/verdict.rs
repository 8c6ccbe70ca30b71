//! Divides one system's values by another's, round by round, and decides whether the first is better or worse.
//!
//! Every comparison uses this one rule: two systems, two builds, two runs, and a system with itself. The values of a
//! round are measured seconds apart, so their ratio cancels most of what the machine did meanwhile. The statistics work
//! on its logarithm, which is symmetric around 0 if the systems are equal.
//!
//! **Invariant:** a ratio is the quotient of the two medians that are shown beside it, and lies in its interval. The
//! interval comes from the rounds' ratios, and is widened if it would miss the quotient. That only makes it more cautious.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::results::labels::count;
use crate::results::measure::Reading;
use crate::results::stats::{self, Better};

/// A smaller factor rounds to 1.00.
const SAME_BELOW: f64 = 1.005;

/// What the interval of a [`Ratio`] says about the first system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    Better,
    Worse,
    /// The interval contains 1. Its width says how large a difference could have gone unnoticed.
    NoDifferenceFound,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Better => "better",
            Self::Worse => "worse",
            Self::NoDifferenceFound => "no difference found",
        })
    }
}

/// One system's value divided by another's.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Ratio {
    /// The quotient of the two medians, from 0 to infinity.
    pub value: f64,
    /// The ends of the 95% confidence interval. `None` with fewer than six rounds.
    pub interval: Option<(f64, f64)>,
    /// `None` if there is no interval.
    pub verdict: Option<Verdict>,
    pub rounds: usize,
    better: Better,
    /// How the true ratio compares with `value`. It is not `Equal` if one of the two values is only a lower bound.
    #[serde(skip)]
    bound: Ordering,
    /// `Greater` if the first system gained on the second from round to round, and `Less` if it lost ground.
    #[serde(skip)]
    pub trend: Ordering,
}

impl Ratio {
    /// Returns `first` ÷ `second`, or `None` if one of them failed.
    pub fn of(first: &Reading, second: &Reading, better: Better) -> Option<Self> {
        if first.is_failed() || second.is_failed() {
            return None;
        }
        let of_medians = log_ratio(first.spread.median, second.spread.median);
        let mut logs = log_ratios(&first.rounds, &second.rounds);
        if logs.is_empty() {
            // The systems failed in different rounds, which leaves no pair.
            logs.push(of_medians);
        }
        let interval = stats::interval(&logs).map(|(low, high)| (low.min(of_medians), high.max(of_medians)));

        let is_higher_better = better == Better::Higher;
        let verdict = interval.map(|(low, high)| {
            if (low..=high).contains(&0.0) {
                Verdict::NoDifferenceFound
            } else if (low > 0.0) == is_higher_better {
                Verdict::Better
            } else {
                Verdict::Worse
            }
        });
        let trend = stats::trend(&logs);
        Some(Self {
            value: of_medians.exp(),
            interval: interval.map(|(low, high)| (low.exp(), high.exp())),
            verdict,
            rounds: logs.len(),
            better,
            bound: first.is_lower_bound.cmp(&second.is_lower_bound),
            trend: if is_higher_better { trend } else { trend.reverse() },
        })
    }

    /// Converts the value or an end of the interval to a factor that is above 1 if it favours the first system.
    pub fn oriented(&self, ratio: f64) -> f64 {
        if self.better == Better::Higher { ratio } else { ratio.recip() }
    }

    /// Returns the factor between the systems, which is at least 1 whichever is ahead.
    pub fn factor(&self) -> f64 {
        self.value.max(self.value.recip())
    }

    /// Returns `Greater` if the first system is better, and `Less` if it is worse. Without a verdict, the value
    /// decides, so that a loss is still listed if it was measured only once.
    pub fn lead(&self) -> Ordering {
        match self.verdict {
            Some(Verdict::Better) => Ordering::Greater,
            Some(Verdict::Worse) => Ordering::Less,
            None if self.factor() >= SAME_BELOW => self.oriented(self.value).total_cmp(&1.0),
            _ => Ordering::Equal,
        }
    }

    /// Formats the value: `1.63`, `≤ 0.018`.
    pub fn value_text(&self) -> String {
        bounded(self.value, self.bound)
    }

    /// Formats the ratio without its interval: `0.43, better`, `≤ 0.018, 1 run`. The number is that of the long form,
    /// so that a chart and a table never give two numbers for one line.
    pub fn answer(&self) -> String {
        match self.verdict {
            Some(verdict @ Verdict::NoDifferenceFound) => verdict.to_string(),
            Some(verdict) => format!("{}, {verdict}", self.value_text()),
            None => format!("{}, {}", self.value_text(), self.interval_text()),
        }
    }

    /// Formats the interval, or the number of runs if they are too few for one: `1.51–1.73`, `3 runs`.
    pub fn interval_text(&self) -> String {
        match self.interval {
            Some((low, high)) => format!("{}–{}", number(low), number(high)),
            None => count(self.rounds, "run"),
        }
    }
}

impl fmt::Display for Ratio {
    /// Writes `1.63 (1.51–1.73), better` or `1.17 (3 runs)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.value_text(), self.interval_text())?;
        self.verdict.map_or(Ok(()), |verdict| write!(f, ", {verdict}"))
    }
}

/// Returns the logarithm of the ratio in each round that both systems completed, in the order of the rounds.
fn log_ratios(first: &BTreeMap<u32, f64>, second: &BTreeMap<u32, f64>) -> Vec<f64> {
    first.iter().filter_map(|(round, value)| Some(log_ratio(*value, *second.get(round)?))).collect()
}

/// Two zeros are equal, such as two systems that both lost nothing. One zero gives an infinity, which ranks can handle.
fn log_ratio(first: f64, second: f64) -> f64 {
    if first == 0.0 && second == 0.0 { 0.0 } else { (first / second).ln() }
}

fn bounded(ratio: f64, bound: Ordering) -> String {
    let sign = match bound {
        Ordering::Less if ratio > 0.0 => "≤ ",
        Ordering::Greater if ratio.is_finite() => "≥ ",
        _ => "",
    };
    format!("{sign}{}", number(ratio))
}

/// Formats a ratio with at least two significant digits, and a third decimal if it would otherwise look like 1.
fn number(ratio: f64) -> String {
    let decimals = match ratio {
        f64::INFINITY => return "∞".to_owned(),
        100.0.. | ..=0.0 => 0,
        10.0.. => 1,
        0.995..0.9995 | 1.0005..SAME_BELOW => 3,
        0.1.. => 2,
        _ => (1.0 - ratio.log10().floor()) as usize,
    };
    format!("{ratio:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(values: &[f64]) -> Reading {
        Reading::of((1..).zip(values.iter().copied()), |_| String::new()).expect("values")
    }

    fn text(first: &Reading, second: &Reading, better: Better) -> String {
        Ratio::of(first, second, better).expect("a ratio").to_string()
    }

    #[test]
    fn the_interval_alone_decides_however_small_or_large_the_ratio_is() {
        let second = reading(&[100.0; 6]);
        for (values, better, expected) in [
            (&[101.0, 102.0, 102.0, 102.0, 102.0, 103.0][..], Better::Higher, "1.02 (1.01–1.03), better"),
            (&[102.0; 6], Better::Lower, "1.02 (1.02–1.02), worse"),
            (&[50.0; 6], Better::Higher, "0.50 (0.50–0.50), worse"),
            (&[50.0; 6], Better::Lower, "0.50 (0.50–0.50), better"),
            (&[100.0, 300.0, 300.0, 300.0, 300.0, 300.0], Better::Higher, "3.00 (1.00–3.00), no difference found"),
            (&[300.0; 5], Better::Higher, "3.00 (5 runs)"),
        ] {
            assert_eq!(text(&reading(values), &second, better), expected);
        }
    }

    #[test]
    fn rounds_are_paired_by_their_number_so_that_drift_cancels() {
        let second = [64.0, 32.0, 16.0, 8.0, 4.0, 2.0, 1.0];
        let mut first = reading(&second.map(|value| 1.1 * value));
        first.rounds.remove(&2);
        assert_eq!(text(&first, &reading(&second), Better::Higher), "1.10 (1.10–1.10), better");
    }

    #[test]
    fn a_ratio_is_the_quotient_of_its_figures_also_in_its_short_form() {
        let restarts = reading(&[0.09, 0.1, 0.12, 0.8, 0.9, 1.0]);
        assert_eq!(text(&reading(&[13.8; 6]), &restarts, Better::Lower), "30.0 (13.8–153), worse");

        let answer = |first: f64, second: f64, rounds| {
            Ratio::of(&reading(&vec![first; rounds]), &reading(&vec![second; rounds]), Better::Lower)
                .expect("a ratio")
                .answer()
        };
        assert_eq!(
            [answer(1.001, 1.0, 6), answer(5.0, 0.0, 6), answer(1.0, 2.0, 6)],
            ["1.001, worse", "∞, worse", "0.50, better"]
        );
        assert_eq!([answer(0.0, 0.0, 1), answer(5.0, 0.0, 1)], ["1.00, 1 run", "∞, 1 run"]);
    }

    #[test]
    fn zeros_and_lower_bounds_have_a_ratio_and_only_a_failure_has_none() {
        let at_least = |value| Reading { is_lower_bound: true, ..reading(&[value]) };
        let of_round_two = Reading::of([(2, 4.0)], |_| String::new()).expect("a value");
        for (first, second, expected) in [
            (reading(&[0.0]), at_least(3.0), "0 (1 run)"),
            (reading(&[3.0]), reading(&[0.0]), "∞ (1 run)"),
            (reading(&[0.0; 6]), reading(&[0.0; 6]), "1.00 (1.00–1.00), no difference found"),
            (reading(&[0.0, 1.0]), reading(&[1.0, 0.0]), "1.00 (2 runs)"),
            (reading(&[1.0]), at_least(4.0), "≤ 0.25 (1 run)"),
            (at_least(4.0), reading(&[1.0]), "≥ 4.00 (1 run)"),
            (reading(&[1.0]), of_round_two, "0.25 (1 run)"),
        ] {
            assert_eq!(text(&first, &second, Better::Lower), expected);
        }
        assert_eq!(Ratio::of(&reading(&[1.0]), &Reading::failed(), Better::Lower), None);
    }
}
