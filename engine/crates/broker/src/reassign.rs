//! Handles an operator's request to move partitions to other nodes, or to change a topic's replication factor.
//!
//! The request rolls the open segment over to the new nodes. If other nodes hold any segment, it first records a
//! [`Reassignment`], which moves the sealed ones in the background. Only a topic that rotates moves again by itself.
//!
//! The followers are always chosen by placement. Kafka has no request that changes the replication factor, so tools do
//! that by listing more or fewer replicas. Such a request sets the factor and the leaders, and its followers only say
//! which holders may stay.
//!
//! *Invariant:* a request is rejected if a rule of the balancer would undo it: if it only asks for different followers,
//! gives up a rack, or takes a leader out of its topic's racks. So is one that moves the only replica of a topic that
//! rotates, because an operator takes the end of a reassignment as the permission to switch the old node off.

use std::collections::{BTreeSet, HashSet};

use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::{HandoverCause, NodeId, Rotation, SegmentUid};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_lifecycle::balancer;
use walrus_metadata::balance::{Handover, expected_replicas, gains_rack};
use walrus_metadata::state::{
    Command, ConfigChange, Outcome, PartitionInfo, Reassignment, ReassignmentChange, SegmentAt, State, TopicConfig,
};

use super::Broker;
use super::topics::{propose_and_apply, reject_internal};

/// Number of times that the handovers are requested. A handover names a segment, and has no effect if that segment has
/// just rolled over for another reason.
const ATTEMPTS: usize = 3;
/// Maximum number of partitions in one command, which is limited in size.
const COMMAND_PARTITIONS_MAX: usize = 500;

/// The requested replicas of a partition's open segment, starting with the leader.
pub struct Assignment {
    pub index: u32,
    pub replicas: Vec<NodeId>,
}

impl Assignment {
    /// Compares the leader, which comes first, and the followers in any order.
    fn matches(&self, replicas: &[NodeId]) -> bool {
        self.replicas.first() == replicas.first()
            && self.replicas.len() == replicas.len()
            && replicas.iter().all(|node_id| self.replicas.contains(node_id))
    }

    fn is_in_effect(&self, partition: &PartitionInfo) -> bool {
        self.matches(&partition.last().nodes().collect::<Vec<_>>())
    }
}

/// What a valid request changes.
#[derive(Default)]
struct Plan {
    /// The command that changes the replication factor, if that is necessary.
    resize: Option<Command>,
    /// The replicas that the partitions will get.
    assignments: Vec<Assignment>,
    /// The reassignments to record.
    changes: Vec<ReassignmentChange>,
}

/// Starts moving partitions of a topic to the requested nodes. An invalid request changes nothing. `may_resize`
/// allows a new replication factor.
pub async fn reassign(
    broker: &Broker,
    topic: &str,
    assignments: &[Assignment],
    may_resize: bool,
) -> Result<(), BrokerError> {
    let log = &broker.log;
    log.catch_up().await?;
    // A node is down for this request as soon as `Metadata` leaves it out, which is before its lease has expired.
    let mut unreachable = broker.context.metadata.unreachable_nodes();
    broker.recent_replica_lag(&[topic], &mut unreachable).await;
    let Plan { resize, assignments, changes } =
        broker.context.metadata.view(|state| validate(state, &unreachable, topic, assignments))?;
    let is_resized = resize.is_some();
    if is_resized && !may_resize {
        return Err(invalid("the request would change the replication factor, but does not allow that".into()));
    }

    tracing::info!(topic, partitions = assignments.len(), is_resized, "reassigning at a client's request");
    if let Some(command) = resize {
        reject_internal(topic)?;
        propose_and_apply(broker, command).await?;
    }
    record(broker, &changes).await?;

    let remaining = || broker.context.metadata.view(|state| handovers(state, topic, &assignments));
    for _ in 0..ATTEMPTS {
        balancer::request(log, remaining()).await;
        log.catch_up().await?;
        if remaining().is_empty() {
            return Ok(());
        }
    }

    // The balancer goes on trying for the partitions that have a recorded reassignment.
    let is_recorded = |id| changes.iter().any(|change| change.partition_id == id);
    if remaining().values().flatten().all(|handover| is_recorded(handover.segment.uid.partition_id)) {
        return Ok(());
    }
    let done = if is_resized { "the replication factor has changed, but " } else { "" };
    let text = format!("{done}not all partitions have moved; check that the nodes are ready, and try again");
    Err(BrokerError::new(ErrorKind::Timeout, text))
}

