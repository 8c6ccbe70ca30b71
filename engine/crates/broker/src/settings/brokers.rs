//! Kafka's dynamic broker configs: the replication throttles, for one node or for all, and the [`defaults`] of topics.

use std::sync::Arc;

use walrus_common::types::NodeId;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{Command, ThrottleRates};

use super::table::{Setting, UNLIMITED, number, setting};
use super::{Change, Entry, Kind, Operation, Source, Value, apply_each, defaults, name_of};
use crate::{Broker, topics};

const SEND: Setting = setting("leader.replication.throttled.rate", "", Kind::Long(0), UNLIMITED)
    .effect("Bytes per second that the node sends for repair and balancing, for all topics. 0 pauses that.");
const FETCH: Setting = setting("follower.replication.throttled.rate", "", Kind::Long(0), UNLIMITED)
    .effect("Bytes per second that the node fetches for repair and balancing, for all topics. 0 pauses that.");

/// Changes the settings of a node, or of all nodes for `None`, or only validates the changes. With `replaces`, the
/// settings that `changes` omits are removed. An invalid request changes nothing.
pub async fn configure(
    broker: &Arc<Broker>,
    node_id: Option<NodeId>,
    changes: &[Change<'_>],
    replaces: bool,
    validate_only: bool,
) -> Result<(), BrokerError> {
    let (rates, others): (Vec<Change<'_>>, Vec<Change<'_>>) =
        changes.iter().partition(|change| [SEND.name, FETCH.name].contains(&change.name));
    // Deleting any other setting of a node succeeds and does nothing. An error would break
    // `kafka-reassign-partitions.sh --verify`, which also deletes `replica.alter.log.dirs.io.max.bytes.per.second`.
    if node_id.is_some()
        && let Some(other) = others.iter().find(|change| change.operation != Operation::Delete)
    {
        let text = format!(
            "{}: one broker has only the dynamic configs {} and {}; use its command line flags, or --entity-default \
             for the defaults of topics",
            name_of(other),
            SEND.name,
            FETCH.name
        );
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }
    broker.log.catch_up().await?;
    let command = plan_throttles(broker, node_id, &rates, replaces)?;
    // Changing the defaults waits for every leader. Skip it for a request that has only throttles, which could
    // otherwise time out because of the slow node that it is meant to relieve.
    if node_id.is_none() && (replaces || !others.is_empty()) {
        defaults::configure(broker, &others, replaces, validate_only).await?;
    }
    if !validate_only && let Some(command) = command {
        tracing::info!(?command, "changing the replication throttles at a client's request");
        topics::propose_and_apply(broker, command).await?;
    }
    Ok(())
}

/// Validates changes to the two rates. Returns the command that makes them, or `None` if they change nothing.
fn plan_throttles(
    broker: &Broker,
    node_id: Option<NodeId>,
    changes: &[Change<'_>],
    replaces: bool,
) -> Result<Option<Command>, BrokerError> {
    let metadata = &broker.context.metadata;
    let from = metadata.view(|state| state.throttles.stored(node_id));
    let mut to = if replaces { ThrottleRates::default() } else { from };
    apply_each(changes, |change| {
        let parse = |setting: &Setting| setting.changed(change, "", &broker.context.config, None);
        if change.name == SEND.name {
            to.send_bytes_per_second = number(parse(&SEND)?.as_deref());
        } else {
            to.fetch_bytes_per_second = number(parse(&FETCH)?.as_deref());
        }
        Ok(())
    })?;
    // This comes before the check of the node, because Kafka's tools also delete throttles that were never set.
    if to == from {
        return Ok(None);
    }
    if let Some(unknown) = node_id.filter(|id| !metadata.view(|state| state.nodes.contains_key(id))) {
        let text = format!("the cluster has no node {unknown}; use --entity-default to throttle nodes that join later");
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }
    Ok(Some(Command::SetThrottles { node_id, from, to }))
}

/// Returns the throttles that apply to a node, or the defaults for `None`. A rate that is not set has no entry.
pub fn describe_throttles(broker: &Broker, node_id: Option<NodeId>) -> Vec<Entry> {
    let stored = |node_id| broker.context.metadata.view(|state| state.throttles.stored(node_id));
    let own = if node_id.is_some() { stored(node_id) } else { ThrottleRates::default() };
    let cluster = stored(None);
    let send = describe(&SEND, own.send_bytes_per_second, cluster.send_bytes_per_second);
    let fetch = describe(&FETCH, own.fetch_bytes_per_second, cluster.fetch_bytes_per_second);
    send.into_iter().chain(fetch).collect()
}

fn describe(setting: &Setting, own: Option<u64>, cluster: Option<u64>) -> Option<Entry> {
    let value = |rate: Option<u64>, source| Some(Value { name: setting.name, text: rate?.to_string(), source });
    let synonyms: Vec<_> = value(own, Source::Node).into_iter().chain(value(cluster, Source::Cluster)).collect();
    let value = synonyms.first()?.clone();
    Some(Entry { value, synonyms, kind: setting.kind, is_read_only: false, documentation: setting.effect })
}
