//! Queries about racks. A node without a rack counts as a rack of its own.

use std::collections::{BTreeMap, BTreeSet};

use walrus_common::collections::CollectOrdered;
use walrus_common::types::{Exposure, NodeId};

use super::{INTERNAL_TOPICS, LEADER_RACKS, SegmentInfo, State, TopicConfig};
use crate::placement::{Records, Rules, replaced};

impl State {
    /// Returns the rack that a node was started with.
    pub fn rack(&self, node_id: NodeId) -> Option<&str> {
        self.nodes.get(&node_id)?.rack.as_deref()
    }

    /// Returns true if both nodes fail when one rack does.
    pub fn share_rack(&self, a: NodeId, b: NodeId) -> bool {
        a == b || self.rack(a).is_some_and(|rack| self.rack(b) == Some(rack))
    }

    /// Returns the names of the racks that have a node.
    pub fn racks(&self) -> BTreeSet<&str> {
        self.nodes.values().filter_map(|node| node.rack.as_deref()).collect_ordered()
    }

    /// Returns the racks in which the leaders of a topic belong, in order and separated by commas. It is empty if any
    /// will do. The internal topics inherit no settings, so they read the cluster's default here.
    pub fn leader_racks<'a>(&'a self, topic: &str, config: &'a TopicConfig) -> &'a str {
        let own = config.overrides.get(LEADER_RACKS).filter(|_| !INTERNAL_TOPICS.contains(&topic));
        own.map(String::as_str).or_else(|| self.topic_defaults.value(LEADER_RACKS)).unwrap_or_default()
    }

    /// Returns the `nodes` that are in the first of `racks` that has any of them, or else all.
    pub fn in_first_rack(&self, racks: &str, nodes: impl Iterator<Item = NodeId> + Clone) -> Vec<NodeId> {
        let in_rack = |rack| nodes.clone().filter(|node_id| self.rack(*node_id) == Some(rack)).collect::<Vec<_>>();
        let listed = racks.split(',').filter(|rack| !rack.is_empty());
        listed.map(in_rack).find(|found| !found.is_empty()).unwrap_or_else(|| nodes.collect())
    }

    /// Counts the replicated segments that have a whole write quorum in one rack. Losing that rack can lose
    /// acknowledged records.
    pub fn rack_exposed_segments(&self) -> usize {
        self.exposed_sets().map(|(_, count)| count).sum()
    }

    /// Counts the exposed segments that the cluster cannot spread. `receives` says whether a node can take a replica of
    /// a segment, apart from its room.
    pub fn rack_exposure(&self, receives: impl Fn(NodeId, &SegmentInfo) -> bool) -> Exposure {
        let mut rules = Rules::default();
        // Thousands of partitions share each set, and finding a better one visits every node.
        let mut verdicts = BTreeMap::new();
        let mut exposure = Exposure::default();
        for (example, count) in self.exposed_sets() {
            let set: Vec<NodeId> = example.nodes().collect();
            let (lacks_racks, can_spread) = *verdicts.entry((set.clone(), example.is_sealed())).or_insert_with(|| {
                let rule = rules.get(self, set.len());
                let spread = rule.spread(&set);
                let best = rule.listed_from(set[0]).next().map(|listed| rule.spread(listed));

                let records = Records { bytes: example.sealed_bytes(), holders: &set };
                let is_better = |next: Vec<NodeId>| {
                    let rank = rule.rank(&next, records);
                    rank.spread < spread && rank.without_room == 0
                };
                let receivers = self.nodes.keys().filter(|to| !set.contains(to) && receives(**to, example));
                let mut moves = receivers.flat_map(|to| set.iter().map(|from| replaced(&set, *from, *to)));
                (best.is_none_or(|best| best >= spread), moves.any(is_better))
            });
            if lacks_racks {
                exposure.lacking_racks += count as u64;
            } else if !can_spread {
                exposure.blocked += count as u64;
            }
        }
        exposure
    }

    /// Returns an example and the number of segments for each exposed replica set of each partition.
    fn exposed_sets(&self) -> impl Iterator<Item = (&SegmentInfo, usize)> {
        let has_racks = self.nodes.values().any(|node| node.rack.is_some());
        let is_exposed = |segment: &SegmentInfo| {
            let in_rack_of = |node_id| segment.nodes().filter(|other| self.share_rack(node_id, *other)).count();
            segment.nodes().any(|node_id| in_rack_of(node_id) >= (segment.write_quorum as usize).max(2))
        };
        let partitions = self.partitions.values().take_while(move |_| has_racks);
        partitions
            .flat_map(|partition| partition.segments.replica_sets())
            .filter(move |(example, _)| is_exposed(example))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{cluster_in_racks, create_topic, fill_disks, replica, seal_on};

    #[test]
    fn an_exposed_segment_is_a_problem_only_if_it_cannot_be_spread() {
        let exposure = |racks: &[&str], full: &[u64], down: u64| {
            let mut state = cluster_in_racks(racks);
            state.apply(&create_topic("t", 3));
            seal_on(&mut state, "t", &[&[1, 2, 3], &[1, 2, 3]], 10);
            fill_disks(&mut state, full);
            let Exposure { blocked, lacking_racks } = state.rack_exposure(|node_id, _| node_id.0 != down);
            (blocked, lacking_racks)
        };
        assert_eq!(exposure(&["a", "a", "b", "c"], &[], 0), (0, 0));
        assert_eq!(exposure(&["a", "a", "b", "c"], &[4], 0), (2, 0));
        assert_eq!(exposure(&["a", "a", "b", "c"], &[], 4), (2, 0));
        assert_eq!(exposure(&["a", "a", "b", "b"], &[], 0), (0, 2));
    }

    #[test]
    fn a_segment_is_exposed_if_one_rack_holds_a_write_quorum() {
        let exposed = |nodes: &[u64], write_quorum| {
            let mut state = cluster_in_racks(&["a", "a", "b", "c", "", ""]);
            state.apply(&create_topic("t", 3));
            state.named_mut("t").segments.edit(0, |segment| {
                (segment.replicas, segment.write_quorum) = (nodes.iter().copied().map(replica).collect(), write_quorum);
            });
            state.rack_exposed_segments()
        };
        assert_eq!(exposed(&[1, 2, 3], 2), 1);
        assert_eq!(exposed(&[1, 3, 4], 2), 0);
        assert_eq!(exposed(&[1, 5, 6], 2), 0);
        assert_eq!(exposed(&[1, 2, 3, 4, 5], 3), 0);
        assert_eq!(exposed(&[1], 1), 0, "a topic with one replica does not ask to survive a failure");
    }
}
