//! The consumer group APIs.

pub(crate) mod admin;
pub(crate) mod classic;
pub(crate) mod consumer;
pub(crate) mod offsets;

use std::net::IpAddr;
use std::sync::Arc;

use walrus_context::access::Operation;
use walrus_coordinators::groups;
use walrus_coordinators::groups::GroupError;
use walrus_server::kafka::authorize::Guarded;
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;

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

/// Like [`coordinator`], but rejects the empty name. Applications that have no group id would otherwise share a group.
fn named_coordinator<'a>(
    context: &RequestContext<'_>,
    group: Guarded<'a>,
    operation: Operation,
) -> Result<(Arc<groups::Coordinator>, &'a str), GroupError> {
    if group.group(&context.session, operation)?.is_empty() {
        return Err(GroupError::EmptyName);
    }
    coordinator(context, group, operation)
}

/// Formats an address like a Java `InetAddress` without a host name.
pub(crate) fn client_host(address: Option<IpAddr>) -> String {
    address.map_or_default(|address| format!("/{address}"))
}
