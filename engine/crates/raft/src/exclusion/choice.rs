//! Chooses the nodes to exclude, as a pure function of the failing links.
//!
//! At least one end of every failing link must be excluded, so the best choice is a minimum vertex cover. The greedy
//! algorithm is run once from each node, which finds the best cover if it has at most two nodes besides the dead ones.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::NodeId;

/// A failing link: the first node's probes of the second one fail.
pub(super) type Link = (NodeId, NodeId);

/// What the cluster loses with a set of nodes. The fields are in order of importance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    /// The nodes that hold the only replica of a segment, which no client could read without them.
    pub(super) sole_holders: usize,
    pub(super) voters: usize,
    /// The replicas of segments.
    pub(super) replicas: usize,
}

/// Returns the smallest set of nodes that includes an end of every failing link. Returns an empty set if no such set
/// satisfies `is_allowed`.
///
/// Every candidate set includes the `dead` nodes, because excluding them loses nothing. Otherwise, if two healthy nodes
/// reported a dead rack of three, the smallest set would be the two healthy ones.
///
/// A single failing link does not show which of its ends is broken. Of two sets of one size, the one with the lower
/// `cost` is therefore chosen. In a further tie the Raft `leader` is kept, which avoids an election. If neither end is
/// the leader, the node that could not be reached is excluded.
pub(super) fn choose(
    links: &BTreeSet<Link>,
    dead: &BTreeSet<NodeId>,
    leader: Option<NodeId>,
    cost: impl Fn(&BTreeSet<NodeId>) -> Cost,
    is_allowed: impl Fn(&BTreeSet<NodeId>) -> bool,
) -> BTreeSet<NodeId> {
    let ends: BTreeSet<NodeId> = links.iter().flat_map(|(from, to)| [*from, *to]).collect_ordered();
    let rank = |cover: &BTreeSet<NodeId>| {
        let unreached = links.iter().filter(|(_, to)| cover.contains(to)).count();
        (cover.len(), cost(cover), leader.is_some_and(|leader| cover.contains(&leader)), Reverse(unreached))
    };
    let starts = ends.into_iter().map(|first| dead.iter().copied().chain([first]).collect_ordered());
    starts.map(|start| cover(links, start, leader, &cost)).filter(is_allowed).min_by_key(rank).unwrap_or_default()
}

/// Keeps adding to `cover` the node with the most links that still fail, and of those the cheapest.
fn cover(
    links: &BTreeSet<Link>,
    mut cover: BTreeSet<NodeId>,
    leader: Option<NodeId>,
    cost: impl Fn(&BTreeSet<NodeId>) -> Cost,
) -> BTreeSet<NodeId> {
    loop {
        let mut peers: SmallMap<NodeId, BTreeSet<NodeId>> = SmallMap::new();
        for (from, to) in links.iter().filter(|(from, to)| !cover.contains(from) && !cover.contains(to)) {
            peers.entry(*from).or_default().insert(*to);
            peers.entry(*to).or_default().insert(*from);
        }
        let worst = peers
            .into_iter()
            .max_by_key(|(node_id, peers)| (peers.len(), Reverse(cost(&[*node_id].into())), Some(*node_id) != leader));
        let Some((node_id, _)) = worst else { return cover };
        cover.insert(node_id);
    }
}
