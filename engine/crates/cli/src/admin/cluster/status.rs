//! `cluster status`: judges the cluster's health, and gives the reasons.

use std::collections::BTreeSet;
use std::io::{self, Write};

use serde::Serialize;
use walrus_client::protocol::ErrorCode;
use walrus_client::protocol::metrics::{BrokerMetrics, DAMAGE_NOTICE, HALF_OPEN_NOTICE, TIERING_NOTICE};
use walrus_common::level::Level;
use walrus_common::types::NodeId;
use walrus_metadata::node_of;

use super::nodes::{self, Endpoint, Member, Membership, NodeStatus};
use crate::admin::partitions::{Disks, Partition, Partitions};
use crate::admin::{count, parse_reply};
use crate::failure::Failure;
use crate::kafka::Cluster;
use crate::output::table::{self, Table, or_dash};
use crate::output::{Output, paint};
use crate::session::Session;
use crate::units::show_size;

/// The health of a cluster, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Health {
    Healthy,
    /// All partitions are served, but a node, a replica or the bucket is missing.
    Degraded,
    /// Some partitions or transactional ids are not served.
    Unavailable,
}

impl Health {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Health::Healthy => "healthy",
            Health::Degraded => "degraded",
            Health::Unavailable => "unavailable",
        }
    }
}

/// The output of `cluster status`. The field names of these types are a public interface.
#[derive(Debug, Serialize)]
struct Status {
    health: Health,
    /// The reasons for `health`.
    problems: Vec<String>,
    /// Things that an operator should know, but that do not affect `health`.
    notes: Vec<String>,
    level: Level,
    raft_leader: Option<NodeId>,
    /// The nodes that vote in Raft. The cluster needs a majority of them.
    voters: BTreeSet<NodeId>,
    topics: u64,
    partitions: u64,
    /// Empty if the cluster has no majority.
    nodes: Vec<Node>,
}

#[derive(Debug, Serialize)]
struct Node {
    #[serde(rename = "node_id")]
    id: NodeId,
    address: Option<String>,
    rack: Option<String>,
    state: &'static str,
    leaders: Option<u64>,
    stored_bytes: Option<u64>,
    free_bytes: Option<u64>,
    version: Option<String>,
    min_level: Level,
    max_level: Level,
}

pub(super) fn run(session: &mut Session) -> Result<(), Failure> {
    let status = Status::load(session)?;
    let printed = if session.output.is_json() { session.output.json(&status) } else { status.print(&session.output) };
    // The health takes precedence over a closed pipe, which would count as success.
    if status.health == Health::Healthy { Ok(printed?) } else { Err(Failure::Unhealthy(status.health)) }
}

impl Status {
    fn load(session: &mut Session) -> Result<Self, Failure> {
        let membership = match session.client()?.cluster_status() {
            Ok(json) => Some(parse_reply::<Membership>(json)?),
            Err(error) if matches!(error.code(), Some(ErrorCode::NotReady | ErrorCode::Timeout)) => None,
            Err(error) => return Err(error.into()),
        };
        let own = nodes::metrics(session.client()?)?;
        let mut status = Status {
            health: Health::Healthy,
            problems: Vec::new(),
            notes: Vec::new(),
            level: membership.as_ref().map_or(Level(own.broker.feature_level as u32), |it| it.level),
            raft_leader: own.raft.current_leader.map(node_of).filter(|_| membership.is_some()),
            voters: own.raft.membership_config.voter_ids().map(node_of).collect(),
            topics: own.broker.topics,
            partitions: own.broker.partitions,
            nodes: Vec::new(),
        };
        // Not a problem, because the rolling restart that ends it waits for a healthy cluster after each node.
        if own.broker.half_open {
            status.notes.push(format!("the cluster {HALF_OPEN_NOTICE}"));
        }
        if let Some(membership) = membership {
            status.check_nodes(session, &membership.nodes, &own)?;
            status.check_partitions(&Partitions::load(session)?);
        } else {
            let node = node_of(own.raft.id);
            status.check_certificates(node, &own.broker);
            let voters = table::list(status.voters.iter().copied());
            let problem = format!(
                "node {node} cannot reach a majority of the voters ({voters}); start the nodes that are down, and \
                 check the network between them"
            );
            status.report(Health::Unavailable, problem);
        }
        Ok(status)
    }

    fn report(&mut self, health: Health, problem: String) {
        self.health = self.health.max(health);
        self.problems.push(problem);
    }

