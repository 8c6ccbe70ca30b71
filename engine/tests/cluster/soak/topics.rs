//! The topics used for one minute of the soak test, and the load on them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use walrus_common::types::Durability;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::history::{History, Id, Nanos, Outcome, Sent};

use crate::support::kafka_client::configure;
use crate::support::load::{Load, ProducerTiming};
use crate::support::rng::Rng;

/// Slow enough that a history fits into memory and can be checked within seconds.
pub const SLOW_PACE: ProducerTiming =
    ProducerTiming { pace: Duration::from_millis(40), timeout: Duration::from_secs(12) };
/// A producer that is blocked on a dead node shows nothing about the others, so these producers time out quickly.
const SHORT_TIMEOUT: ProducerTiming = ProducerTiming { timeout: Duration::from_secs(1), ..SLOW_PACE };
/// Number of write-only topics, in addition to the busy one.
const OTHER_TOPICS: u64 = 5;
/// Longer than any run, so retention must never remove a record, even while a clock is wrong.
const RETENTION: &str = "retention_ms=86400000";
/// The settings that upload a topic's sealed segments. A size of their own keeps them from shrinking with [`EVICTED`].
pub const OFFLOADED: [(&str, &str); 2] = [("segment.bytes", "64000000"), ("remote.storage.enable", "true")];
/// The further setting that deletes the local copies.
pub const EVICTED: [(&str, &str); 1] = [("local.retention.bytes", "0")];

/// Topics under load.
pub struct Topics {
    pub durability: Durability,
    busy: String,
    /// A full load whose clients fail over between nodes, plus one short-timeout producer pinned to each node.
    on_busy: Vec<Load>,
    /// Only pinned producers. Producers that fail over could all end up blocked on the one faulty node.
    on_others: Vec<Load>,
}

/// The time span of an incident.
pub struct FaultWindow {
    pub when: Range<Nanos>,
    pub what: String,
    /// True if a quorum remained available.
    pub quorum: bool,
    pub has_full_links: bool,
}

impl Topics {
    /// Creates the topics and starts the load. Settings are random, except for a given `durability`.
    pub fn start(cluster: &Cluster, number: u64, rng: &mut Rng, durability: Option<Durability>) -> Self {
        let drawn = rng.one_of(&[Durability::Synced, Durability::PageCache]);
        let durability = durability.unwrap_or(drawn);
        let segments = format!("segment_entries={}", rng.one_of(&[300, 3_000, 100_000]));
        let rotation = rng.one_of(&["rotate=load", "rotate=load", "rotate=always"]);
        let settings = [&*format!("durability={durability}"), &*segments, rotation, RETENTION];
        let busy = format!("busy-{number}");
        let others: Vec<String> = (0..OTHER_TOPICS).map(|which| format!("other-{number}-{which}")).collect();
        others.iter().chain([&busy]).for_each(|topic| cluster.register(topic, &settings));
        configure(cluster, &others[0], &[&OFFLOADED[..], &EVICTED].concat());
        println!("new topics: {durability}, {segments}, {rotation}");

        let nodes = cluster.addresses();
        let mut on_busy = vec![Load::start_as(SLOW_PACE, nodes.clone(), &busy)];
        let at_each = |topics: &[String]| -> Vec<Load> {
            nodes.iter().map(|node| Load::put_as(SHORT_TIMEOUT, vec![node.clone()], topics.to_vec())).collect()
        };
        on_busy.extend(at_each(std::slice::from_ref(&busy)));
        let on_others = at_each(&others);
        Topics { durability, busy, on_busy, on_others }
    }

    /// Returns the number of records acknowledged on the busy topic.
    pub fn acked(&self) -> u64 {
        self.on_busy.iter().map(Load::acked).sum()
    }

    /// Stops the load and returns the history of each topic.
    pub fn finish(self) -> Vec<(String, History)> {
        let mut busy = History::default();
        self.on_busy.into_iter().for_each(|load| busy.merge(load.finish()));
        let mut all = BTreeMap::from([(self.busy, busy)]);
        for (topic, history) in self.on_others.into_iter().flat_map(Load::finish_each) {
            all.entry(topic).or_default().merge(history);
        }
        all.into_iter().collect()
    }
}

/// Deletes a topic that has been verified.
pub fn delete(cluster: &Cluster, topic: &str) {
    let mut client = cluster.client(cluster.running()[0]);
    eventually(&format!("{topic} is deleted"), || client.delete(topic).ok());
}

/// Returns the longest time without an acknowledgement while a quorum was available, and the incident at that time. The
/// last request counts as an end point, so that a topic that never recovers is detected. Considers either the pauses that
/// overlap an incident on full links, or all others.
pub fn longest_pause<'a>(history: &History, bad: &'a [FaultWindow], is_on_full_links: bool) -> (Duration, &'a str) {
    let acked = history.sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Acked(_)));
    let asked = history.sent.iter().map(|sent| sent.sent_at);
    let mut times: Vec<Nanos> =
        acked.map(|sent| sent.completed_at).chain(asked.clone().min()).chain(asked.max()).collect();
    times.sort_unstable();
    let pause = |pair: &[Nanos]| {
        let mut meanwhile = bad.iter().filter(|bad| bad.when.start < pair[1] && pair[0] < bad.when.end);
        if meanwhile.clone().any(|bad| bad.has_full_links) != is_on_full_links {
            return None;
        }
        // Writes are impossible without a quorum, so count only from the end of such an incident.
        let ends = meanwhile.clone().filter(|bad| !bad.quorum).map(|bad| bad.when.end);
        let from = ends.fold(pair[0], Nanos::max);
        let what = meanwhile.next().map_or("no fault", |bad| &*bad.what);
        Some((Duration::from_nanos(pair[1].saturating_sub(from)), what))
    };
    times.windows(2).filter_map(pause).max().unwrap_or((Duration::ZERO, "no requests"))
}

#[test]
fn a_topic_that_never_recovers_has_a_long_pause() {
    const SECOND: Nanos = 1_000_000_000;
    let sent = |second: Nanos| Sent {
        id: Id { producer: 1, sequence: second },
        connection: 1,
        sent_at: second * SECOND,
        completed_at: second * SECOND,
        outcome: if second <= 5 { Outcome::Acked(None) } else { Outcome::Rejected },
    };
    let history = History { sent: (1..=60).map(sent).collect(), ..History::default() };
    assert_eq!(longest_pause(&history, &[], false).0, Duration::from_secs(55));
    let bad = |quorum, has_full_links| {
        [FaultWindow { when: 5 * SECOND..50 * SECOND, what: "a fault".into(), quorum, has_full_links }]
    };
    assert_eq!(longest_pause(&history, &bad(true, false), false), (Duration::from_secs(55), "a fault"));
    assert_eq!(longest_pause(&history, &bad(false, false), false), (Duration::from_secs(10), "a fault"));
    assert_eq!(longest_pause(&history, &bad(true, true), true), (Duration::from_secs(55), "a fault"));
    assert_eq!(longest_pause(&history, &bad(true, true), false), (Duration::from_secs(1), "no fault"));
}
