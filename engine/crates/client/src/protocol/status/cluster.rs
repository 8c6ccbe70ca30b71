//! Everything that the health of a cluster depends on.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use walrus_common::level::{Level, is_default};
use walrus_common::types::{Delays, Exposure, NodeId};

use super::{Condition, NodeReport};

/// The cluster as one node sees it. This is the reply to `CLUSTER status`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ClusterReport {
    /// The node that has collected the report.
    pub node_id: NodeId,
    /// That node has no lease, so all that it knows about the others may be out of date.
    pub stale: bool,
    /// The cluster's feature level.
    pub level: Level,
    /// The nodes that vote in Raft.
    pub voters: BTreeSet<NodeId>,
    /// A node has `--migrate-security`.
    pub half_open: bool,
    /// The members, by id.
    pub nodes: Vec<Member>,
    /// The nodes with a slow disk or stuck request threads. This is current even if the report is stale.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_nodes: Vec<(NodeId, Delays)>,
    /// The failing links of the excluded nodes, each with the excluded end first, and those of the reporting node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing_links: Vec<(NodeId, NodeId)>,
    /// The partitions that are not healthy.
    pub partitions: ImpairedPartitions,
    /// The segments that would not survive the loss of a rack, and that the cluster cannot spread.
    #[serde(default, skip_serializing_if = "is_default")]
    pub exposure: Exposure,
    /// The topics that acknowledge records before their fsync. Only `CLUSTER status` fills it in.
    #[serde(default)]
    pub page_cache_topics: Affected,
}

impl ClusterReport {
    /// Returns a member.
    pub fn node(&self, node_id: NodeId) -> Option<&Member> {
        self.nodes.iter().find(|member| member.node_id == node_id)
    }

    /// Removes the names of the partitions and groups that a user may not describe. The problems remain.
    pub fn redact(&mut self, shows_partition: impl Fn(&str) -> bool, shows_group: impl Fn(&str) -> bool) {
        for member in &mut self.nodes {
            if let Contact::Reported(report) = &mut member.contact {
                report.redact(&shows_partition, &shows_group);
            }
        }

        let ImpairedPartitions { unavailable, under_replicated, lost, reassigning } = &mut self.partitions;
        for affected in [unavailable, under_replicated, lost, reassigning, &mut self.page_cache_topics] {
            affected.examples.retain(|name| shows_partition(name));
        }
    }
}

/// A member of the cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Member {
    /// The node's id.
    pub node_id: NodeId,
    /// The lowest feature level that the node supported when it last started.
    pub min_level: Level,
    /// The highest such level.
    pub max_level: Level,
    /// The node is being decommissioned.
    pub leaving: bool,
    /// The node runs, but gets no lease because its links to other nodes fail.
    pub excluded: bool,
    /// What the node has answered.
    pub contact: Contact,
    /// If the node is down: the number of partitions of which its disk may hold an only copy.
    #[serde(default, skip_serializing_if = "walrus_common::level::is_default")]
    pub only_copies: u64,
    /// The node does not answer a client, which only that client can know.
    #[serde(skip)]
    pub is_cut_off: bool,
}

impl Member {
    /// Returns the node's own report.
    pub fn report(&self) -> Option<&NodeReport> {
        if let Contact::Reported(report) = &self.contact { Some(report) } else { None }
    }
}

/// The outcome of asking a node for its report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Contact {
    /// It was not asked. A scrape asks no other node, because each is scraped by itself.
    #[default]
    NotAsked,
    /// It answers no request of the node that collects the report.
    Down,
    /// It is up, but its report has not arrived in time.
    Silent,
    /// Its report.
    Reported(Box<NodeReport>),
}

/// The partitions that an operator should know about.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ImpairedPartitions {
    /// See [`Condition::Unavailable`].
    pub unavailable: Affected,
    /// See [`Condition::UnderReplicated`].
    pub under_replicated: Affected,
    /// Those with a gap that no operator has accepted.
    pub lost: Affected,
    /// Those with a reassignment in progress.
    pub reassigning: Affected,
}

impl ImpairedPartitions {
    /// Counts a partition under its condition.
    pub fn add(&mut self, condition: Condition, name: impl FnOnce() -> String) {
        match condition {
            Condition::Healthy => {}
            Condition::UnderReplicated => self.under_replicated.add(name),
            Condition::Unavailable => self.unavailable.add(name),
        }
    }
}

/// A number of partitions or topics, and the first of their names.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Affected {
    /// How many there are.
    pub count: u64,
    /// At most 10 names.
    pub examples: Vec<String>,
}

impl Affected {
    const EXAMPLES_MAX: usize = 10;

    /// Counts one more.
    pub fn add(&mut self, name: impl FnOnce() -> String) {
        self.count += 1;
        if self.examples.len() < Self::EXAMPLES_MAX {
            self.examples.push(name());
        }
    }
}
