//! The messages of consumer group membership and administration.

use crate::kafka::authorize::Guarded;
use crate::kafka::errors::Code;
use crate::kafka::wire::{Encode, Uuid, Writer, message};

message! {
    request FindCoordinatorRequest<'a> {
        key: Guarded<'a> [..=3],
        key_type: i8 [1..],
        coordinator_keys: Vec<Guarded<'a>> [4..],
    }
    response FindCoordinatorResponse<'a> {
        throttle_time_ms: i32 [1..],
        error_code: Code [..=3],
        error_message: Option<&'a str> [1..=3],
        node_id: i32 [..=3],
        host: String [..=3],
        port: i32 [..=3],
        coordinators: Vec<Coordinator<'a>> [4..],
    }
    response Coordinator<'a> {
        key: &'a str,
        node_id: i32,
        host: String,
        port: i32,
        error_code: Code,
        error_message: Option<&'a str>,
    }
}

message! {
    request JoinGroupRequest<'a> {
        group_id: Guarded<'a>,
        session_timeout_ms: i32,
        rebalance_timeout_ms: i32 [1..] = -1,
        member_id: &'a str,
        group_instance_id: Option<&'a str> [5..],
        protocol_type: &'a str,
        protocols: Vec<JoinGroupRequestProtocol<'a>>,
        reason: Option<&'a str> [8..],
    }
    request JoinGroupRequestProtocol<'a> {
        name: &'a str,
        metadata: &'a [u8],
    }
    response JoinGroupResponse<'a> {
        throttle_time_ms: i32 [2..],
        error_code: Code,
        generation_id: i32 = -1,
        protocol_type: Option<&'a str> [7..],
        protocol_name: String,
        leader: String,
        skip_assignment: bool [9..],
        member_id: String,
        members: Vec<JoinGroupResponseMember>,
    }
    response JoinGroupResponseMember {
        member_id: String,
        group_instance_id: Option<String> [5..],
        metadata: Vec<u8>,
    }
}

message! {
    request SyncGroupRequest<'a> {
        group_id: Guarded<'a>,
        generation_id: i32,
        member_id: &'a str,
        group_instance_id: Option<&'a str> [3..],
        protocol_type: Option<&'a str> [5..],
        protocol_name: Option<&'a str> [5..],
        assignments: Vec<SyncGroupRequestAssignment<'a>>,
    }
    request SyncGroupRequestAssignment<'a> {
        member_id: &'a str,
        assignment: &'a [u8],
    }
    response SyncGroupResponse<'a> {
        throttle_time_ms: i32 [1..],
        error_code: Code,
        protocol_type: Option<&'a str> [5..],
        protocol_name: Option<&'a str> [5..],
        assignment: Vec<u8>,
    }
}

message! {
    request HeartbeatRequest<'a> {
        group_id: Guarded<'a>,
        generation_id: i32,
        member_id: &'a str,
        group_instance_id: Option<&'a str> [3..],
    }
    response HeartbeatResponse {
        throttle_time_ms: i32 [1..],
        error_code: Code,
    }
}

message! {
    request LeaveGroupRequest<'a> {
        group_id: Guarded<'a>,
        member_id: &'a str [..=2],
        members: Vec<MemberIdentity<'a>> [3..],
    }
    request MemberIdentity<'a> {
        member_id: &'a str,
        group_instance_id: Option<&'a str>,
        reason: Option<&'a str> [5..],
    }
    response LeaveGroupResponse<'a> {
        throttle_time_ms: i32 [1..],
        error_code: Code,
        members: Vec<MemberResponse<'a>> [3..],
    }
    response MemberResponse<'a> {
        member_id: &'a str,
        group_instance_id: Option<&'a str>,
        error_code: Code,
    }
}

