//! Evens out leaders: first within each topic, then by load, then by number.
//!
//! **Invariant:** every step strictly lowers this potential, which is compared from left to right:
//!
//! ```text
//! ( Σ (leaders of one topic on one node)²,  Σ (load of one node)²,  Σ (leaders on one node)² )
//! ```
//! No sequence of steps can therefore return to an earlier assignment. Loads are measurements, so a step that is taken
//! for their sake must also lower the potential of the true loads if each measurement is off by up to 5%.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use walrus_common::collections::SortCold;
use walrus_common::types::PartitionId;

/// A step by load must leave the receiving node below the giving node's former load by this fraction of that load.
const LOAD_MARGIN_DIVISOR: u64 = 8;
/// Two partitions trade places only if one has this many times the load of the other.
const SWAP_RATIO: u64 = 2;

/// A partition and its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Led {
    /// The id of its topic.
    pub(super) topic: PartitionId,
    /// Index of the leading node.
    pub(super) leader: usize,
    /// Its write rate, or 0 if it is idle.
    pub(super) load: u64,
}

/// Moves partition `give` to node `to`, and partition `take` of the same topic in the opposite direction.
#[derive(Clone, Copy)]
struct Step {
    topic: usize,
    to: usize,
    give: usize,
    take: Option<usize>,
}

/// The sums over the partitions that one node leads.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Total {
    load: u64,
    count: u64,
}

struct Planner<'a> {
    partitions: &'a mut [Led],
    /// Indices into `partitions`, by topic and node.
    topics: Vec<Vec<Vec<usize>>>,
    /// By node.
    totals: Vec<Total>,
    steps_left: usize,
}

/// Changes the leaders of `partitions` until no step is left or `steps_max` are taken. Returns the number of steps.
pub(super) fn balance(nodes: usize, partitions: &mut [Led], steps_max: usize) -> usize {
    let mut topics: BTreeMap<PartitionId, Vec<Vec<usize>>> = BTreeMap::new();
    let mut totals = vec![Total::default(); nodes];
    for (index, led) in partitions.iter().enumerate() {
        topics.entry(led.topic).or_insert_with(|| vec![Vec::new(); nodes])[led.leader].push(index);
        totals[led.leader].load += led.load;
        totals[led.leader].count += 1;
    }
    let mut planner = Planner { partitions, topics: topics.into_values().collect(), totals, steps_left: steps_max };
    for topic in 0..planner.topics.len() {
        planner.repeat(|planner| planner.step_within(topic));
    }
    // A step by count can make room in a topic for another step by load.
    loop {
        planner.repeat(Planner::step_by_load);
        if !planner.repeat(Planner::step_by_count) {
            return steps_max - planner.steps_left;
        }
    }
}

impl Planner<'_> {
    /// Takes the steps that `next` finds. Returns true if there were any.
    fn repeat(&mut self, next: impl Fn(&Self) -> Option<Step>) -> bool {
        let before = self.steps_left;
        while self.steps_left > 0
            && let Some(Step { topic, to, give, take }) = next(self)
        {
            let from = self.partitions[give].leader;
            assert_ne!(from, to, "a step changes a leader");
            self.assign(topic, give, to);
            if let Some(take) = take {
                self.assign(topic, take, from);
            }
            self.steps_left -= 1;
        }
        self.steps_left < before
    }

    fn assign(&mut self, topic: usize, partition: usize, to: usize) {
        let Led { leader: from, load, .. } = self.partitions[partition];
        self.partitions[partition].leader = to;
        self.topics[topic][from].retain(|other| *other != partition);
        self.topics[topic][to].push(partition);
        self.totals[from].load -= load;
        self.totals[from].count -= 1;
        self.totals[to].load += load;
        self.totals[to].count += 1;
    }

    fn load(&self, partition: usize) -> u64 {
        self.partitions[partition].load
    }

    /// Returns half of the amount by which the second term of the potential falls if `load` moves between two nodes.
    fn gain(&self, from: usize, to: usize, load: u64) -> i128 {
        let gap = i128::from(self.totals[from].load) - i128::from(self.totals[to].load);
        i128::from(load) * (gap - i128::from(load))
    }

    /// Returns all pairs of nodes whose `measure` differs, as (higher, lower), starting with the extremes.
    fn pairs(&self, measure: impl Fn(Total) -> u64) -> Vec<(usize, usize)> {
        let nodes = 0..self.totals.len();
        let of = |node: usize| measure(self.totals[node]);
        let all = nodes.clone().flat_map(|from| nodes.clone().map(move |to| (from, to)));
        let mut pairs: Vec<(usize, usize)> = all.filter(|(from, to)| of(*from) > of(*to)).collect();
        pairs.sort_cold_by_key(|(from, to)| (Reverse(of(*from)), of(*to)));
        pairs
    }

    /// Lowers the first term, if one node leads at least two more of the topic's partitions than another.
    fn step_within(&self, topic: usize) -> Option<Step> {
        let led = &self.topics[topic];
        let rank = |node: &usize| (led[*node].len(), self.totals[*node]);
        let from = (0..led.len()).max_by_key(rank)?;
        let to = (0..led.len()).min_by_key(rank)?;
        if led[from].len() < led[to].len() + 2 {
            return None;
        }
        let give = led[from].iter().copied().max_by_key(|give| self.gain(from, to, self.load(*give)))?;
        Some(Step { topic, to, give, take: None })
    }

    /// Lowers the second term without raising the first.
    fn step_by_load(&self) -> Option<Step> {
        self.pairs(|total| total.load).into_iter().find_map(|(from, to)| {
            let high = self.totals[from].load;
            let low = self.totals[to].load;
            let shift_max = (high - low).checked_sub(high.div_ceil(LOAD_MARGIN_DIVISOR))?;

            let steps = self.topics.iter().enumerate().flat_map(|(topic, led)| {
                let alone = (led[from].len() > led[to].len()).then_some(None);
                let swap = led[to].iter().copied().min_by_key(|take| self.load(*take)).map(Some);
                // Of equal gains the last one wins, and one handover is cheaper than two.
                let takes = swap.into_iter().chain(alone);
                takes.flat_map(move |take| led[from].iter().map(move |give| Step { topic, to, give: *give, take }))
            });

            let worthwhile = steps.filter_map(|step| {
                let given = self.load(step.give);
                let taken = step.take.map_or(0, |take| self.load(take));
                let is_clear = given > 0 && given >= SWAP_RATIO * taken && given - taken <= shift_max;
                is_clear.then(|| (step, self.gain(from, to, given - taken)))
            });
            worthwhile.max_by_key(|(_, gain)| *gain).map(|(step, _)| step)
        })
    }

    /// Lowers the third term. Only an idle partition can move without changing the second.
    fn step_by_count(&self) -> Option<Step> {
        let pairs = self.pairs(|total| total.count).into_iter();
        pairs.filter(|(from, to)| self.totals[*from].count >= self.totals[*to].count + 2).find_map(|(from, to)| {
            let mut uneven = self.topics.iter().enumerate().filter(|(_, led)| led[from].len() > led[to].len());
            uneven.find_map(|(topic, led)| {
                let give = led[from].iter().copied().find(|give| self.load(*give) == 0)?;
                Some(Step { topic, to, give, take: None })
            })
        })
    }
}

#[cfg(test)]
mod tests;
