//! `ShareGroupHeartbeat` and `ShareGroupDescribe`.

use std::collections::HashSet;

use walrus_client::protocol::valid_name;
use walrus_common::collections::CollectOrdered;
use walrus_context::access::{Operation, Resource};
use walrus_coordinators::groups::share::{ShareHeartbeat, ShareMember, ShareMemberDescription};
use walrus_coordinators::groups::{JOIN_EPOCH, LEAVE_EPOCH};
use walrus_server::kafka::authorize::Guarded;
use walrus_server::kafka::errors::ApiError;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::groups::{ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatResponse};
use walrus_server::kafka::messages::share::{
    DescribedShareGroup, DescribedShareMember, ShareGroupDescribeResponse, ShareGroupHeartbeatRequest,
};
use walrus_server::kafka::share::{check_group, explain, invalid};

use crate::groups::client_host;
use crate::groups::consumer::{describe_assignment, heartbeat_response, subscribed_topics};

pub(crate) async fn heartbeat(
    context: &RequestContext<'_>,
    request: ShareGroupHeartbeatRequest<'_>,
) -> ConsumerGroupHeartbeatResponse {
    let responding = async {
        let heartbeat = check_heartbeat(context, &request)?;
        let reply = context.broker.share_heartbeat(&heartbeat).await.map_err(|error| explain(&error))?;
        Ok(heartbeat_response(&context.broker, heartbeat.member_id, &reply))
    };
    responding.await.unwrap_or_else(|(error_code, text): ApiError| ConsumerGroupHeartbeatResponse {
        error_code,
        error_message: Some(text),
        ..Default::default()
    })
}

fn check_heartbeat(
    context: &RequestContext<'_>,
    sent: &ShareGroupHeartbeatRequest<'_>,
) -> Result<ShareHeartbeat, ApiError> {
    let session = &context.session;
    let group = check_group(session, sent.group_id, Operation::Read)?;
    let topics = subscribed_topics(session, sent.subscribed_topic_names.as_deref())?;
    if sent.member_id.is_empty() || sent.member_epoch < LEAVE_EPOCH {
        return Err(invalid("a heartbeat needs a member id, and an epoch of at least -1"));
    }
    if sent.member_epoch == JOIN_EPOCH && topics.is_none() {
        return Err(invalid("a joining member must send topic names"));
    }
    let member = topics.map(|topics| ShareMember {
        client_id: context.client_id.unwrap_or_default().to_owned(),
        address: context.client_address,
        rack_id: sent.rack_id.map(str::to_owned),
        owner: session.owner().map(str::to_owned),
        // Drop invalid names. The coordinator charges memory for a subscribed topic as if its name were valid, so an
        // overlong one would take more than was charged.
        topics: topics.into_iter().filter(|topic| valid_name(topic.as_bytes())).collect_ordered(),
        is_text: false,
    });
    Ok(ShareHeartbeat {
        group: group.to_owned(),
        member_id: sent.member_id.to_owned(),
        epoch: sent.member_epoch,
        member,
    })
}

pub(crate) async fn describe<'a>(
    context: &RequestContext<'_>,
    request: ConsumerGroupDescribeRequest<'a>,
) -> ShareGroupDescribeResponse<'a> {
    let mut seen = HashSet::new();
    let mut groups = Vec::new();
    for name in request.group_ids {
        // Repeating a large group must not multiply the size of the response.
        if seen.insert(name) {
            let described = describe_one(context, name, request.include_authorized_operations).await;
            groups.push(described.unwrap_or_else(|(error_code, text)| DescribedShareGroup {
                error_code,
                error_message: Some(text),
                group_id: name.echo(),
                ..Default::default()
            }));
        }
    }
    ShareGroupDescribeResponse { groups, ..Default::default() }
}

/// Omits the subscriptions to topics that the client may not describe, and fails like [`describe_assignment`].
async fn describe_one<'a>(
    context: &RequestContext<'_>,
    name: Guarded<'a>,
    with_operations: bool,
) -> Result<DescribedShareGroup<'a>, ApiError> {
    let RequestContext { broker, session, .. } = context;
    let name = check_group(session, name, Operation::Describe)?;
    let describing = async { broker.groups.of(name)?.describe_share(name).await };
    let group = describing.await.map_err(|error| explain(&error))?;
    let is_shown = |topic: &String| session.allows(Operation::Describe, Resource::Topic(topic));
    let describe_member = |ShareMemberDescription { id, member, assignment }| {
        Ok(DescribedShareMember {
            member_id: id,
            rack_id: member.rack_id,
            member_epoch: group.epoch,
            client_id: member.client_id,
            client_host: client_host(member.address),
            subscribed_topic_names: member.topics.into_iter().filter(is_shown).collect(),
            assignment: describe_assignment(context, &assignment)?,
        })
    };
    Ok(DescribedShareGroup {
        group_id: name,
        group_state: group.state(),
        group_epoch: group.epoch,
        assignment_epoch: group.epoch,
        assignor_name: "simple",
        members: group.members.into_iter().map(describe_member).collect::<Result<_, ApiError>>()?,
        authorized_operations: if with_operations {
            session.authorized_operations(Resource::Group(name))
        } else {
            i32::MIN
        },
        ..Default::default()
    })
}
