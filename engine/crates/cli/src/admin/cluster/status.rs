//! `cluster status`: shows the cluster's health, its problems and its nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use serde::Serialize;
use walrus_client::protocol::ErrorCode;
use walrus_client::protocol::metrics::PeerLink;
use walrus_client::protocol::status::{Affected, ClusterReport, Health, Member, Problem, Severity, problems};
use walrus_common::causes::{LeaderChangeCause, RecoveryCause};
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_common::level::Level;
use walrus_common::types::{HandoverCause, NodeId, Pressure};
use walrus_raft::node_of;

use super::nodes::{self, NodeStatus};
use crate::admin::partitions::Disks;
use crate::admin::{count, parse_reply};
use crate::failure::Failure;
use crate::kafka::Cluster;
use crate::output::table::{Table, cell, or_dash};
use crate::output::{Output, paint};
use crate::session::Session;
use crate::units::show_size;

/// Maximum number of links in the table. The JSON has all.
const LINKS_SHOWN: usize = 6;

/// The output of `cluster status`. The field names of these types are a public interface.
#[derive(Debug, Serialize)]
struct Status {
    health: Health,
    /// The reasons for `health`.
    problems: Vec<String>,
    /// Things that an operator should know, but that do not affect `health`.
    notes: Vec<String>,
    /// The problems and the notes, each with its kind, its partition and its runbook.
    details: Vec<Problem>,
    level: Level,
    raft_leader: Option<NodeId>,
    /// The nodes that vote in Raft. The cluster needs a majority of them.
    voters: BTreeSet<NodeId>,
    topics: u64,
    partitions: u64,
    /// The topics of which a power cut can take acknowledged records.
    page_cache_topics: Affected,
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
    memory_limit_bytes: Option<u64>,
    pressure: Option<Pressure>,
    /// Number of segments that the node has ended early since it started.
    handovers: BTreeMap<HandoverCause, u64>,
    /// Number of segments whose recovery has begun on the node since it started.
    recoveries: BTreeMap<RecoveryCause, u64>,
    /// Number of times that the node has taken over a partition since it started.
    leader_changes: BTreeMap<LeaderChangeCause, u64>,
    /// The replication streams from the node.
    peers: Vec<PeerLink>,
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
        let reply = match session.client()?.cluster_status() {
            Ok(json) => Some(parse_reply::<ClusterReport>(json)?),
            Err(error) if matches!(error.code(), Some(ErrorCode::NotReady | ErrorCode::Timeout)) => None,
            Err(error) => return Err(error.into()),
        };
        let own = nodes::metrics(session.client()?)?;
        let mut report = reply.unwrap_or_else(|| without_majority(&own));
        let mut nodes = if report.stale { Vec::new() } else { ask_nodes(session, &mut report.nodes, &own)? };
        let details = problems(&report);
        for node in &mut nodes {
            let mut own = details.iter().filter(|problem| problem.node_id == Some(node.id));
            node.state = own.find_map(|problem| problem.kind.node_state()).unwrap_or(node.state);
        }
        let texts = |are_notes: bool| {
            let wanted = details.iter().filter(|problem| (problem.severity == Severity::Note) == are_notes);
            wanted.map(|problem| problem.text.clone()).collect()
        };
        Ok(Status {
            health: Health::of(&details),
            problems: texts(false),
            notes: texts(true),
            details,
            level: report.level,
            raft_leader: own.raft.current_leader.map(node_of).filter(|_| !report.stale),
            voters: report.voters,
            topics: own.broker.topics,
            partitions: own.broker.partitions,
            page_cache_topics: report.page_cache_topics,
            nodes,
        })
    }

    fn print(&self, output: &Output) -> io::Result<()> {
        let color = match self.health {
            Health::Healthy => "32;1",
            Health::Degraded => "33;1",
            Health::Unavailable => "31;1",
        };

        let mut out = io::stdout();
        let health = paint(output.color_stdout(), color, self.health.name());
        let topics = count(self.topics, "topic");
        let partitions = count(self.partitions, "partition");
        writeln!(out, "{health}: {topics}, {partitions}, feature level {}", self.level)?;

        for (index, Problem { severity, text, runbook, .. }) in self.details.iter().enumerate() {
            if *severity == Severity::Note {
                writeln!(out, "  note: {text}")?;
                continue;
            }
            writeln!(out, "  - {}", cell(text))?;
            if self
                .details
                .get(index + 1)
                .is_none_or(|next| next.runbook != *runbook || next.severity == Severity::Note)
            {
                writeln!(out, "    {}", paint(output.color_stdout(), "2", &format!("see {runbook}")))?;
            }
        }

        let Affected { count: topics, examples } = &self.page_cache_topics;
        if *topics > 0 {
            let more = (*topics > examples.len() as u64).then_some("…");
            let names = examples.iter().map(String::as_str).chain(more).collect::<Vec<_>>().join(", ");
            let topics = count(*topics, "page-cache topic");
            writeln!(out, "  note: a power cut can take acknowledged records of {topics}: {}", cell(&names))?;
        }

        if self.nodes.is_empty() {
            return Ok(());
        }
        writeln!(out)?;
        self.node_table().print(output)?;
        self.print_links(output)?;

        let counts = [
            ("Recoveries", self.by_cause(|node| &node.recoveries, RecoveryCause::name)),
            ("Changes of leader", self.by_cause(|node| &node.leader_changes, LeaderChangeCause::name)),
            ("Moves", self.by_cause(|node| &node.handovers, HandoverCause::name)),
        ];
        let mut heading = "\nSince the nodes started:\n";
        for (title, text) in counts.iter().filter(|(_, text)| !text.is_empty()) {
            writeln!(out, "{}  {title}: {text}", std::mem::take(&mut heading))?;
        }
        Ok(())
    }

    /// Lists the sum over the nodes for each cause that has occurred.
    fn by_cause<C: Ord + Copy>(&self, counts: fn(&Node) -> &BTreeMap<C, u64>, name: fn(C) -> &'static str) -> String {
        let mut totals = BTreeMap::<C, u64>::new();
        for (cause, count) in self.nodes.iter().flat_map(counts) {
            *totals.entry(*cause).or_default() += count;
        }
        let texts: Vec<_> = totals.into_iter().map(|(cause, total)| format!("{total} for {}", name(cause))).collect();
        texts.join(", ")
    }

    /// Prints the links with the longest queues, and among equals those with the longest round trips.
    fn print_links(&self, output: &Output) -> io::Result<()> {
        let mut links: Vec<_> = self.nodes.iter().flat_map(|node| node.peers.iter().map(|it| (node.id, *it))).collect();
        if links.is_empty() {
            return Ok(());
        }
        links.sort_cold_by_key(|(_, link)| Reverse((link.queued_bytes, link.round_trip_us)));

        let mut table = Table::new(&[">LEADER", ">FOLLOWER", ">ROUND TRIP", ">QUEUED"]);
        for (leader, link) in links.iter().take(LINKS_SHOWN) {
            let round_trip = link.round_trip_us.map(|micros| format!("{:.1} ms", micros as f64 / 1000.0));
            table.row(&[
                leader.to_string(),
                link.node_id.to_string(),
                or_dash(round_trip),
                show_size(link.queued_bytes),
            ]);
        }

        let mut out = io::stdout();
        writeln!(out)?;
        table.print(output)?;
        if links.len() > LINKS_SHOWN {
            writeln!(out, "These are the slowest of {} links; --json lists all.", links.len())?;
        }
        Ok(())
    }

    fn node_table(&self) -> Table {
        let mut table = Table::new(&[
            ">NODE",
            "ADDRESS",
            "RACK",
            "STATE",
            ">LEADERS",
            ">STORED",
            ">FREE",
            ">MEMORY",
            ">PRESSURE",
            "VERSION",
            "LEVELS",
            "",
        ]);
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
                or_dash(node.memory_limit_bytes.map(show_size)),
                or_dash(node.pressure.map(|pressure| format!("{}%", pressure.percent()))),
                or_dash(node.version.as_ref()),
                format!("{}-{}", node.min_level, node.max_level),
                if self.raft_leader == Some(node.id) { "voter, Raft leader" } else { role }.into(),
            ]);
        }
        table
    }
}