/// Cancels the reassignments of these partitions, and returns the indexes of those that had one. Their open segments
/// return to the original nodes if those are running. The sealed segments that have moved completely stay
/// where they are, and the others lose their surplus copies.
pub async fn cancel(broker: &Broker, topic: &str, indexes: &BTreeSet<u32>) -> Result<BTreeSet<u32>, BrokerError> {
    broker.log.catch_up().await?;
    let mut changes = Vec::new();
    let mut originals = Vec::new();
    broker.context.metadata.view(|state| {
        for partition in indexes.iter().filter_map(|index| state.partition(topic, *index)) {
            let Some(current) = partition.reassignment.as_deref() else { continue };
            changes.push(ReassignmentChange { partition_id: partition.id, from: Some(current.clone()), to: None });
            originals.push(Assignment { index: partition.index, replicas: current.original.clone() });
        }
    });

    record(broker, &changes).await?;
    balancer::request(&broker.log, broker.context.metadata.view(|state| handovers(state, topic, &originals))).await;
    broker.log.catch_up().await?;
    Ok(originals.iter().map(|original| original.index).collect_ordered())
}

async fn record(broker: &Broker, changes: &[ReassignmentChange]) -> Result<(), BrokerError> {
    for some in changes.chunks(COMMAND_PARTITIONS_MAX) {
        broker.admit_mutations(1).await;
        let outcome = broker.context.metadata.propose(Command::Reassign { changes: some.to_vec() }).await?;
        if outcome != Outcome::Applied(vec![true; some.len()]) {
            return Err(BrokerError::not_ready("another request has made a change meanwhile; try again"));
        }
    }
    Ok(())
}

fn invalid(text: String) -> BrokerError {
    BrokerError::new(ErrorKind::BadRequest, text)
}

fn validate(
    state: &State,
    unreachable: &BTreeSet<NodeId>,
    name: &str,
    assignments: &[Assignment],
) -> Result<Plan, BrokerError> {
    let unknown = |text: String| BrokerError::new(ErrorKind::UnknownTopic, text);
    let topic = state.topics.get(name).ok_or_else(|| unknown("the topic does not exist".into()))?;
    let Some(count) = assignments.first().map(|first| first.replicas.len()) else { return Ok(Plan::default()) };

    let is_resized = count != state.target_replicas(&topic.config);
    let replicas = if is_resized { count as u32 } else { topic.config.replicas };
    if count > state.members() {
        let text = format!("{count} replicas need as many nodes, but the cluster has {}; list fewer", state.members());
        return Err(invalid(text));
    }

    let mut indices = HashSet::new();
    let mut plan = Plan::default();
    for assignment @ Assignment { index, .. } in assignments {
        let partition =
            state.partition(name, *index).ok_or_else(|| unknown(format!("partition {index} does not exist")))?;
        if !indices.insert(index) {
            return Err(invalid(format!("partition {index} is listed twice")));
        }
        if count == 0 || assignment.replicas.len() != count {
            return Err(invalid("all partitions of a topic need the same number of replicas, and at least one".into()));
        }
        let nodes: BTreeSet<_> =
            assignment.replicas.iter().filter(|id| state.nodes.contains_key(*id)).collect_ordered();
        if nodes.len() < count {
            return Err(invalid(format!("partition {index} lists an unknown node, or a node twice")));
        }

        let removed = removed_nodes(partition, &assignment.replicas);
        let chosen = if !is_resized && assignment.is_in_effect(partition) {
            assignment.replicas.clone()
        } else {
            choose_replicas(state, unreachable, partition, assignment, replicas, &removed)?
        };
        let must_record = !removed.is_empty() || partition.reassignment.is_some();
        if must_record && chosen.len() < count {
            return Err(invalid(format!("too few nodes are running to give partition {index} {count} replicas")));
        }
        let changes_factor = is_resized || partition.last().replicas.len() != count;
        require_lasting(state, unreachable, partition, &chosen, replicas, changes_factor)?;

        if must_record || chosen.len() == count && grows_in_place(partition, &chosen) {
            plan.changes.push(change_to(partition, &chosen));
        }
        plan.assignments.push(Assignment { index: *index, replicas: chosen });
    }

    if is_resized && indices.len() < topic.partitions.len() {
        return Err(invalid(
            "the replication factor belongs to the topic; to change it, list all its partitions".into(),
        ));
    }
    plan.resize = is_resized.then(|| Command::ConfigureTopic {
        name: name.to_owned(),
        id: topic.id,
        configured: topic.configured,
        changes: vec![ConfigChange::Replace(Box::new(TopicConfig { replicas, ..topic.config.clone() }))],
    });
    Ok(plan)
}

