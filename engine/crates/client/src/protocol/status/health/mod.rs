//! Decides whether a cluster is healthy. No other code does.

use std::cmp::Reverse;

use serde::Serialize;
use walrus_common::collections::SortCold;
use walrus_common::types::{Delays, Exposure, NodeId, split_partition};

use super::{
    Affected, ClusterReport, Contact, FailingRequest, ImpairedPartitions, JobKind, Member, NodeReport, Problem,
    ProblemKind, RequestKind, Severity,
};

/// What is said about a node with [damaged coordinators](NodeReport::damaged_coordinators), after "node N".
pub const DAMAGE_NOTICE: &str = "has a transaction coordinator that has lost records and stopped; start any node that \
                                 may still have them, or run `walrus-cli cluster accept-transaction-loss`";

/// What is said about a [half-open](ClusterReport::half_open) cluster, after "the cluster".
pub const HALF_OPEN_NOTICE: &str = "is STILL OPEN to anyone who can connect; to finish turning security on, restart \
                                    every node without --migrate-security";

/// What is said about a node with a [problem of tiered storage](NodeReport::tiering_problem), after "node N".
pub const TIERING_NOTICE: &str = "cannot use remote storage";

const LINK_REMEDY: &str = "check the firewall, the MTU and the bandwidth between the peer ports";

/// An open transaction is a problem after this long. Kafka would have aborted it after 15 minutes.
const STALLED_MINUTES: u64 = 20;

/// The health of a cluster, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// There are at most notes.
    Healthy,
    /// There are warnings.
    Degraded,
    /// There are critical problems.
    Unavailable,
}

impl Health {
    /// Returns the health that the worst of these problems leaves.
    pub fn of(problems: &[Problem]) -> Self {
        match problems.iter().map(|problem| problem.severity).max() {
            None | Some(Severity::Note) => Health::Healthy,
            Some(Severity::Warning) => Health::Degraded,
            Some(Severity::Critical) => Health::Unavailable,
        }
    }

    /// Returns the name that the JSON has.
    pub fn name(self) -> &'static str {
        match self {
            Health::Healthy => "healthy",
            Health::Degraded => "degraded",
            Health::Unavailable => "unavailable",
        }
    }
}

/// Returns the problems of a cluster, the most severe first.
pub fn problems(cluster: &ClusterReport) -> Vec<Problem> {
    let mut all = Vec::new();
    cluster.slow_nodes.iter().for_each(|(id, delays)| check_delays(*id, *delays, &mut all));
    if cluster.stale {
        let voters: Vec<String> = cluster.voters.iter().map(ToString::to_string).collect();
        let voters = voters.join(",");
        let text = if cluster.slow_nodes.is_empty() {
            format!(
                "cannot reach a majority of the voters ({voters}); start the nodes that are down, and check the \
                 network between them"
            )
        } else {
            format!(
                "has no lease from a majority of the voters ({voters}); start any nodes that are down, and attend to \
                 the slow ones"
            )
        };
        all.push(of_node(ProblemKind::NoMajority, cluster.node_id, &text));
        // The node's view of the others is out of date, and the missing majority is the reason why it is not ready.
        if let Some(own) = cluster.node(cluster.node_id).and_then(Member::report) {
            check_report(cluster.node_id, own, &mut all);
        }
    } else {
        cluster.nodes.iter().for_each(|member| check_member(cluster, member, &mut all));
        check_partitions(&cluster.partitions, &mut all);
        check_exposure(cluster.exposure, &mut all);
        all.extend(differing_memory(cluster));
        if let Some(level) = cluster.nodes.iter().map(|it| it.max_level).min().filter(|level| *level > cluster.level) {
            let text = format!("all nodes support level {level}; `cluster upgrade` enables its features");
            all.push(of_cluster(ProblemKind::UpgradePending, text));
        }
    }
    if cluster.half_open {
        all.push(of_cluster(ProblemKind::SecurityHalfOpen, format!("the cluster {HALF_OPEN_NOTICE}")));
    }
    all.sort_cold_by_key(|problem| Reverse(problem.severity));
    all
}

fn check_delays(id: NodeId, Delays { disk_ms, threads_ms, .. }: Delays, all: &mut Vec<Problem>) {
    let seconds = |ms| f64::from(ms) / 1000.0;
    if disk_ms > 0 {
        let text = format!(
            "has a slow disk, on which a write has waited {:.1} s; check the device and its load",
            seconds(disk_ms)
        );
        all.push(of_node(ProblemKind::DiskSlow, id, &text));
    }
    if threads_ms > 0 {
        let text = format!(
            "has request threads that have been stuck for {:.1} s; check its CPU and memory",
            seconds(threads_ms)
        );
        all.push(of_node(ProblemKind::ThreadsStuck, id, &text));
    }
}

