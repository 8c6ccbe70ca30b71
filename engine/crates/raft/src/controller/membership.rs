//! Cluster membership: how a node joins the cluster and registers each of its incarnations.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::{Member, NodeId};
use walrus_metadata::state::{Command, NodeInfo, Outcome, State};
use walrus_peer::handshake::{Purpose, fingerprint};
use walrus_peer::{PeerError, Peers, REPLACED, control};
use walrus_security::Stream;

use crate::MetadataError;
use crate::conflicts::Conflicts;
use crate::incarnations::Incarnations;
use crate::raft::RaftNode;
use crate::rpc::{Joined, Rejection, Reply, Request};

/// Delay before retrying a join or a registration.
const RETRY: Duration = Duration::from_millis(100);
/// Delay before a node that was removed or replaced tries to register again.
const REJECTED_RETRY: Duration = Duration::from_secs(1);
/// Timeout for a join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a member to list the addresses that it knows.
const ADDRESSES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a join request waits for the other nodes to recover the open segments of the node's previous disk.
const RECOVERY_WAIT: Duration = Duration::from_secs(3);
/// Part of the refusal that lasts until an operator acts.
const ONLY_COPY: &str = "may hold the only copy";

/// A node with an empty directory that asks to join.
#[derive(Clone, Copy)]
pub(crate) struct Applicant<'a> {
    pub(crate) node_id: NodeId,
    pub(crate) info: &'a NodeInfo,
    pub(crate) has_tiering: bool,
}

/// Asks the nodes at `addresses` in turn to admit this node, until one does. If the store holds records, `last` names
/// their cluster, and only that cluster is joined.
pub(crate) async fn join(
    peers: &Peers,
    addresses: &[String],
    applicant: Applicant<'_>,
    last: Option<&Member>,
) -> Result<Joined, MetadataError> {
    let mut last_problem = vec![String::new(); addresses.len()];
    loop {
        for (address, last_problem) in addresses.iter().zip(&mut last_problem) {
            let problem = match ask_to_join(peers, address, applicant, last).await {
                Ok(joined) => return Ok(joined),
                Err(problem) => problem,
            };
            if problem != *last_problem {
                if needs_operator(&problem) {
                    tracing::error!(%address, %problem, "failed to join");
                } else {
                    tracing::info!(%address, %problem, "not joined yet");
                }
                *last_problem = problem;
            }
        }
        sleep(RETRY).await;
    }
}

/// Returns true if waiting is unlikely to end this reason for not having joined.
pub(crate) fn needs_operator(problem: &str) -> bool {
    problem.contains(ONLY_COPY)
}

/// Asks the node at `address` once to admit this node. Returns the reason if it does not.
pub(crate) async fn ask_to_join(
    peers: &Peers,
    address: &str,
    applicant: Applicant<'_>,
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
    let Applicant { node_id, info, has_tiering } = applicant;
    let request = Request::Join { node_id, info: info.clone(), has_tiering };
    let asked = timeout(JOIN_TIMEOUT, control::call_once(stream, &request.encode())).await;
    let body = asked.map_err(|_| "no reply")?.map_err(|error| error.to_string())?;
    match Reply::decode(&body)? {
        Reply::Join(Ok(joined)) => Ok(joined),
        Reply::Join(Err(rejection)) => Err(rejection.to_string()),
        Reply::UnsupportedLevel(level) => Err(peers.level().refuse(level).to_string()),
        Reply::Bad(reason) => Err(reason),
        _ => Err("unexpected reply".into()),
    }
}

/// Exchanges addresses with the nodes at `addresses` until this node has a lease. Every address in the metadata may
/// have changed since the last start.
///
/// If that takes long, it also contacts the other members, one per round, and those that they know. A leader that was
/// elected in this node's absence knows only its old address, and pre-votes keep this node from deposing that leader.
/// Unless this node finds the leader, the two would never connect.
pub(crate) async fn introduce(raft_node: Arc<RaftNode>, addresses: Vec<String>) {
    let began = Instant::now();
    // The addresses of the current pass, of which the first `contacted` are done.
    let mut members = Vec::new();
    let mut contacted = 0;
    while !raft_node.holder.lease().is_valid() {
        for address in &addresses {
            raft_node.introduce_to(address).await;
        }

        if contacted == members.len() && began.elapsed() > raft_node.timeouts.election {
            members = [addresses.clone(), raft_node.addresses_of_others()].concat();
            contacted = 0;
        }
        if let Some(member) = members.get(contacted) {
            contacted += 1;
            let mut found = raft_node.ask_for_addresses(member).await.unwrap_or_default();
            found.retain(|address| !members.contains(address));
            // Addresses from a running member are more recent than those in the local metadata, so try them next.
            members.splice(contacted..contacted, found);
        }

        sleep(RETRY).await;
    }
}

