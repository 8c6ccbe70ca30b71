//! Chooses the voters, as a pure function of what the Raft leader knows about each member.
//!
//! Joint consensus makes any choice safe (`tla/Membership.tla`). These rules keep the group available:
//!
//! - Only a live node that has caught up is promoted, and a majority of the new set is live.
//! - A failed voter keeps its seat until another node can take it, because it may yet return.
//! - The leader never demotes itself. openraft would let it go on leading as a learner until it is removed, and the
//!   others would then have to wait for their election timeout.

use std::collections::BTreeSet;

use walrus_common::collections::{CollectOrdered, SmallMap};

use crate::raft::types::{RaftId, node_of};

/// Five voters survive two failures. Each further one would add to the cost of every commit and lease.
pub(super) const VOTERS_MAX: usize = 5;
/// The fewest voters that survive a failure.
const TOLERANT_MIN: usize = 3;

/// Returns how many of a cluster's nodes should vote.
pub fn voter_seats(nodes: usize) -> usize {
    match nodes {
        // Four voters survive no more failures than three.
        ..VOTERS_MAX => nodes.min(TOLERANT_MIN),
        _ => VOTERS_MAX,
    }
}

/// How well a member is suited to vote, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    Fit,
    /// A learner whose disk is full, so that its Raft log may fill up too.
    Full,
    /// It is being decommissioned, but still holds replicas.
    Leaving,
    /// It has had no lease for a long time.
    Failed,
    /// Its node has rejoined under a new Raft id, so this one will never respond again.
    Replaced,
    /// It can be removed from the cluster as soon as it does not vote.
    Removable,
}

/// A voter or a learner.
#[derive(Debug, Clone, Copy)]
pub(super) struct Member<'a> {
    pub(super) id: RaftId,
    pub(super) rack: Option<&'a str>,
    pub(super) standing: Standing,
    pub(super) is_voter: bool,
    /// It has a lease and, if it is a learner, has caught up.
    pub(super) is_live: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Choice {
    Keep,
    Voters(BTreeSet<RaftId>),
    /// The leader should lose its vote, so one of these voters must take over first.
    Successors(BTreeSet<RaftId>),
}

/// Returns the next step towards the best `seats` voters.
pub(super) fn choose(members: &[Member<'_>], seats: usize, leader: RaftId) -> Choice {
    let voters: BTreeSet<RaftId> = members.iter().filter(|it| it.is_voter).map(|it| it.id).collect_ordered();
    let mut best = rank(members, seats, leader, voters.len() > seats);
    let has_quorum = |set: &[&Member<'_>]| 2 * set.iter().filter(|it| it.is_live).count() > set.len();
    // Keep the current voters if the new set has no live majority, or is too small to survive the loss of a disk. In
    // the second case, a removable voter keeps its seat until another node can replace it.
    if !has_quorum(&best) || best.len() < TOLERANT_MIN.min(seats).min(voters.len()) {
        return Choice::Keep;
    }
    if best.iter().all(|it| it.id != leader) {
        let successors: BTreeSet<RaftId> =
            best.iter().filter(|it| it.is_voter && it.is_live).map(|it| it.id).collect_ordered();
        if !successors.is_empty() {
            return Choice::Successors(successors);
        }
        // Only a voter can be elected, so the leader keeps its seat while it promotes its successors.
        if best.len() == VOTERS_MAX {
            best.pop();
        }
        best.extend(members.iter().find(|it| it.id == leader));
    }
    let chosen: BTreeSet<RaftId> = best.iter().map(|it| it.id).collect_ordered();
    if chosen == voters { Choice::Keep } else { Choice::Voters(chosen) }
}

/// Fills the seats one by one, each with the best remaining member from the rack that has the fewest so far.
fn rank<'a>(members: &'a [Member<'a>], seats: usize, leader: RaftId, has_surplus: bool) -> Vec<&'a Member<'a>> {
    let may_vote = |it: &&Member<'_>| {
        if it.is_voter { it.standing < Standing::Removable } else { it.is_live && it.standing < Standing::Leaving }
    };
    let mut remaining: Vec<&Member<'_>> = members.iter().filter(may_vote).collect();
    let mut per_rack: SmallMap<&str, usize> = SmallMap::new();
    let mut best = Vec::new();
    while best.len() < seats {
        let key = |it: &&Member<'_>| {
            let in_rack = it.rack.and_then(|rack| per_rack.get(rack)).copied().unwrap_or(0);
            // A voter that is merely restarting keeps its seat, unless some voter must go anyway.
            let is_dispensable = !it.is_live && (has_surplus || it.standing != Standing::Fit);
            (is_dispensable, it.standing, it.id != leader, in_rack, !it.is_voter, !it.is_live, it.id)
        };
        let Some(next) = remaining.iter().copied().min_by_key(key) else { break };
        // A node that has rejoined is a member under both its old and its new Raft id. Give it at most one seat.
        remaining.retain(|it| node_of(it.id) != node_of(next.id));
        if let Some(rack) = next.rack {
            *per_rack.entry(rack).or_default() += 1;
        }
        best.push(next);
    }
    best
}
