//! Decides which nodes vote, and changes the Raft membership to match (`tla/Membership.tla`).
//!
//! Every registered node is a member of the Raft group, and [`eligible`] alone says which of them may vote. Code that
//! needs the current voters asks Raft instead, because those follow the choice only step by step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::{BasicNode, ChangeMembers, Membership};
use tokio::time::{Instant, sleep, timeout};

use super::placement::LiveNodes;
use crate::raft::RaftNode;
use crate::raft::types::{RaftId, node_of, raft_id};
use crate::state::{NodeInfo, State};

/// Delay before retrying a membership change.
const RETRY: Duration = Duration::from_millis(100);
/// How often the Raft membership is checked when nothing seems to have changed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// A learner is promoted once it lags by at most this many entries.
const LAG_MAX: u64 = 100;
/// Timeout for a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

fn registered(state: &State) -> impl Iterator<Item = (RaftId, &NodeInfo)> {
    state.nodes.iter().map(|(node_id, info)| (raft_id(info.generation, *node_id), info))
}

/// Returns the registered nodes that may vote, which is all of them.
fn eligible(state: &State) -> impl Iterator<Item = (RaftId, &NodeInfo)> {
    registered(state)
}

fn addresses(state: &State) -> BTreeMap<RaftId, BasicNode> {
    registered(state).map(|(id, info)| (id, BasicNode::new(&info.peer_address))).collect()
}

/// Returns the membership of a Raft group that starts from `state`.
pub(crate) fn first_membership(state: &State) -> Membership<RaftId, BasicNode> {
    Membership::new(vec![eligible(state).map(|(id, _)| id).collect()], addresses(state))
}

impl State {
    /// Returns a rack whose loss would leave Raft without a majority.
    pub fn critical_rack(&self) -> Option<&str> {
        let racks = || eligible(self).filter_map(|(_, node)| node.rack.as_deref());
        racks().find(|rack| 2 * racks().filter(|other| other == rack).count() >= eligible(self).count())
    }
}

impl RaftNode {
    /// Returns the voters in the newest membership that this node has, which may not be committed.
    pub(crate) fn voters(&self) -> BTreeSet<RaftId> {
        self.raft.server_metrics().borrow().membership_config.voter_ids().collect()
    }

    /// Returns true if `raft_id` is a voter, or may be one because a membership change is not yet applied.
    pub(super) fn may_vote(&self, raft_id: RaftId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let members = &metrics.membership_config;
        let committed = *members.log_id() <= metrics.last_applied;
        !committed || members.membership().voter_ids().any(|id| id == raft_id)
    }
}

/// Changes the Raft membership to match the registered nodes, while this node is the Raft leader.
pub(crate) async fn reconcile(raft_node: Arc<RaftNode>) {
    let mut metrics = raft_node.raft.metrics();
    loop {
        if raft_node.leads()
            && let Some(change) = next_change(&raft_node)
        {
            tracing::info!(?change, "changing the Raft membership");
            if matches!(change, ChangeMembers::RemoveNodes(_)) {
                // A removed node receives no further entries, so give it time to learn of its removal.
                sleep(RETRY).await;
            }
            // Retain demoted voters as learners, so that they still receive the entry that removes them.
            let changed = timeout(CHANGE_TIMEOUT, raft_node.raft.change_membership(change, true)).await;
            if !matches!(changed, Ok(Ok(_))) {
                sleep(RETRY).await;
            }
            continue;
        }
        let changed = async {
            // The metrics change with every entry and heartbeat, so limit the rate of checks.
            let last_check = Instant::now();
            let closed = metrics.changed().await.is_err();
            tokio::time::sleep_until(last_check + RETRY).await;
            closed
        };
        if timeout(RECONCILE_INTERVAL, changed).await == Ok(true) {
            return;
        }
    }
}

type Change = ChangeMembers<RaftId, BasicNode>;

