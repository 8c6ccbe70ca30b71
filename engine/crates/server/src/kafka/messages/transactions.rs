//! The messages for transactions. `InitProducerId` is in [`super::records`].

use super::offsets::OffsetCommitResponseTopic;
use crate::kafka::authorize::Guarded;
use crate::kafka::errors::Code;
use crate::kafka::wire::message;

message! {
    request AddPartitionsToTxnRequest<'a> {
        v3_and_below_transactional_id: Guarded<'a>,
        v3_and_below_producer_id: i64,
        v3_and_below_producer_epoch: i16,
        v3_and_below_topics: Vec<AddPartitionsToTxnTopic<'a>>,
    }
    request AddPartitionsToTxnTopic<'a> {
        name: Guarded<'a>,
        partitions: Vec<i32>,
    }
    response AddPartitionsToTxnResponse<'a> {
        throttle_time_ms: i32,
        results_by_topic_v3_and_below: Vec<AddPartitionsToTxnTopicResult<'a>>,
    }
    response AddPartitionsToTxnTopicResult<'a> {
        name: &'a str,
        results_by_partition: Vec<AddPartitionsToTxnPartitionResult>,
    }
    response AddPartitionsToTxnPartitionResult {
        partition_index: i32,
        partition_error_code: Code,
    }
}

message! {
    request AddOffsetsToTxnRequest<'a> {
        transactional_id: Guarded<'a>,
        producer_id: i64,
        producer_epoch: i16,
        group_id: Guarded<'a>,
    }
    response AddOffsetsToTxnResponse {
        throttle_time_ms: i32,
        error_code: Code,
    }
}

message! {
    request EndTxnRequest<'a> {
        transactional_id: Guarded<'a>,
        producer_id: i64,
        producer_epoch: i16,
        committed: bool,
    }
    response EndTxnResponse {
        throttle_time_ms: i32,
        error_code: Code,
        producer_id: i64 [5..] = -1,
        producer_epoch: i16 [5..] = -1,
    }
}

message! {
    request TxnOffsetCommitRequest<'a> {
        transactional_id: Guarded<'a>,
        group_id: Guarded<'a>,
        producer_id: i64,
        producer_epoch: i16,
        generation_id_or_member_epoch: i32 [3..] = -1,
        member_id: &'a str [3..],
        group_instance_id: Option<&'a str> [3..],
        topics: Vec<TxnOffsetCommitRequestTopic<'a>>,
    }
    request TxnOffsetCommitRequestTopic<'a> {
        name: Guarded<'a>,
        partitions: Vec<TxnOffsetCommitRequestPartition<'a>>,
    }
    request TxnOffsetCommitRequestPartition<'a> {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 [2..] = -1,
        committed_metadata: Option<&'a str>,
    }
    response TxnOffsetCommitResponse<'a> {
        throttle_time_ms: i32,
        topics: Vec<OffsetCommitResponseTopic<'a>>,
    }
}

message! {
    request DescribeProducersRequest<'a> {
        topics: Vec<DescribeProducersTopic<'a>>,
    }
    request DescribeProducersTopic<'a> {
        name: Guarded<'a>,
        partition_indexes: Vec<i32>,
    }
    response DescribeProducersResponse<'a> {
        throttle_time_ms: i32,
        topics: Vec<DescribeProducersTopicResponse<'a>>,
    }
    response DescribeProducersTopicResponse<'a> {
        name: &'a str,
        partitions: Vec<DescribeProducersPartitionResponse>,
    }
    response DescribeProducersPartitionResponse {
        partition_index: i32,
        error_code: Code,
        error_message: Option<String>,
        active_producers: Vec<ActiveProducer>,
    }
    response ActiveProducer {
        producer_id: i64,
        producer_epoch: i32,
        last_sequence: i32 = -1,
        last_timestamp: i64 = -1,
        coordinator_epoch: i32,
        current_txn_start_offset: i64 = -1,
    }
}

message! {
    request DescribeTransactionsRequest<'a> {
        transactional_ids: Vec<Guarded<'a>>,
    }
    response DescribeTransactionsResponse<'a> {
        throttle_time_ms: i32,
        transaction_states: Vec<DescribedTransaction<'a>>,
    }
    response DescribedTransaction<'a> {
        error_code: Code,
        transactional_id: &'a str,
        transaction_state: &'a str,
        transaction_timeout_ms: i32,
        transaction_start_time_ms: i64,
        producer_id: i64,
        producer_epoch: i16,
        topics: Vec<DescribedTransactionTopic>,
    }
    response DescribedTransactionTopic {
        topic: String,
        partitions: Vec<i32>,
    }
}

message! {
    request ListTransactionsRequest<'a> {
        state_filters: Vec<&'a str>,
        producer_id_filters: Vec<i64>,
        duration_filter: i64 [1..] = -1,
    }
    response ListTransactionsResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code,
        unknown_state_filters: Vec<&'a str>,
        transaction_states: Vec<ListedTransaction<'a>>,
    }
    response ListedTransaction<'a> {
        transactional_id: String,
        producer_id: i64,
        transaction_state: &'a str,
    }
}

message! {
    request WriteTxnMarkersRequest<'a> {
        markers: Vec<WritableTxnMarker<'a>>,
    }
    request WritableTxnMarker<'a> {
        producer_id: i64,
        producer_epoch: i16,
        transaction_result: bool,
        topics: Vec<WritableTxnMarkerTopic<'a>>,
        coordinator_epoch: i32,
    }
    request WritableTxnMarkerTopic<'a> {
        name: &'a str,
        partition_indexes: Vec<i32>,
    }
    response WriteTxnMarkersResponse<'a> {
        markers: Vec<WritableTxnMarkerResult<'a>>,
    }
    response WritableTxnMarkerResult<'a> {
        producer_id: i64,
        topics: Vec<WritableTxnMarkerTopicResult<'a>>,
    }
    response WritableTxnMarkerTopicResult<'a> {
        name: &'a str,
        partitions: Vec<WritableTxnMarkerPartitionResult>,
    }
    response WritableTxnMarkerPartitionResult {
        partition_index: i32,
        error_code: Code,
    }
}
