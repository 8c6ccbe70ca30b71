//! The consumer group APIs: `FindCoordinator`, group membership, and listing, describing and deleting groups.

pub(super) mod consumer;
pub(super) mod offsets;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::authorize::Guarded;
use super::errors::Code;
use super::handler::RequestContext;
use super::messages::groups::{
    Coordinator, DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest,
    DescribeGroupsResponse, DescribedGroup, DescribedGroupMember, FindCoordinatorRequest, FindCoordinatorResponse,
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, JoinGroupResponseMember,
    LeaveGroupRequest, LeaveGroupResponse, ListGroupsRequest, ListGroupsResponse, ListedGroup, MemberResponse,
    SyncGroupRequest, SyncGroupResponse,
};
use super::metadata::address_of;
use super::transactions::create_transactions_topic;
use super::wire::broker_id;
use crate::access::{Operation, Resource, audit};
use crate::broker::{Broker, topics};
use crate::coordinators::groups;
use crate::coordinators::groups::{Description, GroupError, GroupType, JoinRequest};
use crate::coordinators::internal_topic::GROUPS;
use crate::error::ErrorKind;
use crate::log::partition::Route;

/// An empty assignment in the consumer protocol. Some clients cannot parse a zero-length one.
const NO_PARTITIONS: &[u8] = b"\0\0\0\0\0\0\xff\xff\xff\xff";
/// The `FindCoordinator` key types.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

fn code<T>(result: &Result<T, GroupError>) -> Code {
    result.as_ref().err().map_or(Code::None, Code::from)
}

/// Returns a group's coordinator and name, if the operation is allowed on it and this node coordinates it.
fn coordinator<'a>(
    context: &RequestContext<'_>,
    group: Guarded<'a>,
    operation: Operation,
) -> Result<(Arc<groups::Coordinator>, &'a str), GroupError> {
    let group = group.group(&context.session, operation)?;
    Ok((context.broker.groups.of(group)?, group))
}

/// Checks a member's permission again after it has waited for the other members, which can take minutes.
fn check_member_again(context: &RequestContext<'_>, group: Guarded<'_>) -> Result<(), GroupError> {
    let mut session = context.session.clone();
    session.refresh();
    group.group(&session, Operation::Read).map(drop)
}

pub async fn find_coordinator<'a>(
    context: &RequestContext<'_>,
    request: FindCoordinatorRequest<'a>,
) -> FindCoordinatorResponse<'a> {
    let FindCoordinatorRequest { key, key_type, coordinator_keys } = request;
    let is_batched = context.version >= 4;
    let RequestContext { broker, session, port: listener, .. } = context;
    let mut coordinators = Vec::new();
    // The outcome of creating the internal topic, which only a client with access to some key may trigger.
    let mut usable: Option<Result<(), (Code, Option<&str>)>> = None;
    for key in if is_batched { coordinator_keys } else { vec![key] } {
        let allowed = match key_type {
            GROUP_KEY => key.group(session, Operation::Describe).map_err(|error| (Code::from(&error), None)),
            TRANSACTION_KEY => key.transactional_id(session, Operation::Describe).map_err(|(code, _)| (code, None)),
            _ => Err((Code::InvalidRequest, Some("Walrus has coordinators only for groups and transactions"))),
        };
        let found = async {
            let key = allowed?;
            match usable {
                Some(usable) => usable?,
                None if key_type == GROUP_KEY => {
                    (*usable.insert(create_offsets_topic(broker).await.map_err(|code| (code, None))))?;
                }
                None => (*usable.insert(create_transactions_topic(broker, context.version).await))?,
            }
            coordinator_of(broker, &listener.name, key_type, key).await.map_err(|code| (code, None))
        };
        let found = found.await;
        let (error_code, error_message) = found.as_ref().err().copied().unwrap_or_default();
        let (node_id, host, port) = found.unwrap_or((-1, String::new(), -1));
        coordinators.push(Coordinator { key: key.echo(), node_id, host, port, error_code, error_message });
    }
    match coordinators.pop_if(|_| !is_batched) {
        Some(Coordinator { node_id, host, port, error_code, error_message, .. }) => {
            FindCoordinatorResponse { error_code, error_message, node_id, host, port, ..Default::default() }
        }
        None => FindCoordinatorResponse { coordinators, ..Default::default() },
    }
}

