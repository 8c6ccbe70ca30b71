//! Properties of the assignors.

use proptest::collection::{btree_set, vec};
use proptest::prelude::*;

use super::*;

type Targets = Vec<BTreeSet<PartitionRef>>;
const TOPICS: u64 = 4;

fn run(assignor: Assignor, sizes: &[u32], subscriptions: &[BTreeSet<u64>], previous: &Targets) -> Targets {
    let none = BTreeSet::new();
    let ids: Vec<BTreeSet<_>> = subscriptions.iter().map(|it| it.iter().copied().map(PartitionId).collect()).collect();
    let members = ids
        .iter()
        .enumerate()
        .map(|(number, topics)| Subscriber { topics, previous: previous.get(number).unwrap_or(&none) });
    assign(assignor, &members.collect::<Vec<_>>(), &(0..).map(PartitionId).zip(sizes.iter().copied()).collect())
}

fn sizes() -> impl Strategy<Value = Vec<u32>> {
    vec(1..20u32, TOPICS as usize)
}

fn subscriptions() -> impl Strategy<Value = Vec<BTreeSet<u64>>> {
    vec(btree_set(0..TOPICS, 0..4), 1..8)
}

/// Previous targets that may overlap, and may name partitions that do not exist.
fn any_targets() -> impl Strategy<Value = Targets> {
    vec(btree_set(((0..=TOPICS).prop_map(PartitionId), 0..22u32), 0..30), 0..8)
}

fn alike(members: usize) -> Vec<BTreeSet<u64>> {
    vec![(0..TOPICS).collect(); members]
}

#[test]
fn a_member_that_can_take_nothing_does_not_keep_the_others_uneven() {
    let (sizes, subscriptions) = ([10_000, 1], [[0, 1].into(), [1].into(), [0].into()]);
    let before = run(Assignor::Uniform, &sizes, &subscriptions[..2], &Vec::new());
    let after = run(Assignor::Uniform, &sizes, &subscriptions, &before);
    assert_eq!(after.iter().map(BTreeSet::len).collect::<Vec<_>>(), [5000, 1, 5000]);
}

proptest! {
    #[test]
    fn each_subscribed_partition_goes_to_one_subscriber(
        sizes in sizes(), subscriptions in subscriptions(), previous in any_targets(),
    ) {
        let topics: BTreeSet<u64> = subscriptions.iter().flatten().copied().collect();
        let all = topics.iter().flat_map(|topic| (0..sizes[*topic as usize]).map(|index| (PartitionId(*topic), index)));
        for assignor in Assignor::ALL {
            let targets = run(assignor, &sizes, &subscriptions, &previous);
            let mut assigned: Vec<PartitionRef> = targets.iter().flatten().copied().collect();
            assigned.sort_unstable();
            prop_assert_eq!(assigned, all.clone().collect::<Vec<_>>());
            for (target, topics) in targets.iter().zip(&subscriptions) {
                prop_assert!(target.iter().all(|(topic, _)| topics.contains(&topic.0)));
            }
            prop_assert_eq!(&run(assignor, &sizes, &subscriptions, &targets), &targets, "a second run changes nothing");
        }
    }

    #[test]
    fn no_single_move_makes_a_uniform_assignment_more_even(
        sizes in sizes(), subscriptions in subscriptions(), previous in any_targets(),
    ) {
        let targets = run(Assignor::Uniform, &sizes, &subscriptions, &previous);
        for (target, topics) in targets.iter().zip(&subscriptions) {
            let larger = targets.iter().filter(|other| other.len() >= target.len() + 2);
            prop_assert!(larger.flatten().all(|(topic, _)| !topics.contains(&topic.0)));
        }
    }

    #[test]
    fn uniform_moves_only_the_partitions_of_a_member_that_joins_or_leaves(sizes in sizes(), members in 1..10usize) {
        let before = run(Assignor::Uniform, &sizes, &alike(members), &Vec::new());
        let joined = run(Assignor::Uniform, &sizes, &alike(members + 1), &before);
        prop_assert!(before.iter().zip(&joined).all(|(before, after)| after.is_subset(before)));
        prop_assert_eq!(joined[members].len(), sizes.iter().sum::<u32>() as usize / (members + 1));
        let remaining = joined[1..].to_vec();
        let left = run(Assignor::Uniform, &sizes, &alike(members), &remaining);
        prop_assert!(remaining.iter().zip(&left).all(|(before, after)| before.is_subset(after)));
    }

    #[test]
    fn range_gives_a_member_the_same_consecutive_partitions_of_equal_topics(size in 1..20u32, members in 1..10usize) {
        for target in run(Assignor::Range, &[size; TOPICS as usize], &alike(members), &Vec::new()) {
            let indexes: BTreeSet<u32> = target.iter().map(|(_, index)| *index).collect();
            prop_assert_eq!(target.len(), indexes.len() * TOPICS as usize);
            prop_assert!(indexes.len().abs_diff(size as usize / members) <= 1);
            prop_assert!(indexes.iter().zip(indexes.iter().skip(1)).all(|(index, next)| index + 1 == *next));
        }
    }
}