/// Describes a cluster in which the node that was asked cannot catch up with the metadata.
fn without_majority(own: &NodeStatus) -> ClusterReport {
    let node_id = node_of(own.raft.id);
    let mut member = Member { node_id, ..Member::default() };
    nodes::update(&mut member, None, Some(own));
    ClusterReport {
        node_id,
        stale: true,
        level: Level(own.broker.feature_level as u32),
        voters: own.raft.membership_config.voter_ids().map(node_of).collect_ordered(),
        half_open: own.broker.half_open,
        nodes: vec![member],
        slow_nodes: own.broker.slow_nodes.clone(),
        ..ClusterReport::default()
    }
}

/// Asks each member directly, and adds its answer. Returns the rows of the table, in which no node has a problem.
fn ask_nodes(session: &Session, members: &mut [Member], own: &NodeStatus) -> Result<Vec<Node>, Failure> {
    let mut cluster = Cluster::connect(&session.config)?;
    let endpoints = nodes::endpoints(&mut cluster)?;
    let all = nodes::all_metrics(&session.config, &endpoints);
    // A node without a lease resets Kafka connections.
    let ready = all.iter().filter(|(_, status)| status.broker.ready).map(|(id, _)| id.0 as i32);
    let disks = Disks::load(&mut cluster, ready, &session.output);
    let row = |member: &mut Member| {
        let id = member.node_id;
        nodes::update(member, endpoints.get(&id), all.get(&id));
        let metrics = all.get(&id).map(|status| &status.broker);
        let share = own.broker.balance.nodes.iter().find(|share| share.node == id);
        Node {
            id,
            address: endpoints.get(&id).map(|endpoint| endpoint.address.clone()),
            rack: share.and_then(|share| share.rack.clone()),
            state: if member.leaving { "leaving" } else { "ready" },
            leaders: share.map(|share| share.leaders),
            stored_bytes: disks.bytes_on(id.0 as i32),
            free_bytes: metrics.map(|metrics| metrics.free_bytes),
            memory_limit_bytes: metrics.map(|metrics| metrics.report.memory_limit_bytes),
            pressure: metrics.map(|metrics| metrics.report.pressure),
            handovers: metrics.map_or_default(|metrics| metrics.report.handovers.clone()),
            recoveries: metrics.map_or_default(|metrics| metrics.recoveries.clone()),
            leader_changes: metrics.map_or_default(|metrics| metrics.leader_changes.clone()),
            peers: metrics.map_or_default(|metrics| metrics.peers.clone()),
            version: metrics.map(|metrics| metrics.version.clone()),
            min_level: member.min_level,
            max_level: member.max_level,
        }
    };
    Ok(members.iter_mut().map(row).collect())
}