pub async fn join_group<'a>(context: &RequestContext<'_>, request: JoinGroupRequest<'a>) -> JoinGroupResponse<'a> {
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
    let joined = match coordinator(context, request.group_id, Operation::Read) {
        Ok((coordinator, group)) => {
            tracing::debug!(?group, member = ?request.member_id, reason = ?request.reason, "a member is joining");
            let joined = coordinator.join(group, &joining).await;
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

pub async fn sync_group<'a>(context: &RequestContext<'_>, request: SyncGroupRequest<'a>) -> SyncGroupResponse<'a> {
    let member = (request.member_id, request.group_instance_id, request.generation_id);
    let protocol = (request.protocol_type, request.protocol_name);
    let assignments: HashMap<String, Vec<u8>> =
        request.assignments.iter().map(|it| (it.member_id.to_owned(), it.assignment.to_vec())).collect();
    let synced = match coordinator(context, request.group_id, Operation::Read) {
        Ok((coordinator, group)) => {
            let synced = coordinator.sync_group(group, member, protocol, &assignments).await;
            check_member_again(context, request.group_id).and(synced)
        }
        Err(error) => Err(error),
    };
    // After a success, the coordinator has checked that this is the group's protocol.
    let (protocol_type, protocol_name) = if synced.is_ok() { protocol } else { (None, None) };
    SyncGroupResponse {
        error_code: code(&synced),
        protocol_type,
        protocol_name,
        assignment: synced.ok().filter(|partitions| !partitions.is_empty()).unwrap_or_else(|| NO_PARTITIONS.to_vec()),
        ..Default::default()
    }
}

pub async fn heartbeat(context: &RequestContext<'_>, request: HeartbeatRequest<'_>) -> HeartbeatResponse {
    let HeartbeatRequest { group_id, generation_id, member_id, group_instance_id } = request;
    let member = (member_id, group_instance_id, generation_id);
    let alive = match coordinator(context, group_id, Operation::Read) {
        Ok((coordinator, group)) => coordinator.heartbeat(group, member).await,
        Err(error) => Err(error),
    };
    HeartbeatResponse { error_code: code(&alive), ..Default::default() }
}

pub async fn leave_group<'a>(context: &RequestContext<'_>, request: LeaveGroupRequest<'a>) -> LeaveGroupResponse<'a> {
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
    let left = match coordinator(context, group_id, Operation::Read) {
        Ok((coordinator, group)) => coordinator.leave(group, &members).await,
        Err(error) => Err(error),
    };
    let left = left.and_then(|left| if is_batched || left[0] { Ok(left) } else { Err(GroupError::UnknownMember) });
    let error_code = code(&left);
    // As in Kafka, an error of the whole request comes without members.
    let left = left.unwrap_or_default();
    let members = members.into_iter().zip(left).map(|((member_id, group_instance_id), left)| MemberResponse {
        member_id,
        group_instance_id,
        error_code: if left { Code::None } else { Code::UnknownMemberId },
    });
    LeaveGroupResponse { error_code, members: members.collect(), ..Default::default() }
}

pub async fn list_groups<'a>(context: &RequestContext<'_>, request: ListGroupsRequest<'a>) -> ListGroupsResponse<'a> {
    let ListGroupsRequest { states_filter, types_filter } = request;
    let broker = &context.broker;
    let mut all = Vec::new();
    // Groups whose coordinator is changing would be missing. Return an error, so that the client retries instead of
    // trusting a partial list.
    let is_changing = broker.groups.partitions().iter().any(|partition| partition.route() == Route::Wait);
    let mut error_code = if is_changing { Code::CoordinatorNotAvailable } else { Code::None };
    for coordinator in broker.groups.here() {
        match coordinator.list().await {
            Ok(listed) => all.extend(listed),
            Err(_) => error_code = Code::CoordinatorNotAvailable,
        }
    }
    let may_describe = |resource: Resource<'_>| context.session.allows(Operation::Describe, resource);
    if !may_describe(Resource::Cluster) {
        all.retain(|(group, _)| may_describe(Resource::Group(group)));
    }
    let passes = |filter: &[&str], value: &str| {
        filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
    };
    all.retain(|(_, described)| {
        passes(&states_filter, described.state) && passes(&types_filter, described.group_type.name())
    });
    let groups = all.into_iter().map(|(group_id, described)| ListedGroup {
        group_id,
        protocol_type: described.protocol_type,
        group_state: described.state,
        group_type: described.group_type.name(),
    });
    ListGroupsResponse { error_code, groups: groups.collect(), ..Default::default() }
}

pub async fn describe_groups<'a>(
    context: &RequestContext<'_>,
    request: DescribeGroupsRequest<'a>,
) -> DescribeGroupsResponse<'a> {
    let DescribeGroupsRequest { groups: mut names, include_authorized_operations } = request;
    // Repeating a large group must not multiply the size of the response.
    let mut seen = HashSet::new();
    names.retain(|name| seen.insert(*name));
    let mut groups = Vec::with_capacity(names.len());
    for name in names {
        let found = match coordinator(context, name, Operation::Describe) {
            Ok((coordinator, group)) => coordinator.describe(group).await,
            Err(error) => Err(error),
        };
        let mut group = describe(name.echo(), found, context.version);
        if include_authorized_operations && group.error_code == Code::None {
            group.authorized_operations = context.session.authorized_operations(Resource::Group(group.group_id));
        }
        groups.push(group);
    }
    DescribeGroupsResponse { groups, ..Default::default() }
}

pub async fn delete_groups<'a>(
    context: &RequestContext<'_>,
    request: DeleteGroupsRequest<'a>,
) -> DeleteGroupsResponse<'a> {
    let DeleteGroupsRequest { groups_names } = request;
    let mut results = Vec::with_capacity(groups_names.len());
    for name in groups_names {
        let deleted = match coordinator(context, name, Operation::Delete) {
            Ok((coordinator, group)) => coordinator.delete(group).await,
            Err(error) => Err(error),
        };
        let name = name.echo();
        if deleted.is_ok() {
            audit::changed(&context.session, "deleted a group", name);
            tracing::info!(group = ?name, "deleted a consumer group at a client's request");
        }
        results.push(DeletableGroupResult { group_id: name, error_code: code(&deleted), error_message: None });
    }
    DeleteGroupsResponse { results, ..Default::default() }
}

