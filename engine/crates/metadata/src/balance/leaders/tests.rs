use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// Returns by how much the number of leaders differs between nodes.
fn spread<'a>(nodes: usize, partitions: impl Iterator<Item = &'a Led>) -> usize {
    let mut counts = vec![0; nodes];
    partitions.for_each(|led| counts[led.leader] += 1);
    counts.sort_unstable();
    counts[nodes - 1] - counts[0]
}

fn led((topic, leader): (u64, usize)) -> Led {
    Led { topic: PartitionId(topic), leader }
}

/// Generates a number of nodes and partitions on them.
fn clusters() -> impl Strategy<Value = (usize, Vec<Led>)> {
    (1..7_usize, 1..30_u64)
        .prop_flat_map(|(nodes, topics)| (Just(nodes), vec((0..topics, 0..nodes).prop_map(led), 0..40)))
}

proptest! {
    #[test]
    fn one_plan_evens_out_every_topic_and_the_totals_and_leaves_nothing_to_do((nodes, mut partitions) in clusters()) {
        prop_assert!(balance(&vec![true; nodes], &mut partitions, 1000) < 1000);
        for topic in partitions.iter().map(|led| led.topic) {
            prop_assert!(spread(nodes, partitions.iter().filter(|led| led.topic == topic)) <= 1);
        }
        prop_assert!(spread(nodes, partitions.iter()) <= 1);
        prop_assert_eq!(balance(&vec![true; nodes], &mut partitions, 1000), 0);
    }
}

#[test]
fn a_new_node_takes_its_share_and_nothing_else_moves() {
    let mut partitions: Vec<Led> = (0..24).map(|index| led((1, index % 3))).collect();
    assert_eq!(balance(&[true; 4], &mut partitions, 1000), 6);
    assert_eq!(spread(4, partitions.iter()), 0);
}

#[test]
fn a_node_without_room_gives_leaders_up_but_gets_none() {
    let mut partitions: Vec<Led> = (0..12).map(|_| led((1, 0))).collect();
    balance(&[false, false, true, true], &mut partitions, 1000);
    assert_eq!([0, 1, 2, 3].map(|node| partitions.iter().filter(|led| led.leader == node).count()), [4, 0, 4, 4]);
}
