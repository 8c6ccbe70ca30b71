//! Trouble after trouble until the time is over; then what came of it.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::sleep;
use std::time::{Duration, Instant};

use walrus_common::types::Durability;
use walrus_faults::DiskSize;
use walrus_faults::long_runs::LongRun;

use super::plan::Plan;
use super::topics::{Bad, Topics, longest_pause};
use super::trouble;
use super::vitals::Vitals;
use crate::support::cluster::Cluster;
use crate::support::dice::Dice;
use crate::support::history::{History, now};
use crate::support::load::Load;
use crate::support::long_run::{from_env, text_of};
use crate::support::network::Network;
use crate::support::{eventually, within_patience};

/// Three members, and one who may join.
const NODES: u64 = 4;
const OUTSIDER: u64 = 4;
/// Room for the journals of a node and the topics of a minute. It takes memory for what was written only.
const DISK: DiskSize = DiskSize::bytes(768 << 20);
/// The page-cache tier is flushed so often: what one machine loses is on others' disks before the next trouble.
/// And retention looks at the clock while that is wrong.
const FLAGS: [&str; 4] = ["--flush-interval-ms", "200", "--monitor-check-ms", "500"];
/// After this time the topics are judged and new ones begin.
const TOPICS_LAST: Duration = Duration::from_secs(60);
/// Written at the start, and judged at the end.
const OLD: &str = "old";
/// Records that show that writes flow.
const ENOUGH: u64 = 200;
/// They flow again so long after a trouble, at the latest.
const RESUMED_AFTER: Duration = Duration::from_secs(15);
/// A topic is writable elsewhere so long after its node has failed, at the latest.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Broken promises that are shown of a topic.
const SHOWN: usize = 5;

/// What the command line asks for.
pub struct Options {
    duration: Duration,
    seed: u64,
    durability: Option<Durability>,
}

impl Options {
    pub fn from_env() -> Self {
        let minutes: f64 = from_env("MINUTES").unwrap_or(20.0);
        let duration = Duration::from_secs_f64(minutes * 60.0);
        Options { duration, seed: from_env("SEED").unwrap_or(1), durability: from_env("TIER") }
    }
}

/// What came of a run.
#[derive(Default)]
struct Found {
    troubles: u64,
    acked: usize,
    lost: usize,
    /// While a quorum was healthy.
    longest_pause: Duration,
    longest_pause_in: String,
    /// After the first topics, and now.
    vitals: [BTreeMap<u64, Vitals>; 2],
    broken: Vec<String>,
}

/// Runs, prints, records, and fails if a promise was broken.
pub fn run(options: &Options) {
    let Some(network) = Network::build(NODES) else { return };
    let started = Instant::now();
    let mut found = Found::default();
    // A node that never serves again, or an answer that no client can use, ends the run in a panic.
    match catch_unwind(AssertUnwindSafe(|| soak(options, &network, started, &mut found))) {
        Ok(Some(())) => {}
        Ok(None) => return,
        Err(panic) => found.breaks(text_of(&*panic)),
    }
    let result = found.summary();
    println!("\n{result}");
    let durability = options.durability.map_or(String::new(), |durability| format!(" TIER={durability}"));
    let run = LongRun {
        command: format!("make soak{durability}"),
        seeds: options.seed.to_string(),
        duration: started.elapsed(),
        result,
    };
    println!("recorded in {}", run.record().expect("the record can be written").display());
    assert!(found.broken.is_empty(), "promises were broken with seed {}: {:#?}", options.seed, found.broken);
}

/// `None`: this process may not do it.
fn soak(options: &Options, network: &Network, started: Instant, found: &mut Found) -> Option<()> {
    let mut cluster = start(network)?;
    let mut plan = Plan::new(options.seed, cluster.ids(), OUTSIDER);
    let mut dice = Dice(!options.seed);
    let old = write_a_little(&cluster);
    // A disk has lost copies: until they are there again, the next fault may take the quorum of a segment.
    let mut refilling = false;
    for number in 1.. {
        let topics = Topics::start(&cluster, number, &mut dice, options.durability);
        let (since, mut bad, mut may_lose) = (Instant::now(), Vec::new(), false);
        while since.elapsed() < TOPICS_LAST {
            let (calm, trouble) = plan.draw();
            sleep(calm);
            found.troubles += 1;
            if trouble.lossy() > 0 {
                // Only then may the next disk be lost.
                cluster.wait_whole(cluster.running()[0]);
            }
            refilling = refilling && cluster.node(cluster.running()[0]).under_replicated() != Some(0);
            let quorum = trouble.leaves_quorum() && !refilling;
            may_lose |= topics.durability == Durability::PageCache && trouble.lossy() > 1;
            print!("{:>5} s  {trouble}", started.elapsed().as_secs());
            let begin = now();
            trouble::happens(&trouble, &mut cluster, network);
            found.recovers(&mut cluster, &topics);
            refilling |= trouble.lossy() > 0;
            bad.push(Bad { when: begin..now(), what: trouble.to_string(), quorum });
        }
        cluster.wait_whole(cluster.running()[0]);
        found.judge_all(&cluster, topics, &bad, may_lose);
        found.look_at(&cluster);
        if started.elapsed() >= options.duration {
            break;
        }
    }
    let lost = found.lost;
    // If its open segment was made right before all nodes lost their power, nobody can swear that it was empty. The topic
    // may say so; a record that is really lost is a fault.
    found.judge(&cluster, OLD, old, true);
    if found.lost > lost {
        found.breaks(format!("{OLD}: records are lost that had been on all disks for long"));
    }
    // Here, so that the nodes' logs are kept.
    assert!(found.broken.is_empty(), "{} promises were broken", found.broken.len());
    Some(())
}

