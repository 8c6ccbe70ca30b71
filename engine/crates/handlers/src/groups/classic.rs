//! The membership APIs of the classic group protocol: `JoinGroup`, `SyncGroup`, `Heartbeat` and `LeaveGroup`.

use std::collections::HashMap;
use std::time::Duration;

use walrus_context::access::Operation;
use walrus_coordinators::groups::{GroupError, JoinRequest};
use walrus_server::kafka::authorize::Guarded;
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::groups::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, JoinGroupResponseMember,
    LeaveGroupRequest, LeaveGroupResponse, MemberResponse, SyncGroupRequest, SyncGroupResponse,
};

use super::{code, named_coordinator};

pub(crate) async fn join_group<'a>(
    context: &RequestContext<'_>,
    request: JoinGroupRequest<'a>,
) -> JoinGroupResponse<'a> {
    let session_ms = request.session_timeout_ms.max(0);
    let rebalance_ms = request.rebalance_timeout_ms;
    let joining = JoinRequest {
        member_id: request.member_id.to_owned(),
        instance_id: request.group_instance_id.map(str::to_owned),
        client_id: context.client_id.unwrap_or("consumer").to_owned(),
        address: context.client_address,
        session: Duration::from_millis(session_ms as u64),
        rebalance: Duration::from_millis(if rebalance_ms > 0 { rebalance_ms } else { session_ms } as u64),
        protocol_type: request.protocol_type.to_owned(),
        protocols: request.protocols.iter().map(|it| (it.name.to_owned(), it.metadata.to_vec())).collect(),
        needs_id: context.version >= 4,
    };

    let joined = match named_coordinator(context, request.group_id, Operation::Read) {
        Ok((coordinator, group)) => {
            tracing::debug!(?group, member = ?request.member_id, reason = ?request.reason, "a member is joining");
            let joined = coordinator.join(group, &joining, context.session.owner()).await;
            check_member_again(context, request.group_id).and(joined)
        }
        Err(error) => Err(error),
    };

    match joined {
        Ok(joined) => {
            let members = joined.members.into_iter().map(|(member_id, group_instance_id, metadata)| {
                JoinGroupResponseMember { member_id, group_instance_id, metadata }
            });
            JoinGroupResponse {
                generation_id: joined.generation,
                protocol_type: Some(request.protocol_type),
                protocol_name: joined.protocol,
                leader: joined.leader,
                skip_assignment: joined.keeps_assignment,
                member_id: joined.member_id,
                members: members.collect(),
                ..Default::default()
            }
        }
        Err(error) => {
            let member_id = if let GroupError::MemberIdRequired(id) = &error { id } else { request.member_id };
            JoinGroupResponse { error_code: Code::from(&error), member_id: member_id.to_owned(), ..Default::default() }
        }
    }
}

pub(crate) async fn sync_group<'a>(
    context: &RequestContext<'_>,
    request: SyncGroupRequest<'a>,
) -> SyncGroupResponse<'a> {
    let member = (request.member_id, request.group_instance_id, request.generation_id);
    let protocol = (request.protocol_type, request.protocol_name);
    let assignments: HashMap<String, Vec<u8>> =
        request.assignments.iter().map(|it| (it.member_id.to_owned(), it.assignment.to_vec())).collect();
    let synced = match named_coordinator(context, request.group_id, Operation::Read) {
        Ok((coordinator, group)) => {
            let synced = coordinator.sync_group(group, member, protocol, &assignments).await;
            check_member_again(context, request.group_id).and(synced)
        }
        Err(error) => Err(error),
    };
    // Echo the request's protocol on success, because the coordinator has then checked that it is the group's.
    let (protocol_type, protocol_name) = if synced.is_ok() { protocol } else { (None, None) };
    SyncGroupResponse {
        error_code: code(&synced),
        protocol_type,
        protocol_name,
        assignment: synced.unwrap_or_default(),
        ..Default::default()
    }
}

pub(crate) async fn heartbeat(context: &RequestContext<'_>, request: HeartbeatRequest<'_>) -> HeartbeatResponse {
    let HeartbeatRequest { group_id, generation_id, member_id, group_instance_id } = request;
    let member = (member_id, group_instance_id, generation_id);
    let alive = match named_coordinator(context, group_id, Operation::Read) {
        Ok((coordinator, group)) => coordinator.heartbeat(group, member).await,
        Err(error) => Err(error),
    };
    HeartbeatResponse { error_code: code(&alive), ..Default::default() }
}

pub(crate) async fn leave_group<'a>(
    context: &RequestContext<'_>,
    request: LeaveGroupRequest<'a>,
) -> LeaveGroupResponse<'a> {
    let LeaveGroupRequest { group_id, member_id, members } = request;
    // Before version 3 a request has one member, whose error is the error of the whole response.
    let is_batched = context.version >= 3;
    for member in &members {
        let group = group_id.echo();
        tracing::debug!(?group, member = ?member.member_id, reason = ?member.reason, "a member is leaving");
    }
    let members: Vec<(&str, Option<&str>)> = if is_batched {
        members.iter().map(|member| (member.member_id, member.group_instance_id)).collect()
    } else {
        vec![(member_id, None)]
    };

    let left = match named_coordinator(context, group_id, Operation::Read) {
        Ok((coordinator, group)) => coordinator.leave(group, &members).await,
        Err(error) => Err(error),
    };
    let left = left.and_then(|left| if is_batched { Ok(left) } else { left[0].clone().map(|()| left) });
    let error_code = code(&left);

    // As in Kafka, an error of the whole request comes without members.
    let left = left.unwrap_or_default();
    let members = members.into_iter().zip(left).map(|((member_id, group_instance_id), left)| MemberResponse {
        member_id,
        group_instance_id,
        error_code: code(&left),
    });
    LeaveGroupResponse { error_code, members: members.collect(), ..Default::default() }
}

/// Checks a member's permission again after it has waited for the other members, which can take minutes.
fn check_member_again(context: &RequestContext<'_>, group: Guarded<'_>) -> Result<(), GroupError> {
    let mut session = context.session.clone();
    session.refresh();
    group.group(&session, Operation::Read).map(drop)
}
