//! Adds up the nodes' samples to the cluster's throughput and latency over time.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use walrus_broker::status::history::{INTERVAL_MS, SAMPLES_MAX, Sample};
use walrus_broker::status::peers::{Request, Response};
use walrus_common::histogram::HistogramSnapshot;
use walrus_common::platform::clock::now_ms;

use super::Api;

const MAX_AGE: Duration = Duration::from_millis(INTERVAL_MS / 2);
/// How long after the end of an interval all nodes are assumed to have sampled it.
const SAMPLED_WITHIN_MS: u64 = 500;

impl Api {
    pub(in crate::admin) async fn history(&self) -> Value {
        Value::clone(&*self.history.get(MAX_AGE, self.collect_history()).await)
    }

    async fn collect_history(&self) -> Value {
        let to_ms = now_ms().saturating_sub(SAMPLED_WITHIN_MS) / INTERVAL_MS * INTERVAL_MS;
        let from_ms = to_ms.saturating_sub(INTERVAL_MS * (SAMPLES_MAX as u64 - 2));
        let mut by_time = BTreeMap::<u64, Vec<Sample>>::new();
        for (_, response) in self.status.ask(self.status.members(), Request::History).await {
            let Response::History(samples) = response else { continue };
            samples.into_iter().for_each(|sample| by_time.entry(sample.at_ms).or_default().push(sample));
        }
        let point = |(at_ms, samples): (&u64, &Vec<Sample>)| {
            let rate = |count: fn(&Sample) -> u64| -> f64 {
                samples.iter().map(|sample| 1000.0 * count(sample) as f64 / sample.elapsed_ms.max(1) as f64).sum()
            };
            json!({
                "at_ms": at_ms,
                "records_in": rate(|sample| sample.records_in),
                "bytes_in": rate(|sample| sample.bytes_in),
                "bytes_out": rate(|sample| sample.bytes_out),
                "produce_p99": p99_seconds(samples.iter().map(|sample| &sample.produce[..])),
                "fetch_p99": p99_seconds(samples.iter().map(|sample| &sample.fetch[..])),
            })
        };
        json!({ "points": by_time.range(from_ms..=to_ms).map(point).collect::<Value>(), "interval_ms": INTERVAL_MS })
    }
}

/// Returns the 99th percentile of the sum of histograms, or `None` if they are empty. Like Prometheus, it interpolates
/// within a bucket. If the percentile is in the last bucket, which has no upper bound, it returns the highest finite
/// bound.
fn p99_seconds<'a>(histograms: impl Iterator<Item = &'a [u64]>) -> Option<f64> {
    let bounds = HistogramSnapshot::BOUNDS_SECONDS;
    let mut counts = vec![0.0; bounds.len() + 1];
    for histogram in histograms {
        counts.iter_mut().zip(histogram).for_each(|(sum, count)| *sum += *count as f64);
    }
    let mut rank = Some(0.99 * counts.iter().sum::<f64>()).filter(|rank| *rank > 0.0)?;
    let mut lower = 0.0;
    for (count, upper) in counts.iter().zip(bounds.iter().copied()) {
        if rank <= *count {
            return Some(lower + (upper - lower) * rank / count);
        }
        rank -= count;
        lower = upper;
    }
    Some(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentile_is_that_of_all_nodes_together() {
        let bounds = HistogramSnapshot::BOUNDS_SECONDS;
        let p99 = p99_seconds([&[98, 0, 0][..], &[0, 0, 2]].into_iter()).expect("there are requests");
        assert!((p99 - f64::midpoint(bounds[1], bounds[2])).abs() < 1e-9, "{p99}");
        assert_eq!(p99_seconds([&[0, 0][..]].into_iter()), None);
    }
}
