//! Changes the Raft membership to match the registered nodes (`tla/Membership.tla`).
//!
//! Every registered node is a member of the Raft group. [`choice`] decides which of them vote, and the others are
//! learners. Code that needs the current voters must ask Raft, because it takes several membership changes to reach the
//! chosen set.

mod choice;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{BasicNode, ChangeMembers, Membership};
use tokio::time::{Instant, sleep, timeout};
use walrus_common::collections::CollectOrdered;
use walrus_common::types::NodeId;
use walrus_metadata::balance::Leases;
use walrus_metadata::state::State;

pub use self::choice::voter_seats;
use self::choice::{Choice, Member, Standing, choose};
use super::decommission;
use crate::raft::RaftNode;
use crate::raft::types::{Metrics, RaftId, node_of, raft_id};

/// Delay before retrying a membership change.
const RETRY: Duration = Duration::from_millis(100);
/// How often the Raft membership is checked when nothing seems to have changed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// A learner can be promoted once it lags by at most this many entries.
const LAG_MAX: u64 = 100;
/// Timeout for a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before repeating a leadership transfer. No leases are granted during a transfer, so it must not be retried
/// continuously.
const TRANSFER_RETRY: Duration = Duration::from_secs(5);
/// A voter is replaced after this long without a lease. The simulation uses a shorter time, because its faults last
/// only seconds and would otherwise never cause a replacement.
const FAILED_AFTER: Duration = Duration::from_secs(if cfg!(feature = "sim") { 1 } else { 60 });

type Group = Membership<RaftId, BasicNode>;

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Change(ChangeMembers<RaftId, BasicNode>),
    TransferLeadership(BTreeSet<RaftId>),
}

fn addresses(state: &State) -> BTreeMap<RaftId, BasicNode> {
    state
        .nodes
        .iter()
        .map(|(id, info)| (raft_id(info.generation, *id), BasicNode::new(&info.peer_address)))
        .collect_ordered()
}

/// Returns the membership of a Raft group that starts from `state`. Its first leader spreads the voters over the racks.
pub(crate) fn first_membership(state: &State) -> Group {
    let nodes = addresses(state);
    let staying = nodes.keys().copied().filter(|id| !state.leaving.contains(&node_of(*id)));
    Membership::new(vec![staying.take(voter_seats(state.members())).collect_ordered()], nodes)
        .expect("every voter is a node")
}

/// Returns a rack whose loss would leave the `voters` without a majority.
pub(crate) fn critical_rack<'a>(state: &'a State, voters: &BTreeSet<RaftId>) -> Option<&'a str> {
    let racks = || voters.iter().filter_map(|id| state.rack(node_of(*id)));
    racks().find(|rack| 2 * racks().filter(|other| other == rack).count() >= voters.len())
}

/// Returns true if `id` votes, or is a learner whose vote is not needed. Otherwise the group survives fewer failures
/// than it should: a seat is empty, or belongs to an earlier Raft id of the same node.
pub(crate) fn has_final_role(state: &State, group: &Group, id: RaftId) -> bool {
    let is_spare = |voters: &BTreeSet<RaftId>| {
        voters.len() >= voter_seats(state.members()) && voters.iter().all(|voter| node_of(*voter) != node_of(id))
    };
    group.get_node(&id).is_some()
        && group.get_joint_config().iter().all(|voters| voters.contains(&id) || is_spare(voters))
}

impl RaftNode {
    /// Returns the voters in the newest membership that this node has, which may not be committed.
    pub(crate) fn voters(&self) -> BTreeSet<RaftId> {
        self.raft.server_metrics().borrow_watched().membership_config.voter_ids().collect_ordered()
    }

    /// Returns true if a Raft id of the node is a voter, or may be one because a membership change is not yet applied.
    pub(super) fn may_vote(&self, node_id: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        !is_applied(&metrics) || metrics.membership_config.voter_ids().any(|id| node_of(id) == node_id)
    }
}

fn is_applied(metrics: &Metrics) -> bool {
    *metrics.membership_config.log_id() <= metrics.last_applied
}

