//! Carries out a plan, and judges what is left.

use std::time::{Duration, Instant};

use walrus_common::types::Durability;
use walrus_faults::DiskSize;

use super::plan::{Cut, Moment, Plan, Who};
use crate::support::cluster::Cluster;
use crate::support::history::History;
use crate::support::load::Load;

/// Room for the two journals of a node, 72 MiB, for what a run writes, and for the megabyte that each of a hundred topics reserves,
/// twice when all begin a new segment.
const DISK: DiskSize = DiskSize::bytes(768 << 20);
/// The topic that is written and read all the time.
const BUSY: &str = "busy";
/// Written before everything else, then left alone.
const IDLE: &str = "idle";
/// Never written.
const EMPTY: &str = "empty";
/// What was written so long ago was surely flushed, if it is flushed several times a second.
const SURELY_FLUSHED: Duration = Duration::from_secs(3);
const OFTEN_MS: u64 = 1_000;
/// Records that show that writes flow.
const ENOUGH: u64 = 300;

/// What came of a run.
#[derive(Debug, Default)]
pub struct Found {
    pub cuts: u64,
    pub acked: u64,
    /// Acknowledged records that are gone. Allowed in the page-cache tier, if it is said.
    pub lost: u64,
    /// What topics report lost though all that they had was on the device.
    pub false_reports: Vec<String>,
    /// Broken promises, in words.
    pub broken: Vec<String>,
}

impl Found {
    pub fn add(&mut self, other: Found) {
        self.cuts += other.cuts;
        self.acked += other.acked;
        self.lost += other.lost;
        self.false_reports.extend(other.false_reports);
        self.broken.extend(other.broken);
    }
}

/// `None`: this process may not do it.
pub fn run(plan: &Plan) -> Option<Found> {
    let flush_interval = plan.flush_interval_ms.to_string();
    let mut cluster = Cluster::prepare_here(plan.nodes, &["--flush-interval-ms", &flush_interval]);
    for id in cluster.ids() {
        if !cluster.node_mut(id).put_on_machine(DISK) {
            return None;
        }
    }
    cluster.start_all_fresh();
    let more_topics: Vec<String> = (0..plan.more_topics).map(|number| format!("topic-{number}")).collect();
    let settings = [format!("tier={}", plan.durability), format!("segment_entries={}", plan.segment_entries)];
    let settings = settings.each_ref().map(String::as_str);
    [BUSY, IDLE, EMPTY].into_iter().for_each(|topic| cluster.register(topic, &settings));
    more_topics.iter().for_each(|topic| cluster.register(topic, &settings));

    let idle = write_a_little(&cluster);
    let idle_since = Instant::now();
    let busy = Load::start(&cluster, BUSY);
    let others = (!more_topics.is_empty()).then(|| Load::put_to_each(cluster.addresses(), more_topics));
    let flushed_often = plan.durability == Durability::PageCache && plan.flush_interval_ms < OFTEN_MS;
    if flushed_often {
        std::thread::sleep(SURELY_FLUSHED.saturating_sub(idle_since.elapsed()));
    }
    for cut in &plan.cuts {
        wait_for(&mut cluster, cut.moment, &busy);
        suffer(&mut cluster, *cut, &busy);
    }
    cluster.wait_healthy();
    busy.wait_acked(ENOUGH);

    let mut found = Found { cuts: plan.cuts.len() as u64, ..Found::default() };
    let mut histories = vec![(BUSY.to_owned(), busy.finish()), (IDLE.to_owned(), idle)];
    histories.extend(others.into_iter().flat_map(Load::finish_each));
    for (topic, history) in histories {
        judge(&cluster, &topic, history, &mut found);
        if plan.durability == Durability::Synced || (topic == IDLE && flushed_often) {
            found.false_reports.extend(cluster.reported_loss(&topic));
        }
    }
    if plan.durability == Durability::Synced || flushed_often {
        found.false_reports.extend(cluster.reported_loss(EMPTY));
    }
    Some(found)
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
            busy.wait_acked(ENOUGH);
            cluster.node_mut(node).kill();
            cluster.node_mut(node).wipe();
            busy.wait_acked(ENOUGH);
            cluster.start_node(node);
            std::thread::sleep(Duration::from_millis(after_ms));
        }
    }
}

/// The power goes and comes back, and the nodes are started again.
fn suffer(cluster: &mut Cluster, cut: Cut, busy: &Load) {
    let hit = match cut.who {
        Who::All => cluster.ids(),
        Who::One(id) => vec![id],
    };
    let others_go_on = matches!((cut.who, cut.moment), (Who::One(_), Moment::UnderLoad { .. }));
    if others_go_on {
        // They could not if one of them had an empty disk that is still being filled.
        cluster.wait_whole(cluster.running()[0]);
    }
    cluster.cut_power(&hit, cut.cache);
    if others_go_on {
        busy.wait_acked(ENOUGH);
    }
    hit.iter().for_each(|id| cluster.start_node(*id));
}

fn judge(cluster: &Cluster, topic: &str, history: History, found: &mut Found) {
    let verdict = cluster.verdict(topic, history);
    if topic == BUSY {
        println!("  {}", verdict.summary);
    }
    found.acked += verdict.acked as u64;
    found.lost += verdict.missing as u64;
    found.broken.extend(verdict.violations.iter().map(|violation| format!("{topic}: {violation}")));
}
