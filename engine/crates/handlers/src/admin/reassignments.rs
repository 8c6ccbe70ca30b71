//! The admin APIs that move leaders and replicas: `ElectLeaders` and partition reassignments.
//!
//! The cluster elects leaders and places replicas by itself. A partition has no preferred leader other than its current
//! one. [`walrus_broker::reassign`] describes reassignments.

use std::collections::BTreeSet;

use walrus_broker::Broker;
use walrus_broker::reassign::{Assignment, cancel, reassign};
use walrus_common::collections::CollectOrdered;
use walrus_common::types::NodeId;
use walrus_context::access::{Session, audit};
use walrus_context::error::ErrorKind;
use walrus_metadata::state::{PartitionInfo, Phase, Reassignment, State};
use walrus_server::kafka::errors::{ApiError, Code, admin_code, api_error, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::partitions::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ElectLeadersRequest, ElectLeadersResponse,
    ElectionResult, ElectionTopic, ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    OngoingPartitionReassignment, OngoingTopicReassignment, ReassignablePartition, ReassignablePartitionResponse,
    ReassignableTopic, ReassignableTopicResponse, ReplicaElectionResult,
};
use walrus_server::kafka::wire::broker_id;

use crate::requirement::Reject;

/// The election type that returns leadership to the first replica.
const PREFERRED: i8 = 0;
/// The election type that accepts a replica that is out of sync.
const UNCLEAN: i8 = 1;

/// Changes nothing, and reports for each partition whether it has a leader.
pub(crate) async fn elect_leaders<'a>(
    context: &RequestContext<'_>,
    request: ElectLeadersRequest<'a>,
) -> ElectLeadersResponse<'a> {
    if ![PREFERRED, UNCLEAN].contains(&request.election_type) {
        return request.reject((Code::InvalidRequest, "the election type is unknown".into()));
    }

    let ElectLeadersRequest { election_type, topic_partitions, .. } = request;
    let broker = &context.broker;
    if let Err(rejection) = broker.log.catch_up().await {
        let error_code = admin_code(rejection.kind);
        return ElectLeadersResponse { error_code, ..Default::default() };
    }

    let unreachable = broker.context.metadata.unreachable_nodes();
    let is_led = |info: &PartitionInfo| info.last().phase == Phase::Open && !unreachable.contains(&info.last().leader);
    let result = |partition_id, info: Option<&PartitionInfo>| {
        let (error_code, text) = match info.map(is_led) {
            None => (Code::UnknownTopicOrPartition, None),
            Some(true) => (Code::ElectionNotNeeded, None),
            Some(false) if election_type == PREFERRED => {
                (Code::PreferredLeaderNotAvailable, Some("a leader is elected as soon as enough replicas run"))
            }
            Some(false) => (
                Code::EligibleLeadersNotAvailable,
                Some("start the replicas, or remove lost nodes with `walrus-cli leave --lost`"),
            ),
        };
        ElectionResult { partition_id, error_code, error_message: text }
    };

    let replica_election_results = broker.context.metadata.view(|state| {
        if let Some(topics) = topic_partitions {
            let all = topics.into_iter().map(|ElectionTopic { topic, partitions }| {
                let results = partitions.into_iter().map(|index| result(index, find(state, topic, index)));
                ReplicaElectionResult { topic: topic.to_owned(), partition_result: results.collect() }
            });
            all.collect()
        } else {
            // As in Kafka, a request for all partitions omits those that need no election.
            let all = state.topics.keys().map(|topic| {
                let leaderless = state.partitions_of(topic).filter(|info| !is_led(info));
                let results = leaderless.map(|info| result(info.index as i32, Some(info)));
                ReplicaElectionResult { topic: topic.clone(), partition_result: results.collect() }
            });
            all.filter(|topic| !topic.partition_result.is_empty()).collect()
        }
    });
    ElectLeadersResponse { replica_election_results, ..Default::default() }
}