fn check_exposure(Exposure { blocked, lacking_racks }: Exposure, all: &mut Vec<Problem>) {
    let exposed = |count: u64| {
        let segments = if count == 1 { "segment has" } else { "segments have" };
        format!("{count} {segments} a write quorum in one rack")
    };
    if blocked > 0 {
        let remedy = "start the nodes of the other racks, relieve their disks, and check that balancing is on";
        all.push(of_cluster(ProblemKind::RackExposed, format!("{} and cannot be spread; {remedy}", exposed(blocked))));
    }
    if lacking_racks > 0 {
        let text = format!("{}; add a node in another rack", exposed(lacking_racks));
        all.push(of_cluster(ProblemKind::TooFewRacks, text));
    }
}

/// Returns a note if the memory of two nodes differs by over a tenth. Equal hosts can differ by a few percent.
fn differing_memory(cluster: &ClusterReport) -> Option<Problem> {
    let limits = cluster.nodes.iter().filter_map(|it| Some((it.report()?.memory_limit_bytes >> 20, it.node_id)));
    let limits = limits.filter(|(mib, _)| *mib > 0);
    let ((least, small), (most, large)) = (limits.clone().min()?, limits.max()?);
    let text = format!(
        "node {small} has {least}MiB of memory and node {large} has {most}MiB, so their limits differ, and one may reject \
         what the other accepts; give all nodes the same --memory-bytes"
    );
    (least < most - most / 10).then(|| of_cluster(ProblemKind::MemoryDiffers, text))
}

/// Says which links of a node fail, and what to do. Returns `None` if none is known to.
fn link_notice(cluster: &ClusterReport, id: NodeId) -> Option<String> {
    let own_links = cluster.failing_links.iter().filter(|(end, _)| *end == id);
    let others: Vec<String> = own_links.map(|(_, other)| other.to_string()).collect();
    match &others[..] {
        [] => None,
        [other] => Some(format!("link to node {other} fails; {LINK_REMEDY}")),
        _ => Some(format!("links to nodes {} fail; {LINK_REMEDY}", others.join(","))),
    }
}

fn check_member(cluster: &ClusterReport, member: &Member, all: &mut Vec<Problem>) {
    let id = member.node_id;
    let mut add = |kind, text: &str| all.push(of_node(kind, id, text));
    if member.leaving {
        add(ProblemKind::NodeLeaving, &format!("is being removed; `cluster decommission {id}` shows the progress"));
    }

    let links = link_notice(cluster, id);
    if let Some(links) = links.as_ref().filter(|_| !member.excluded) {
        add(ProblemKind::LinksFailing, &format!("has a lease, but its {links}"));
    }
    match &member.contact {
        _ if member.excluded => {
            let links = links.unwrap_or_else(|| format!("links to other nodes fail; {LINK_REMEDY}"));
            add(ProblemKind::NodeExcluded, &format!("runs, but is excluded because its {links}"));
        }
        // The node has just reported its delays, so it runs and can be reached. They explain why it does not answer.
        _ if cluster.slow_nodes.iter().any(|(slow, _)| *slow == id) => {}
        Contact::Down if member.only_copies > 0 => {
            let count = member.only_copies;
            let text = format!(
                "is down or cut off, and its disk may hold the only copy of records in {count} partition{}; start it \
                 with that volume mounted and check its network, or give them up with `cluster decommission {id} \
                 --lost`",
                if count == 1 { "" } else { "s" }
            );
            add(ProblemKind::NodeDown, &text);
        }
        Contact::Down => add(
            ProblemKind::NodeDown,
            "is down or cut off; start it, check its network, or remove it with `cluster decommission`",
        ),
        _ if member.is_cut_off => add(
            ProblemKind::NodeUnreachable,
            "does not respond to this client; check the node, its advertised address and its certificate",
        ),
        Contact::Silent => add(ProblemKind::NodeSilent, "has not reported its state in time; check its load"),
        Contact::NotAsked | Contact::Reported(_) => {}
    }
    if let Some(report) = member.report() {
        if let Some(reason) = &report.not_ready {
            add(ProblemKind::NodeNotReady, &format!("is not ready: {reason}"));
        }
        check_report(id, report, all);
    }
}

fn check_report(id: NodeId, report: &NodeReport, all: &mut Vec<Problem>) {
    let mut add = |kind, text: &str| all.push(of_node(kind, id, text));
    if let Some(error) = &report.disk_error {
        add(ProblemKind::DiskUnwritable, &format!("cannot store records: {error}"));
    } else if report.disk_write_blocked {
        add(ProblemKind::DiskFull, "has a full disk; grow it, or move other files off it");
    }
    if report.unreadable_replicas > 0 {
        add(ProblemKind::ReplicasUnreadable, "has unreadable replicas; check its log and its disk");
    }
    if report.damaged_coordinators > 0 {
        add(ProblemKind::CoordinatorDamaged, DAMAGE_NOTICE);
    }
    if let Some(problem) = &report.tiering_problem {
        add(ProblemKind::BucketUnusable, &format!("{TIERING_NOTICE}: {problem}"));
    }

    for name in &report.expired_certificates {
        let file = match name.as_str() {
            "listener" => "--tls-cert".to_owned(),
            "client_ca" => "--client-ca".to_owned(),
            _ => format!("{name}.pem"),
        };
        let text = format!("{file} of node {id} or its issuer has expired, so new connections fail; renew it");
        all.push(Problem { node_id: Some(id), ..of_cluster(ProblemKind::CertificateExpired, text) });
    }

    let minutes = report.stalled_ms / 60_000;
    if minutes >= STALLED_MINUTES {
        let name = report.stalled_partition.as_deref();
        let text = format!(
            "a transaction has held up the consumers of {} on node {id} for {minutes} minutes; run `transaction list`",
            name.map_or_else(|| "a partition".to_owned(), full_name)
        );
        all.push(Problem { node_id: Some(id), ..of_partitions(ProblemKind::TransactionStalled, name, 1, text) });
    }

    all.extend(report.failing.iter().map(|failing| of_failing(id, failing)));
    for records in &report.failing_records {
        let first = records.example.as_ref().map(|it| it.partition.as_str());
        let problem = of_partitions(ProblemKind::RecordsFailing, first, records.partitions, records.text());
        all.push(Problem { node_id: Some(id), ..problem });
    }
}

