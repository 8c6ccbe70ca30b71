//! The messages that write and read records.

use super::topics::MetadataResponseBroker;
use crate::kafka::authorize::Guarded;
use crate::kafka::errors::Code;
use crate::kafka::wire::{Records, Tagged, Uuid, message};

message! {
    request ProduceRequest<'a> {
        transactional_id: Option<Guarded<'a>> [3..],
        acks: i16,
        timeout_ms: i32,
        topic_data: Vec<TopicProduceData<'a>>,
    }
    request TopicProduceData<'a> {
        name: Guarded<'a>,
        partition_data: Vec<PartitionProduceData<'a>>,
    }
    request PartitionProduceData<'a> {
        index: i32,
        records: Option<&'a [u8]>,
    }
    response ProduceResponse<'a> {
        responses: Vec<TopicProduceResponse<'a>>,
        throttle_time_ms: i32 [1..],
        node_endpoints: Vec<MetadataResponseBroker> [10.., tag 0],
    }
    response TopicProduceResponse<'a> {
        name: &'a str,
        partition_responses: Vec<PartitionProduceResponse<'a>>,
    }
    response PartitionProduceResponse<'a> {
        index: i32,
        error_code: Code,
        base_offset: i64,
        log_append_time_ms: i64 [2..] = -1,
        log_start_offset: i64 [5..] = -1,
        record_errors: Vec<BatchIndexAndErrorMessage<'a>> [8..],
        error_message: Option<&'a str> [8..],
        current_leader: Tagged<LeaderIdAndEpoch> [10.., tag 0],
    }
    response LeaderIdAndEpoch {
        leader_id: i32 = -1,
        leader_epoch: i32 = -1,
    }
    response BatchIndexAndErrorMessage<'a> {
        batch_index: i32,
        batch_index_error_message: Option<&'a str>,
    }
}

message! {
    request InitProducerIdRequest<'a> {
        transactional_id: Option<Guarded<'a>>,
        transaction_timeout_ms: i32,
        producer_id: i64 [3..] = -1,
        producer_epoch: i16 [3..] = -1,
    }
    response InitProducerIdResponse {
        throttle_time_ms: i32,
        error_code: Code,
        producer_id: i64 = -1,
        producer_epoch: i16,
    }
}

message! {
    request FetchRequest<'a> {
        replica_id: i32 [..=14] = -1,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 = i32::MAX,
        isolation_level: i8,
        session_id: i32 [7..],
        session_epoch: i32 [7..] = -1,
        topics: Vec<FetchTopic<'a>>,
        forgotten_topics_data: Vec<ForgottenTopic<'a>> [7..],
        rack_id: &'a str [11..],
    }
    request FetchTopic<'a> {
        topic: Guarded<'a> [..=12],
        topic_id: Uuid [13..],
        partitions: Vec<FetchPartition>,
    }
    request FetchPartition {
        partition: i32,
        current_leader_epoch: i32 [9..] = -1,
        fetch_offset: i64,
        last_fetched_epoch: i32 [12..] = -1,
        log_start_offset: i64 [5..] = -1,
        partition_max_bytes: i32,
    }
    request ForgottenTopic<'a> {
        topic: Guarded<'a> [..=12],
        topic_id: Uuid [13..],
        partitions: Vec<i32>,
    }
    response FetchResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code [7..],
        session_id: i32 [7..],
        responses: Vec<FetchableTopicResponse<'a>>,
        node_endpoints: Vec<MetadataResponseBroker> [16.., tag 0],
    }
    response FetchableTopicResponse<'a> {
        topic: &'a str [..=12],
        topic_id: Uuid [13..],
        partitions: Vec<FetchablePartitionResponse>,
    }
    response FetchablePartitionResponse {
        partition_index: i32,
        error_code: Code,
        high_watermark: i64,
        last_stable_offset: i64 = -1,
        log_start_offset: i64 [5..] = -1,
        current_leader: Tagged<LeaderIdAndEpoch> [12.., tag 1],
        aborted_transactions: Vec<AbortedTransaction>,
        preferred_read_replica: i32 [11..] = -1,
        records: Records,
    }
    response AbortedTransaction {
        producer_id: i64,
        first_offset: i64,
    }
}

message! {
    request ListOffsetsRequest<'a> {
        replica_id: i32,
        isolation_level: i8 [2..],
        topics: Vec<ListOffsetsTopic<'a>>,
        timeout_ms: i32 [10..],
    }
    request ListOffsetsTopic<'a> {
        name: Guarded<'a>,
        partitions: Vec<ListOffsetsPartition>,
    }
    request ListOffsetsPartition {
        partition_index: i32,
        current_leader_epoch: i32 [4..] = -1,
        timestamp: i64,
    }
    response ListOffsetsResponse<'a> {
        throttle_time_ms: i32 [2..],
        topics: Vec<ListOffsetsTopicResponse<'a>>,
    }
    response ListOffsetsTopicResponse<'a> {
        name: &'a str,
        partitions: Vec<ListOffsetsPartitionResponse>,
    }
    response ListOffsetsPartitionResponse {
        partition_index: i32,
        error_code: Code,
        timestamp: i64 = -1,
        offset: i64 = -1,
        leader_epoch: i32 [4..] = -1,
    }
}

message! {
    request OffsetForLeaderEpochRequest<'a> {
        replica_id: i32 [3..] = -2,
        topics: Vec<OffsetForLeaderTopic<'a>>,
    }
    request OffsetForLeaderTopic<'a> {
        topic: Guarded<'a>,
        partitions: Vec<OffsetForLeaderPartition>,
    }
    request OffsetForLeaderPartition {
        partition: i32,
        current_leader_epoch: i32 = -1,
        leader_epoch: i32,
    }
    response OffsetForLeaderEpochResponse<'a> {
        throttle_time_ms: i32,
        topics: Vec<OffsetForLeaderTopicResult<'a>>,
    }
    response OffsetForLeaderTopicResult<'a> {
        topic: &'a str,
        partitions: Vec<EpochEndOffset>,
    }
    response EpochEndOffset {
        error_code: Code,
        partition: i32,
        leader_epoch: i32 = -1,
        end_offset: i64 = -1,
    }
}