/// Reassigns partitions. The assignments of one topic succeed or fail together.
pub(crate) async fn alter_reassignments<'a>(
    context: &RequestContext<'_>,
    request: AlterPartitionReassignmentsRequest<'a>,
) -> AlterPartitionReassignmentsResponse<'a> {
    let AlterPartitionReassignmentsRequest { allow_replication_factor_change, topics, .. } = request;
    let RequestContext { broker, session, .. } = context;
    let mut responses = Vec::with_capacity(topics.len());
    for topic in &topics {
        let done = alter(broker, session, topic, allow_replication_factor_change).await;
        let (error_code, error_message) = code_and_message(done);
        let cancelled = cancel_unlisted(broker, session, topic).await;
        let partitions = topic.partitions.iter().map(|&ReassignablePartition { partition_index, ref replicas }| {
            let exists = broker.context.metadata.view(|state| find(state, topic.name, partition_index).is_some());
            let (error_code, error_message) = match replicas {
                _ if !exists => (Code::UnknownTopicOrPartition, None),
                Some(_) => (error_code, error_message.clone()),
                None => match &cancelled {
                    Ok(indexes) if indexes.contains(&(partition_index as u32)) => (Code::None, None),
                    Ok(_) => (Code::NoReassignmentInProgress, None),
                    Err(error) => code_and_message(Err(error.clone())),
                },
            };
            ReassignablePartitionResponse { partition_index, error_code, error_message }
        });
        responses.push(ReassignableTopicResponse { name: topic.name, partitions: partitions.collect() });
    }
    AlterPartitionReassignmentsResponse { allow_replication_factor_change, responses, ..Default::default() }
}

/// Lists the reassignments in progress, of the requested partitions or of all.
pub(crate) async fn list_reassignments(
    context: &RequestContext<'_>,
    request: ListPartitionReassignmentsRequest<'_>,
) -> ListPartitionReassignmentsResponse {
    // With outdated metadata, a reassignment that has just begun would look complete.
    if let Err(rejection) = context.broker.log.catch_up().await {
        return request.reject(api_error(&rejection));
    }

    let topics = context.broker.context.metadata.view(|state| {
        // A set, because repeating a partition must not multiply the size of the response.
        let mut reassigned = BTreeSet::new();
        let mut add = |info: &PartitionInfo| {
            if info.reassignment.is_some() {
                reassigned.insert((state.topic_of(info).id, info.id));
            }
        };
        match &request.topics {
            None => state.partitions.values().for_each(add),
            Some(topics) => {
                for topic in topics {
                    topic
                        .partition_indexes
                        .iter()
                        .filter_map(|index| find(state, topic.name, *index))
                        .for_each(&mut add);
                }
            }
        }

        let reassigned: Vec<&PartitionInfo> = reassigned.iter().map(|(_, id)| &state.partitions[id]).collect();
        let topics = reassigned.chunk_by(|a, b| a.topic == b.topic).map(|partitions| OngoingTopicReassignment {
            name: partitions[0].topic.clone(),
            partitions: partitions.iter().copied().filter_map(ongoing).collect(),
        });
        topics.collect()
    });
    ListPartitionReassignmentsResponse { topics, ..Default::default() }
}

/// Describes a partition's reassignment. As in Kafka, its replicas are the listed nodes and then the removed ones.
fn ongoing(info: &PartitionInfo) -> Option<OngoingPartitionReassignment> {
    let Reassignment { replicas, original } = info.reassignment.as_deref()?;
    let removing = info.holders_outside(replicas);
    Some(OngoingPartitionReassignment {
        partition_index: info.index as i32,
        replicas: replicas.iter().chain(&removing).copied().map(broker_id).collect(),
        adding_replicas: replicas.iter().copied().filter(|id| !original.contains(id)).map(broker_id).collect(),
        removing_replicas: removing.into_iter().map(broker_id).collect(),
    })
}

