//! The result in one sentence, no stronger than the repeats allow.

use walrus_drivers::Deployment;

use crate::results::comparisons::{Comparison, KAFKAS_CLIENT, Measure};
use crate::results::stats::{REPEATS_MIN, Verdict, three_digits};

/// The sentence that the report begins with.
pub fn headline(comparisons: &[Comparison]) -> String {
    let find = |workload: &str, deployment, mode: &str, rival: &str| {
        comparisons.iter().find(|c| {
            c.workload == workload
                && c.deployment == deployment
                && c.mode == mode
                && c.rival == rival
                && !c.is_vanilla
                && !c.is_one_in_flight
                && c.measure == Measure::RecordsPerS
        })
    };
    let networked = |workload, mode| find(workload, Deployment::Networked, mode, "kafka");
    let embedded = |rival| find("writes-burst", Deployment::Embedded, "", rival);
    let parts = [
        (
            "Over TCP, with one record a request acknowledged from the page cache, Walrus against Kafka at its best",
            [("in a burst", networked("writes-burst", "put")), ("when writing goes on", networked("writes", "put"))],
        ),
        (
            "Walrus against Kafka, both driven by librdkafka",
            [
                ("in a burst", networked("writes-burst", KAFKAS_CLIENT)),
                ("when writing goes on", networked("writes", KAFKAS_CLIENT)),
            ],
        ),
        (
            "in process, in a burst",
            [("against RocksDB", embedded("rocksdb")), ("against the original Walrus", embedded("upstream"))],
        ),
        (
            "three nodes on one machine, against three Kafka brokers",
            [
                ("with two of three copies", networked("cluster", "put")),
                ("with all three", networked("cluster", "all")),
            ],
        ),
    ];
    let parts: Vec<String> = parts.iter().filter_map(|(what, claims)| part(what, claims)).collect();
    match parts.join("; ") {
        none if none.is_empty() => match comparisons.first() {
            None => "This run holds no two rows that can be compared.".to_owned(),
            Some(c) => alone(&format!("{} against {}, {}: {}", c.ours, c.theirs, c.workload, claim(c))),
        },
        text => alone(&text),
    }
}

/// What was compared, and the claims about it; `None` if there are none.
fn part(what: &str, claims: &[(&str, Option<&Comparison>)]) -> Option<String> {
    let told: Vec<String> = claims.iter().filter_map(|(work, c)| Some(format!("{work} {}", claim((*c)?)))).collect();
    (!told.is_empty()).then(|| format!("{what}: {}", told.join(", ")))
}

/// A part as a sentence of its own.
pub fn alone(part: &str) -> String {
    let mut letters = part.chars();
    let first = letters.next().map(|letter| letter.to_uppercase().to_string()).unwrap_or_default();
    format!("{first}{}.", letters.as_str().trim_end_matches('.'))
}

/// `3.4 times as fast (3.1–3.9)`, or that nothing was shown; what else is to be known stands in the brackets.
pub fn claim(comparison: &Comparison) -> String {
    let (ratio, caveats) = (&comparison.ratio, comparison.caveats.join(", "));
    if ratio.count < REPEATS_MIN {
        let (ratio, count) = (three_digits(ratio.median), ratio.count);
        let caveats = if caveats.is_empty() { caveats } else { format!(" ({caveats})") };
        return format!(
            "a ratio of {ratio}, in {count} of the {REPEATS_MIN} repeats that would show a difference{caveats}"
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
        (Verdict::Faster, Measure::ServerCores) => format!("{times} times its processor time ({range})"),
        (Verdict::Slower, Measure::ServerCores) => {
            format!("more expensive, {times} times its processor time ({range})")
        }
        (Verdict::Faster, Measure::GapMs) => format!("back after {times} times its time ({range})"),
        (Verdict::Slower, Measure::GapMs) => format!("slower, back after {times} times its time ({range})"),
        (Verdict::Slower, Measure::P99Us) => format!("slower, {times} times its latency ({range})"),
    }
}
