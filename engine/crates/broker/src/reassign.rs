//! Handles an operator's request to move partitions to other nodes, or to change a topic's replication factor.
//!
//! A reassignment is a rollover that names the next leader, like those of the balancer. It copies no data, and the
//! cluster may move the partition again later. The followers are always chosen by placement. Kafka has no request that
//! changes the replication factor, so tools do that by listing more or fewer replicas. Such a request sets the factor
//! and the leaders, and the listed followers are ignored. A request that only asks for different followers is rejected,
//! because the balancer would undo it.

use std::collections::{BTreeSet, HashSet};

use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::{HandoverCause, NodeId, SegmentUid};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_lifecycle::balancer;
use walrus_metadata::balance::{Handover, expected_replicas};
use walrus_metadata::state::{Command, ConfigChange, PartitionInfo, SegmentAt, State, TopicConfig};

use super::Broker;
use super::topics::{propose_and_apply, reject_internal};

/// Number of times that the handovers are requested. A handover names a segment, and has no effect if that segment has
/// just rolled over for another reason.
const ATTEMPTS: usize = 3;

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
        self.matches(&partition.last().replicas.iter().map(|replica| replica.node_id).collect::<Vec<_>>())
    }
}

/// What a valid request changes.
#[derive(Default)]
struct Plan {
    /// The command that changes the replication factor, if that is necessary.
    resize: Option<Command>,
    /// The replicas that the partitions will get.
    assignments: Vec<Assignment>,
}

/// Gives partitions of a topic new open segments on the requested nodes. An invalid request changes nothing.
/// `may_resize` allows a new replication factor.
pub async fn reassign(
    broker: &Broker,
    topic: &str,
    assignments: &[Assignment],
    may_resize: bool,
) -> Result<(), BrokerError> {
    let log = &broker.log;
    log.catch_up().await?;
    let unreachable = broker.context.metadata.unreachable_nodes();
    let Plan { resize, assignments } =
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

    let remaining = || broker.context.metadata.view(|state| handovers(state, topic, &assignments));
    for _ in 0..ATTEMPTS {
        balancer::request(log, remaining()).await;
        log.catch_up().await?;
        if remaining().is_empty() {
            return Ok(());
        }
    }

    let done = if is_resized { "the replication factor has changed, but " } else { "" };
    let text = format!("{done}not all partitions have moved; check that the nodes are ready, and try again");
    Err(BrokerError::new(ErrorKind::Timeout, text))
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
    let mut planned = Vec::new();
    for assignment @ Assignment { index, .. } in assignments {
        let partition =
            state.partition(name, *index).ok_or_else(|| unknown(format!("partition {index} does not exist")))?;
        if !indices.insert(index) {
            return Err(invalid(format!("partition {index} is listed twice")));
        }
        let Some(leader) = assignment.replicas.first().filter(|_| assignment.replicas.len() == count) else {
            return Err(invalid("all partitions of a topic need the same number of replicas, and at least one".into()));
        };
        let nodes: BTreeSet<_> =
            assignment.replicas.iter().filter(|id| state.nodes.contains_key(*id)).collect_ordered();
        if nodes.len() < count {
            return Err(invalid(format!("partition {index} lists an unknown node, or a node twice")));
        }

        if !is_resized && assignment.is_in_effect(partition) {
            continue;
        }

        let expected = expected_replicas(state, unreachable, replicas, *leader);
        if expected.is_empty() {
            let text = "it is down or leaving, or too few other nodes are running";
            return Err(invalid(format!("node {leader} cannot lead partition {index}: {text}")));
        }
        // Compare the size of the open segment's replica set too. A retried request finds the new factor already
        // stored, but its partitions may not have rolled over yet. It must not be rejected for the followers that it
        // lists.
        let keeps_size = !is_resized && partition.last().replicas.len() == expected.len();
        if keeps_size && !assignment.matches(&expected) {
            return Err(wrong_followers(state, unreachable, replicas, *index));
        }
        planned.push(Assignment { index: *index, replicas: expected });
    }

    if is_resized && indices.len() < topic.partitions.len() {
        return Err(invalid(
            "the replication factor belongs to the topic; to change it, list all its partitions".into(),
        ));
    }
    let resize = is_resized.then(|| Command::ConfigureTopic {
        name: name.to_owned(),
        id: topic.id,
        configured: topic.configured,
        changes: vec![ConfigChange::Replace(Box::new(TopicConfig { replicas, ..topic.config.clone() }))],
    });
    Ok(Plan { resize, assignments: planned })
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