/// Returns the nodes that a list of replicas removes from a partition: all other holders, although `Metadata` may not
/// have shown them. A list that only adds replicas removes none, or a partition that is larger than one disk could not
/// get a higher replication factor.
fn removed_nodes(partition: &PartitionInfo, listed: &[NodeId]) -> BTreeSet<NodeId> {
    let last = partition.last();
    let only_adds = listed.len() > last.replicas.len() && last.nodes().all(|node_id| listed.contains(&node_id));
    if only_adds { BTreeSet::new() } else { partition.holders_outside(listed) }
}

/// Returns true if `replicas` are all of the partition's holders and further nodes. Recording that keeps the new copies
/// on those nodes; repair alone would spread them over the cluster.
fn grows_in_place(partition: &PartitionInfo, replicas: &[NodeId]) -> bool {
    replicas.len() > partition.last().replicas.len() && partition.holders_outside(replicas).is_empty()
}

/// Returns the replicas that placement gives the requested leader, with the replication factor `replicas`.
fn choose_replicas(
    state: &State,
    unreachable: &BTreeSet<NodeId>,
    partition: &PartitionInfo,
    assignment: &Assignment,
    replicas: u32,
    removed: &BTreeSet<NodeId>,
) -> Result<Vec<NodeId>, BrokerError> {
    let index = assignment.index;
    let leader = assignment.replicas[0];
    let expected = expected_replicas(state, unreachable, replicas, leader);
    let is_unavailable = |node_id: &NodeId| unreachable.contains(node_id) || state.leaving.contains(node_id);
    let cannot_lead = || {
        invalid(if is_unavailable(&leader) {
            format!(
                "node {leader} cannot lead partition {index}, because it is down or leaving; list another one first"
            )
        } else {
            format!("too few nodes are running to give partition {index} its replicas; start the others")
        })
    };
    if expected.is_empty() {
        return Err(cannot_lead());
    }
    if assignment.matches(&expected) {
        return Ok(expected);
    }

    // Compare the size of the open segment's replica set too. A retried request finds the new factor already stored,
    // but its partitions may not have rolled over yet. It must not be rejected for the followers that it lists.
    let keeps_factor = replicas == state.topic_of(partition).config.replicas;
    if keeps_factor && partition.last().replicas.len() == expected.len() {
        return Err(wrong_followers(state, unreachable, replicas, index));
    }

    // The holders that the list leaves out must not be given up for a node that cannot take their place.
    if assignment.replicas.iter().any(is_unavailable) {
        return Ok(expected);
    }

    let avoided = unreachable.union(removed).copied().collect_ordered();
    let chosen = expected_replicas(state, &avoided, replicas, leader);
    if chosen.is_empty() { Err(cannot_lead()) } else { Ok(chosen) }
}

