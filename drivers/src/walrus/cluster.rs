//! Several brokers that form one cluster.

use std::time::Duration;

use serde_json::Value;
use walrus_client::{Client, ClientConfig, ClientError};

use super::server;
use crate::ports::two_for_each_node;
use crate::process::ChildProcess;
use crate::server_process::spawn;
use crate::{Cluster, DriverError, Nodes, Process, Server, Setup};

/// Timeout for a node to see a healthy cluster.
const HEALTHY_TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for one status request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Raft ids hold a generation above the node id.
const NODE_ID_MASK: u64 = 0xffff;

pub(super) struct WalrusCluster {
    nodes: Nodes,
    endpoint: String,
}

impl WalrusCluster {
    /// Starts the first node, which bootstraps the cluster, and then the nodes that join it.
    pub(super) fn start(setup: &Setup) -> Result<WalrusCluster, DriverError> {
        let ports = two_for_each_node(setup)?;
        let client_port = |node_id: u32| ports[2 * node_id as usize - 2];
        let peer_port = |node_id: u32| ports[2 * node_id as usize - 1];

        let mut nodes = Nodes::default();
        for node_id in 1..=setup.all_nodes() {
            let founding = server::launch(setup, node_id)?
                .arg(format!("--client-port={}", client_port(node_id)))
                .arg(format!("--raft-port={}", peer_port(node_id)));
            let others = (1..=setup.nodes).filter(|other| *other != node_id);
            let joining = others.fold(founding.clone(), |launch, other| {
                launch.arg(format!("--join={}:{}", setup.host(other).address, peer_port(other)))
            });

            let endpoint = format!("{}:{}", setup.host(node_id).address, client_port(node_id));
            let first = if node_id == 1 { &founding } else { &joining };
            let process = (node_id <= setup.nodes).then(|| spawn(first, &endpoint, super::is_responding));
            // At a restart, every node joins the others.
            nodes.push(joining, endpoint, process.transpose()?);
        }

        let mut cluster = WalrusCluster { endpoint: nodes.bootstrap(), nodes };
        cluster.wait_healthy()?;
        Ok(cluster)
    }

    fn wait_healthy(&mut self) -> Result<(), DriverError> {
        let count = self.nodes.up().count();
        self.nodes.wait_ready(HEALTHY_TIMEOUT, |endpoint| is_healthy(endpoint, count))
    }

    /// Returns the answer of the first node that has one. `what` names it in the error.
    fn ask_any<T>(&self, what: &str, answer: impl Fn(&str) -> Option<T>) -> Result<T, DriverError> {
        let found = self.nodes.up().find_map(|(_, endpoint)| answer(endpoint));
        found.ok_or_else(|| DriverError::System(format!("no node knows {what}")))
    }
}

/// Returns true if the node is ready and sees enough voters for a cluster of `nodes`.
fn is_healthy(endpoint: &str, nodes: usize) -> bool {
    let voters = if nodes == 4 { 3 } else { nodes.min(5) };
    let Some(metrics) = ask(endpoint, Client::metrics) else { return false };
    let configs = &metrics["membership_config"]["membership"]["configs"];
    metrics["walrus"]["ready"] == true
        && configs.as_array().is_some_and(|configs| configs.len() == 1)
        && configs[0].as_array().is_some_and(|ids| ids.len() >= voters)
}

fn ask(endpoint: &str, request: impl FnOnce(&mut Client) -> Result<&str, ClientError>) -> Option<Value> {
    let config = ClientConfig {
        connect_timeout: RESPONSE_TIMEOUT,
        request_timeout: RESPONSE_TIMEOUT,
        ..ClientConfig::new(endpoint)
    };
    let mut client = Client::with_config(config).ok()?;
    serde_json::from_str(request(&mut client).ok()?).ok()
}

fn node_id(value: &Value) -> Option<u32> {
    Some((value.as_u64()? & NODE_ID_MASK) as u32)
}

impl Cluster for WalrusCluster {
    fn nodes(&mut self) -> &mut Nodes {
        &mut self.nodes
    }

    fn controller(&self) -> Result<u32, DriverError> {
        self.ask_any("the Raft leader", |endpoint| node_id(&ask(endpoint, Client::metrics)?["current_leader"]))
    }

    fn leader_of(&self, topic: &str) -> Result<u32, DriverError> {
        // `STATE` would be forwarded to the leader, which may be frozen.
        self.ask_any(&format!("the leader of {topic}"), |endpoint| {
            let partitions = ask(endpoint, Client::topics)?;
            let is_first =
                |partition: &&Value| partition["topic"] == topic || partition["topic"] == format!("{topic}/0");
            node_id(&partitions.as_array()?.iter().find(is_first)?["leader_node"])
        })
    }

    fn replicas_of(&self, topic: &str) -> Result<Vec<u32>, DriverError> {
        self.ask_any(&format!("the replicas of {topic}"), |endpoint| {
            ask(endpoint, |client| client.state(topic))?["replicas"].as_array()?.iter().map(node_id).collect()
        })
    }

    fn raft_entries(&self) -> Result<u64, DriverError> {
        // A node with a slow disk lags behind the others.
        let last_index = |(_, endpoint)| ask(endpoint, Client::metrics)?["last_log_index"].as_u64();
        let last_index = self.nodes.up().filter_map(last_index).max();
        Ok(1 + last_index.ok_or_else(|| DriverError::System("no node reports the end of its Raft log".into()))?)
    }

    fn has_joined(&self) -> bool {
        let is_ready = |metrics: Value| metrics["walrus"]["ready"] == true;
        self.nodes.up().all(|(_, endpoint)| ask(endpoint, Client::metrics).is_some_and(is_ready))
    }
}

impl Server for WalrusCluster {
    fn endpoint(&self) -> &str {
        &self.endpoint
    }

    fn processes(&self) -> Vec<Process> {
        self.nodes.processes()
    }

    fn signal(&mut self, signal: libc::c_int) -> Result<(), DriverError> {
        self.nodes.signal_all(signal)
    }

    fn as_cluster(&mut self) -> Result<&mut dyn Cluster, DriverError> {
        Ok(self)
    }

    fn kill(&mut self) -> Result<(), DriverError> {
        self.nodes.kill_all()
    }

    fn restart(&mut self) -> Result<(), DriverError> {
        self.nodes.restart()?;
        self.wait_healthy()
    }

    fn stop(&mut self) -> Result<(), DriverError> {
        self.nodes.stop_all(ChildProcess::STOP_GRACE)
    }
}
