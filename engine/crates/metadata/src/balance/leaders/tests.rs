use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn potential(partitions: &[Led]) -> [u128; 3] {
    let sum_of_squares = |key: fn(&Led) -> (u64, usize), value: fn(&Led) -> u64| {
        let mut sums: BTreeMap<(u64, usize), u128> = BTreeMap::new();
        partitions.iter().for_each(|led| *sums.entry(key(led)).or_default() += u128::from(value(led)));
        sums.values().map(|sum| sum * sum).sum::<u128>()
    };
    [
        sum_of_squares(|led| (led.topic.0, led.leader), |_| 1),
        sum_of_squares(|led| (0, led.leader), |led| led.load),
        sum_of_squares(|led| (0, led.leader), |_| 1),
    ]
}

/// Returns by how much the number of leaders differs between nodes.
fn spread<'a>(nodes: usize, partitions: impl Iterator<Item = &'a Led>) -> usize {
    let mut counts = vec![0; nodes];
    partitions.for_each(|led| counts[led.leader] += 1);
    counts.sort_unstable();
    counts[nodes - 1] - counts[0]
}

fn led((topic, leader, load): (u64, usize, u64)) -> Led {
    Led { topic: PartitionId(topic), leader, load }
}

/// Generates a number of nodes and partitions on them. Many loads are similar, because those invite oscillation.
fn clusters() -> impl Strategy<Value = (usize, Vec<Led>)> {
    (1..7_usize, 1..30_u64).prop_flat_map(|(nodes, topics)| {
        let load = prop_oneof![Just(0), 95_000..105_000_u64, 10_000..1_000_000_u64];
        (Just(nodes), vec((0..topics, 0..nodes, load).prop_map(led), 0..40))
    })
}

proptest! {
    #[test]
    fn every_step_lowers_the_true_potential_despite_measurement_errors(
        (nodes, mut partitions) in clusters(),
        percents in vec(prop_oneof![Just(95_u64), Just(105), 95..=105_u64], 101),
    ) {
        let mut percents = percents.into_iter().cycle();
        for _ in 0..50 {
            let measure = |(led, percent): (&Led, u64)| Led { load: led.load * percent / 100, ..*led };
            let mut measured: Vec<Led> = partitions.iter().zip(&mut percents).map(measure).collect();
            let (before, steps) = (potential(&partitions), balance(nodes, &mut measured, 1));
            partitions.iter_mut().zip(measured).for_each(|(led, measured)| led.leader = measured.leader);
            let after = potential(&partitions);
            prop_assert!(if steps == 0 { after == before } else { after < before }, "{:?} to {:?}", before, after);
        }
    }

    #[test]
    fn one_plan_evens_out_every_topic_and_leaves_nothing_to_do((nodes, mut partitions) in clusters()) {
        prop_assert!(balance(nodes, &mut partitions, 1000) < 1000);
        for topic in partitions.iter().map(|led| led.topic) {
            prop_assert!(spread(nodes, partitions.iter().filter(|led| led.topic == topic)) <= 1);
        }
        prop_assert_eq!(balance(nodes, &mut partitions, 1000), 0);
    }

    #[test]
    fn idle_partitions_are_evened_out_across_topics((nodes, mut partitions) in clusters()) {
        partitions.iter_mut().for_each(|led| led.load = 0);
        balance(nodes, &mut partitions, 1000);
        prop_assert!(spread(nodes, partitions.iter()) <= 1);
    }
}

#[test]
fn a_new_node_takes_its_share_and_nothing_else_moves() {
    let mut partitions: Vec<Led> = (0..24).map(|index| led((1, index % 3, 100_000))).collect();
    assert_eq!(balance(4, &mut partitions, 1000), 6);
    assert_eq!(spread(4, partitions.iter()), 0);
}

#[test]
fn busy_partitions_are_separated_although_the_numbers_are_even() {
    for topics in [[1, 1, 1, 1], [1, 2, 3, 4]] {
        let leaders_and_loads = [(0, 900), (0, 1000), (1, 0), (1, 0)];
        let mut partitions: Vec<Led> =
            topics.into_iter().zip(leaders_and_loads).map(|(topic, (node, load))| led((topic, node, load))).collect();
        balance(2, &mut partitions, 1000);
        assert_ne!(partitions[0].leader, partitions[1].leader);
        assert_eq!(spread(2, partitions.iter()), 0);
    }
}
