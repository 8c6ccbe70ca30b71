//! Writes the summary sentence of a run, claiming no more than the repeats support.

use walrus_drivers::Deployment;

use crate::results::comparisons::{Comparison, KAFKAS_CLIENT, Measure};
use crate::results::stats::{REPEATS_MIN, Verdict};
use crate::results::units::three_digits;

/// Returns the sentence that opens the report.
pub fn headline(comparisons: &[Comparison]) -> String {
    let find = |workload: &str, deployment, mode: &str, competitor: &str| {
        comparisons.iter().find(|c| {
            c.workload == workload
                && c.deployment == deployment
                && c.mode == mode
                && c.competitor == competitor
                && !c.is_vanilla
                && !c.is_one_in_flight
                && c.measure == Measure::RecordsPerS
        })
    };
    let networked = |workload, mode| find(workload, Deployment::Networked, mode, "kafka");
    let embedded = |competitor| find("writes-burst", Deployment::Embedded, "", competitor);
    let parts = [
        (
            "Walrus against Kafka at its best, over TCP with one record per request and acknowledged from the page \
             cache",
            [("in a burst", networked("writes-burst", "put")), ("in sustained writes", networked("writes", "put"))],
        ),
        (
            "Walrus against Kafka, both driven by librdkafka",
            [
                ("in a burst", networked("writes-burst", KAFKAS_CLIENT)),
                ("in sustained writes", networked("writes", KAFKAS_CLIENT)),
            ],
        ),
        (
            "embedded, in a burst",
            [("against RocksDB", embedded("rocksdb")), ("against the original Walrus", embedded("upstream"))],
        ),
        (
            "three nodes on one machine, against three Kafka brokers",
            [
                ("with two of three replicas", networked("cluster", "put")),
                ("with all three", networked("cluster", "all")),
            ],
        ),
    ];
    let parts: Vec<String> = parts.iter().filter_map(|(what, claims)| part(what, claims)).collect();
    match parts.join("; ") {
        none if none.is_empty() => match comparisons.first() {
            None => "This run has no comparable rows.".to_owned(),
            Some(c) => as_sentence(&format!("{} against {}, {}: {}", c.ours, c.theirs, c.workload, claim(c))),
        },
        text => as_sentence(&text),
    }
}

/// Joins a subject with its claims. Returns `None` if there are no claims.
fn part(what: &str, claims: &[(&str, Option<&Comparison>)]) -> Option<String> {
    let phrases: Vec<String> = claims.iter().filter_map(|(work, c)| Some(format!("{work} {}", claim((*c)?)))).collect();
    (!phrases.is_empty()).then(|| format!("{what}: {}", phrases.join(", ")))
}

/// Turns a clause into a sentence by capitalizing it and adding a full stop.
pub fn as_sentence(part: &str) -> String {
    let mut letters = part.chars();
    let first = letters.next().map(|letter| letter.to_uppercase().to_string()).unwrap_or_default();
    format!("{first}{}.", letters.as_str().trim_end_matches('.'))
}

/// Describes a comparison, such as `3.4 times as fast (3.1–3.9)`. Caveats follow the range in the parentheses.
pub fn claim(comparison: &Comparison) -> String {
    let (ratio, caveats) = (&comparison.ratio, comparison.caveats.join(", "));
    if ratio.count < REPEATS_MIN {
        let (ratio, count) = (three_digits(ratio.median), ratio.count);
        let caveats = if caveats.is_empty() { caveats } else { format!(" ({caveats})") };
        return format!(
            "a ratio of {ratio} from only {count} of the {REPEATS_MIN} repeats needed for a verdict{caveats}"
        );
    }
    let comma = if caveats.is_empty() { "" } else { ", " };
    let range = format!("{}–{}{comma}{caveats}", three_digits(ratio.min), three_digits(ratio.max));
    let times = three_digits(ratio.median);
    match (comparison.verdict, comparison.measure) {
        (Verdict::NoDifferenceShown, _) => format!("no difference shown ({range})"),
        (Verdict::Faster, Measure::RecordsPerS) => format!("{times} times as fast ({range})"),
        (Verdict::Slower, Measure::RecordsPerS) => {
            format!("slower, {times} times its throughput ({range})")
        }
        (Verdict::Faster, Measure::P99Us) => format!("{times} times its latency ({range})"),
        (Verdict::Faster, Measure::ServerCores) => format!("{times} times its CPU time ({range})"),
        (Verdict::Slower, Measure::ServerCores) => {
            format!("more expensive, {times} times its CPU time ({range})")
        }
        (Verdict::Faster, Measure::GapMs) => format!("{times} times its failover time ({range})"),
        (Verdict::Slower, Measure::GapMs) => format!("slower, {times} times its failover time ({range})"),
        (Verdict::Slower, Measure::P99Us) => format!("slower, {times} times its latency ({range})"),
    }
}
