//! Assigns replicas to nodes as an operator would who knows the load of each partition. Walrus ignores the result.

use walrus_drivers::Host;

use crate::results::case::Case;

/// Returns the nodes of each partition, leader first, so that the busiest node has little more than it must.
///
/// The heaviest partition is placed first, each on the least loaded nodes (Graham's longest-processing-time rule).
/// Among equally loaded nodes it prefers the partition's `current` ones, which saves copies in a reassignment.
/// Before all that, it spreads a partition over the racks of the `hosts`, or else the case's zones, and puts its
/// leader into the `leader_zone`.
pub(super) fn balanced(
    case: &Case,
    hosts: &[Host],
    weights: &[u64],
    nodes: u32,
    current: &[Vec<u32>],
) -> Vec<Vec<u32>> {
    let rack_of = |node: u32| (case.zone_of(node), hosts.get(node as usize - 1).map(|host| &host.rack));
    let mut heaviest_first: Vec<usize> = (0..weights.len()).collect();
    heaviest_first.sort_by_key(|partition| std::cmp::Reverse(weights[*partition]));

    let mut stored = vec![0; nodes as usize + 1];
    let mut led = stored.clone();
    let mut sets = vec![Vec::new(); weights.len()];
    for partition in heaviest_first {
        let rank = |node: u32| current.get(partition).and_then(|set| set.iter().position(|own| *own == node));
        let by_load = |load: &[u64], node: u32| (load[node as usize], rank(node).unwrap_or(usize::MAX));

        let is_preferred = |node: u32| case.leader_zone.is_some() && case.zone_of(node) == case.leader_zone;

        let mut set: Vec<u32> = Vec::new();
        for _ in 0..case.replicas {
            let in_its_zone = |node: u32| set.iter().filter(|own| rack_of(**own) == rack_of(node)).count();
            let others = (1..=nodes).filter(|node| !set.contains(node));
            let next = others.min_by_key(|node| (in_its_zone(*node), !is_preferred(*node), by_load(&stored, *node)));
            set.extend(next);
        }
        set.sort_by_key(|node| (!is_preferred(*node), by_load(&led, *node)));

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
        let sets = balanced(&case, &[], &weights, case.nodes, &[]);

        let load = |node| sets.iter().zip(&weights).filter(|(set, _)| set.contains(&node)).map(|(_, load)| load).sum();
        let total: u64 = weights.iter().sum();
        let even = (total * u64::from(case.replicas)).div_ceil(case.nodes.into());
        assert_eq!((1..=case.nodes).map(load).max(), Some(even), "{weights:?}");
        assert!(3 * weights.iter().max().unwrap() > total, "the load is skewed: {weights:?}");
    }

    #[test]
    fn each_zone_has_a_replica_and_the_preferred_one_all_leaders() {
        let case = Case { replicas: 3, zones: Some(3), ..Case::default() }.with("leader_zone", &"b".into()).unwrap();
        for set in balanced(&case, &[], &[5, 1, 1, 1, 1], 7, &[]) {
            let zones: String = set.iter().map(|node| case.zone_of(*node).unwrap().to_string()).collect();
            assert!(zones == "bac" || zones == "bca", "{set:?}");
        }
    }

    #[test]
    fn the_racks_of_real_hosts_need_not_take_turns() {
        let hosts = ["x", "x", "x", "y"].map(|rack| Host { rack: Some(rack.into()), ..Host::default() });
        let sets = balanced(&Case { replicas: 2, ..Case::default() }, &hosts, &[1; 6], 4, &[]);
        assert!(sets.iter().all(|set| set.contains(&4)), "{sets:?}");
    }

    #[test]
    fn twice_the_nodes_get_half_of_the_partitions_and_even_leaders() {
        let case = Case { replicas: 3, ..Case::default() };
        let before = balanced(&case, &[], &[1; 12], 3, &[]);
        let after = balanced(&case, &[], &[1; 12], 6, &before);
        let kept = before.iter().zip(&after).filter(|(old, new)| old[0] == new[0] && new.iter().all(|node| *node <= 3));
        assert_eq!(kept.count(), 6);
        assert!((1..=6).all(|node| after.iter().filter(|set| set[0] == node).count() == 2), "{after:?}");
    }
}