message! {
    request ConsumerGroupHeartbeatRequest<'a> {
        group_id: Guarded<'a>,
        member_id: &'a str,
        member_epoch: i32,
        instance_id: Option<&'a str>,
        rack_id: Option<&'a str>,
        rebalance_timeout_ms: i32 = -1,
        subscribed_topic_names: Option<Vec<Guarded<'a>>>,
        subscribed_topic_regex: Option<&'a str> [1..],
        server_assignor: Option<&'a str>,
        topic_partitions: Option<Vec<OwnedPartitions>>,
    }
    request OwnedPartitions {
        topic_id: Uuid,
        partitions: Vec<i32>,
    }
    response ConsumerGroupHeartbeatResponse {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<String>,
        member_id: Option<String>,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        assignment: Option<Assignment>,
    }
    response Assignment {
        topic_partitions: Vec<AssignedPartitions>,
    }
    response AssignedPartitions {
        topic_id: Uuid,
        partitions: Vec<i32>,
    }
}

impl Encode for Option<Assignment> {
    /// A nullable structure begins with a byte that says whether it is present.
    fn encode(&self, writer: &mut Writer<'_>) {
        let presence: i8 = if self.is_some() { 1 } else { -1 };
        presence.encode(writer);
        self.iter().for_each(|assignment| assignment.encode(writer));
    }
}

message! {
    request ConsumerGroupDescribeRequest<'a> {
        group_ids: Vec<Guarded<'a>>,
        include_authorized_operations: bool,
    }
    response ConsumerGroupDescribeResponse<'a> {
        throttle_time_ms: i32,
        groups: Vec<DescribedConsumerGroup<'a>>,
    }
    response DescribedConsumerGroup<'a> {
        error_code: Code,
        error_message: Option<&'a str>,
        group_id: &'a str,
        group_state: &'a str,
        group_epoch: i32,
        assignment_epoch: i32,
        assignor_name: &'a str,
        members: Vec<DescribedConsumer>,
        authorized_operations: i32 = i32::MIN,
    }
    response DescribedConsumer {
        member_id: String,
        instance_id: Option<String>,
        rack_id: Option<String>,
        member_epoch: i32,
        client_id: String,
        client_host: String,
        subscribed_topic_names: Vec<String>,
        subscribed_topic_regex: Option<String>,
        assignment: DescribedAssignment,
        target_assignment: DescribedAssignment,
        member_type: i8 [1..] = -1,
    }
    response DescribedAssignment {
        topic_partitions: Vec<DescribedPartitions>,
    }
    response DescribedPartitions {
        topic_id: Uuid,
        topic_name: String,
        partitions: Vec<i32>,
    }
}

message! {
    request DescribeGroupsRequest<'a> {
        groups: Vec<Guarded<'a>>,
        include_authorized_operations: bool [3..],
    }
    response DescribeGroupsResponse<'a> {
        throttle_time_ms: i32 [1..],
        groups: Vec<DescribedGroup<'a>>,
    }
    response DescribedGroup<'a> {
        error_code: Code,
        error_message: Option<&'a str> [6..],
        group_id: &'a str,
        group_state: &'a str,
        protocol_type: String,
        protocol_data: String,
        members: Vec<DescribedGroupMember>,
        authorized_operations: i32 [3..] = i32::MIN,
    }
    response DescribedGroupMember {
        member_id: String,
        group_instance_id: Option<String> [4..],
        client_id: String,
        client_host: String,
        member_metadata: Vec<u8>,
        member_assignment: Vec<u8>,
    }
}

message! {
    request ListGroupsRequest<'a> {
        states_filter: Vec<&'a str> [4..],
        types_filter: Vec<&'a str> [5..],
    }
    response ListGroupsResponse<'a> {
        throttle_time_ms: i32 [1..],
        error_code: Code,
        groups: Vec<ListedGroup<'a>>,
    }
    response ListedGroup<'a> {
        group_id: String,
        protocol_type: String,
        group_state: &'a str [4..],
        group_type: &'a str [5..],
    }
}

message! {
    request DeleteGroupsRequest<'a> {
        groups_names: Vec<Guarded<'a>>,
    }
    response DeleteGroupsResponse<'a> {
        throttle_time_ms: i32,
        results: Vec<DeletableGroupResult<'a>>,
    }
    response DeletableGroupResult<'a> {
        group_id: &'a str,
        error_code: Code,
        error_message: Option<&'a str> [3..],
    }
}