/// Fails if the balancer would undo the move of a partition to the `chosen` nodes. `replicas` is the replication factor.
fn require_lasting(
    state: &State,
    unreachable: &BTreeSet<NodeId>,
    partition: &PartitionInfo,
    chosen: &[NodeId],
    replicas: u32,
    changes_factor: bool,
) -> Result<(), BrokerError> {
    let index = partition.index;
    let config = &state.topic_of(partition).config;
    let leader = chosen[0];
    let emptied = removed_nodes(partition, chosen);
    let is_retry = partition.reassignment.as_ref().is_some_and(|recorded| recorded.replicas == chosen);
    if is_retry {
        return Ok(());
    }

    // A rack that is down counts, because the leader returns with it. It must not hold up a new factor, though.
    let racks = state.leader_racks(&partition.topic, config);
    let preferred = state.in_first_rack(racks, state.nodes.keys().copied().filter(|id| !state.leaving.contains(id)));
    let is_emptied = |node_id| emptied.contains(node_id) && !(changes_factor && unreachable.contains(node_id));
    let leaves_rack = leader != partition.last().leader || preferred.iter().any(is_emptied);
    if leaves_rack && !preferred.contains(&leader) {
        let preferred: Vec<u64> = preferred.iter().map(|node_id| node_id.0).collect();
        return Err(invalid(format!(
            "walrus.leader.racks is `{racks}`, so partition {index} would return from node {leader} to one of the nodes \
             {preferred:?}; list one of those first, or change the setting with `walrus-cli topic alter --leader-racks`"
        )));
    }

    if emptied.is_empty() {
        return Ok(());
    }
    if chosen.len() == 1 && !changes_factor && config.effective_rotation() != Rotation::Never {
        return Err(invalid(format!(
            "the topic rotates, so the only replica of partition {index} could return to its old node; run \
             `walrus-cli topic alter --rotate never` first"
        )));
    }
    if gains_rack(state, chosen, &expected_replicas(state, unreachable, replicas, leader)) {
        return Err(wrong_followers(state, unreachable, replicas, index));
    }
    Ok(())
}

/// Returns the change that records a reassignment to `replicas`, in place of any that is in progress.
fn change_to(partition: &PartitionInfo, replicas: &[NodeId]) -> ReassignmentChange {
    let from = partition.reassignment.as_deref().cloned();
    let original = from.as_ref().map_or_else(|| partition.last().leader_and_followers(), |it| it.original.clone());
    let to = Some(Reassignment { replicas: replicas.to_vec(), original });
    ReassignmentChange { partition_id: partition.id, from, to }
}

/// Returns the error for a partition whose followers the cluster would not choose. It names the valid replica lists.
fn wrong_followers(state: &State, unreachable: &BTreeSet<NodeId>, replicas: u32, index: u32) -> BrokerError {
    let lists = state.nodes.keys().map(|leader| expected_replicas(state, unreachable, replicas, *leader));
    let lists = lists.filter(|list| !list.is_empty());
    let lists: Vec<Vec<u64>> = lists.map(|list| list.iter().map(|node_id| node_id.0).collect()).collect();
    invalid(format!(
        "the cluster chooses the followers, so partition {index} needs one of the replica lists {lists:?}; to empty a \
         node, use `walrus-cli leave`"
    ))
}

/// Returns the handovers for the assignments that are not in effect, by current leader.
fn handovers(state: &State, topic: &str, assignments: &[Assignment]) -> SmallMap<NodeId, Vec<Handover>> {
    let mut by_leader: SmallMap<NodeId, Vec<Handover>> = SmallMap::new();
    for assignment in assignments {
        if let Some(partition) = state.partition(topic, assignment.index).filter(|it| !assignment.is_in_effect(it)) {
            let last = partition.last();
            let uid = SegmentUid { partition_id: partition.id, number: last.number };
            let segment = SegmentAt { uid, epoch: last.epoch };
            let handover = Handover { segment, to: assignment.replicas.clone(), cause: HandoverCause::Reassignment };
            by_leader.entry(last.leader).or_default().push(handover);
        }
    }
    by_leader
}
