//! Cluster membership: joining, registering, and keeping the Raft voters equal to the registered nodes. Also has two
//! Raft maintenance tasks, which break election ties and compact the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::{BasicNode, ChangeMembers, ServerState};
use tokio::time::{Instant, sleep, timeout};
use walrus_common::platform::random::random_u64;
use walrus_common::types::{Member, NodeId};
use walrus_peer::handshake::{Purpose, fingerprint};
use walrus_peer::{Peers, REPLACED, control};

use crate::MetadataError;
use crate::raft::RaftNode;
use crate::raft::types::{RaftId, node_of, raft_id};
use crate::rpc::{Joined, Reply, Request};
use crate::state::{Command, NodeInfo, Outcome};

/// Delay before retrying a join, a registration or a membership change.
const RETRY: Duration = Duration::from_millis(100);
/// How often the Raft membership is checked when nothing seems to have changed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// A learner is promoted once it lags by at most this many entries.
const LAG_MAX: u64 = 100;
/// Timeout for a join request or a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the log size is checked.
const COMPACT_INTERVAL: Duration = Duration::from_secs(1);

/// Asks the nodes at `addresses` in turn to admit this node, until one does. If the store holds records, `last` names
/// their cluster, and only that cluster is joined.
pub(crate) async fn join(
    peers: &Peers,
    addresses: &[String],
    node_id: NodeId,
    info: &NodeInfo,
    last: Option<&Member>,
) -> Result<Joined, MetadataError> {
    let mut last_problem = vec![String::new(); addresses.len()];
    loop {
        for (address, last_problem) in addresses.iter().zip(&mut last_problem) {
            let problem = match ask_to_join(peers, address, node_id, info, last).await {
                Ok(joined) => return Ok(joined),
                Err(problem) => problem,
            };
            if problem != *last_problem {
                tracing::info!(%address, %problem, "not joined yet");
                *last_problem = problem;
            }
        }
        sleep(RETRY).await;
    }
}

/// Asks the node at `address` once to admit this node. Returns the reason if it does not.
pub(crate) async fn ask_to_join(
    peers: &Peers,
    address: &str,
    node_id: NodeId,
    info: &NodeInfo,
    last: Option<&Member>,
) -> Result<Joined, String> {
    let (stream, answer) =
        peers.connect_to(address, NodeId::NONE, Purpose::Join).await.map_err(|error| error.to_string())?;
    let of_records = |last: &Member| u128::from_str_radix(&last.cluster_id, 16).ok().map(fingerprint);
    if last.is_some_and(|last| of_records(last) != Some(fingerprint(answer.membership.cluster_id))) {
        return Err(
            "it belongs to a different cluster than the local records; use another --data-dir to join it".into()
        );
    }
    let request = Request::Join { node_id, info: info.clone() };
    let asked = timeout(CHANGE_TIMEOUT, control::call_once(stream, &request.encode())).await;
    let body = asked.map_err(|_| "no reply")?.map_err(|error| error.to_string())?;
    match Reply::decode(&body)? {
        Reply::Join(Ok(joined)) => Ok(joined),
        Reply::Join(Err(rejection)) => Err(rejection.to_string()),
        Reply::UnsupportedLevel(level) => Err(peers.level().refuse(level).to_string()),
        _ => Err("unexpected reply".into()),
    }
}

/// Exchanges addresses with the nodes at `addresses` until this node has a lease. Every address in the metadata may
/// have changed since the last start.
pub(crate) async fn introduce(raft_node: Arc<RaftNode>, addresses: Vec<String>) {
    while !raft_node.lease.is_valid() {
        for address in &addresses {
            if let Ok((_, answer)) = raft_node.peers.connect_to(address, NodeId::NONE, Purpose::Control).await
                && answer.node_id != raft_node.node_id
            {
                raft_node.peers.learn(answer.node_id, address);
            }
        }
        sleep(RETRY).await;
    }
}