fn describe(group_id: &str, found: Result<Description, GroupError>, version: i16) -> DescribedGroup<'_> {
    let dead = DescribedGroup { group_id, group_state: "Dead", ..Default::default() };
    let group = match found {
        Ok(group) => group,
        // Before version 6, an unknown group is not an error.
        Err(GroupError::UnknownMember) if version < 6 => return dead,
        Err(GroupError::UnknownMember) => {
            let error_message = Some("the group does not exist");
            return DescribedGroup { error_code: Code::GroupIdNotFound, error_message, ..dead };
        }
        Err(error) => return DescribedGroup { error_code: Code::from(&error), ..dead },
    };
    let members = group.members.into_iter().map(|member| DescribedGroupMember {
        member_id: member.id,
        group_instance_id: member.instance_id,
        client_id: member.client_id,
        client_host: client_host(member.address),
        member_metadata: member.metadata,
        member_assignment: member.partitions,
    });
    DescribedGroup {
        // The response has no other field for this. Clients ignore a message that comes without an error code.
        error_message: group.waiting.map(|protocol| match protocol {
            GroupType::Classic => "consumers with group.protocol=classic are waiting until all members have stopped",
            GroupType::Consumer => "consumers with group.protocol=consumer are waiting until all members have stopped",
        }),
        group_state: group.state,
        protocol_type: group.protocol_type,
        protocol_data: group.protocol,
        members: members.collect(),
        ..dead
    }
}

/// Formats an address like a Java `InetAddress` without a host name.
fn client_host(address: Option<IpAddr>) -> String {
    address.map(|address| format!("/{address}")).unwrap_or_default()
}

/// Creates `__consumer_offsets` on first use.
pub(super) async fn create_offsets_topic(broker: &Broker) -> Result<(), Code> {
    if broker.log.partitions().get(GROUPS.name).is_none() {
        let made = topics::register(broker, GROUPS.name, GROUPS.settings(&broker.context.config)).await;
        if made.is_err_and(|rejection| rejection.kind != ErrorKind::TopicExists) {
            return Err(Code::CoordinatorNotAvailable);
        }
    }
    Ok(())
}

/// Returns the node id, host and port of the coordinator of a group or transactional id.
async fn coordinator_of(
    broker: &Arc<Broker>,
    listener: &str,
    key_type: i8,
    key: &str,
) -> Result<(i32, String, i32), Code> {
    let route = if key_type == GROUP_KEY {
        broker.groups.partition_of(key).map_err(|error| Code::from(&error))?.route()
    } else {
        broker.transactions.of(key)?.route()
    };
    let node_id = match route {
        Route::Here => broker.context.config.node_id,
        Route::Node(node_id) => node_id,
        Route::Wait | Route::Deleted => return Err(Code::CoordinatorNotAvailable),
    };
    // Do not send the client to an unreachable node: its connection attempt could take ten seconds to fail.
    if node_id != broker.context.config.node_id && broker.unreachable.check(&broker.log).await.contains(&node_id) {
        return Err(Code::CoordinatorNotAvailable);
    }
    let address = broker.context.metadata.view(|state| state.nodes.get(&node_id)?.address_of(listener).map(address_of));
    let (host, port) = address.ok_or(Code::CoordinatorNotAvailable)?;
    Ok((broker_id(node_id), host, port))
}