/// Each node on a machine of its own. `None`: this process may not do it.
fn start(network: &Network) -> Option<Cluster> {
    let mut cluster = Cluster::prepare_on(network, NODES, &FLAGS);
    for id in cluster.ids() {
        if !cluster.node_mut(id).put_on_machine(DISK) {
            return None;
        }
        cluster.node_mut(id).machine_mut().get_clock().expect("a clock of its own");
    }
    cluster.node_mut(OUTSIDER).is_member = false;
    cluster.start_all_fresh();
    Some(cluster)
}

/// It has been on all disks for long when it is judged.
fn write_a_little(cluster: &Cluster) -> History {
    cluster.register(OLD, &["tier=page-cache", "segment_entries=300"]);
    let load = Load::start(cluster, OLD);
    load.wait_acked(1_000);
    load.finish()
}

impl Found {
    fn breaks(&mut self, what: String) {
        println!("  BROKEN {what}");
        self.broken.push(what);
    }

    /// Returns once writes flow and all members are healthy.
    fn recovers(&mut self, cluster: &mut Cluster, topics: &Topics) {
        let (over, wanted) = (Instant::now(), topics.acked() + ENOUGH);
        let flows = within_patience(|| (topics.acked() >= wanted).then_some(()));
        let resumed = over.elapsed();
        assert!(flows.is_some(), "writes never resumed");
        cluster.wait_healthy();
        println!(" => writes after {} ms, healthy after {} ms", resumed.as_millis(), over.elapsed().as_millis());
        if resumed > RESUMED_AFTER {
            self.breaks(format!("writes resumed after {} s only", resumed.as_secs()));
        }
    }

    /// Judges the topics and removes them.
    fn judge_all(&mut self, cluster: &Cluster, topics: Topics, bad: &[Bad], may_lose: bool) {
        let histories = topics.finish();
        let pauses = histories.iter().map(|(_, history)| longest_pause(history, bad));
        let (pause, what) = pauses.max().unwrap_or_default();
        println!(
            "  longest time without an acknowledgement while there was a quorum: {} ms ({what})",
            pause.as_millis()
        );
        if pause > PAUSE_MAX {
            self.breaks(format!(
                "a topic took no writes for {} ms, though there was a quorum: {what}",
                pause.as_millis()
            ));
        }
        if pause > self.longest_pause {
            (self.longest_pause, self.longest_pause_in) = (pause, what.to_owned());
        }
        for (topic, history) in histories {
            self.judge(cluster, &topic, history, may_lose);
            let mut client = cluster.client(cluster.running()[0]);
            eventually(&format!("{topic} is deleted"), || client.delete(&topic).ok());
        }
    }

    fn judge(&mut self, cluster: &Cluster, topic: &str, history: History, may_lose: bool) {
        let verdict = cluster.verdict(topic, history);
        println!("  {}", verdict.summary);
        self.acked += verdict.acked;
        self.lost += verdict.missing;
        let broken = verdict.violations.len();
        verdict.violations.iter().take(SHOWN).for_each(|violation| self.breaks(format!("{topic}: {violation}")));
        if broken > SHOWN {
            self.breaks(format!("{topic}: {broken} broken promises in all"));
        }
        if !may_lose {
            if verdict.missing > 0 {
                self.breaks(format!("{topic}: {} acknowledged records are lost", verdict.missing));
            }
            cluster.reported_loss(topic).into_iter().for_each(|report| self.breaks(report));
        }
    }

    /// Memory and descriptors, when nothing is under load.
    fn look_at(&mut self, cluster: &Cluster) {
        let now = Vitals::of_all(cluster);
        now.iter().for_each(|(id, vitals)| println!("  node {id}: {vitals}"));
        let [first, last] = &mut self.vitals;
        now.iter().for_each(|(id, vitals)| _ = first.entry(*id).or_insert(*vitals));
        last.clone_from(&now);
        let grown = now.iter().filter(|(id, vitals)| vitals.too_much_more_than(&first[id]));
        let grown: Vec<String> =
            grown.map(|(id, vitals)| format!("node {id} has grown: {}, then {vitals}", first[id])).collect();
        grown.into_iter().for_each(|text| self.breaks(text));
    }

    fn summary(&self) -> String {
        let [first, last] = &self.vitals;
        let grown = |of: fn(&Vitals) -> u64| {
            let each = last.iter().map(|(id, vitals)| format!("{}→{}", of(&first[id]), of(vitals)));
            each.collect::<Vec<_>>().join(" ")
        };
        let (memory, descriptors) = (grown(|vitals| vitals.mib), grown(|vitals| vitals.descriptors));
        let Found { troubles, acked, lost, longest_pause_in, .. } = self;
        let pause = self.longest_pause.as_millis();
        let broken = self.broken.first().map_or(String::new(), |first| format!(", promises broken: {first}"));
        format!(
            "faults {troubles}, acknowledged records {acked}, lost {lost}, longest time without writes {pause} ms \
             ({longest_pause_in}), memory in MiB {memory}, descriptors {descriptors}{broken}"
        )
    }
}
