//! The messages of share groups. The response to a heartbeat, and the request for a description, are those of
//! consumer groups.

use super::groups::{DescribedAssignment, OwnedPartitions};
use super::topics::MetadataResponseBroker;
use crate::kafka::authorize::Guarded;
use crate::kafka::errors::Code;
use crate::kafka::wire::{Records, Uuid, message};

message! {
    request ShareGroupHeartbeatRequest<'a> {
        group_id: Guarded<'a>,
        member_id: &'a str,
        member_epoch: i32,
        rack_id: Option<&'a str>,
        subscribed_topic_names: Option<Vec<Guarded<'a>>>,
    }
}

message! {
    response ShareGroupDescribeResponse<'a> {
        throttle_time_ms: i32,
        groups: Vec<DescribedShareGroup<'a>>,
    }
    response DescribedShareGroup<'a> {
        error_code: Code,
        error_message: Option<String>,
        group_id: &'a str,
        group_state: &'a str,
        group_epoch: i32,
        assignment_epoch: i32,
        assignor_name: &'a str,
        members: Vec<DescribedShareMember>,
        authorized_operations: i32 = i32::MIN,
    }
    response DescribedShareMember {
        member_id: String,
        rack_id: Option<String>,
        member_epoch: i32,
        client_id: String,
        client_host: String,
        subscribed_topic_names: Vec<String>,
        assignment: DescribedAssignment,
    }
}

message! {
    request ShareFetchRequest<'a> {
        group_id: Option<Guarded<'a>>,
        member_id: Option<&'a str>,
        share_session_epoch: i32,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 = i32::MAX,
        max_records: i32,
        batch_size: i32,
        share_acquire_mode: i8 [2..],
        is_renew_ack: bool [2..],
        topics: Vec<ShareTopic>,
        forgotten_topics_data: Vec<OwnedPartitions>,
    }
    request ShareTopic {
        topic_id: Uuid,
        partitions: Vec<ShareTopicPartition>,
    }
    request ShareTopicPartition {
        partition_index: i32,
        acknowledgement_batches: Vec<AcknowledgementBatch>,
    }
    request AcknowledgementBatch {
        first_offset: i64,
        last_offset: i64,
        acknowledge_types: Vec<i8>,
    }
    response ShareFetchResponse {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<String>,
        acquisition_lock_timeout_ms: i32,
        responses: Vec<ShareFetchTopicResponse>,
        node_endpoints: Vec<MetadataResponseBroker>,
    }
    response ShareFetchTopicResponse {
        topic_id: Uuid,
        partitions: Vec<ShareFetchPartitionResponse>,
    }
    response ShareFetchPartitionResponse {
        partition_index: i32,
        error_code: Code,
        error_message: Option<String>,
        acknowledge_error_code: Code,
        acknowledge_error_message: Option<String>,
        current_leader: ShareLeader,
        records: Records,
        acquired_records: Vec<AcquiredRecords>,
    }
    response ShareLeader {
        leader_id: i32,
        leader_epoch: i32,
    }
    response AcquiredRecords {
        first_offset: i64,
        last_offset: i64,
        delivery_count: i16,
    }
}

message! {
    request ShareAcknowledgeRequest<'a> {
        group_id: Option<Guarded<'a>>,
        member_id: Option<&'a str>,
        share_session_epoch: i32,
        is_renew_ack: bool [2..],
        topics: Vec<ShareTopic>,
    }
    response ShareAcknowledgeResponse {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<String>,
        acquisition_lock_timeout_ms: i32 [2..],
        responses: Vec<ShareAcknowledgeTopicResponse>,
        node_endpoints: Vec<MetadataResponseBroker>,
    }
    response ShareAcknowledgeTopicResponse {
        topic_id: Uuid,
        partitions: Vec<ShareAcknowledgePartitionResponse>,
    }
    response ShareAcknowledgePartitionResponse {
        partition_index: i32,
        error_code: Code,
        error_message: Option<String>,
        current_leader: ShareLeader,
    }
}

message! {
    request DescribeShareGroupOffsetsRequest<'a> {
        groups: Vec<DescribeShareOffsetsGroup<'a>>,
    }
    request DescribeShareOffsetsGroup<'a> {
        group_id: Guarded<'a>,
        topics: Option<Vec<DescribeShareOffsetsTopic<'a>>>,
    }
    request DescribeShareOffsetsTopic<'a> {
        topic_name: Guarded<'a>,
        partitions: Vec<i32>,
    }
    response DescribeShareGroupOffsetsResponse<'a> {
        throttle_time_ms: i32,
        groups: Vec<ShareGroupOffsets<'a>>,
    }
    response ShareGroupOffsets<'a> {
        group_id: &'a str,
        topics: Vec<ShareTopicOffsets>,
        error_code: Code,
        error_message: Option<String>,
    }
    response ShareTopicOffsets {
        topic_name: String,
        topic_id: Uuid,
        partitions: Vec<SharePartitionOffsets>,
    }
    response SharePartitionOffsets {
        partition_index: i32,
        start_offset: i64,
        leader_epoch: i32,
        lag: i64 [1..] = -1,
        error_code: Code,
        error_message: Option<String>,
    }
}

message! {
    request AlterShareGroupOffsetsRequest<'a> {
        group_id: Guarded<'a>,
        topics: Vec<AlterShareOffsetsTopic<'a>>,
    }
    request AlterShareOffsetsTopic<'a> {
        topic_name: Guarded<'a>,
        partitions: Vec<AlterShareOffsetsPartition>,
    }
    request AlterShareOffsetsPartition {
        partition_index: i32,
        start_offset: i64,
    }
    response AlterShareGroupOffsetsResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<String>,
        responses: Vec<AlteredShareTopic<'a>>,
    }
    response AlteredShareTopic<'a> {
        topic_name: &'a str,
        topic_id: Uuid,
        partitions: Vec<AlteredSharePartition>,
    }
    response AlteredSharePartition {
        partition_index: i32,
        error_code: Code,
        error_message: Option<String>,
    }
}

message! {
    request DeleteShareGroupOffsetsRequest<'a> {
        group_id: Guarded<'a>,
        topics: Vec<DeleteShareOffsetsTopic<'a>>,
    }
    request DeleteShareOffsetsTopic<'a> {
        topic_name: Guarded<'a>,
    }
    response DeleteShareGroupOffsetsResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<String>,
        responses: Vec<DeletedShareTopic<'a>>,
    }
    response DeletedShareTopic<'a> {
        topic_name: &'a str,
        topic_id: Uuid,
        error_code: Code,
        error_message: Option<String>,
    }
}
