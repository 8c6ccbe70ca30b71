//! Computes target assignments. These are pure functions: the same members in the same order always get the same
//! targets.
//!
//! *Invariant:* each partition of a subscribed topic goes to exactly one member, which subscribes to that topic.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_common::types::PartitionId;

use crate::groups::records::{Assignor, PartitionRef};

/// Maximum number of partitions that [`balance`] examines. Only large groups whose members have different subscriptions
/// reach it. They get a valid but less even assignment, and do not block their coordinator.
const BALANCE_STEPS_MAX: usize = 5_000_000;
/// [`balance`] remembers that a donor has no partition for a receiver only if the donor has more partitions than this.
/// Remembering the cheap searches too would take memory for every pair of members.
const LONG_SEARCH: usize = 32;

/// A member as the assignors see it.
pub(super) struct Subscriber<'a> {
    /// The ids of the subscribed topics that exist.
    pub(super) topics: &'a BTreeSet<PartitionId>,
    /// The member's previous target.
    pub(super) previous: &'a BTreeSet<PartitionRef>,
}

/// Returns the target of each member. `counts` has the number of partitions of each subscribed topic.
pub(super) fn assign(
    assignor: Assignor,
    members: &[Subscriber<'_>],
    counts: &BTreeMap<PartitionId, u32>,
) -> Vec<BTreeSet<PartitionRef>> {
    let mut subscribers = BTreeMap::<PartitionId, Vec<usize>>::new();
    for (number, member) in members.iter().enumerate() {
        member.topics.iter().for_each(|topic| subscribers.entry(*topic).or_default().push(number));
    }
    let topics = subscribers.into_iter().map(|(id, subscribers)| Topic { id, count: counts[&id], subscribers });
    let targets = match assignor {
        Assignor::Uniform => uniform(members, topics.collect(), counts),
        Assignor::Range => range(members.len(), topics),
    };
    targets.into_iter().map(Vec::collect_ordered).collect()
}

struct Topic {
    id: PartitionId,
    count: u32,
    /// Positions in the list of members, in ascending order. There is at least one.
    subscribers: Vec<usize>,
}

/// Splits each topic into consecutive ranges. Topics with the same subscribers and size are split alike, which lets a
/// member join their records by key.
fn range(members: usize, topics: impl Iterator<Item = Topic>) -> Vec<Vec<PartitionRef>> {
    let mut targets = vec![Vec::new(); members];
    for Topic { id, count, subscribers } in topics {
        let share = count as usize / subscribers.len();
        let extra = count as usize % subscribers.len();
        let mut partitions = (0..count).map(|index| (id, index));
        for (position, member) in subscribers.into_iter().enumerate() {
            targets[member].extend(partitions.by_ref().take(share + usize::from(position < extra)));
        }
    }
    targets
}

/// Gives all members about the same number of partitions, and moves as few as possible.
fn uniform(
    members: &[Subscriber<'_>],
    mut topics: Vec<Topic>,
    counts: &BTreeMap<PartitionId, u32>,
) -> Vec<Vec<PartitionRef>> {
    let mut targets: Vec<Vec<PartitionRef>> = Vec::new();
    let mut kept = BTreeSet::new();
    for member in members {
        let is_valid = |(topic, index): &PartitionRef| member.topics.contains(topic) && *index < counts[topic];
        targets.push(member.previous.iter().copied().filter(|it| is_valid(it) && kept.insert(*it)).collect());
    }

    // Assign the topics with the fewest subscribers first, so that the other topics can even out the load afterwards.
    topics.sort_cold_by_key(|topic| topic.subscribers.len());
    for Topic { id, count, subscribers } in topics {
        let mut by_load: BinaryHeap<_> = subscribers.into_iter().map(|it| Reverse((targets[it].len(), it))).collect();
        for partition in (0..count).map(|index| (id, index)).filter(|partition| !kept.contains(partition)) {
            let Reverse((load, member)) = by_load.pop().expect("the topic has a subscriber");
            targets[member].push(partition);
            by_load.push(Reverse((load + 1, member)));
        }
    }

    balance(members, &mut targets);
    targets
}

/// Moves partitions until no member has one that a member with at least two fewer could take.
fn balance(members: &[Subscriber<'_>], targets: &mut [Vec<PartitionRef>]) {
    // A donor gives away partitions from the end of its list. Sorting by index first makes it give some partitions of
    // each topic rather than all of one.
    for target in targets.iter_mut() {
        target.sort_cold_by_key(|(topic, index)| (*index, *topic));
    }

    let mut by_load: BTreeSet<(usize, usize)> = targets.iter().map(Vec::len).zip(0..).collect_ordered();
    let mut steps = 0;
    let mut has_moved = true;
    while std::mem::take(&mut has_moved) {
        let mut donors = by_load.clone();
        // `failed` has the pairs of a donor and a receiver for which no partition was found. Repeating those searches
        // for each move of a large donor would use up `BALANCE_STEPS_MAX`.
        let mut failed = BTreeSet::new();
        while let Some((load, donor)) = donors.pop_last() {
            if steps > BALANCE_STEPS_MAX {
                return;
            }

            let mut receivers = by_load.iter().take_while(|(smaller, _)| smaller + 2 <= load);
            let found = receivers.find_map(|&(smaller, receiver)| {
                if failed.contains(&(donor, receiver)) {
                    steps += 1;
                    return None;
                }
                let position = targets[donor].iter().rposition(|(topic, _)| members[receiver].topics.contains(topic));
                steps += load - position.unwrap_or(0);
                if position.is_none() && load > LONG_SEARCH {
                    failed.insert((donor, receiver));
                }
                Some((smaller, receiver, position?))
            });
            let Some((smaller, receiver, position)) = found else { continue };

            let partition = targets[donor].remove(position);
            targets[receiver].push(partition);
            for set in [&mut by_load, &mut donors] {
                set.remove(&(load, donor));
                set.remove(&(smaller, receiver));
                set.extend([(load - 1, donor), (smaller + 1, receiver)]);
            }
            has_moved = true;
        }
    }
}