/// Raises the cluster's feature level to the lowest that this release supports, once every registered node allows it.
///
/// Until then, a node of the previous release sends messages that this one rejects, and a release that cannot decode
/// this node's commands would still try to open its directory.
pub(crate) async fn raise_level(raft_node: Arc<RaftNode>) {
    let level = raft_node.view.level.supported().min;
    let mut applied = raft_node.view.index();
    while raft_node.view.level.applied() < level {
        if raft_node.view.read(|state| state.can_rise_to(level)) {
            if let Ok(Outcome::Applied(_)) = raft_node.propose(Command::SetLevel { level }).await {
                tracing::info!(%level, "raised the cluster's feature level to the lowest that this release supports");
                return;
            }
            sleep(RETRY).await;
        } else if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Registers this incarnation, and registers it again whenever the metadata disagrees. Does not register if the data
/// directory is outdated.
pub(crate) async fn register(raft_node: Arc<RaftNode>, incarnations: Incarnations, conflicts: Conflicts) {
    let mut is_verified = !incarnations.is_valid();
    let mut unsettled = Some(incarnations);
    let mut applied = raft_node.view.index();
    let mut logged = false;
    loop {
        applied.borrow_and_update();
        let registered = raft_node.view.read(|state| state.nodes.get(&raft_node.node_id) == Some(&raft_node.info));
        if registered {
            if let Some(incarnations) = unsettled.take() {
                tokio::spawn(incarnations.settle());
            }
            if applied.changed().await.is_err() {
                return;
            }
            continue;
        }

        let command = Command::RegisterNode { node_id: raft_node.node_id, info: raft_node.info.clone() };
        let outcome = match &unsettled {
            Some(incarnations) if !is_verified => match raft_node.is_outdated(incarnations).await {
                Ok(true) => return conflicts.report_outdated(),
                Ok(false) => {
                    is_verified = true;
                    continue;
                }
                Err(error) => Err(error),
            },
            _ => raft_node.propose(command).await,
        };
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
                    "this node has left the cluster and can be stopped; to rejoin, use a new --data-dir and --join"
                );
                sleep(REJECTED_RETRY).await;
            }
            Ok(_) => {
                tracing::error!(node_id = %raft_node.node_id, "{REPLACED}");
                sleep(REJECTED_RETRY).await;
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

impl RaftNode {
    /// Returns true if the cluster has last seen an incarnation on this disk that the disk does not know.
    async fn is_outdated(&self, incarnations: &Incarnations) -> Result<bool, MetadataError> {
        let caught_up = self.read_index.catch_up().await;
        let Some(known) = self.view.read(|state| state.nodes.get(&self.node_id).cloned()) else {
            return caught_up.map(|()| false);
        };
        // No entries arrive at a wrong address. The Raft leader says so only in its reply to a registration.
        let NodeInfo { peer_address, incarnation_id, generation, .. } = &self.info;
        if caught_up.is_err()
            && known.peer_address != *peer_address
            && !self.peers.is_at(peer_address, self.node_id, *incarnation_id).await
        {
            return Err(MetadataError::OutOfReach(peer_address.clone()));
        }
        caught_up.map(|()| known.generation == *generation && !incarnations.contains(known.incarnation_id))
    }

    /// Returns the peer addresses that the other nodes have registered, including those in entries that are not applied.
    ///
    /// The commit index reaches the disk only with the next append. After a restart, this node therefore cannot apply
    /// its last entries until it has found the leader, and they may hold the only addresses that lead there. For a node
    /// that has just joined, they can be the whole log.
    pub(crate) fn addresses_of_others(&self) -> Vec<String> {
        let pending = self.log.addresses_after(self.view.applied_index());
        let mut addresses = Vec::new();
        self.view.read(|state| {
            let applied = state.nodes.iter().map(|(node_id, node)| (node_id, &node.peer_address));
            for (node_id, address) in applied.chain(&pending) {
                if *node_id != self.node_id && !addresses.contains(address) {
                    addresses.push(address.clone());
                }
            }
        });
        addresses
    }

    /// Exchanges addresses with the node at `address`. Returns the connection if that is another member.
    async fn introduce_to(&self, address: &str) -> Option<Stream> {
        let connected = self.peers.connect_to(address, NodeId::NONE, Purpose::Control).await;
        if matches!(connected, Err(PeerError::Rejected { .. })) {
            self.claim_node_at(address).await;
        }
        let (stream, answer) = connected.ok()?;
        (answer.node_id != self.node_id).then(|| {
            self.peers.learn(answer.node_id, address);
            stream
        })
    }

    /// Calls the member that is registered at `address` by its id, which keeps it from founding a cluster if it has
    /// lost its disk. Without a Raft leader, only elections would call it, and those are too rare.
    async fn claim_node_at(&self, address: &str) {
        let is_there = |(node_id, node): (&NodeId, &NodeInfo)| (node.peer_address == address).then_some(*node_id);
        if let Some(node_id) = self.view.read(|state| state.nodes.iter().find_map(is_there)) {
            // The hello is all that matters.
            let _ = self.peers.connect_to(address, node_id, Purpose::Control).await;
        }
    }

    /// Like [`RaftNode::introduce_to`], but returns the addresses in that member's metadata.
    async fn ask_for_addresses(&self, address: &str) -> Option<Vec<String>> {
        let stream = self.introduce_to(address).await?;
        let request = Request::Addresses.encode();
        let body = timeout(ADDRESSES_TIMEOUT, control::call_once(stream, &request)).await.ok()?.ok()?;
        if let Ok(Reply::Addresses(addresses)) = Reply::decode(&body) { Some(addresses) } else { None }
    }

    /// Returns the name of a partition that keeps the node's registered disk from being replaced by that of `info`.
    async fn partition_that_needs_disk(&self, node_id: NodeId, info: &NodeInfo) -> Result<Option<String>, Rejection> {
        let first = |state: &State| {
            if !state.replaces_disk(node_id, info) {
                return None;
            }
            let partition = state.only_copies(node_id).next()?;
            Some((partition.id, partition.name(), state.nodes.get(&node_id)?.clone()))
        };
        let deadline = Instant::now() + RECOVERY_WAIT;
        while let Some((id, name, known)) = self.view.read(first) {
            // The operator must not be advised to give up the disk of a node that runs.
            if self.peers.is_at(&known.peer_address, node_id, known.incarnation_id).await {
                return Err(Rejection::NodeIdInUse(node_id));
            }
            let still_needs = |state: &State| {
                state.replaces_disk(node_id, info)
                    && state.partition_by_id(id).is_some_and(|partition| state.has_only_copy(node_id, partition))
            };
            while self.view.read(still_needs) {
                if Instant::now() >= deadline {
                    return Ok(Some(name));
                }
                sleep(RETRY).await;
            }
        }
        Ok(None)
    }

    /// Registers a node with an empty directory under its next generation.
    pub(crate) async fn admit_node(
        &self,
        node_id: NodeId,
        info: NodeInfo,
        has_tiering: bool,
    ) -> Result<Reply, Rejection> {
        // Choose the generation before verifying that this incarnation is still waiting to join. If this or another
        // incarnation is admitted in the meantime, the chosen generation is taken and the command changes nothing. In
        // the opposite order, a delayed request could register yet another generation and replace the admitted node.
        self.read_index.catch_up().await.map_err(|_| Rejection::NotLeader)?;
        if self.view.read(|state| state.nodes.is_empty()) {
            // The node that founded the cluster must register first, because its registration sets the feature level.
            return Err(Rejection::NotRegistered);
        }
        // Once admitted, such a node would exit. As a new voter, it could take the majority with it.
        if !has_tiering && let Some(user) = self.view.read(State::user_of_tiering) {
            return Err(Rejection::NeedsTiering(user));
        }
        if let Some(partition) = self.partition_that_needs_disk(node_id, &info).await? {
            return Ok(Reply::Bad(format!(
                "the disk that node {node_id} last ran with {ONLY_COPY} of records, such as those of `{partition}`, so \
                 the cluster accepts no other. Stop this node, mount that volume and start it again. If the disk is \
                 lost for good, give up those records with `walrus-cli cluster decommission {node_id} --lost`"
            )));
        }

        let generation = self.view.read(|state| {
            let known = state.nodes.get(&node_id).filter(|_| injected_bugs::is_on(Bug::OldVoterReturns));
            known.map_or_else(|| state.generation_to_join(node_id, &info), |known| known.generation)
        });
        if !self.peers.is_waiting_at(&info.peer_address, node_id, info.incarnation_id).await {
            return Err(Rejection::OutOfReach(info.peer_address));
        }
        let info = NodeInfo { generation, ..info };

        // If a commit takes longer than the request's timeout, only a retry that needs no commit can get an answer.
        let outcome = if self.view.read(|state| state.nodes.get(&node_id) == Some(&info)) {
            Ok(Outcome::Registered(generation))
        } else {
            self.propose(Command::RegisterNode { node_id, info }).await
        };

        match outcome {
            Ok(Outcome::Registered(generation)) => {
                let former_cluster_ids = self.peers.former_clusters().iter().map(|id| format!("{id:032x}")).collect();
                Ok(Reply::Join(Ok(Joined {
                    cluster_id: format!("{:032x}", self.cluster_id),
                    generation,
                    former_cluster_ids,
                })))
            }
            Ok(Outcome::UnsupportedLevel(level)) => Ok(Reply::UnsupportedLevel(level)),
            Err(MetadataError::NodeIdInUse(node_id)) => Err(Rejection::NodeIdInUse(node_id)),
            Err(MetadataError::OutOfReach(address)) => Err(Rejection::OutOfReach(address)),
            Err(MetadataError::Unknown) => Err(Rejection::Unknown),
            _ => Err(Rejection::NotLeader),
        }
    }
}
