//! Statistics that assume no particular distribution: medians, the interval of a centre, and trends.
//!
//! The source is Hollander, Wolfe and Chicken, "Nonparametric Statistical Methods", 3rd edition.

use std::cmp::Ordering;

use serde::Serialize;

/// The probability with which a 95% interval may miss the true value on each side.
const TAIL: f64 = 0.025;
/// The standard deviations beyond which a trend is significant at 1%. A report tests every line, so at 5% about half of
/// all reports would show a false trend.
const TREND_DEVIATIONS: f64 = 2.576;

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
        let min = *sorted.first()?;
        let max = *sorted.last()?;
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

/// Returns the exact 95% interval of Wilcoxon's signed-rank test (section 3.3) for the centre of a symmetric
/// distribution. Ties only make it more cautious, and `values` may be infinite.
///
/// Returns `None` for fewer than six values, because five are all on the same side of the centre in 1 of 16 samples.
pub fn interval(values: &[f64]) -> Option<(f64, f64)> {
    let outside = critical_rank_sum(values.len())?;
    let with_later = |(index, a): (usize, &f64)| values[index..].iter().map(|b| average(*a, *b)).collect::<Vec<_>>();
    let mut averages: Vec<f64> = values.iter().enumerate().flat_map(with_later).collect();
    averages.sort_by(f64::total_cmp);
    Some((averages[outside], averages[averages.len() - 1 - outside]))
}

/// Returns the mean of two values. Opposite infinities cancel.
fn average(a: f64, b: f64) -> f64 {
    let mean = f64::midpoint(a, b);
    if mean.is_nan() { 0.0 } else { mean }
}

/// Returns the largest sum of positive ranks that the signed-rank test of `count` values rejects, if it rejects any.
fn critical_rank_sum(count: usize) -> Option<usize> {
    // Each rank joins the sum with a probability of a half. Counting the ways instead would overflow at 2^count.
    // Only the lower half of the distribution is needed.
    let mut probabilities = vec![0.0; count * (count + 1) / 4 + 1];
    probabilities[0] = 1.0;
    for rank in 1..=count {
        for sum in (0..probabilities.len()).rev() {
            let with_rank = sum.checked_sub(rank).map_or(0.0, |rest| probabilities[rest]);
            probabilities[sum] = f64::midpoint(probabilities[sum], with_rank);
        }
    }
    let mut tail = 0.0;
    let first_accepted = probabilities.iter().position(|probability| {
        tail += probability;
        tail > TAIL
    });
    first_accepted?.checked_sub(1)
}

/// Returns `Greater` if the values rise significantly, and `Less` if they fall. This is the Mann-Kendall test in its
/// normal approximation (section 8.1), with a continuity correction.
pub fn trend(values: &[f64]) -> Ordering {
    let pairs = values.iter().enumerate().flat_map(|(index, a)| values[index..].iter().map(move |b| b.total_cmp(a)));
    let net_rises: i64 = pairs.map(|order| order as i64).sum();
    let count = values.len() as f64;
    let deviation = (count * (count - 1.0) * (2.0 * count + 5.0) / 18.0).sqrt();
    if (net_rises.abs() - 1) as f64 > TREND_DEVIATIONS * deviation { net_rises.cmp(&0) } else { Ordering::Equal }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns Park and Miller's random numbers between 0 and 1, which are easy to reproduce in Python.
    fn uniform() -> impl Iterator<Item = f64> {
        const MODULUS: u64 = (1 << 31) - 1;
        let states = std::iter::successors(Some(123_456_789), |state| Some(state * 48_271 % MODULUS));
        states.map(|state| state as f64 / MODULUS as f64)
    }

    #[test]
    fn the_median_of_an_even_count_is_between_the_middle_values() {
        let median = |values: &[f64]| Spread::of(values).map(|spread| spread.median);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), Some(2.5));
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[f64::NAN]), None);
    }

    /// The expected values were found by bisection on `scipy.stats.wilcoxon(values - shift, method="exact")`, version
    /// 1.17.1: the shifts at which the two-sided p-value crosses 0.05.
    #[test]
    fn the_interval_agrees_with_scipy() {
        for (count, expected) in [
            (6, "0.05380315 0.85940080"),
            (7, "0.05748905 0.70927273"),
            (10, "0.13393522 0.73000487"),
            (25, "0.29990912 0.56652036"),
            (200, "0.44357794 0.53055692"),
        ] {
            let (low, high) = interval(&uniform().take(count).collect::<Vec<_>>()).expect("an interval");
            assert_eq!(format!("{low:.8} {high:.8}"), expected, "{count} values");
        }
        assert_eq!([interval(&[1.0, 2.0, 3.0, 4.0, 100.0]), interval(&[])], [None, None]);
    }

    #[test]
    fn the_interval_misses_the_centre_as_often_as_it_should_despite_outliers() {
        const SAMPLES: usize = 10_000;
        let mut cauchy = uniform().map(|share| (std::f64::consts::PI * (share - 0.5)).tan());
        // Rank sums are whole numbers, so the exact probabilities are below 5%.
        for (count, expected) in [(6, 2.0 / 64.0), (10, 50.0 / 1024.0)] {
            let misses = (0..SAMPLES).filter(|_| {
                let values: Vec<f64> = cauchy.by_ref().take(count).collect();
                let (low, high) = interval(&values).expect("an interval");
                low > 0.0 || high < 0.0
            });
            let share = misses.count() as f64 / SAMPLES as f64;
            assert!((share - expected).abs() < 0.006, "{share} with {count} values");
        }
    }

    #[test]
    fn a_steady_rise_or_fall_is_a_trend_and_noise_is_not() {
        let rising = [1.0, 3.0, 2.0, 4.0, 6.0, 5.0, 7.0, 9.0, 8.0, 10.0];
        assert_eq!(trend(&rising), Ordering::Greater);
        assert_eq!(trend(&rising.map(|value| -value)), Ordering::Less);
        for values in [&[1.0, 2.0, 3.0, 4.0, 5.0][..], &[1.0; 10], &uniform().take(10).collect::<Vec<_>>()] {
            assert_eq!(trend(values), Ordering::Equal);
        }
    }
}
