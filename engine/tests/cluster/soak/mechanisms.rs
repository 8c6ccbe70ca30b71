//! Counts the uses of the mechanisms that the soak test is meant to exercise.
//!
//! A node does without most of them if they fail, so a run without violations does not show that they ran.

use std::collections::BTreeMap;
use std::fmt;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;

use crate::support::verdict::sum_of_series;

/// What is counted, and the start of the series that count it.
const COUNTERS: [(&str, &str); 11] = [
    ("failovers", r#"walrus_leader_changes_total{cause="failover"}"#),
    ("rotations", r#"walrus_leader_changes_total{cause="rotation"}"#),
    ("moves for pressure", r#"walrus_balance_handovers_total{cause="pressure"}"#),
    ("bytes of moved segments", "walrus_balance_moved_bytes_total"),
    ("bytes produced over old routes", r#"walrus_forwarded_bytes_total{request="produce"}"#),
    ("bytes fetched over old routes", r#"walrus_forwarded_bytes_total{request="fetch"}"#),
    ("referrals", "walrus_referrals_total"),
    ("transactions", "walrus_transactions_total"),
    ("deliveries to share groups", "walrus_share_outcomes_total"),
    ("compaction passes", "walrus_compaction_passes_total"),
    ("bytes read from the bucket", "walrus_remote_downloaded_bytes_total"),
];

type Counts = [u64; COUNTERS.len()];

/// The uses so far. They are lower bounds, because a restart resets a node's counters.
#[derive(Default)]
pub struct Mechanisms {
    /// The incidents before or during which the links were really full.
    pub full_links: u64,
    totals: Counts,
    /// Each node's counters when they were last read.
    latest: BTreeMap<u64, Counts>,
}

impl Mechanisms {
    /// Adds what the running nodes have counted since the last call.
    pub fn count(&mut self, cluster: &Cluster) {
        for node in cluster.running() {
            // Skipping a node that does not answer would hide its failovers.
            let (_, scrape) = eventually("the node reports its metrics", || cluster.node(node).admin_get("/metrics"));
            self.add(node, COUNTERS.map(|(_, series)| sum_of_series(&scrape, series) as u64));
        }
    }

    fn add(&mut self, node: u64, counts: Counts) {
        let before = self.latest.insert(node, counts).unwrap_or_default();
        for (index, total) in self.totals.iter_mut().enumerate() {
            *total += counts[index].saturating_sub(before[index]);
        }
    }

    /// Returns the failovers up to the last call of [`Mechanisms::count`].
    pub fn failovers(&self) -> u64 {
        self.totals[0]
    }

    /// Returns the names of those that never ran.
    pub fn unused(&self) -> Vec<&'static str> {
        self.all().filter(|(_, uses)| *uses == 0).map(|(name, _)| name).collect()
    }

    fn all(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let names = COUNTERS.into_iter().map(|(name, _)| name);
        names.zip(self.totals).chain([("full links", self.full_links)])
    }
}

impl fmt::Display for Mechanisms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let items: Vec<String> = self.all().map(|(name, uses)| format!("{name} {uses}")).collect();
        f.write_str(&items.join(", "))
    }
}

#[test]
fn a_use_counts_once_and_outlasts_a_restart() {
    let mut counts = [3; COUNTERS.len()];
    counts[0] = 0;
    let mut mechanisms = Mechanisms::default();
    mechanisms.add(1, counts);
    mechanisms.add(1, counts);
    mechanisms.add(1, Counts::default());

    assert_eq!(mechanisms.totals, counts);
    assert_eq!(mechanisms.unused(), ["failovers", "full links"]);
}