/// Changes the Raft membership and removes decommissioned nodes, while this node is the Raft leader. One task does
/// both. Otherwise a node could be removed while its promotion is on its way into the log.
pub(crate) async fn reconcile(raft_node: Arc<RaftNode>) {
    let mut metrics = raft_node.raft.metrics();
    loop {
        if raft_node.leads() {
            if let Some(step) = next_step(&raft_node) {
                take(&raft_node, step).await;
                continue;
            }
            decommission::remove_nodes(&raft_node).await;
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

async fn take(raft_node: &RaftNode, step: Step) {
    match step {
        Step::Change(change) => {
            tracing::info!(?change, "changing the Raft membership");
            if matches!(change, ChangeMembers::RemoveNodes(_)) {
                // A removed node receives no further entries, so give it time to learn of its removal.
                sleep(RETRY).await;
            }
            // `true` retains demoted voters as learners.
            let changed = timeout(
                raft_node.peers.backoff().scale(CHANGE_TIMEOUT),
                raft_node.raft.change_membership(change, true),
            )
            .await;
            if !matches!(changed, Ok(Ok(_))) {
                sleep(RETRY).await;
            }
        }
        Step::TransferLeadership(successors) => {
            tracing::info!(?successors, "transferring Raft leadership, because this node is to lose its vote");
            raft_node.transfer_leadership_to(&successors).await;
            sleep(TRANSFER_RETRY).await;
        }
    }
}

/// Returns the next step from the current Raft membership towards the desired one.
fn next_step(raft_node: &RaftNode) -> Option<Step> {
    let metrics = raft_node.raft.metrics().borrow_watched().clone();
    if !is_applied(&metrics) {
        // Wait until the latest membership is applied. Until then the state may not list the newest members, and `plan`
        // would treat them as nodes that have left.
        return None;
    }
    let now = raft_node.clock.now();
    let leases = raft_node.leases(now);
    let has_failed = |node_id| {
        raft_node.granter.time_without_lease(node_id, now) >= raft_node.peers.backoff().scale_by_symptoms(FAILED_AFTER)
    };
    raft_node.view.read(|state| plan(state, &metrics, &leases, has_failed))
}

fn plan(state: &State, metrics: &Metrics, leases: &Leases, has_failed: impl Fn(NodeId) -> bool) -> Option<Step> {
    let group = metrics.membership_config.membership();
    let mut new = addresses(state);
    let gone: BTreeSet<RaftId> = group.non_write_voter_ids().filter(|id| !new.contains_key(id)).collect_ordered();
    new.retain(|id, _| group.get_node(id).is_none());
    if !new.is_empty() {
        return Some(Step::Change(ChangeMembers::AddNodes(new)));
    }
    // A leader that failed in the middle of a change leaves a joint configuration, which must be completed.
    if let [_, target] = &group.get_joint_config()[..] {
        return Some(Step::Change(ChangeMembers::ReplaceAllVoters(target.clone())));
    }
    let members: Vec<Member<'_>> =
        group.nodes().map(|(id, _)| describe(*id, state, metrics, leases, has_failed(node_of(*id)))).collect();
    let nodes = members.iter().filter(|it| !matches!(it.standing, Standing::Replaced | Standing::Removable)).count();
    match choose(&members, voter_seats(nodes), metrics.id) {
        Choice::Voters(voters) => Some(Step::Change(ChangeMembers::ReplaceAllVoters(voters))),
        Choice::Successors(successors) => Some(Step::TransferLeadership(successors)),
        Choice::Keep => (!gone.is_empty()).then_some(Step::Change(ChangeMembers::RemoveNodes(gone))),
    }
}

fn describe<'a>(id: RaftId, state: &'a State, metrics: &Metrics, leases: &Leases, has_failed: bool) -> Member<'a> {
    let node_id = node_of(id);
    let registered_id = state.nodes.get(&node_id).map(|info| raft_id(info.generation, node_id));
    let is_voter = metrics.membership_config.voter_ids().any(|voter| voter == id);
    let replicated = metrics.replication.as_ref().and_then(|all| all.get(&id).copied().flatten());
    let is_caught_up = replicated.is_some_and(|last| last.index + LAG_MAX >= metrics.last_log_index.unwrap_or(0));
    let has_lease = registered_id == Some(id) && leases.live.contains_key(&node_id);
    let is_live = id == metrics.id || has_lease && (is_voter || is_caught_up);
    let standing = if registered_id.is_none() || state.is_removable(node_id) {
        Standing::Removable
    } else if registered_id != Some(id) {
        Standing::Replaced
    } else if has_failed && !is_live {
        Standing::Failed
    } else if state.leaving.contains(&node_id) {
        Standing::Leaving
    } else if !is_voter && leases.full.contains(&node_id) {
        Standing::Full
    } else {
        Standing::Fit
    };
    Member { id, rack: state.rack(node_id), standing, is_voter, is_live }
}

#[cfg(test)]
mod tests;
