//! The admin APIs for groups: `ListGroups`, `DescribeGroups` and `DeleteGroups`.

use std::collections::HashSet;

use crate::find_coordinator::lacks_coordinator;
use walrus_context::access::{Operation, Resource, audit};
use walrus_coordinators::groups::{Description, GroupError, GroupType};
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::backups::{ListShareGroupsRequest, ListShareGroupsResponse, ListedShareGroup};
use walrus_server::kafka::messages::groups::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
    DescribedGroup, DescribedGroupMember, ListGroupsRequest, ListGroupsResponse, ListedGroup,
};

use super::{client_host, code, coordinator};

pub(crate) async fn list_groups<'a>(
    context: &RequestContext<'_>,
    request: ListGroupsRequest<'a>,
) -> ListGroupsResponse<'a> {
    let ListGroupsRequest { states_filter, types_filter } = request;
    let broker = &context.broker;
    let mut all = Vec::new();
    // Groups whose coordinator is changing or down would be missing. Return an error, so that the client retries
    // instead of trusting a partial list.
    let is_changing = broker.groups.partitions().iter().any(|partition| lacks_coordinator(broker, partition.route()));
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

/// Like [`list_groups`], for all that a backup must know to be a share group.
pub(crate) async fn list_share_groups(
    context: &RequestContext<'_>,
    _: ListShareGroupsRequest,
) -> ListShareGroupsResponse {
    let broker = &context.broker;
    let unavailable = || ListShareGroupsResponse { error_code: Code::CoordinatorNotAvailable, groups: Vec::new() };
    if broker.groups.partitions().iter().any(|partition| lacks_coordinator(broker, partition.route())) {
        return unavailable();
    }

    let may_describe = |resource: Resource<'_>| context.session.allows(Operation::Describe, resource);
    let mut groups = Vec::new();
    for coordinator in broker.groups.here() {
        let Ok(listed) = coordinator.share_subscriptions().await else { return unavailable() };
        for (name, mut topics) in listed {
            if may_describe(Resource::Cluster) || may_describe(Resource::Group(&name)) {
                topics.retain(|topic| may_describe(Resource::Topic(topic)));
                groups.push(ListedShareGroup { name, topics });
            }
        }
    }
    ListShareGroupsResponse { error_code: Code::None, groups }
}

pub(crate) async fn describe_groups<'a>(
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
        let mut group = describe(context, name.echo(), found);
        // Report the authorized operations for a group that does not exist too, as versions before 6 do. `walrus-cli`
        // asks for them before it creates a group.
        if include_authorized_operations && matches!(group.error_code, Code::None | Code::GroupIdNotFound) {
            group.authorized_operations = context.session.authorized_operations(Resource::Group(group.group_id));
        }
        groups.push(group);
    }
    DescribeGroupsResponse { groups, ..Default::default() }
}

pub(crate) async fn delete_groups<'a>(
    context: &RequestContext<'_>,
    request: DeleteGroupsRequest<'a>,
) -> DeleteGroupsResponse<'a> {
    let DeleteGroupsRequest { mut groups_names } = request;
    // Remove repeated names. The second deletion of a group would report that it was not found.
    let mut seen = HashSet::new();
    groups_names.retain(|name| seen.insert(*name));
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

fn describe<'a>(
    context: &RequestContext<'_>,
    group_id: &'a str,
    found: Result<Description, GroupError>,
) -> DescribedGroup<'a> {
    let dead = DescribedGroup { group_id, group_state: "Dead", ..Default::default() };
    let group = match found {
        Ok(group) if group.group_type == GroupType::Classic => group,
        // Before version 6, an unknown group is not an error.
        Ok(_) | Err(GroupError::UnknownMember) if context.version < 6 => return dead,
        Ok(_) | Err(GroupError::UnknownMember) => {
            let error_message = Some("the group does not exist, or is not a classic group");
            return DescribedGroup { error_code: Code::GroupIdNotFound, error_message, ..dead };
        }
        Err(error) => return DescribedGroup { error_code: Code::from(&error), ..dead },
    };
    // While a classic group rebalances, its protocol, subscriptions and assignments may be inconsistent with each
    // other, so they are omitted until it is stable.
    let is_shown = group.state == "Stable";
    let members = group.members.into_iter().map(|member| DescribedGroupMember {
        member_id: member.id,
        group_instance_id: member.instance_id,
        client_id: member.client_id,
        client_host: client_host(member.address),
        member_metadata: if is_shown { member.metadata } else { Vec::new() },
        member_assignment: if is_shown { member.partitions } else { Vec::new() },
    });
    DescribedGroup {
        // The response has no field for consumers that wait to join with the other protocol, so the error message
        // reports them. That is harmless, because clients ignore a message without an error code.
        error_message: group
            .waiting
            .and(Some("consumers with group.protocol=consumer are waiting until all members have stopped")),
        group_state: group.state,
        protocol_type: group.protocol_type,
        protocol_data: if is_shown { group.protocol } else { String::new() },
        members: members.collect(),
        ..dead
    }
}