/// Returns the next step from the current Raft membership towards the desired one.
fn next_change(raft_node: &RaftNode) -> Option<Change> {
    let live = raft_node.granter.live(raft_node.clock.now());
    let metrics = raft_node.raft.metrics().borrow().clone();
    let membership = metrics.membership_config.membership();
    let caught_up = |id: &RaftId| {
        let replicated = metrics.replication.as_ref().and_then(|all| all.get(id).copied().flatten());
        // Promoting a learner that has since died would only make a quorum harder to reach.
        let is_live = live.contains_key(&node_of(*id));
        is_live && replicated.is_some_and(|log_id| log_id.index + LAG_MAX >= metrics.last_log_index.unwrap_or(0))
    };
    let members: BTreeSet<RaftId> = membership.nodes().map(|(id, _)| *id).collect();
    let voters: BTreeSet<RaftId> = membership.voter_ids().collect();
    let is_joint = membership.get_joint_config().len() > 1;
    raft_node.view.read(|state| {
        let chosen = choose(state, &live, &voters, caught_up);
        plan(&addresses(state), &chosen, &members, &voters, is_joint, caught_up)
    })
}

/// Returns the nodes that should vote once they have caught up. Those that are leaving and hold no replicas are demoted
/// before they are removed, because an operator may stop a removed node at once.
fn choose(
    state: &State,
    live: &LiveNodes,
    voters: &BTreeSet<RaftId>,
    caught_up: impl Fn(&RaftId) -> bool,
) -> BTreeSet<RaftId> {
    let (departing, staying): (Vec<_>, Vec<_>) = eligible(state).partition(|(id, _)| state.is_removable(node_of(*id)));
    // After rejoining with an empty directory, a node has a lease before it can vote.
    let can_vote = |(id, info): &&(RaftId, &NodeInfo)| {
        live.get(&node_of(*id)) == Some(&info.incarnation_id) && (voters.contains(id) || caught_up(id))
    };
    // Leaving nodes keep their vote until the others have a quorum. If one of those has lost its disk, no quorum could
    // ever form without them.
    let has_quorum = 2 * staying.iter().filter(can_vote).count() > staying.len();
    let needed = departing.into_iter().filter(|(id, _)| !has_quorum && voters.contains(id));
    staying.into_iter().chain(needed).map(|(id, _)| id).collect()
}

/// Computes the next step towards a group of the `wanted` nodes, in which the `chosen` ones vote.
fn plan(
    wanted: &BTreeMap<RaftId, BasicNode>,
    chosen: &BTreeSet<RaftId>,
    members: &BTreeSet<RaftId>,
    voters: &BTreeSet<RaftId>,
    is_joint: bool,
    caught_up: impl Fn(&RaftId) -> bool,
) -> Option<Change> {
    let new: BTreeMap<RaftId, BasicNode> =
        wanted.iter().filter(|(id, _)| !members.contains(id)).map(|(id, node)| (*id, node.clone())).collect();
    if !new.is_empty() {
        return Some(ChangeMembers::AddNodes(new));
    }
    let stays = |id: &&RaftId| voters.contains(id) || caught_up(id);
    let ready: BTreeSet<RaftId> = chosen.iter().filter(stays).copied().collect();
    // When a node rejoins with an empty directory, its old Raft id stays a voter until the new one can replace it.
    let replaced = |old: &RaftId| {
        let successor = wanted.keys().find(|id| node_of(**id) == node_of(*old));
        successor.is_none_or(|id| ready.contains(id))
    };
    let kept = voters.iter().filter(|id| !wanted.contains_key(id) && !replaced(id));
    let target: BTreeSet<RaftId> = ready.iter().chain(kept).copied().collect();
    // A leader that failed in the middle of a change leaves a joint configuration, which must be completed.
    if (target != *voters || is_joint) && !target.is_empty() {
        return Some(ChangeMembers::ReplaceAllVoters(target));
    }
    let gone: BTreeSet<RaftId> =
        members.iter().filter(|id| !wanted.contains_key(id) && !voters.contains(id)).copied().collect();
    (!gone.is_empty()).then_some(ChangeMembers::RemoveNodes(gone))
}

#[cfg(test)]
mod tests {
    use walrus_common::types::NodeId;

    use super::*;
    use crate::state::Command;
    use crate::state::fixtures::cluster_in_racks;

    fn nodes(ids: &[RaftId]) -> BTreeMap<RaftId, BasicNode> {
        ids.iter().map(|id| (*id, BasicNode::new("a"))).collect()
    }

    fn set(ids: &[RaftId]) -> BTreeSet<RaftId> {
        ids.iter().copied().collect()
    }

