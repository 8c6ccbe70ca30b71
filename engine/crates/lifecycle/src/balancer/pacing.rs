//! Decides when balancing may act: only in a stable cluster, and less often if its work keeps being undone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::NodeId;
use walrus_config::Config;
use walrus_metadata::balance::evening::Restraints;
use walrus_metadata::state::State;

/// Longest interval between two checks of the cluster.
const INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The [`long_delay`] is this many times `--balance-delay-ms`.
const DELAY_FACTOR: u32 = 3;
/// Longest pause between two plans, in intervals.
const PAUSE_MAX: u32 = 128;
/// Planning visits every partition, so large clusters plan less often. After a plan that had nothing to do, the
/// balancer pauses for one interval per this number of partitions.
const PARTITIONS_PER_INTERVAL: usize = 10_000;

/// Returns the interval between two checks of the cluster.
pub(crate) fn interval(config: &Config) -> Duration {
    (Duration::from_millis(config.balance_delay_ms) / 4).min(INTERVAL_MAX)
}

/// Returns how long an imbalance must last before sealed segments move, and how long pressure is remembered.
pub(crate) fn long_delay(config: &Config) -> Duration {
    Duration::from_millis(config.balance_delay_ms).saturating_mul(DELAY_FACTOR)
}

/// The inputs of a plan. While they are unchanged, a cluster that was balanced still is.
#[derive(PartialEq, Eq)]
pub(super) struct Basis {
    commands: u64,
    partitions: usize,
    usable_nodes: BTreeMap<NodeId, u64>,
    restraints: Restraints,
}

impl Basis {
    pub(super) fn new(state: &State, usable_nodes: BTreeMap<NodeId, u64>, restraints: Restraints) -> Self {
        Basis { commands: state.commands, partitions: state.partitions.len(), usable_nodes, restraints }
    }

    /// Returns the pause after a plan that had nothing to do.
    pub(super) fn pause(&self, interval: Duration) -> Duration {
        interval * (self.partitions / PARTITIONS_PER_INTERVAL) as u32
    }
}

/// The keys that have been seen within some time.
pub(super) struct Recent<K>(BTreeMap<K, Instant>);

impl<K> Default for Recent<K> {
    fn default() -> Self {
        Recent(BTreeMap::new())
    }
}

impl<K: Ord + Copy> Recent<K> {
    /// Records the keys that are `seen` now, and forgets those that have not been for longer than `memory`.
    pub(super) fn update(&mut self, seen: impl IntoIterator<Item = K>, now: Instant, memory: Duration) {
        self.0.extend(seen.into_iter().map(|key| (key, now)));
        self.0.retain(|_, at| now - *at <= memory);
    }

    pub(super) fn keys(&self) -> BTreeSet<K> {
        self.0.keys().copied().collect_ordered()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Tracks for how long the same processes have been running.
#[derive(Default)]
pub(crate) struct Stability(Option<(BTreeMap<NodeId, u64>, Instant)>);

impl Stability {
    /// Records the current incarnation ids, and returns for how long they have been unchanged. `None` means that the
    /// cluster is changing.
    pub(crate) fn observe(&mut self, nodes: Option<BTreeMap<NodeId, u64>>, now: Instant) -> Duration {
        if self.0.as_ref().map(|(known, _)| known) != nodes.as_ref() {
            self.0 = nodes.map(|nodes| (nodes, now));
        }
        self.0.as_ref().map_or(Duration::ZERO, |(_, since)| now - *since)
    }
}

/// Doubles the pause after each plan. The planner cannot oscillate by itself, but a node with a slow disk can undo its
/// work by handing its partitions back.
#[derive(Default)]
pub(super) struct Backoff {
    /// When the last plan was carried out, and the pause after it in intervals.
    last: Option<(Instant, u32)>,
}

impl Backoff {
    pub(super) fn is_over(&self, interval: Duration, now: Instant) -> bool {
        self.last.is_none_or(|(at, pause)| now - at >= interval * pause)
    }

    /// Starts the next pause. It is short again if no plan was needed for a long time.
    pub(super) fn start(&mut self, interval: Duration, now: Instant) {
        let recent = self.last.filter(|(at, _)| now - *at < interval * 2 * PAUSE_MAX);
        self.last = Some((now, recent.map_or(1, |(_, pause)| (2 * pause).min(PAUSE_MAX))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_or_a_stopping_node_restarts_the_wait() {
        let (mut stability, start) = (Stability::default(), Instant::now());
        let mut observe = |incarnation_id: Option<u64>, seconds| {
            let nodes = incarnation_id.map(|id| BTreeMap::from([(NodeId(1), id)]));
            stability.observe(nodes, start + Duration::from_secs(seconds)).as_secs()
        };
        assert_eq!(
            [observe(Some(7), 0), observe(Some(7), 10), observe(Some(8), 15), observe(Some(8), 20)],
            [0, 10, 0, 5]
        );
        assert_eq!([observe(None, 25), observe(None, 30), observe(Some(8), 35)], [0, 0, 0]);
    }

    #[test]
    fn a_key_is_recent_until_it_has_not_been_seen_for_the_whole_memory() {
        let (mut recent, start) = (Recent::default(), Instant::now());
        let mut update = |seen: Option<u8>, seconds| {
            recent.update(seen, start + Duration::from_secs(seconds), Duration::from_secs(10));
            recent.keys().len()
        };
        assert_eq!([update(Some(1), 0), update(Some(1), 8), update(None, 18), update(None, 19)], [1, 1, 1, 0]);
    }

    #[test]
    fn plans_that_keep_being_undone_become_rare() {
        let (mut backoff, start) = (Backoff::default(), Instant::now());
        let mut acts = |round: &u32| {
            let now = start + INTERVAL_MAX * *round;
            let is_over = backoff.is_over(INTERVAL_MAX, now);
            if is_over {
                backoff.start(INTERVAL_MAX, now);
            }
            is_over
        };
        let rounds: Vec<u32> = (0..400).chain(1000..1004).filter(&mut acts).collect();
        assert_eq!(rounds, [0, 1, 3, 7, 15, 31, 63, 127, 255, 383, 1000, 1001, 1003]);
    }
}
