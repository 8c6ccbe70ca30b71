//! Decides which nodes vote, and changes the Raft membership to match (`tla/Membership.tla`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::{BasicNode, ChangeMembers};
use tokio::time::{Instant, sleep, timeout};
use walrus_common::types::NodeId;

use crate::raft::RaftNode;
use crate::raft::types::{RaftId, node_of, raft_id};
use crate::state::NodeInfo;

/// Delay before retrying a membership change.
const RETRY: Duration = Duration::from_millis(100);
/// How often the Raft membership is checked when nothing seems to have changed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// A learner is promoted once it lags by at most this many entries.
const LAG_MAX: u64 = 100;
/// Timeout for a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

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
    let live = raft_node.granter().live(raft_node.clock.now());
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
    let (wanted, mut departing, remaining_have_quorum) = raft_node.view.read(|state| {
        let id = |node_id: &NodeId, info: &NodeInfo| raft_id(info.generation, *node_id);
        let nodes = state.nodes.iter();
        let wanted = nodes.clone().map(|(it, info)| (id(it, info), BasicNode::new(info.peer_address.clone())));
        let departing = nodes.filter(|(it, _)| state.is_removable(**it)).map(|(it, info)| id(it, info));
        let remaining_have_quorum = state.remaining_have_quorum(&live, |id| voters.contains(&id) || caught_up(&id));
        (wanted.collect(), departing.collect::<BTreeSet<RaftId>>(), remaining_have_quorum)
    });
    if !remaining_have_quorum {
        // Leaving nodes keep their vote. If a remaining node has lost its disk, no quorum could ever form without them.
        departing.retain(|id| !voters.contains(id));
    }
    let is_joint = membership.get_joint_config().len() > 1;
    plan(&wanted, &departing, &members, &voters, is_joint, caught_up)
}

/// Computes the next membership change. `departing` are the members of `wanted` that are leaving and hold no replicas.
/// They are demoted before they are removed, because an operator may stop a removed node at once.
fn plan(
    wanted: &BTreeMap<RaftId, BasicNode>,
    departing: &BTreeSet<RaftId>,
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
    let stays = |id: &&RaftId| !departing.contains(id) && (voters.contains(id) || caught_up(id));
    let ready: BTreeSet<RaftId> = wanted.keys().filter(stays).copied().collect();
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
    use super::*;

    fn nodes(ids: &[RaftId]) -> BTreeMap<RaftId, BasicNode> {
        ids.iter().map(|id| (*id, BasicNode::new("a"))).collect()
    }

    fn set(ids: &[RaftId]) -> BTreeSet<RaftId> {
        ids.iter().copied().collect()
    }

    #[test]
    fn a_registered_node_becomes_a_learner_and_votes_once_it_has_caught_up() {
        let wanted = nodes(&[1, 2]);
        assert_eq!(
            plan(&wanted, &set(&[]), &set(&[1]), &set(&[1]), false, |_| false),
            Some(ChangeMembers::AddNodes(nodes(&[2])))
        );
        assert_eq!(plan(&wanted, &set(&[]), &set(&[1, 2]), &set(&[1]), false, |_| false), None);
        let promoted = plan(&wanted, &set(&[]), &set(&[1, 2]), &set(&[1]), false, |_| true);
        assert_eq!(promoted, Some(ChangeMembers::ReplaceAllVoters(set(&[1, 2]))));
        assert_eq!(plan(&wanted, &set(&[]), &set(&[1, 2]), &set(&[1, 2]), false, |_| true), None);
    }

    #[test]
    fn the_old_and_new_raft_ids_of_a_rejoined_node_swap_in_one_step() {
        let new = raft_id(1, NodeId(3));
        let (wanted, members, voters) = (nodes(&[1, 2, new]), set(&[1, 2, 3, new]), set(&[1, 2, 3]));
        assert_eq!(plan(&wanted, &set(&[]), &members, &voters, false, |_| false), None);
        let swapped = plan(&wanted, &set(&[]), &members, &voters, false, |_| true);
        assert_eq!(swapped, Some(ChangeMembers::ReplaceAllVoters(set(&[1, 2, new]))));
    }

    #[test]
    fn an_interrupted_joint_configuration_is_completed() {
        let (wanted, all) = (nodes(&[1, 2, 3]), set(&[1, 2, 3]));
        assert_eq!(
            plan(&wanted, &set(&[]), &all, &all, true, |_| true),
            Some(ChangeMembers::ReplaceAllVoters(all.clone()))
        );
        assert_eq!(plan(&wanted, &set(&[]), &all, &all, false, |_| true), None);
    }

    #[test]
    fn a_departing_node_is_demoted_to_learner() {
        let (wanted, all, last) = (nodes(&[1, 2, 3]), set(&[1, 2, 3]), set(&[3]));
        let fewer = plan(&wanted, &last, &all, &all, false, |_| true);
        assert_eq!(fewer, Some(ChangeMembers::ReplaceAllVoters(set(&[1, 2]))));
        assert_eq!(plan(&wanted, &last, &all, &set(&[1, 2]), false, |_| true), None);
    }

    #[test]
    fn a_node_that_left_neither_votes_nor_learns() {
        let wanted = nodes(&[1, 2]);
        let left = plan(&wanted, &set(&[]), &set(&[1, 2, 3]), &set(&[1, 2, 3]), false, |_| true);
        assert_eq!(left, Some(ChangeMembers::ReplaceAllVoters(set(&[1, 2]))));
        let forgotten = plan(&wanted, &set(&[]), &set(&[1, 2, 3]), &set(&[1, 2]), false, |_| true);
        assert_eq!(forgotten, Some(ChangeMembers::RemoveNodes(set(&[3]))));
    }
}
