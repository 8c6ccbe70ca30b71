//! The admin APIs for partitions: `DeleteRecords`, `CreatePartitions`, `DescribeLogDirs` and `AlterReplicaLogDirs`.

use std::collections::{BTreeMap, HashSet};

use walrus_broker::{Broker, topics};
use walrus_common::types::{Offset, split_partition};
use walrus_context::access::{Operation, Session, audit};
use walrus_server::kafka::errors::{ApiError, Code, api_error, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::internal_name;
use walrus_server::kafka::messages::partitions::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse, CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic,
    CreatePartitionsTopicResult, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult, DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse,
    DescribeLogDirsResult, DescribeLogDirsTopic,
};

use super::mutation_quota::{CREATE_PARTITIONS_VERSION, MutationQuota};
use super::topics::{check_nodes, check_request_size};
use crate::repeated::Repeated;
use crate::requirement::Reject;

/// The offset that requests the deletion of all records.
const ALL: i64 = -1;

pub(crate) async fn delete_records<'a>(
    context: &RequestContext<'_>,
    request: DeleteRecordsRequest<'a>,
) -> DeleteRecordsResponse<'a> {
    let DeleteRecordsRequest { topics: requested, .. } = request;
    let RequestContext { broker, session, .. } = context;
    let repeated = Repeated::among(
        requested.iter().flat_map(|topic| topic.partitions.iter().map(|it| (topic.name, it.partition_index))),
    );
    let mut topics = Vec::new();
    for topic in requested {
        let name = topic.name.topic(session, Operation::Delete).map_err(|(code, _)| code);
        let mut partitions = Vec::new();
        for wanted in topic.partitions {
            let done = match name {
                Ok(_) if let Err((code, _)) = repeated.check(&(topic.name, wanted.partition_index)) => Err(code),
                Ok(name) => delete_before(broker, session, name, wanted.partition_index, wanted.offset).await,
                Err(code) => Err(code),
            };
            partitions.push(DeleteRecordsPartitionResult {
                partition_index: wanted.partition_index,
                low_watermark: done.map_or(-1, |first| first.0 as i64),
                error_code: done.err().unwrap_or_default(),
            });
        }
        topics.push(DeleteRecordsTopicResult { name: topic.name.echo(), partitions });
    }
    if topics.iter().flat_map(|topic| &topic.partitions).any(|result| result.error_code == Code::default()) {
        topics::wait_until_unreadable(broker).await;
    }
    DeleteRecordsResponse { topics, ..Default::default() }
}

/// Adds partitions to topics. If the request has replica lists, each must be as long as the topic's replication factor.
/// The lists are only validated, because the cluster places replicas itself.
pub(crate) async fn create_partitions<'a>(
    context: &RequestContext<'_>,
    request: CreatePartitionsRequest<'a>,
) -> CreatePartitionsResponse<'a> {
    let CreatePartitionsRequest { topics, validate_only, .. } = request;
    let RequestContext { broker, session, .. } = context;
    let mut results = Vec::with_capacity(topics.len());
    let mut quota = MutationQuota::new(context, CREATE_PARTITIONS_VERSION, validate_only);
    let repeated = Repeated::among(topics.iter().map(|topic| topic.name));
    for topic in topics {
        let added = async {
            repeated.check(&topic.name)?;
            quota.run(add_partitions(broker, session, &topic, validate_only)).await
        };
        let (error_code, error_message) = code_and_message(added.await);
        results.push(CreatePartitionsTopicResult { name: topic.name.echo(), error_code, error_message });
    }
    CreatePartitionsResponse { throttle_time_ms: quota.throttle_time_ms(), results }
}

/// Lists the replicas on this node with their sizes.
pub(crate) async fn describe_log_dirs(
    context: &RequestContext<'_>,
    request: DescribeLogDirsRequest<'_>,
) -> DescribeLogDirsResponse {
    let DescribeLogDirsRequest { topics: requested } = request;
    let Broker { log, context: node, .. } = &*context.broker;
    let requested: Option<HashSet<(&str, i32)>> = requested
        .map(|topics| topics.iter().flat_map(|it| it.partitions.iter().map(|index| (it.topic, *index))).collect());
    let mut sizes: BTreeMap<String, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for partition in log.partitions().all() {
        let (name, number) = split_partition(&partition.name);
        let partition_index = number as i32;
        if requested.as_ref().is_none_or(|requested| requested.contains(&(name, partition_index))) {
            let Some(partition_size) = log.stored_bytes(&partition).map(u64::cast_signed) else { continue };
            let described = DescribeLogDirsPartition { partition_index, partition_size, ..Default::default() };
            sizes.entry(name.to_owned()).or_default().push(described);
        }
    }
    let mut directory = DescribeLogDirsResult {
        log_dir: node.config.data_dir.display().to_string(),
        topics: sizes.into_iter().map(|(name, partitions)| DescribeLogDirsTopic { name, partitions }).collect(),
        // A node that is being decommissioned gets no new segments.
        is_cordoned: node.metadata.view(|state| state.leaving.contains(&node.config.node_id)),
        ..Default::default()
    };
    if let Some(total_bytes) = log.store().total_bytes() {
        directory.total_bytes = total_bytes as i64;
        directory.usable_bytes = log.store().free_bytes() as i64;
    }
    DescribeLogDirsResponse { results: vec![directory], ..Default::default() }
}

