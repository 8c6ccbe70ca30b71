//! Statistics for comparisons: medians, ranges, per-repeat ratios and verdicts.
//!
//! To cancel out noise, two builds are compared within each repeat, whose runs are only seconds apart.

use std::fmt;

use serde::Serialize;

/// Minimum number of repeats for a verdict.
pub const REPEATS_MIN: usize = 3;
/// Number of repeats when comparing two builds of the broker, whose difference is expected to be small.
pub const PAIRS: u32 = 9;

/// The median, minimum and maximum of a set of values.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Spread {
    /// Middle value; mean of the two middle ones if their number is even.
    pub median: f64,
    pub min: f64,
    pub max: f64,
    pub count: usize,
}

impl Spread {
    /// Summarizes the finite values. Returns `None` if there are none.
    pub fn of(values: &[f64]) -> Option<Self> {
        let mut sorted: Vec<f64> = values.iter().copied().filter(|v| v.is_finite()).collect();
        sorted.sort_by(f64::total_cmp);
        let count = sorted.len();
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        let median = f64::midpoint(sorted[(count - 1) / 2], sorted[count / 2]);
        Some(Self { median, min, max, count })
    }
}

/// The direction in which a measure improves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Better {
    /// Throughput.
    Higher,
    /// Latency, CPU seconds, bytes.
    Lower,
}

/// The result of comparing A with B over all repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// A won in every repeat.
    Faster,
    /// B won in every repeat.
    Slower,
    /// The repeats disagree, or there are fewer than [`REPEATS_MIN`].
    NoDifferenceShown,
}

impl Verdict {
    /// Reports a difference only if there are enough repeats and all their ratios are on the same side of 1.
    pub fn of(ratio: &Spread, better: Better) -> Self {
        let (above, below) = match better {
            Better::Higher => (Self::Faster, Self::Slower),
            Better::Lower => (Self::Slower, Self::Faster),
        };
        match ratio {
            r if r.count < REPEATS_MIN => Self::NoDifferenceShown,
            r if r.min > 1.0 => above,
            r if r.max < 1.0 => below,
            _ => Self::NoDifferenceShown,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Faster => "faster",
            Self::Slower => "slower",
            Self::NoDifferenceShown => "no difference shown",
        })
    }
}

/// Returns A ÷ B for each repeat that both have. `a` and `b` hold `(repeat, value)` pairs.
pub fn paired_ratios(a: &[(u32, f64)], b: &[(u32, f64)]) -> Vec<f64> {
    a.iter()
        .filter_map(|(repeat, value)| {
            let (_, other) = b.iter().find(|(r, _)| r == repeat)?;
            (*other > 0.0).then(|| value / other)
        })
        .collect()
}

/// Runs a sign test. Returns true if two equal systems would produce at least `agreeing` wins in `pairs` pairs with a
/// probability below 2.5%. With nine pairs, eight must agree.
pub fn is_significant(agreeing: usize, pairs: usize) -> bool {
    // `ways` is the binomial coefficient C(pairs, k).
    let (mut ways, mut as_clear) = (1.0, 0.0);
    for k in 0..=pairs {
        if k >= agreeing {
            as_clear += ways;
        }
        ways *= (pairs - k) as f64 / (k + 1) as f64;
    }
    as_clear / 2f64.powi(pairs as i32) < 0.025
}

/// Returns A ÷ B for separate runs, whose repeats cannot be paired. The range spans the worst and the best pairing.
pub fn unpaired_ratio(a: &[f64], b: &[f64]) -> Option<Spread> {
    let (a, b) = (Spread::of(a)?, Spread::of(b)?);
    if b.min <= 0.0 {
        return None;
    }
    Some(Spread { median: a.median / b.median, min: a.min / b.max, max: a.max / b.min, count: a.count.min(b.count) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eight_of_nine_pairs_are_significant_and_seven_are_not() {
        let least = |pairs| (0..=pairs).find(|agreeing| is_significant(*agreeing, pairs));
        // From the tables of the sign test, two-sided at 5 %.
        assert_eq!([5, 6, 9, 15, 25].map(least), [None, Some(6), Some(8), Some(12), Some(18)]);
    }

    fn spread(values: &[f64]) -> Spread {
        Spread::of(values).expect("values")
    }

    #[test]
    #[allow(clippy::float_cmp)] // Exact in binary.
    fn median_of_odd_and_even_counts() {
        assert_eq!(spread(&[3.0, 1.0, 2.0]).median, 2.0);
        assert_eq!(spread(&[4.0, 1.0, 2.0, 3.0]).median, 2.5);
        assert!(Spread::of(&[]).is_none());
        assert!(Spread::of(&[f64::NAN]).is_none());
    }

    #[test]
    fn one_disagreeing_repeat_prevents_a_verdict() {
        assert_eq!(Verdict::of(&spread(&[3.0, 2.0, 1.01]), Better::Higher), Verdict::Faster);
        assert_eq!(Verdict::of(&spread(&[3.0, 2.0, 0.99]), Better::Higher), Verdict::NoDifferenceShown);
        assert_eq!(Verdict::of(&spread(&[3.0, 2.0, 1.0]), Better::Higher), Verdict::NoDifferenceShown);
        assert_eq!(Verdict::of(&spread(&[0.3, 0.2, 0.9]), Better::Higher), Verdict::Slower);
    }

    #[test]
    fn for_latency_less_is_faster() {
        assert_eq!(Verdict::of(&spread(&[0.3, 0.2, 0.9]), Better::Lower), Verdict::Faster);
        assert_eq!(Verdict::of(&spread(&[1.3, 1.2, 1.9]), Better::Lower), Verdict::Slower);
    }

    #[test]
    fn too_few_repeats_show_nothing() {
        assert_eq!(Verdict::of(&spread(&[9.0, 8.0]), Better::Higher), Verdict::NoDifferenceShown);
    }

    #[test]
    #[allow(clippy::float_cmp)] // Exact in binary.
    fn ratios_pair_equal_repeats_only() {
        let a = [(1, 10.0), (2, 30.0), (3, 50.0)];
        let b = [(3, 10.0), (1, 10.0), (4, 1.0)];
        let ratio = spread(&paired_ratios(&a, &b));
        assert_eq!((ratio.min, ratio.max, ratio.count), (1.0, 5.0, 2));
        assert!(paired_ratios(&a, &[(1, 0.0)]).is_empty());
    }

    #[test]
    #[allow(clippy::float_cmp)] // The same division on both sides.
    fn unpaired_ratios_take_the_extremes() {
        let ratio = unpaired_ratio(&[10.0, 12.0, 14.0], &[10.0, 11.0, 13.0]).expect("a ratio");
        assert!(ratio.min < 1.0 && ratio.max == 14.0 / 10.0);
        assert_eq!(Verdict::of(&ratio, Better::Higher), Verdict::NoDifferenceShown);
    }
}
