use std::collections::BTreeSet;

use walrus_common::level::Level;

use super::*;
use crate::protocol::status::{Condition, FailingRecords};

const LEVEL: Level = Level(7);

/// Returns the report of node 1 on three healthy nodes, after `change` has edited it.
fn cluster(change: impl FnOnce(&mut ClusterReport)) -> ClusterReport {
    let member = |id| Member {
        node_id: NodeId(id),
        max_level: LEVEL,
        contact: Contact::Reported(Box::default()),
        ..Member::default()
    };
    let mut cluster = ClusterReport {
        node_id: NodeId(1),
        level: LEVEL,
        voters: [1, 2, 3].map(NodeId).into(),
        nodes: [1, 2, 3].map(member).into(),
        ..ClusterReport::default()
    };
    change(&mut cluster);
    cluster
}

fn with_report(change: impl FnOnce(&mut NodeReport)) -> ClusterReport {
    let mut report = NodeReport::default();
    change(&mut report);
    cluster(|cluster| cluster.nodes[1].contact = Contact::Reported(Box::new(report)))
}

fn with_memory(mib: [u64; 3]) -> ClusterReport {
    cluster(|cluster| {
        for (node, mib) in cluster.nodes.iter_mut().zip(mib) {
            node.contact =
                Contact::Reported(Box::new(NodeReport { memory_limit_bytes: mib << 20, ..NodeReport::default() }));
        }
    })
}

fn with_partitions(change: impl FnOnce(&mut ImpairedPartitions)) -> ClusterReport {
    cluster(|cluster| change(&mut cluster.partitions))
}

fn failing(kind: RequestKind) -> FailingRequest {
    FailingRequest { partition: Some("t/3".into()), error: Some("bad".into()), ..FailingRequest::unnamed(kind, 1) }
}

fn texts(cluster: &ClusterReport) -> Vec<String> {
    problems(cluster).into_iter().map(|problem| problem.text).collect()
}

#[test]
fn each_kind_has_a_cause_that_gives_no_other_problem() {
    use Health::{Degraded, Healthy, Unavailable};
    use ProblemKind as Kind;

    let name = || "t".to_owned();
    let fails = |kind| with_report(|it| it.failing.push(failing(kind)));
    let cases = [
        (Kind::NoMajority, Unavailable, cluster(|it| it.stale = true)),
        (Kind::PartitionsUnavailable, Unavailable, with_partitions(|it| it.add(Condition::Unavailable, name))),
        (Kind::ReadsFailing, Unavailable, fails(RequestKind::Read)),
        (Kind::WritesFailing, Unavailable, fails(RequestKind::Write)),
        (Kind::CoordinatorDamaged, Unavailable, with_report(|it| it.damaged_coordinators = 1)),
        (Kind::DiskSlow, Degraded, cluster(|it| stall(it, Delays { disk_ms: 1500, ..Delays::default() }))),
        (Kind::ThreadsStuck, Degraded, cluster(|it| stall(it, Delays { threads_ms: 2000, ..Delays::default() }))),
        (Kind::NodeDown, Degraded, cluster(|it| it.nodes[1].contact = Contact::Down)),
        (Kind::NodeExcluded, Degraded, cluster(|it| it.nodes[1].excluded = true)),
        (Kind::LinksFailing, Degraded, cluster(|it| it.failing_links = vec![(it.node_id, it.nodes[1].node_id)])),
        (Kind::NodeSilent, Degraded, cluster(|it| it.nodes[1].contact = Contact::Silent)),
        (Kind::NodeUnreachable, Degraded, cluster(|it| it.nodes[1].is_cut_off = true)),
        (Kind::NodeNotReady, Degraded, with_report(|it| it.not_ready = Some("it starts".into()))),
        (Kind::DiskFull, Degraded, with_report(|it| it.disk_write_blocked = true)),
        (Kind::DiskUnwritable, Degraded, with_report(|it| it.disk_error = Some("it is read-only".into()))),
        (Kind::ReplicasUnreadable, Degraded, with_report(|it| it.unreadable_replicas = 1)),
        (Kind::CertificateExpired, Degraded, with_report(|it| it.expired_certificates.push("ca".into()))),
        (Kind::BucketUnusable, Degraded, with_report(|it| it.tiering_problem = Some("it is gone".into()))),
        (Kind::OffloadFailing, Degraded, fails(RequestKind::Offload)),
        (Kind::DeliveryFailing, Degraded, fails(RequestKind::Deliver)),
        (Kind::RecordsFailing, Degraded, with_report(|it| it.failing_records.push(FailingRecords::default()))),
        (Kind::JobFailing, Degraded, fails(JobKind::Sweep.into())),
        (Kind::TransactionStalled, Degraded, with_report(|it| it.stalled_ms = 20 * 60_000)),
        (Kind::PartitionsUnderReplicated, Degraded, with_partitions(|it| it.add(Condition::UnderReplicated, name))),
        (Kind::RecordsLost, Degraded, with_partitions(|it| it.lost.add(name))),
        (Kind::RackExposed, Degraded, cluster(|it| it.exposure.blocked = 1)),
        (Kind::TooFewRacks, Healthy, cluster(|it| it.exposure.lacking_racks = 2)),
        (Kind::MemoryDiffers, Healthy, with_memory([128, 0, 256])),
        (Kind::SecurityHalfOpen, Healthy, cluster(|it| it.half_open = true)),
        (Kind::NodeLeaving, Healthy, cluster(|it| it.nodes[1].leaving = true)),
        (Kind::PartitionsReassigning, Healthy, with_partitions(|it| it.reassigning.add(name))),
        (Kind::UpgradePending, Healthy, cluster(|it| it.level = Level(6))),
    ];
    assert_eq!(cases.iter().map(|(kind, ..)| *kind).collect::<Vec<_>>(), Kind::ALL);
    for (kind, health, cluster) in cases {
        let found = problems(&cluster);
        assert_eq!(found.iter().map(|problem| problem.kind).collect::<Vec<_>>(), [kind]);
        assert_eq!(Health::of(&found), health, "{kind:?}");
        assert_eq!(
            serde_json::json!([kind, kind.severity()]),
            serde_json::json!([kind.name(), kind.severity().name()])
        );
    }
}

