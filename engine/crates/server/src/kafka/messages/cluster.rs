//! The messages about the cluster as a whole.

use crate::kafka::errors::Code;
use crate::kafka::wire::{Uuid, message};

message! {
    request ApiVersionsRequest<'a> {
        client_software_name: &'a str [3..],
        client_software_version: &'a str [3..],
        cluster_id: Option<&'a str> [5..],
        node_id: i32 [5..] = -1,
    }
    response ApiVersionsResponse<'a> {
        error_code: Code,
        api_keys: Vec<ApiVersion>,
        throttle_time_ms: i32 [1..],
        supported_features: Vec<SupportedFeatureKey<'a>> [3.., tag 0],
        finalized_features_epoch: i64 [3.., tag 1] = -1,
        finalized_features: Vec<FinalizedFeatureKey<'a>> [3.., tag 2],
    }
    response ApiVersion {
        api_key: i16,
        min_version: i16,
        max_version: i16,
    }
    response SupportedFeatureKey<'a> {
        name: &'a str,
        min_version: i16,
        max_version: i16,
    }
    response FinalizedFeatureKey<'a> {
        name: &'a str,
        max_version_level: i16,
        min_version_level: i16,
    }
}

message! {
    request DescribeClusterRequest {
        include_cluster_authorized_operations: bool,
        endpoint_type: i8 [1..] = 1,
        include_fenced_brokers: bool [2..],
    }
    response DescribeClusterResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<&'a str>,
        endpoint_type: i8 [1..] = 1,
        cluster_id: String,
        controller_id: i32 = -1,
        brokers: Vec<DescribeClusterBroker>,
        cluster_authorized_operations: i32 = i32::MIN,
    }
    response DescribeClusterBroker {
        broker_id: i32,
        host: String,
        port: i32,
        rack: Option<String>,
        is_fenced: bool [2..],
    }
}

message! {
    request DescribeQuorumRequest<'a> {
        topics: Vec<QuorumRequestTopic<'a>>,
    }
    request QuorumRequestTopic<'a> {
        topic_name: &'a str,
        partitions: Vec<QuorumRequestPartition>,
    }
    request QuorumRequestPartition {
        partition_index: i32,
    }
    response DescribeQuorumResponse<'a> {
        error_code: Code,
        error_message: Option<String> [2..],
        topics: Vec<QuorumTopic<'a>>,
        nodes: Vec<QuorumNode<'a>> [2..],
    }
    response QuorumTopic<'a> {
        topic_name: &'a str,
        partitions: Vec<QuorumPartition<'a>>,
    }
    response QuorumPartition<'a> {
        partition_index: i32,
        error_code: Code,
        error_message: Option<&'a str> [2..],
        leader_id: i32,
        leader_epoch: i32,
        high_watermark: i64,
        current_voters: Vec<ReplicaState>,
        observers: Vec<ReplicaState>,
    }
    response ReplicaState {
        replica_id: i32,
        replica_directory_id: Uuid [2..],
        log_end_offset: i64,
        last_fetch_timestamp: i64 [1..] = -1,
        last_caught_up_timestamp: i64 [1..] = -1,
    }
    response QuorumNode<'a> {
        node_id: i32,
        listeners: Vec<QuorumListener<'a>>,
    }
    response QuorumListener<'a> {
        name: &'a str,
        host: String,
        port: u16,
    }
}

message! {
    request UpdateFeaturesRequest<'a> {
        timeout_ms: i32 = 60_000,
        feature_updates: Vec<FeatureUpdateKey<'a>>,
        validate_only: bool [1..],
    }
    request FeatureUpdateKey<'a> {
        feature: &'a str,
        max_version_level: i16,
        allow_downgrade: bool [..=0],
        upgrade_type: i8 [1..] = 1,
    }
    response UpdateFeaturesResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<String>,
        results: Vec<UpdatableFeatureResult<'a>> [..=1],
    }
    response UpdatableFeatureResult<'a> {
        feature: &'a str,
        error_code: Code,
        error_message: Option<String>,
    }
}
