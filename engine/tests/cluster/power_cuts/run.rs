//! Executes a plan and verifies the result.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use walrus_common::types::Durability;
use walrus_faults::DiskSize;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::history::History;
use walrus_testkit::process::binary;
use walrus_testkit::timing::{BALANCER, FAILOVER};

use super::plan::{Cut, Moment, Plan, Target};
use crate::support::load::Load;
use crate::support::transactional_load::TransactionalLoad;

/// Holds a node's journal, the records of a run, and up to 1 MiB that each of a hundred topics
/// preallocates, twice during a rollover.
pub const DISK: DiskSize = DiskSize::bytes(768 << 20);
/// The topic that is written and read throughout the run.
const BUSY: &str = "busy";
/// Written once at the start and then left idle.
const IDLE: &str = "idle";
/// Never written.
const EMPTY: &str = "empty";
/// Written in transactions throughout the run, and consumed by a share group. The second is compacted.
const TRANSACTIONAL: [&str; 2] = ["transfers", "balances"];
/// With an fsync interval below [`SHORT_FSYNC_INTERVAL_MS`], data of this age has certainly been fsynced.
pub const SURELY_FLUSHED: Duration = Duration::from_secs(3);
const SHORT_FSYNC_INTERVAL_MS: u64 = 1_000;
/// Number of acknowledged records that counts as progress.
const PROGRESS_RECORDS: u64 = 300;

/// The result of one or more runs.
#[derive(Debug, Default)]
pub struct Report {
    pub cuts: u64,
    pub acked: u64,
    /// Acknowledged records that are missing. Page-cache durability allows this if the loss is reported.
    pub lost: u64,
    /// Loss reports of topics whose records had all been fsynced.
    pub false_reports: Vec<String>,
    /// Descriptions of violated guarantees.
    pub violations: Vec<String>,
}

impl Report {
    pub fn add(&mut self, other: Report) {
        self.cuts += other.cuts;
        self.acked += other.acked;
        self.lost += other.lost;
        self.false_reports.extend(other.false_reports);
        self.violations.extend(other.violations);
    }
}

/// Executes `plan`. Returns `None` if the process lacks the required privileges.
pub fn run(plan: &Plan) -> Option<Report> {
    run_with(plan, &[binary()])
}

/// Like [`run`], but the nodes start with the first of `binaries`, and with the next one after each cut.
pub fn run_with(plan: &Plan, binaries: &[PathBuf]) -> Option<Report> {
    let is_this_release = binaries.iter().all(|it| *it == binary());
    let mut binaries = binaries.iter().cycle();
    let mut install_next = |cluster: &mut Cluster| {
        let next = binaries.next().expect("there is a binary");
        cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).binary.clone_from(next));
    };
    let flush_interval = plan.flush_interval_ms.to_string();
    let mut cluster = Cluster::prepare_here(
        plan.nodes,
        &[FAILOVER, BALANCER, "--flush-interval-ms", &flush_interval, "--monitor-check-ms", "500"],
    );
    for id in cluster.ids() {
        if !cluster.node_mut(id).put_on_machine(DISK) {
            return None;
        }
    }
    install_next(&mut cluster);
    cluster.start_all_fresh();
    let more_topics: Vec<String> = (0..plan.more_topics).map(|number| format!("topic-{number}")).collect();
    let settings = [format!("durability={}", plan.durability), format!("segment_entries={}", plan.segment_entries)];
    let settings = settings.each_ref().map(String::as_str);
    [BUSY, IDLE, EMPTY].into_iter().chain(TRANSACTIONAL).for_each(|topic| cluster.register(topic, &settings));
    more_topics.iter().for_each(|topic| cluster.register(topic, &settings));

    let idle = write_a_little(&cluster);
    let idle_since = Instant::now();
    let busy = Load::start(&cluster, BUSY);
    // A coordinator whose log has lost records stops, so the control would never get to count its loss.
    let transactional = (!cfg!(feature = "lying-flush")).then(|| start_transactions(&cluster, plan.durability));
    let others = (!more_topics.is_empty()).then(|| Load::put_to_each(cluster.addresses(), more_topics));
    let flushed_often = plan.durability == Durability::PageCache && plan.flush_interval_ms < SHORT_FSYNC_INTERVAL_MS;
    if flushed_often {
        // A replica gets its clean marker after twelve idle intervals.
        let marked_after = SURELY_FLUSHED + Duration::from_millis(12 * plan.flush_interval_ms);
        std::thread::sleep(marked_after.saturating_sub(idle_since.elapsed()));
    }
    for cut in &plan.cuts {
        wait_for(&mut cluster, cut.moment, &busy);
        install_next(&mut cluster);
        apply_cut(&mut cluster, *cut, &busy);
    }
    cluster.wait_healthy();
    busy.wait_acked(PROGRESS_RECORDS);
    transactional.iter().for_each(|load| load.wait_committed(1));

    let mut report = Report { cuts: plan.cuts.len() as u64, ..Report::default() };
    let mut histories = vec![(BUSY.to_owned(), busy.finish()), (IDLE.to_owned(), idle)];
    histories.extend(others.into_iter().flat_map(Load::finish_each));
    for (topic, history) in histories {
        verify(&cluster, &topic, history, &mut report);
        if plan.durability == Durability::Synced || (topic == IDLE && flushed_often) {
            report.false_reports.extend(cluster.reported_loss(&topic));
        }
    }
    report.violations.extend(transactional.into_iter().flat_map(|load| load.finish(&cluster)));
    // A partition with transactions is synced, whatever its topic says, but not at the previous release's level.
    if plan.durability == Durability::Synced || is_this_release {
        report.false_reports.extend(TRANSACTIONAL.iter().filter_map(|topic| cluster.reported_loss(topic)));
    }
    if plan.durability == Durability::Synced || flushed_often {
        report.false_reports.extend(cluster.reported_loss(EMPTY));
    }
    Some(report)
}