impl Reject<DescribeLogDirsResponse> for DescribeLogDirsRequest<'_> {
    /// Before version 3 the response has no error code, so the client sees an empty list.
    fn reject(self, (error_code, _): ApiError) -> DescribeLogDirsResponse {
        DescribeLogDirsResponse { error_code, ..Default::default() }
    }
}

/// Moves nothing, because a node has only one data directory. The request succeeds for a partition if it names that
/// directory, and otherwise fails with `LOG_DIR_NOT_FOUND`.
pub(crate) async fn alter_replica_log_dirs<'a>(
    context: &RequestContext<'_>,
    request: AlterReplicaLogDirsRequest<'a>,
) -> AlterReplicaLogDirsResponse<'a> {
    let Broker { log, context: node, .. } = &*context.broker;
    let directory = node.config.data_dir.display().to_string();
    log_dirs_response(&request, |path, topic, index| {
        match internal_name(topic, index).and_then(|name| log.partitions().get(&name)) {
            _ if path != directory => Code::LogDirNotFound,
            Some(_) => Code::None,
            None => Code::UnknownTopicOrPartition,
        }
    })
}

/// Builds the response from the code for each path, topic and partition.
fn log_dirs_response<'a>(
    request: &AlterReplicaLogDirsRequest<'a>,
    code_of: impl Fn(&str, &str, i32) -> Code,
) -> AlterReplicaLogDirsResponse<'a> {
    let topics = request.dirs.iter().flat_map(|dir| dir.topics.iter().map(|topic| (dir.path, topic)));
    let results = topics.map(|(path, topic)| {
        let partitions = topic.partitions.iter().map(|&partition_index| AlterReplicaLogDirPartitionResult {
            partition_index,
            error_code: code_of(path, topic.name, partition_index),
        });
        AlterReplicaLogDirTopicResult { topic_name: topic.name, partitions: partitions.collect() }
    });
    AlterReplicaLogDirsResponse { results: results.collect(), ..Default::default() }
}

impl<'a> Reject<AlterReplicaLogDirsResponse<'a>> for AlterReplicaLogDirsRequest<'a> {
    fn reject(self, (error_code, _): ApiError) -> AlterReplicaLogDirsResponse<'a> {
        log_dirs_response(&self, |_, _, _| error_code)
    }
}

async fn delete_before(broker: &Broker, session: &Session, topic: &str, index: i32, upto: i64) -> Result<Offset, Code> {
    let name = internal_name(topic, index).ok_or(Code::UnknownTopicOrPartition)?;
    let upto = if upto == ALL { None } else { Some(Offset(u64::try_from(upto).map_err(|_| Code::OffsetOutOfRange)?)) };
    let done = topics::delete_records(broker, &name, upto).await;
    audit::outcome(session, "deleted records", format_args!("{topic}/{index}"), &done);
    done.map_err(|rejection| rejection.kind.into())
}

async fn add_partitions(
    broker: &Broker,
    session: &Session,
    wanted: &CreatePartitionsTopic<'_>,
    validate_only: bool,
) -> Result<(), ApiError> {
    let topic = wanted.name.topic(session, Operation::Alter)?;
    topics::reject_internal(topic).map_err(|rejection| api_error(&rejection))?;
    let first = broker.log.partition(topic).await.map_err(|rejection| api_error(&rejection))?;
    let has = first.partitions();
    let Some(count) = u32::try_from(wanted.count).ok().filter(|count| *count > has) else {
        return Err((Code::InvalidPartitions, format!("{topic} has {has} partitions; the new count must be higher")));
    };
    check_request_size(broker, (count - has).into())?;
    if let Some(lists) = &wanted.assignments {
        let config = first.config();
        let replicas = broker.context.metadata.view(|state| state.target_replicas(&config));
        let added = count - has;
        if lists.len() != added as usize || lists.iter().any(|list| list.broker_ids.len() != replicas) {
            let text = format!("the lists do not fit {topic}; give {added} with {replicas} replicas each, or none");
            return Err((Code::InvalidReplicaAssignment, text));
        }
        check_nodes(broker, &lists.iter().map(|list| &list.broker_ids[..]).collect::<Vec<_>>()).await?;
    }
    let added = if validate_only {
        topics::check_partition_limit(broker, topic, count - has).await
    } else {
        let added = topics::add_partitions(broker, topic, count).await;
        audit::outcome(session, "added partitions", topic, &added);
        added
    };
    added.map_err(|rejection| api_error(&rejection))
}
