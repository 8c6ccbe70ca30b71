//! Assigns replicas to nodes as an operator would who knows the load of each partition. Walrus ignores the result.

/// Returns the nodes of each partition, leader first, so that the busiest node has little more than it must.
///
/// The heaviest partition is placed first, each on the least loaded nodes (Graham's longest-processing-time rule).
/// Among equally loaded nodes it prefers the partition's `current` ones, which saves copies in a reassignment.
pub(super) fn balanced(weights: &[u64], nodes: u32, replicas: u32, current: &[Vec<u32>]) -> Vec<Vec<u32>> {
    let mut heaviest_first: Vec<usize> = (0..weights.len()).collect();
    heaviest_first.sort_by_key(|partition| std::cmp::Reverse(weights[*partition]));

    let mut stored = vec![0; nodes as usize + 1];
    let mut led = stored.clone();
    let mut sets = vec![Vec::new(); weights.len()];
    for partition in heaviest_first {
        let rank = |node: u32| current.get(partition).and_then(|set| set.iter().position(|own| *own == node));
        let by_load = |load: &[u64], node: u32| (load[node as usize], rank(node).unwrap_or(usize::MAX));

        let mut set: Vec<u32> = (1..=nodes).collect();
        set.sort_by_key(|node| by_load(&stored, *node));
        set.truncate(replicas as usize);
        set.sort_by_key(|node| by_load(&led, *node));

        set.iter().for_each(|node| stored[*node as usize] += weights[partition]);
        led[set[0] as usize] += weights[partition];
        sets[partition] = set;
    }
    sets
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_worker::assignment::Assignment;

    use super::*;
    use crate::results::fixture::case_of;

    #[test]
    fn no_fixed_assignment_is_better_for_the_built_in_skew() {
        let case = case_of("skewed-partitions", 0);
        let weights = Assignment::new(1, 1, case.partitions, case.key_skew()).weights();
        let sets = balanced(&weights, case.nodes, case.replicas, &[]);

        let load = |node| sets.iter().zip(&weights).filter(|(set, _)| set.contains(&node)).map(|(_, load)| load).sum();
        let total: u64 = weights.iter().sum();
        let even = (total * u64::from(case.replicas)).div_ceil(case.nodes.into());
        assert_eq!((1..=case.nodes).map(load).max(), Some(even), "{weights:?}");
        assert!(3 * weights.iter().max().unwrap() > total, "the load is skewed: {weights:?}");
    }

    #[test]
    fn twice_the_nodes_get_half_of_the_partitions_and_even_leaders() {
        let before = balanced(&[1; 12], 3, 3, &[]);
        let after = balanced(&[1; 12], 6, 3, &before);
        let kept = before.iter().zip(&after).filter(|(old, new)| old[0] == new[0] && new.iter().all(|node| *node <= 3));
        assert_eq!(kept.count(), 6);
        assert!((1..=6).all(|node| after.iter().filter(|set| set[0] == node).count() == 2), "{after:?}");
    }
}
