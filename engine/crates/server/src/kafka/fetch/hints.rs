//! Sends a consumer to the leader of a partition that this node cannot serve (KIP-951).

use std::sync::Arc;

use walrus_broker::Broker;
use walrus_partitions::partition::{Partition, Route};

use super::state::{FetchState, Found};
use crate::connection::Channel;
use crate::kafka::errors::Code;
use crate::kafka::leaders;
use crate::kafka::leaders::Hints;
use crate::kafka::messages::topics::MetadataResponseBroker;
use crate::kafka::old_routes::OldRoutes;
use crate::kafka::produce::PendingProduces;

/// From this version on, a response has the addresses of the leaders.
const HINTS_VERSION: i16 = 16;

/// Returns the partitions that were rejected because another node leads them.
fn misdirected<'a>(state: &'a FetchState, found: &'a Found) -> impl Iterator<Item = &'a Arc<Partition>> {
    let rejected = found.iter().filter(|(_, found)| found.code == Code::NotLeaderOrFollower);
    rejected.filter_map(|(slot, _)| state.entry(*slot).partition()).filter(|it| matches!(it.route(), Route::Node(_)))
}

pub(super) fn is_any_misdirected(state: &FetchState, found: &Found) -> bool {
    misdirected(state, found).next().is_some()
}

/// Catches up with the cluster, and returns true if this node is the new leader of a rejected partition.
pub(super) async fn has_gained_any(broker: &Broker, state: &FetchState, found: &Found, old_routes: OldRoutes) -> bool {
    let before = misdirected(state, found).count();
    leaders::catch_up(&broker.log, old_routes).await;
    misdirected(state, found).count() < before
}

/// Names the leaders of the rejected partitions in `found`, and returns their addresses.
pub(super) fn add(
    channel: &Channel<PendingProduces>,
    version: i16,
    state: &FetchState,
    found: &mut Found,
) -> Vec<MetadataResponseBroker> {
    let Channel { broker, session, port, .. } = channel;
    let mut hints = Hints::default();
    for (slot, found) in found {
        if found.code == Code::NotLeaderOrFollower && version >= HINTS_VERSION {
            let partition = state.entry(*slot).partition();
            found.leader = partition.and_then(|it| hints.find(&broker.context, session, &port.name, it.id));
        }
    }
    hints.into_endpoints()
}
