//! The topics of a minute, and the load on them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use walrus_common::types::Durability;

use crate::support::cluster::Cluster;
use crate::support::dice::Dice;
use crate::support::history::{History, Id, Nanos, Outcome, Sent};
use crate::support::load::{Load, Manner};

/// A history must fit into memory, and be judged within seconds.
const GENTLE: Manner = Manner { pace: Duration::from_millis(40), patience: Duration::from_secs(12) };
/// What waits for a node that is gone says nothing about the others, so some ask anew soon.
const IMPATIENT: Manner = Manner { patience: Duration::from_secs(1), ..GENTLE };
/// Topics that are only written, beside the busy one.
const OTHER_TOPICS: u64 = 5;
/// Longer than any run lasts: whatever a clock says meanwhile, nothing is old enough to go.
const RETENTION: &str = "retention_ms=86400000";

/// Topics under load.
pub struct Topics {
    pub durability: Durability,
    busy: String,
    /// Producers, readers by offset and by cursor, who go to another node when theirs does not answer; and one
    /// impatient producer that stays at each node, so that writes come in everywhere.
    on_busy: Vec<Load>,
    /// Such producers only. (Those that go elsewhere may all meet at the one node that is not well.)
    on_others: Vec<Load>,
}

/// A time in which something was wrong.
pub struct Bad {
    pub when: Range<Nanos>,
    pub what: String,
    /// Could writes go on?
    pub quorum: bool,
}

impl Topics {
    /// Creates new ones. The dice decide about them where the caller does not.
    pub fn start(cluster: &Cluster, number: u64, dice: &mut Dice, durability: Option<Durability>) -> Self {
        let drawn = dice.one_of(&[Durability::Synced, Durability::PageCache]);
        let durability = durability.unwrap_or(drawn);
        let segments = format!("segment_entries={}", dice.one_of(&[300, 3_000, 100_000]));
        let settings = [&*format!("tier={durability}"), &*segments, RETENTION];
        let busy = format!("busy-{number}");
        let others: Vec<String> = (0..OTHER_TOPICS).map(|which| format!("other-{number}-{which}")).collect();
        others.iter().chain([&busy]).for_each(|topic| cluster.register(topic, &settings));
        println!("new topics: {durability}, {segments}");

        let nodes = cluster.addresses();
        let mut on_busy = vec![Load::start_as(GENTLE, nodes.clone(), &busy)];
        let at_each = |topics: &[String]| -> Vec<Load> {
            nodes.iter().map(|node| Load::put_as(IMPATIENT, vec![node.clone()], topics.to_vec())).collect()
        };
        on_busy.extend(at_each(std::slice::from_ref(&busy)));
        let on_others = at_each(&others);
        Topics { durability, busy, on_busy, on_others }
    }

    /// Records acknowledged so far.
    pub fn acked(&self) -> u64 {
        self.on_busy.iter().map(Load::acked).sum()
    }

    /// Ends the load. Returns what it saw of each topic.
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

/// The longest time without any acknowledgement while there was a quorum, and what was wrong then. It ends with the last
/// request, for a topic may take no writes ever again.
pub fn longest_pause<'a>(history: &History, bad: &'a [Bad]) -> (Duration, &'a str) {
    let acked = history.sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Acked(_)));
    let asked = history.sent.iter().map(|sent| sent.asked_at);
    let mut times: Vec<Nanos> =
        acked.map(|sent| sent.answered_at).chain(asked.clone().min()).chain(asked.max()).collect();
    times.sort_unstable();
    let pause = |pair: &[Nanos]| {
        let mut meanwhile = bad.iter().filter(|bad| bad.when.start < pair[1] && pair[0] < bad.when.end);
        // Without a quorum nobody can write; from then on the time counts.
        let ends = meanwhile.clone().filter(|bad| !bad.quorum).map(|bad| bad.when.end);
        let from = ends.fold(pair[0], Nanos::max);
        let what = meanwhile.next().map_or("nothing was wrong", |bad| &*bad.what);
        (Duration::from_nanos(pair[1].saturating_sub(from)), what)
    };
    times.windows(2).map(pause).max().unwrap_or((Duration::ZERO, "nothing was asked for"))
}

#[test]
fn a_topic_that_takes_no_writes_any_more_has_a_long_pause() {
    const SECOND: Nanos = 1_000_000_000;
    let sent = |second: Nanos| Sent {
        id: Id { producer: 1, sequence: second },
        connection: 1,
        asked_at: second * SECOND,
        answered_at: second * SECOND,
        outcome: if second <= 5 { Outcome::Acked(None) } else { Outcome::Refused },
    };
    let history = History { sent: (1..=60).map(sent).collect(), ..History::default() };
    assert_eq!(longest_pause(&history, &[]).0, Duration::from_secs(55));
    let bad = |quorum| [Bad { when: 5 * SECOND..50 * SECOND, what: "a fault".into(), quorum }];
    assert_eq!(longest_pause(&history, &bad(true)), (Duration::from_secs(55), "a fault"));
    assert_eq!(longest_pause(&history, &bad(false)), (Duration::from_secs(10), "a fault"));
}
