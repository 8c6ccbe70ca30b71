//! The messages for a group's committed offsets.

use std::borrow::Cow;

use crate::kafka::authorize::Guarded;
use crate::kafka::errors::Code;
use crate::kafka::wire::message;

message! {
    request OffsetCommitRequest<'a> {
        group_id: Guarded<'a>,
        generation_id_or_member_epoch: i32 = -1,
        member_id: &'a str,
        group_instance_id: Option<&'a str> [7..],
        retention_time_ms: i64 [2..=4] = -1,
        topics: Vec<OffsetCommitRequestTopic<'a>>,
    }
    request OffsetCommitRequestTopic<'a> {
        name: Guarded<'a>,
        partitions: Vec<OffsetCommitRequestPartition<'a>>,
    }
    request OffsetCommitRequestPartition<'a> {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 [6..] = -1,
        commit_timestamp: i64 [1..=1] = -1,
        committed_metadata: Option<&'a str>,
    }
    response OffsetCommitResponse<'a> {
        throttle_time_ms: i32 [3..],
        topics: Vec<OffsetCommitResponseTopic<'a>>,
    }
    response OffsetCommitResponseTopic<'a> {
        name: &'a str,
        partitions: Vec<OffsetCommitResponsePartition>,
    }
    response OffsetCommitResponsePartition {
        partition_index: i32,
        error_code: Code,
    }
}

message! {
    request OffsetFetchRequest<'a> {
        group_id: Guarded<'a> [..=7],
        topics: Option<Vec<OffsetFetchRequestTopic<'a>>> [..=7],
        groups: Vec<OffsetFetchRequestGroup<'a>> [8..],
        require_stable: bool [7..],
    }
    request OffsetFetchRequestTopic<'a> {
        name: Guarded<'a>,
        partition_indexes: Vec<i32>,
    }
    request OffsetFetchRequestGroup<'a> {
        group_id: Guarded<'a>,
        member_id: Option<&'a str> [9..],
        member_epoch: i32 [9..] = -1,
        topics: Option<Vec<OffsetFetchRequestTopic<'a>>>,
    }
    response OffsetFetchResponse<'a> {
        throttle_time_ms: i32 [3..],
        topics: Vec<OffsetFetchResponseTopic<'a>> [..=7],
        error_code: Code [2..=7],
        groups: Vec<OffsetFetchResponseGroup<'a>> [8..],
    }
    response OffsetFetchResponseTopic<'a> {
        name: Cow<'a, str>,
        partitions: Vec<OffsetFetchResponsePartition>,
    }
    response OffsetFetchResponsePartition {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 [5..] = -1,
        metadata: String,
        error_code: Code,
    }
    response OffsetFetchResponseGroup<'a> {
        group_id: &'a str,
        topics: Vec<OffsetFetchResponseTopic<'a>>,
        error_code: Code,
    }
}

message! {
    request OffsetDeleteRequest<'a> {
        group_id: Guarded<'a>,
        topics: Vec<OffsetDeleteRequestTopic<'a>>,
    }
    request OffsetDeleteRequestTopic<'a> {
        name: Guarded<'a>,
        partitions: Vec<OffsetDeleteRequestPartition>,
    }
    request OffsetDeleteRequestPartition {
        partition_index: i32,
    }
    response OffsetDeleteResponse<'a> {
        error_code: Code,
        throttle_time_ms: i32,
        topics: Vec<OffsetDeleteResponseTopic<'a>>,
    }
    response OffsetDeleteResponseTopic<'a> {
        name: &'a str,
        partitions: Vec<OffsetDeleteResponsePartition>,
    }
    response OffsetDeleteResponsePartition {
        partition_index: i32,
        error_code: Code,
    }
}
