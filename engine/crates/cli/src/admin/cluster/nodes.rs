//! Finds the nodes of a cluster, and reads their metrics.

use std::time::Duration;

use kafka_protocol::messages::DescribeClusterRequest;
use serde::Deserialize;
use walrus_client::protocol::metrics::BrokerMetrics;
use walrus_client::protocol::status::{Contact, Member};
use walrus_client::{Client, ClientConfig};
use walrus_common::address::host_port;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::NodeId;
use walrus_raft::{RaftMetrics, node_of};

use crate::admin::parse_reply;
use crate::failure::Failure;
use crate::kafka::{Cluster, To, check};

/// For `METRICS`, a node waits at most half a second for another, so one that takes longer than this is stalled.
const METRICS_TIMEOUT: Duration = Duration::from_secs(3);

/// The reply to `METRICS`.
#[derive(Debug)]
pub(super) struct NodeStatus {
    pub(super) raft: RaftMetrics,
    pub(super) broker: BrokerMetrics,
}

/// How clients reach a node.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) address: String,
    /// The node that was asked cannot reach this one.
    pub(super) is_down: bool,
}

/// Returns the endpoint of each node, including those that are down.
pub(super) fn endpoints(cluster: &mut Cluster) -> Result<SmallMap<NodeId, Endpoint>, Failure> {
    let response = cluster.call(To::Any, &DescribeClusterRequest::default().with_include_fenced_brokers(true))?;
    check(response.error_code, response.error_message.as_deref())?;
    let endpoints = response.brokers.iter().map(|node| {
        let address = host_port(&node.host, node.port as u16);
        (NodeId(node.broker_id.0 as u64), Endpoint { address, is_down: node.is_fenced })
    });
    Ok(endpoints.collect_ordered())
}

pub(super) fn metrics(client: &mut Client) -> Result<NodeStatus, Failure> {
    #[derive(Deserialize)]
    struct Outer {
        walrus: BrokerMetrics,
    }
    let json = client.metrics()?;
    // Two passes, because serde cannot deserialize the numeric map keys of a flattened field.
    Ok(NodeStatus { raft: parse_reply(json)?, broker: parse_reply::<Outer>(json)?.walrus })
}

/// Asks all nodes for their metrics at the same time, and returns those that arrive.
pub(super) fn all_metrics(config: &ClientConfig, nodes: &SmallMap<NodeId, Endpoint>) -> SmallMap<NodeId, NodeStatus> {
    let ask = |node_id: NodeId, endpoint: &Endpoint| {
        let mut config = config.clone();
        config.addr.clone_from(&endpoint.address);
        config.connect_timeout = config.connect_timeout.min(METRICS_TIMEOUT);
        config.request_timeout = config.request_timeout.min(METRICS_TIMEOUT);
        let status = metrics(&mut Client::with_config(config).ok()?).ok()?;
        // If several nodes advertise the same address, the wrong one may respond.
        (node_of(status.raft.id) == node_id).then_some((node_id, status))
    };
    std::thread::scope(|scope| {
        let up = nodes.iter().filter(|(_, endpoint)| !endpoint.is_down);
        let threads: Vec<_> = up.map(|(node_id, endpoint)| scope.spawn(move || ask(*node_id, endpoint))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect_ordered()
    })
}

/// Adds what this client has found out about a node. Its own answer has every field at every feature level.
pub(super) fn update(member: &mut Member, endpoint: Option<&Endpoint>, answer: Option<&NodeStatus>) {
    match answer {
        _ if member.contact == Contact::Down => {}
        Some(answer) => member.contact = Contact::Reported(Box::new(answer.broker.report.clone())),
        None if endpoint.is_some_and(|endpoint| endpoint.is_down) => member.contact = Contact::Down,
        None => member.is_cut_off = true,
    }
}