/// Makes the second node give up its lease, after which the others count it as unreachable.
fn stall(cluster: &mut ClusterReport, delays: Delays) {
    cluster.slow_nodes.push((cluster.nodes[1].node_id, delays));
    cluster.nodes[1].contact = Contact::Down;
}

#[test]
fn a_node_without_a_lease_names_a_slow_disk_and_not_the_network() {
    let found = problems(&cluster(|it| {
        it.stale = true;
        stall(it, Delays { disk_ms: 1500, ..Delays::default() });
    }));
    assert_eq!(found.iter().map(|it| it.kind).collect::<Vec<_>>(), [ProblemKind::NoMajority, ProblemKind::DiskSlow]);
    assert!(found[1].text.contains("1.5 s") && found.iter().all(|it| !it.text.contains("network")), "{found:?}");
}

#[test]
fn an_exclusion_names_both_ends_of_its_links() {
    for (others, cause) in [(&[7][..], "link to node 7 fails"), (&[7, 8], "links to nodes 7,8 fail")] {
        let found = problems(&cluster(|it| {
            it.nodes[1].excluded = true;
            it.failing_links = others.iter().map(|other| (it.nodes[1].node_id, NodeId(*other))).collect();
            it.failing_links.push((NodeId(5), NodeId(6)));
        }));
        assert!(found[0].text.contains(cause), "{found:?}");
    }
}

#[test]
fn a_healthy_cluster_has_no_problem() {
    assert_eq!(problems(&with_memory([7800, 8000, 0])), []);
    assert_eq!(problems(&with_partitions(|it| it.add(Condition::Healthy, String::new))), []);
    assert_eq!(problems(&with_report(|it| it.stalled_ms = 20 * 60_000 - 1)), []);
    assert_eq!(problems(&cluster(|it| it.nodes[1].contact = Contact::NotAsked)), []);
}

#[test]
fn a_node_without_a_majority_judges_only_itself() {
    let stale = cluster(|it| {
        let own = NodeReport { not_ready: Some("no lease".into()), disk_write_blocked: true, ..NodeReport::default() };
        it.stale = true;
        it.nodes[0].contact = Contact::Reported(Box::new(own));
        it.nodes[1].contact = Contact::Down;
    });
    let kinds: Vec<_> = problems(&stale).iter().map(|problem| problem.kind).collect();
    assert_eq!(kinds, [ProblemKind::NoMajority, ProblemKind::DiskFull]);
}

#[test]
fn a_problem_names_its_node_and_partition_and_the_worst_comes_first() {
    let found = problems(&with_report(|it| {
        it.disk_write_blocked = true;
        it.failing.push(FailingRequest { offset: Some(7), ..failing(RequestKind::Read) });
    }));
    let Problem { node_id, topic, partition, text, .. } = &found[0];
    assert_eq!((*node_id, topic.as_deref(), *partition), (Some(NodeId(2)), Some("t"), Some(3)));
    assert_eq!(text, "node 2 cannot read t/3 at offset 7: bad");
}

#[test]
fn many_partitions_are_one_problem() {
    let many = with_partitions(|it| (0..12).for_each(|_| it.add(Condition::UnderReplicated, || "t".into())));
    assert_eq!(texts(&many), ["12 under-replicated partitions, such as t/0"]);
    assert_eq!(many.partitions.under_replicated.examples.len(), 10);
    let one = with_partitions(|it| it.add(Condition::UnderReplicated, || "t/1".into()));
    assert_eq!(texts(&one), ["1 under-replicated partition: t/1"]);
}

#[test]
fn redaction_removes_names_but_no_problem() {
    let mut report = with_report(|it| {
        it.stalled_ms = u64::MAX;
        it.stalled_partition = Some("secret".into());
        it.failing = vec![
            FailingRequest { partition: Some("secret".into()), ..failing(RequestKind::Read) },
            FailingRequest { group: Some("secret".into()), ..failing(RequestKind::Deliver) },
            failing(RequestKind::Write),
        ];
    });
    report.partitions.lost.add(|| "secret".into());
    let kinds = |report: &ClusterReport| problems(report).iter().map(|it| it.kind).collect::<BTreeSet<_>>();
    let before = kinds(&report);
    report.redact(|name| name != "secret", |name| name != "secret");
    let json = serde_json::json!([report, problems(&report)]).to_string();
    assert!(!json.contains("secret") && json.contains("node 2 cannot write to t/3"), "{json}");
    assert_eq!(kinds(&report), before);
}

#[test]
fn the_name_of_a_health_is_that_in_its_json() {
    for health in [Health::Healthy, Health::Degraded, Health::Unavailable] {
        assert_eq!(serde_json::to_value(health).ok(), Some(health.name().into()));
    }
}
