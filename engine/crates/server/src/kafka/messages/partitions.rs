//! The messages that administer partitions.

use crate::kafka::authorize::Guarded;
use crate::kafka::errors::Code;
use crate::kafka::wire::message;

message! {
    request CreatePartitionsRequest<'a> {
        topics: Vec<CreatePartitionsTopic<'a>>,
        timeout_ms: i32,
        validate_only: bool,
    }
    request CreatePartitionsTopic<'a> {
        name: Guarded<'a>,
        count: i32,
        assignments: Option<Vec<CreatePartitionsAssignment>>,
    }
    request CreatePartitionsAssignment {
        broker_ids: Vec<i32>,
    }
    response CreatePartitionsResponse<'a> {
        throttle_time_ms: i32,
        results: Vec<CreatePartitionsTopicResult<'a>>,
    }
    response CreatePartitionsTopicResult<'a> {
        name: &'a str,
        error_code: Code,
        error_message: Option<String>,
    }
}

message! {
    request DeleteRecordsRequest<'a> {
        topics: Vec<DeleteRecordsTopic<'a>>,
        timeout_ms: i32,
    }
    request DeleteRecordsTopic<'a> {
        name: Guarded<'a>,
        partitions: Vec<DeleteRecordsPartition>,
    }
    request DeleteRecordsPartition {
        partition_index: i32,
        offset: i64,
    }
    response DeleteRecordsResponse<'a> {
        throttle_time_ms: i32,
        topics: Vec<DeleteRecordsTopicResult<'a>>,
    }
    response DeleteRecordsTopicResult<'a> {
        name: &'a str,
        partitions: Vec<DeleteRecordsPartitionResult>,
    }
    response DeleteRecordsPartitionResult {
        partition_index: i32,
        low_watermark: i64,
        error_code: Code,
    }
}

message! {
    request DescribeLogDirsRequest<'a> {
        topics: Option<Vec<DescribableLogDirTopic<'a>>>,
    }
    request DescribableLogDirTopic<'a> {
        topic: &'a str,
        partitions: Vec<i32>,
    }
    response DescribeLogDirsResponse {
        throttle_time_ms: i32,
        error_code: Code [3..],
        results: Vec<DescribeLogDirsResult>,
    }
    response DescribeLogDirsResult {
        error_code: Code,
        log_dir: String,
        topics: Vec<DescribeLogDirsTopic>,
        total_bytes: i64 [4..] = -1,
        usable_bytes: i64 [4..] = -1,
        is_cordoned: bool [5..],
    }
    response DescribeLogDirsTopic {
        name: String,
        partitions: Vec<DescribeLogDirsPartition>,
    }
    response DescribeLogDirsPartition {
        partition_index: i32,
        partition_size: i64,
        offset_lag: i64,
        is_future_key: bool,
    }
}

message! {
    request ElectLeadersRequest<'a> {
        election_type: i8 [1..],
        topic_partitions: Option<Vec<ElectionTopic<'a>>>,
        timeout_ms: i32 = 60_000,
    }
    request ElectionTopic<'a> {
        topic: &'a str,
        partitions: Vec<i32>,
    }
    response ElectLeadersResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code [1..],
        replica_election_results: Vec<ReplicaElectionResult<'a>>,
    }
    response ReplicaElectionResult<'a> {
        topic: String,
        partition_result: Vec<ElectionResult<'a>>,
    }
    response ElectionResult<'a> {
        partition_id: i32,
        error_code: Code,
        error_message: Option<&'a str>,
    }
}

message! {
    request AlterPartitionReassignmentsRequest<'a> {
        timeout_ms: i32 = 60_000,
        allow_replication_factor_change: bool [1..] = true,
        topics: Vec<ReassignableTopic<'a>>,
    }
    request ReassignableTopic<'a> {
        name: &'a str,
        partitions: Vec<ReassignablePartition>,
    }
    request ReassignablePartition {
        partition_index: i32,
        replicas: Option<Vec<i32>>,
    }
    response AlterPartitionReassignmentsResponse<'a> {
        throttle_time_ms: i32,
        allow_replication_factor_change: bool [1..] = true,
        error_code: Code,
        error_message: Option<String>,
        responses: Vec<ReassignableTopicResponse<'a>>,
    }
    response ReassignableTopicResponse<'a> {
        name: &'a str,
        partitions: Vec<ReassignablePartitionResponse>,
    }
    response ReassignablePartitionResponse {
        partition_index: i32,
        error_code: Code,
        error_message: Option<String>,
    }
}

message! {
    request ListPartitionReassignmentsRequest<'a> {
        timeout_ms: i32 = 60_000,
        topics: Option<Vec<ListPartitionReassignmentsTopics<'a>>>,
    }
    request ListPartitionReassignmentsTopics<'a> {
        name: &'a str,
        partition_indexes: Vec<i32>,
    }
    response ListPartitionReassignmentsResponse {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<String>,
        topics: Vec<OngoingTopicReassignment>,
    }
    response OngoingTopicReassignment {
        name: String,
        partitions: Vec<OngoingPartitionReassignment>,
    }
    response OngoingPartitionReassignment {
        partition_index: i32,
        replicas: Vec<i32>,
        adding_replicas: Vec<i32>,
        removing_replicas: Vec<i32>,
    }
}

message! {
    request AlterReplicaLogDirsRequest<'a> {
        dirs: Vec<AlterReplicaLogDir<'a>>,
    }
    request AlterReplicaLogDir<'a> {
        path: &'a str,
        topics: Vec<AlterReplicaLogDirTopic<'a>>,
    }
    request AlterReplicaLogDirTopic<'a> {
        name: &'a str,
        partitions: Vec<i32>,
    }
    response AlterReplicaLogDirsResponse<'a> {
        throttle_time_ms: i32,
        results: Vec<AlterReplicaLogDirTopicResult<'a>>,
    }
    response AlterReplicaLogDirTopicResult<'a> {
        topic_name: &'a str,
        partitions: Vec<AlterReplicaLogDirPartitionResult>,
    }
    response AlterReplicaLogDirPartitionResult {
        partition_index: i32,
        error_code: Code,
    }
}
