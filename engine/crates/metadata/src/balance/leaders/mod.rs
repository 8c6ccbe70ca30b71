//! Evens out the number of leaders: first within each topic, then in total.
//!
//! **Invariant:** every step strictly lowers this potential, which is compared from left to right:
//!
//! ```text
//! ( Σ (leaders of one topic on one node)²,  Σ (leaders on one node)² )
//! ```
//! No sequence of steps can therefore return to an earlier assignment.

use std::collections::BTreeMap;

use walrus_common::types::PartitionId;

/// A partition and its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Led {
    /// The id of its topic.
    pub(super) topic: PartitionId,
    /// Index of the leading node.
    pub(super) leader: usize,
}

/// Moves one partition of a topic to another node.
#[derive(Clone, Copy)]
struct Step {
    topic: usize,
    from: usize,
    to: usize,
}

struct Planner<'a> {
    partitions: &'a mut [Led],
    /// Indices into `partitions`, by topic and node.
    topics: Vec<Vec<Vec<usize>>>,
    /// The number of partitions that each node leads.
    totals: Vec<usize>,
    receives: &'a [bool],
    steps_left: usize,
}

/// Changes the leaders of `partitions` until no step is left or `steps_max` are taken. Returns the number of steps.
/// `receives` says for each node whether it may get further leaders.
pub(super) fn balance(receives: &[bool], partitions: &mut [Led], steps_max: usize) -> usize {
    let nodes = receives.len();
    let mut topics: BTreeMap<PartitionId, Vec<Vec<usize>>> = BTreeMap::new();
    let mut totals = vec![0; nodes];
    for (index, led) in partitions.iter().enumerate() {
        topics.entry(led.topic).or_insert_with(|| vec![Vec::new(); nodes])[led.leader].push(index);
        totals[led.leader] += 1;
    }

    let mut planner =
        Planner { partitions, topics: topics.into_values().collect(), totals, receives, steps_left: steps_max };
    for topic in 0..planner.topics.len() {
        planner.repeat(|planner| planner.step_within(topic));
    }
    planner.repeat(Planner::step_across);
    steps_max - planner.steps_left
}

impl Planner<'_> {
    /// Takes the steps that `next` finds.
    fn repeat(&mut self, next: impl Fn(&Self) -> Option<Step>) {
        while self.steps_left > 0
            && let Some(Step { topic, from, to }) = next(self)
        {
            let partition = self.topics[topic][from].pop().expect("the giving node leads more than another");
            self.topics[topic][to].push(partition);
            self.partitions[partition].leader = to;
            self.totals[from] -= 1;
            self.totals[to] += 1;
            self.steps_left -= 1;
        }
    }

    fn receivers(&self) -> impl Iterator<Item = usize> {
        (0..self.receives.len()).filter(|node| self.receives[*node])
    }

    /// Lowers the first term, if one node leads at least two more of the topic's partitions than another.
    fn step_within(&self, topic: usize) -> Option<Step> {
        let led = &self.topics[topic];
        let rank = |node: &usize| (led[*node].len(), self.totals[*node]);
        let from = (0..led.len()).max_by_key(rank)?;
        let to = self.receivers().min_by_key(rank)?;
        (led[from].len() >= led[to].len() + 2).then_some(Step { topic, from, to })
    }

    /// Lowers the second term without raising the first. A node that leads more in total leads more of some topic.
    fn step_across(&self) -> Option<Step> {
        let from = (0..self.totals.len()).max_by_key(|node| self.totals[*node])?;
        let to = self.receivers().min_by_key(|node| self.totals[*node])?;
        let topic = self.topics.iter().position(|led| led[from].len() > led[to].len())?;
        (self.totals[from] >= self.totals[to] + 2).then_some(Step { topic, from, to })
    }
}

#[cfg(test)]
mod tests;
