//! The messages that describe and change topics.

use std::borrow::Cow;

use crate::kafka::authorize::Guarded;
use crate::kafka::errors::Code;
use crate::kafka::wire::{NullableStruct, Uuid, message};

message! {
    request MetadataRequest<'a> {
        topics: Option<Vec<MetadataRequestTopic<'a>>>,
        allow_auto_topic_creation: bool [4..] = true,
        include_cluster_authorized_operations: bool [8..=10],
        include_topic_authorized_operations: bool [8..],
    }
    request MetadataRequestTopic<'a> {
        topic_id: Uuid [10..],
        name: Option<Guarded<'a>>,
    }
    response MetadataResponse {
        throttle_time_ms: i32 [3..],
        brokers: Vec<MetadataResponseBroker>,
        cluster_id: String [2..],
        controller_id: i32 [1..] = -1,
        topics: Vec<MetadataResponseTopic>,
        cluster_authorized_operations: i32 [8..=10] = i32::MIN,
        error_code: Code [13..],
    }
    response MetadataResponseBroker {
        node_id: i32,
        host: String,
        port: i32,
        rack: Option<String> [1..],
    }
    response MetadataResponseTopic {
        error_code: Code,
        name: Option<String>,
        topic_id: Uuid [10..],
        is_internal: bool [1..],
        partitions: Vec<MetadataResponsePartition>,
        topic_authorized_operations: i32 [8..] = i32::MIN,
    }
    response MetadataResponsePartition {
        error_code: Code,
        partition_index: i32,
        leader_id: i32,
        leader_epoch: i32 [7..] = -1,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        offline_replicas: Vec<i32> [5..],
    }
}

message! {
    request DescribeTopicPartitionsRequest<'a> {
        topics: Vec<DescribeTopicPartitionsRequestTopic<'a>>,
        response_partition_limit: i32 = 2000,
        cursor: NullableStruct<Cursor<'a>>,
    }
    request DescribeTopicPartitionsRequestTopic<'a> {
        name: Guarded<'a>,
    }
    request Cursor<'a> {
        topic_name: &'a str,
        partition_index: i32,
    }
    response DescribeTopicPartitionsResponse {
        throttle_time_ms: i32,
        topics: Vec<DescribeTopicPartitionsResponseTopic>,
        next_cursor: NullableStruct<NextCursor>,
    }
    response DescribeTopicPartitionsResponseTopic {
        error_code: Code,
        name: String,
        topic_id: Uuid,
        is_internal: bool,
        partitions: Vec<DescribeTopicPartitionsResponsePartition>,
        topic_authorized_operations: i32 = i32::MIN,
    }
    response DescribeTopicPartitionsResponsePartition {
        error_code: Code,
        partition_index: i32,
        leader_id: i32,
        leader_epoch: i32 = -1,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        /// Never null. The schema allows null here, but the Java client fails on it.
        eligible_leader_replicas: Vec<i32>,
        last_known_elr: Vec<i32>,
        offline_replicas: Vec<i32>,
    }
    response NextCursor {
        topic_name: String,
        partition_index: i32,
    }
}

message! {
    request CreateTopicsRequest<'a> {
        topics: Vec<CreatableTopic<'a>>,
        timeout_ms: i32 = 60_000,
        validate_only: bool [1..],
    }
    request CreatableTopic<'a> {
        name: Guarded<'a>,
        num_partitions: i32,
        replication_factor: i16,
        assignments: Vec<CreatableReplicaAssignment>,
        configs: Vec<CreatableTopicConfig<'a>>,
    }
    request CreatableReplicaAssignment {
        partition_index: i32,
        broker_ids: Vec<i32>,
    }
    request CreatableTopicConfig<'a> {
        name: &'a str,
        value: Option<&'a str>,
    }
    response CreateTopicsResponse<'a> {
        throttle_time_ms: i32 [2..],
        topics: Vec<CreatableTopicResult<'a>>,
    }
    response CreatableTopicResult<'a> {
        name: &'a str,
        topic_id: Uuid [7..],
        error_code: Code,
        error_message: Option<String> [1..],
        topic_config_error_code: Code [5.., tag 0],
        num_partitions: i32 [5..] = -1,
        replication_factor: i16 [5..] = -1,
        configs: Vec<CreatableTopicConfigs<'a>> [5..],
    }
    response CreatableTopicConfigs<'a> {
        name: &'a str,
        value: String,
        read_only: bool,
        config_source: i8 = -1,
        is_sensitive: bool,
    }
}

message! {
    request DeleteTopicsRequest<'a> {
        topics: Vec<DeleteTopicState<'a>> [6..],
        topic_names: Vec<Guarded<'a>> [..=5],
        timeout_ms: i32,
    }
    request DeleteTopicState<'a> {
        name: Option<Guarded<'a>>,
        topic_id: Uuid,
    }
    response DeleteTopicsResponse<'a> {
        throttle_time_ms: i32 [1..],
        responses: Vec<DeletableTopicResult<'a>>,
    }
    response DeletableTopicResult<'a> {
        name: Option<Cow<'a, str>>,
        topic_id: Uuid [6..],
        error_code: Code,
        error_message: Option<String> [5..],
    }
}