fn of_failing(id: NodeId, failing: &FailingRequest) -> Problem {
    let FailingRequest { kind, count, partition, group, offset, error } = failing;
    let subject = partition.as_deref().map_or_else(|| partitions(*count, "other"), full_name);
    let concerns_node = partition.is_none() && error.is_some();
    let of_job = |job: JobKind| match partition {
        Some(_) => format!("{} in {subject}", job.action()),
        None if *count > 1 => format!("{} in {count} other cases", job.action()),
        None => job.action().to_owned(),
    };
    let (kind, action) = match kind {
        RequestKind::Read => (ProblemKind::ReadsFailing, format!("read {subject}")),
        RequestKind::Write => (ProblemKind::WritesFailing, format!("write to {subject}")),
        RequestKind::Offload if concerns_node => (ProblemKind::OffloadFailing, of_job(JobKind::Offload)),
        RequestKind::Offload => (ProblemKind::OffloadFailing, format!("offload {subject}")),
        RequestKind::Deliver if concerns_node => (ProblemKind::DeliveryFailing, of_job(JobKind::DeadLetters)),
        RequestKind::Deliver => (ProblemKind::DeliveryFailing, format!("deliver the dead letters of {subject}")),
        RequestKind::Job(job) => (ProblemKind::JobFailing, of_job(*job)),
    };
    let parts = [
        Some(format!("node {id} cannot {action}")),
        offset.map(|offset| format!(" at offset {offset}")),
        group.as_ref().map(|group| format!(" for group {group:?}")),
        Some(error.as_ref().map_or_else(|| "; its log has the details".to_owned(), |error| format!(": {error}"))),
    ];
    let text = parts.into_iter().flatten().collect();
    Problem { node_id: Some(id), ..of_partitions(kind, partition.as_deref(), *count, text) }
}

fn check_partitions(impaired: &ImpairedPartitions, all: &mut Vec<Problem>) {
    let mut add = |kind, Affected { count, examples }: &Affected, adjective: &str, remedy: &str| {
        let first = examples.first().map(String::as_str);
        let such_as = if *count > 1 { ", such as" } else { ":" };
        let example = first.map_or_default(|name| format!("{such_as} {}", full_name(name)));
        let text = format!("{}{example}{remedy}", partitions(*count, adjective));
        if *count > 0 {
            all.push(of_partitions(kind, first, *count, text));
        }
    };
    let ImpairedPartitions { unavailable, under_replicated, lost, reassigning } = impaired;
    add(ProblemKind::PartitionsUnavailable, unavailable, "unavailable", "; `topic describe` shows the nodes to start");
    add(ProblemKind::PartitionsUnderReplicated, under_replicated, "under-replicated", "");
    let remedy =
        "; `state` lists the offsets that may be lost; readers may stop there until you run `cluster accept-loss`";
    add(ProblemKind::RecordsLost, lost, "incomplete", remedy);
    let remedy = "; the move ends only if all the listed nodes run, have space and are not throttled to 0";
    add(ProblemKind::PartitionsReassigning, reassigning, "half-reassigned", remedy);
}

fn of_cluster(kind: ProblemKind, text: String) -> Problem {
    Problem {
        kind,
        severity: kind.severity(),
        node_id: None,
        topic: None,
        partition: None,
        count: 1,
        text,
        runbook: kind.runbook().to_owned(),
    }
}

/// `text` follows "node N".
fn of_node(kind: ProblemKind, id: NodeId, text: &str) -> Problem {
    Problem { node_id: Some(id), ..of_cluster(kind, format!("node {id} {text}")) }
}

fn of_partitions(kind: ProblemKind, first: Option<&str>, count: u64, text: String) -> Problem {
    let (topic, partition) = first.map(split_partition).map(|(topic, index)| (topic.to_owned(), index)).unzip();
    Problem { topic, partition, count, ..of_cluster(kind, text) }
}

/// Returns a partition's name with its index, even if that is 0.
fn full_name(name: &str) -> String {
    let (topic, index) = split_partition(name);
    format!("{topic}/{index}")
}

fn partitions(count: u64, adjective: &str) -> String {
    format!("{count} {adjective} partition{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests;