impl<'a> Reject<ElectLeadersResponse<'a>> for ElectLeadersRequest<'a> {
    /// Version 0 has no error code of its own, so each partition gets the error too.
    fn reject(self, (error_code, _): ApiError) -> ElectLeadersResponse<'a> {
        let result = |partition_id| ElectionResult { partition_id, error_code, error_message: None };
        let topics = self.topic_partitions.into_iter().flatten().map(|ElectionTopic { topic, partitions }| {
            ReplicaElectionResult {
                topic: topic.to_owned(),
                partition_result: partitions.into_iter().map(result).collect(),
            }
        });
        ElectLeadersResponse { error_code, replica_election_results: topics.collect(), ..Default::default() }
    }
}

impl<'a> Reject<AlterPartitionReassignmentsResponse<'a>> for AlterPartitionReassignmentsRequest<'a> {
    /// Each partition gets the error too, because Kafka's admin client waits for a result for each.
    fn reject(self, (error_code, text): ApiError) -> AlterPartitionReassignmentsResponse<'a> {
        let result = |partition: &ReassignablePartition| ReassignablePartitionResponse {
            partition_index: partition.partition_index,
            error_code,
            error_message: None,
        };
        let responses = self.topics.iter().map(|topic| ReassignableTopicResponse {
            name: topic.name,
            partitions: topic.partitions.iter().map(result).collect(),
        });
        AlterPartitionReassignmentsResponse {
            error_code,
            error_message: Some(text),
            responses: responses.collect(),
            ..Default::default()
        }
    }
}

impl Reject<ListPartitionReassignmentsResponse> for ListPartitionReassignmentsRequest<'_> {
    fn reject(self, (error_code, text): ApiError) -> ListPartitionReassignmentsResponse {
        ListPartitionReassignmentsResponse { error_code, error_message: Some(text), ..Default::default() }
    }
}

fn find<'a>(state: &'a State, topic: &str, index: i32) -> Option<&'a PartitionInfo> {
    state.partition(topic, index.try_into().ok()?)
}

async fn alter(
    broker: &Broker,
    session: &Session,
    topic: &ReassignableTopic<'_>,
    may_resize: bool,
) -> Result<(), ApiError> {
    let mut assignments = Vec::with_capacity(topic.partitions.len());
    for partition in &topic.partitions {
        let Some(replicas) = &partition.replicas else { continue };
        // The casts turn negative numbers into huge ones that match no partition or node, so they are rejected.
        let replicas = replicas.iter().map(|id| NodeId(*id as u64)).collect();
        assignments.push(Assignment { index: partition.partition_index as u32, replicas });
    }
    let done = reassign(broker, topic.name, &assignments, may_resize).await;
    if !assignments.is_empty() {
        audit::outcome(session, "reassigned a topic's partitions", topic.name, &done);
    }
    done.map_err(|rejection| match rejection.kind {
        ErrorKind::BadRequest => (Code::InvalidReplicaAssignment, rejection.text.to_string()),
        _ => api_error(&rejection),
    })
}

/// Cancels the reassignments of the partitions that have a null replica list. Returns the indexes of those that had one.
async fn cancel_unlisted(
    broker: &Broker,
    session: &Session,
    topic: &ReassignableTopic<'_>,
) -> Result<BTreeSet<u32>, ApiError> {
    let unlisted = topic.partitions.iter().filter(|partition| partition.replicas.is_none());
    let indexes: BTreeSet<u32> = unlisted.map(|partition| partition.partition_index as u32).collect_ordered();
    if indexes.is_empty() {
        return Ok(indexes);
    }

    let cancelled = cancel(broker, topic.name, &indexes).await;
    if !cancelled.as_ref().is_ok_and(BTreeSet::is_empty) {
        audit::outcome(session, "cancelled a reassignment", topic.name, &cancelled);
    }
    cancelled.map_err(|rejection| api_error(&rejection))
}