fn start_transactions(cluster: &Cluster, durability: Durability) -> TransactionalLoad {
    let load = TransactionalLoad::start(cluster, &TRANSACTIONAL, &TRANSACTIONAL[1..])
        .with_share_group("workers")
        .allowing_redeliveries(durability == Durability::PageCache);
    load.wait_committed(1);
    load.wait_accepted(1);
    load
}

fn write_a_little(cluster: &Cluster) -> History {
    let load = Load::start(cluster, IDLE);
    load.wait_acked(50);
    load.finish()
}

fn wait_for(cluster: &mut Cluster, moment: Moment, busy: &Load) {
    match moment {
        Moment::UnderLoad { records } => {
            cluster.wait_healthy();
            busy.wait_acked(records);
        }
        Moment::StartingUp { after_ms } => std::thread::sleep(Duration::from_millis(after_ms)),
        Moment::Repairing { node, after_ms } => {
            busy.wait_acked(PROGRESS_RECORDS);
            cluster.node_mut(node).kill();
            cluster.node_mut(node).wipe();
            busy.wait_acked(PROGRESS_RECORDS);
            cluster.start_node(node);
            // After a power cut, the cluster would wait for the old disk.
            cluster.node_mut(node).wait_until_serving();
            std::thread::sleep(Duration::from_millis(after_ms));
        }
    }
}

/// Cuts and restores the power, then restarts the affected nodes.
fn apply_cut(cluster: &mut Cluster, cut: Cut, busy: &Load) {
    let hit = match cut.target {
        Target::All => cluster.ids(),
        Target::One(id) => vec![id],
    };
    let others_go_on = matches!((cut.target, cut.moment), (Target::One(_), Moment::UnderLoad { .. }));
    if others_go_on {
        // The other nodes can continue only if neither is still repairing a replaced disk.
        cluster.wait_fully_replicated(cluster.running()[0]);
    }
    cluster.cut_power(&hit, cut.cache);
    if others_go_on {
        busy.wait_acked(PROGRESS_RECORDS);
    }
    hit.iter().for_each(|id| cluster.start_node(*id));
}

fn verify(cluster: &Cluster, topic: &str, history: History, report: &mut Report) {
    let verdict = cluster.verdict(topic, history);
    if topic == BUSY {
        println!("  {}", verdict.summary);
    }
    report.acked += verdict.acked as u64;
    report.lost += verdict.missing as u64;
    report.violations.extend(verdict.violations.iter().map(|violation| format!("{topic}: {violation}")));
}
