//! Chooses the nodes to exclude, as a pure function of the failing links.
//!
//! Every failing link must lose one of its ends, so this is a minimum vertex cover. The greedy algorithm is tried from
//! every starting point, which finds the best cover if it has at most two nodes besides the dead ones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use walrus_common::types::NodeId;

/// The first node cannot use the second.
pub(super) type Link = (NodeId, NodeId);

/// Returns the fewest nodes without which no link fails, or none if no such set `is_allowed`.
///
/// The `dead` nodes cost nothing. Otherwise the two nodes that report a dead rack of three would be the cheaper choice.
///
/// Nothing tells which end of a single failing link is broken. The Raft `leader` then stays, which spares an election.
/// Otherwise the node that could not be reached goes.
pub(super) fn choose(
    links: &BTreeSet<Link>,
    dead: &BTreeSet<NodeId>,
    leader: Option<NodeId>,
    is_allowed: impl Fn(&BTreeSet<NodeId>) -> bool,
) -> BTreeSet<NodeId> {
    let ends: BTreeSet<NodeId> = links.iter().flat_map(|(from, to)| [*from, *to]).collect();
    let cost = |cover: &BTreeSet<NodeId>| {
        let unreached = links.iter().filter(|(_, to)| cover.contains(to)).count();
        (cover.len(), leader.is_some_and(|leader| cover.contains(&leader)), Reverse(unreached))
    };
    let starts = ends.into_iter().map(|first| dead.iter().copied().chain([first]).collect());
    starts.map(|start| cover(links, start, leader)).filter(is_allowed).min_by_key(cost).unwrap_or_default()
}

/// Keeps adding to `cover` the node with the most links that still fail.
fn cover(links: &BTreeSet<Link>, mut cover: BTreeSet<NodeId>, leader: Option<NodeId>) -> BTreeSet<NodeId> {
    loop {
        let mut peers: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
        for (from, to) in links.iter().filter(|(from, to)| !cover.contains(from) && !cover.contains(to)) {
            peers.entry(*from).or_default().insert(*to);
            peers.entry(*to).or_default().insert(*from);
        }
        let worst = peers.into_iter().max_by_key(|(node_id, peers)| (peers.len(), Some(*node_id) != leader));
        let Some((node_id, _)) = worst else { return cover };
        cover.insert(node_id);
    }
}
