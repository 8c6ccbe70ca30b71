//! `FindCoordinator`: names the node that coordinates a group or a transactional id.

use std::sync::Arc;

use walrus_broker::Broker;
use walrus_context::access::Operation;
use walrus_partitions::partition::Route;
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::leaders::address_of;
use walrus_server::kafka::messages::groups::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};
use walrus_server::kafka::wire::broker_id;

use super::transactions::create_transactions_topic;

/// The values of `key_type`.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

pub(crate) async fn find_coordinator<'a>(
    context: &RequestContext<'_>,
    request: FindCoordinatorRequest<'a>,
) -> FindCoordinatorResponse<'a> {
    let FindCoordinatorRequest { key, key_type, coordinator_keys } = request;
    let is_batched = context.version >= 4;
    let RequestContext { broker, session, port: listener, .. } = context;
    let mut coordinators = Vec::new();
    // The outcome of creating the coordinators' internal topic. That is attempted once per request, and only after a
    // key has passed the permission check, so that an unauthorized client cannot cause it.
    let mut usable: Option<Result<(), Code>> = None;
    for key in if is_batched { coordinator_keys } else { vec![key] } {
        let allowed = match key_type {
            GROUP_KEY => key.group(session, Operation::Describe).map_err(|error| (Code::from(&error), None)),
            TRANSACTION_KEY => key.transactional_id(session, Operation::Describe).map_err(|(code, _)| (code, None)),
            _ => Err((Code::InvalidRequest, Some("Walrus has coordinators only for groups and transactions"))),
        };
        let found = async {
            let key = allowed?;
            let created = match usable {
                Some(created) => created,
                None if key_type == GROUP_KEY => broker.create_offsets_topic().await.map_err(|it| Code::from(&it)),
                None => create_transactions_topic(broker).await,
            };
            usable.insert(created).map_err(|code| (code, None))?;
            coordinator_of(broker, &listener.name, key_type, key).map_err(|code| (code, None))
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

/// Returns the node id, host and port of the coordinator of a group or transactional id.
fn coordinator_of(broker: &Arc<Broker>, listener: &str, key_type: i8, key: &str) -> Result<(i32, String, i32), Code> {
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
    if node_id != broker.context.config.node_id && broker.context.metadata.unreachable_nodes().contains(&node_id) {
        return Err(Code::CoordinatorNotAvailable);
    }
    let address = broker.context.metadata.view(|state| state.nodes.get(&node_id)?.address_of(listener).map(address_of));
    let (host, port) = address.ok_or(Code::CoordinatorNotAvailable)?;
    Ok((broker_id(node_id), host, port))
}

/// Returns true if no node that a client can ask coordinates the internal partition with this `route`. `Metadata` omits
/// unreachable nodes, so a client that asks all nodes for a list would not notice.
pub(crate) fn lacks_coordinator(broker: &Broker, route: Route) -> bool {
    match route {
        Route::Wait => true,
        Route::Node(node_id) => broker.context.metadata.unreachable_nodes().contains(&node_id),
        Route::Here | Route::Deleted => false,
    }
}