    /// Plans a step towards a group in which all `wanted` nodes vote.
    fn step(wanted: &[RaftId], members: &[RaftId], voters: &[RaftId], is_caught_up: bool) -> Option<Change> {
        plan(&nodes(wanted), &set(wanted), &set(members), &set(voters), false, |_| is_caught_up)
    }

    fn elect(ids: &[RaftId]) -> Change {
        ChangeMembers::ReplaceAllVoters(set(ids))
    }

    #[test]
    fn a_registered_node_becomes_a_learner_and_votes_once_it_has_caught_up() {
        assert_eq!(step(&[1, 2], &[1], &[1], false), Some(ChangeMembers::AddNodes(nodes(&[2]))));
        assert_eq!(step(&[1, 2], &[1, 2], &[1], false), None);
        assert_eq!(step(&[1, 2], &[1, 2], &[1], true), Some(elect(&[1, 2])));
        assert_eq!(step(&[1, 2], &[1, 2], &[1, 2], true), None);
    }

    #[test]
    fn the_old_and_new_raft_ids_of_a_rejoined_node_swap_in_one_step() {
        let new = raft_id(1, NodeId(3));
        assert_eq!(step(&[1, 2, new], &[1, 2, 3, new], &[1, 2, 3], false), None);
        assert_eq!(step(&[1, 2, new], &[1, 2, 3, new], &[1, 2, 3], true), Some(elect(&[1, 2, new])));
    }

    #[test]
    fn an_interrupted_joint_configuration_is_completed() {
        let all = set(&[1, 2, 3]);
        assert_eq!(plan(&nodes(&[1, 2, 3]), &all, &all, &all, true, |_| true), Some(elect(&[1, 2, 3])));
    }

    #[test]
    fn a_voter_that_is_not_chosen_is_demoted_to_learner() {
        let step = |voters| plan(&nodes(&[1, 2, 3]), &set(&[1, 2]), &set(&[1, 2, 3]), &set(voters), false, |_| true);
        assert_eq!(step(&[1, 2, 3]), Some(elect(&[1, 2])));
        assert_eq!(step(&[1, 2]), None);
    }

    #[test]
    fn a_node_that_left_neither_votes_nor_learns() {
        assert_eq!(step(&[1, 2], &[1, 2, 3], &[1, 2, 3], true), Some(elect(&[1, 2])));
        assert_eq!(step(&[1, 2], &[1, 2, 3], &[1, 2], true), Some(ChangeMembers::RemoveNodes(set(&[3]))));
    }

    #[test]
    fn a_leaving_node_keeps_its_vote_until_a_majority_of_the_others_can_vote() {
        let mut state = cluster_in_racks(&["", "", ""]);
        state.apply(&Command::LeaveNode { node_id: NodeId(1), generation: 0, lost: false });
        let chosen = |live: &[(u64, u64)], voters: &[RaftId]| {
            let live = live.iter().map(|&(id, incarnation_id)| (NodeId(id), incarnation_id)).collect();
            Vec::from_iter(choose(&state, &live, &set(voters), |_| false))
        };
        assert_eq!(chosen(&[(2, 20), (3, 30)], &[1, 2, 3]), [2, 3]);
        assert_eq!(chosen(&[(2, 20), (3, 30)], &[1, 2]), [1, 2, 3], "a rejoined node has a lease before it can vote");
        assert_eq!(chosen(&[(1, 10), (2, 20)], &[1, 2, 3]), [1, 2, 3], "the leaving node does not count");
        assert_eq!(chosen(&[(2, 20), (3, 9)], &[1, 2, 3]), [1, 2, 3], "another incarnation's lease does not count");
        assert_eq!(chosen(&[], &[2, 3]), [2, 3], "a demoted node is not promoted again");
    }

    #[test]
    fn a_rack_is_critical_if_the_others_are_no_majority() {
        assert_eq!(cluster_in_racks(&["a", "a", "b", "b", "c", "c"]).critical_rack(), None);
        assert_eq!(cluster_in_racks(&["a", "b", "b", "c"]).critical_rack(), Some("b"));
        assert_eq!(cluster_in_racks(&["", "", "a"]).critical_rack(), None);
    }
}