/// Registers this incarnation, and registers it again whenever the metadata disagrees.
pub(crate) async fn register(raft_node: Arc<RaftNode>) {
    let mut applied = raft_node.view.index();
    let mut logged = false;
    loop {
        applied.borrow_and_update();
        let registered = raft_node.view.read(|state| state.nodes.get(&raft_node.node_id) == Some(&raft_node.info));
        if registered {
            if applied.changed().await.is_err() {
                return;
            }
            continue;
        }
        let command = Command::RegisterNode { node_id: raft_node.node_id, info: raft_node.info.clone() };
        let outcome = raft_node.propose(command).await;
        // A removed node may never learn the outcome of its proposals, so check the state.
        let has_left = raft_node.view.read(|state| {
            let is_known = state.generation(raft_node.node_id) >= Some(raft_node.info.generation);
            is_known && !state.nodes.contains_key(&raft_node.node_id)
        });
        match outcome {
            Ok(Outcome::Registered(_)) => {}
            Ok(Outcome::UnsupportedLevel(level)) => {
                raft_node.view.level.refuse(level);
                return;
            }
            _ if has_left => {
                tracing::info!(
                    node_id = %raft_node.node_id,
                    "this node has left the cluster and can be stopped; to rejoin, use an empty --data-dir and --join"
                );
                sleep(RECONCILE_INTERVAL).await;
            }
            Ok(_) => {
                tracing::error!(node_id = %raft_node.node_id, "{REPLACED}");
                sleep(RECONCILE_INTERVAL).await;
            }
            Err(error) => {
                if matches!(error, MetadataError::OutOfReach(_)) && !std::mem::replace(&mut logged, true) {
                    tracing::error!(node_id = %raft_node.node_id, "{error}");
                }
                sleep(RETRY).await;
            }
        }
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

/// Breaks election ties. openraft draws its election timeout once per process, so two surviving nodes can split the
/// vote forever. After too long without a leader, this task starts an election after a random delay.
pub(crate) async fn watch_elections(raft_node: Arc<RaftNode>, leaderless_timeout: Duration) {
    let mut metrics = raft_node.raft.server_metrics();
    let leaderless = |raft_node: &RaftNode| {
        let metrics = raft_node.raft.server_metrics();
        let metrics = metrics.borrow();
        metrics.current_leader.is_none()
            && matches!(metrics.state, ServerState::Follower | ServerState::Candidate)
            && metrics.membership_config.voter_ids().any(|id| id == raft_node.raft_id)
    };
    loop {
        if !leaderless(&raft_node) {
            if metrics.changed().await.is_err() {
                return;
            }
            continue;
        }
        let found = metrics.wait_for(|metrics| metrics.current_leader.is_some());
        let found = timeout(leaderless_timeout + raft_node.log.election_timer().time(), found)
            .await
            .map(|found| found.map(drop));
        if matches!(found, Ok(Err(_))) {
            // Raft has stopped.
            return;
        }
        if found.is_err() {
            let pause = random_u64().unwrap_or(0) % 300;
            sleep(Duration::from_millis(pause)).await;
            // During a backoff, the election timer is random anyway.
            if leaderless(&raft_node) && raft_node.peers.backoff().factor() == 1 {
                // Fails only if Raft has stopped.
                let _ = raft_node.raft.trigger().elect().await;
            }
        }
    }
}

/// Triggers snapshots and log purges according to the size of the log.
pub(crate) async fn compact(raft_node: Arc<RaftNode>) {
    loop {
        // Wake up when the log has grown, or after the interval.
        let _ = timeout(COMPACT_INTERVAL, raft_node.log.grown()).await;
        let index = raft_node.view.snapshot_index();
        if let Some(upto) = raft_node.log.purge_upto(index) {
            // Fails only if Raft has stopped.
            let _ = raft_node.raft.trigger().purge_log(upto).await;
        }
        if (raft_node.log.wants_snapshot() || raft_node.view.snapshot_failed() || raft_node.view.has_unsaved_level())
            && *raft_node.view.index().borrow() > index
        {
            let _ = raft_node.raft.trigger().snapshot().await;
            // The purge follows once the snapshot is durable.
            let _ = timeout(COMPACT_INTERVAL, raft_node.view.wait_snapshot(index)).await;
            raft_node.log.wake_compaction();
        }
    }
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