    fn check_nodes(&mut self, session: &Session, members: &[Member], own: &NodeStatus) -> Result<(), Failure> {
        let mut cluster = Cluster::connect(&session.config)?;
        let endpoints = nodes::endpoints(&mut cluster)?;
        let all = nodes::all_metrics(&session.config, &endpoints);
        // A node without a lease resets Kafka connections.
        let ready = all.iter().filter(|(_, status)| status.broker.ready).map(|(id, _)| id.0 as i32);
        let disks = Disks::load(&mut cluster, ready, &session.output);
        for member in members {
            let id = member.node_id;
            let (endpoint, metrics) = (endpoints.get(&id), all.get(&id).map(|status| &status.broker));
            if let Some(metrics) = metrics {
                self.check_certificates(id, metrics);
            }
            let problem = node_problem(endpoint, metrics);
            if let Some((_, text)) = problem {
                self.report(Health::Degraded, format!("node {id} {text}"));
            }
            if metrics.is_some_and(|metrics| metrics.damaged_coordinators > 0) {
                self.report(Health::Unavailable, format!("node {id} {DAMAGE_NOTICE}"));
            }
            if let Some(problem) = metrics.and_then(|metrics| metrics.tiering.problem.as_ref()) {
                self.report(Health::Degraded, format!("node {id} {TIERING_NOTICE}: {problem}"));
            }
            if member.leaving {
                self.notes.push(format!("node {id} is being removed; `cluster decommission {id}` shows the progress"));
            }
            let share = own.broker.balance.nodes.iter().find(|share| share.node == id);
            self.nodes.push(Node {
                id,
                address: endpoint.map(|endpoint| endpoint.address.clone()),
                rack: share.and_then(|share| share.rack.clone()),
                state: problem.map_or(if member.leaving { "leaving" } else { "ready" }, |(state, _)| state),
                leaders: share.map(|share| share.leaders),
                stored_bytes: disks.bytes_on(id.0 as i32),
                free_bytes: metrics.map(|metrics| metrics.free_bytes),
                version: metrics.map(|metrics| metrics.version.clone()),
                min_level: member.min_level,
                max_level: member.max_level,
            });
        }
        if let Some(level) = members.iter().map(|member| member.max_level).min().filter(|level| *level > self.level) {
            self.notes.push(format!("all nodes support level {level}; `cluster upgrade` enables its features"));
        }
        Ok(())
    }

    fn check_certificates(&mut self, id: NodeId, metrics: &BrokerMetrics) {
        for name in &metrics.expired_certificates {
            let file = match name.as_str() {
                "listener" => "--tls-cert".to_owned(),
                "client_ca" => "--client-ca".to_owned(),
                _ => format!("{name}.pem"),
            };
            let problem = format!("{file} of node {id} or its issuer has expired, so new connections fail; renew it");
            self.report(Health::Degraded, problem);
        }
    }

    fn check_partitions(&mut self, partitions: &Partitions) {
        let find = |adjective: &str, is_affected: fn(&Partition) -> bool| {
            let mut affected = partitions.iter().filter(|(_, _, partition)| is_affected(partition));
            let (topic, index, _) = affected.next()?;
            let number = 1 + affected.count() as u64;
            let such_as = if number > 1 { ", such as" } else { ":" };
            Some(format!("{}{such_as} {topic}/{index}", count(number, &format!("{adjective} partition"))))
        };
        if let Some(found) = find("unavailable", Partition::is_unavailable) {
            self.report(Health::Unavailable, format!("{found}; `topic describe` shows the nodes to start"));
        }
        if let Some(found) = find("under-replicated", |it| !it.fully_replicated && !it.is_unavailable()) {
            self.report(Health::Degraded, found);
        }
        if let Some(found) = find("incomplete", |it| !it.possible_loss.is_empty()) {
            self.notes.push(format!("{found}; `state` lists the offsets that may be lost"));
        }
    }

    fn print(&self, output: &Output) -> io::Result<()> {
        let color = match self.health {
            Health::Healthy => "32;1",
            Health::Degraded => "33;1",
            Health::Unavailable => "31;1",
        };
        let mut out = io::stdout();
        let health = paint(output.color_stdout(), color, self.health.name());
        let (topics, partitions) = (count(self.topics, "topic"), count(self.partitions, "partition"));
        writeln!(out, "{health}: {topics}, {partitions}, feature level {}", self.level)?;
        self.problems.iter().try_for_each(|problem| writeln!(out, "  - {problem}"))?;
        self.notes.iter().try_for_each(|note| writeln!(out, "  note: {note}"))?;
        if self.nodes.is_empty() {
            return Ok(());
        }
        let mut table =
            Table::new(&[">NODE", "ADDRESS", "RACK", "STATE", ">LEADERS", ">STORED", ">FREE", "VERSION", "LEVELS", ""]);
        for node in &self.nodes {
            let role = if self.voters.contains(&node.id) { "voter" } else { "" };
            table.row(&[
                node.id.to_string(),
                or_dash(node.address.as_ref()),
                or_dash(node.rack.as_ref()),
                node.state.into(),
                or_dash(node.leaders),
                or_dash(node.stored_bytes.map(show_size)),
                or_dash(node.free_bytes.map(show_size)),
                or_dash(node.version.as_ref()),
                format!("{}-{}", node.min_level, node.max_level),
                if self.raft_leader == Some(node.id) { "voter, Raft leader" } else { role }.into(),
            ]);
        }
        writeln!(out)?;
        table.print(output)
    }
}

/// Returns the state of a node that has a problem, and the sentence that follows "node N".
pub(super) fn node_problem(
    endpoint: Option<&Endpoint>,
    metrics: Option<&BrokerMetrics>,
) -> Option<(&'static str, &'static str)> {
    match metrics {
        None if endpoint.is_some_and(|endpoint| endpoint.is_down) => {
            Some(("down", "is down; start it, or remove it with `cluster decommission`"))
        }
        None => Some((
            "unreachable",
            "does not respond to this client; check the node, its advertised address and its certificate",
        )),
        Some(metrics) if !metrics.ready => Some(("not-ready", "is not ready; its /readyz gives the reason")),
        Some(metrics) if metrics.disk_write_blocked => Some(("disk-full", "cannot write to its disk; free some space")),
        Some(metrics) if metrics.unreadable_replicas > 0 => {
            Some(("disk-errors", "has unreadable replicas; check its log and its disk"))
        }
        Some(_) => None,
    }
}
