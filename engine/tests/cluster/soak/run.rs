//! Injects incidents until the time is up, and verifies the results.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::sleep;
use std::time::{Duration, Instant};

use walrus_common::types::Durability;
use walrus_faults::DiskSize;
use walrus_testkit::cluster::{Cluster, Network};
use walrus_testkit::history::{History, now};
use walrus_testkit::poll_until_timeout;
use walrus_testkit::timing::{BALANCER, FAILOVER};
use walrus_testkit::transactions::rack_of;

use super::incident;
use super::jobs::Jobs;
use super::links::{Flood, FullLinks, Links};
use super::mechanisms::Mechanisms;
use super::mirror::Mirror;
use super::plan::Plan;
use super::pressure::Ballast;
use super::resource_usage::ResourceUsage;
use super::topics::{FaultWindow, Topics, delete, longest_pause};
use crate::support::load::Load;
use crate::support::long_run::{from_env, panic_message, print_summary};
use crate::support::rng::Rng;
use crate::support::seaweed::Seaweed;

/// Four initial members, so that a partition can leave one under pressure, and one node that may join.
const NODES: u64 = 5;
const OUTSIDER: u64 = 5;
/// Holds a node's journals and one minute of records. Only written blocks use memory.
const DISK: DiskSize = DiskSize::bytes(768 << 20);
/// Frequent fsyncs ensure that data lost by one machine is durable on the others before the next incident. Frequent
/// retention checks ensure that retention runs while a clock is wrong.
const FLAGS: [&str; 4] = ["--flush-interval-ms", "200", "--monitor-check-ms", "500"];
/// Unused objects are deleted during the run, and a compacted partition is uploaded several times.
const BUCKET_FLAGS: [&str; 4] = ["--remote-storage", "s3://walrus/soak", "--remote-delete-delay-ms", "20000"];
/// After this time, the topics are verified and replaced by new ones.
const TOPIC_LIFETIME: Duration = Duration::from_secs(60);
/// The topic that is written at the start and verified at the end.
const OLD: &str = "old";
/// Number of acknowledged records that counts as progress.
const PROGRESS_RECORDS: u64 = 200;
/// Maximum time from the end of an incident until writes resume.
const RESUME_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time without acknowledged writes while a quorum is available.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The same on full links. A follower lags there, and must first catch up if the quorum comes to need it.
const PAUSE_MAX_ON_FULL_LINKS: Duration = Duration::from_secs(15);
/// A run of this length must have used every one of the [`Mechanisms`]. A shorter one can miss some by chance.
const ALL_USED_AFTER: Duration = Duration::from_secs(10 * 60);
/// Maximum number of violations printed per topic.
const SHOWN: usize = 5;

/// Options from the environment variables `MINUTES`, `SEED` and `DURABILITY`.
pub struct Options {
    duration: Duration,
    seed: u64,
    durability: Option<Durability>,
}

impl Options {
    pub fn from_env() -> Self {
        let minutes: f64 = from_env("MINUTES").unwrap_or(20.0);
        let duration = Duration::from_secs_f64(minutes * 60.0);
        Options { duration, seed: from_env("SEED").unwrap_or(1), durability: from_env("DURABILITY") }
    }
}

/// The result of a run.
#[derive(Default)]
struct Report {
    incidents: u64,
    mechanisms: Mechanisms,
    acked: usize,
    lost: usize,
    /// The longest time without an acknowledgement while a quorum was available, and its description. The second is
    /// that on full links.
    longest_pauses: [(Duration, String); 2],
    /// Resource usage by node, after the first set of topics and after the latest one.
    usage: [BTreeMap<u64, ResourceUsage>; 2],
    violations: Vec<String>,
}

/// Runs the test and prints its summary. Panics if a guarantee was violated.
pub fn run(options: &Options) {
    let Some(network) = Network::build(NODES) else { return };
    let started = Instant::now();
    let mut report = Report::default();
    // The run panics if a node never recovers or sends an invalid response. Count that as a violation.
    match catch_unwind(AssertUnwindSafe(|| soak(options, &network, started, &mut report))) {
        Ok(Some(())) => {}
        Ok(None) => return,
        Err(panic) => report.add_violation(panic_message(&*panic)),
    }
    print_summary("soak", options.durability, &options.seed.to_string(), started.elapsed(), &report.summary());
    assert!(
        report.violations.is_empty(),
        "guarantees were violated with seed {}: {:#?}",
        options.seed,
        report.violations
    );
    if options.duration >= ALL_USED_AFTER {
        let unused = report.mechanisms.unused();
        assert!(unused.is_empty(), "the run has not tested all that it should: there were no {}", unused.join(", no "));
    }
}

/// Runs the main loop. Returns `None` without the required privileges or an S3 server.
fn soak(options: &Options, network: &Network, started: Instant, report: &mut Report) -> Option<()> {
    let mut links = Links::create(network)?;
    let store = Seaweed::start(&network.own_host())?;
    store.create_bucket();
    let mut cluster = start(network, &store)?;
    let mut plan = Plan::new(options.seed, cluster.ids(), OUTSIDER);
    let mut rng = Rng(!options.seed);
    let old = write_a_little(&cluster);
    // True while replicas are being repaired after a data loss. Another fault may then leave a segment without a
    // quorum.
    let mut repairing = false;
    for number in 1.. {
        links.draw_round_trip(&mut rng);
        let topics = Topics::start(&cluster, number, &mut rng, options.durability);
        let jobs = Jobs::start(&cluster, number);
        let mirror = Mirror::start(&cluster, number);
        let mut flood = Flood::create(&cluster, number, topics.durability);
        let (since, mut bad, mut may_lose) = (Instant::now(), Vec::new(), false);
        while since.elapsed() < TOPIC_LIFETIME {
            let pressed = plan.draw_pressure();
            let has_full_links = plan.draw_full_links();
            let ballast = pressed.map(|node| Ballast::place(&cluster, node));
            let (delay, incident) = plan.draw();
            sleep(delay);
            report.incidents += 1;
            if incident.lossy() > 0 {
                // A node may lose data only while all segments are fully replicated.
                cluster.wait_fully_replicated(cluster.running()[0]);
            }
            // Only now, because the flood would leave repair too little of the links, and its followers lag by design.
            let full_links = has_full_links.then(|| report.fill_links(&cluster, &links, &flood));
            repairing = repairing && cluster.node(cluster.running()[0]).under_replicated() != Some(0);
            let quorum = incident.leaves_quorum() && !repairing;
            may_lose |= topics.durability == Durability::PageCache && incident.lossy() > 1;
            print!("{:>5} s  {incident}", started.elapsed().as_secs());
            pressed.inspect(|node| print!(", with node {node} under pressure"));
            if has_full_links {
                print!(", on full links");
            }
            // A node that the incident restarts forgets its counters.
            report.mechanisms.count(&cluster);
            let begin = now();
            incident::inject(&incident, &mut cluster, network);
            report.wait_for_recovery(&mut cluster, &topics);
            drop(ballast);
            if let Some(full_links) = full_links {
                report.mechanisms.full_links += u64::from(full_links.finish(&mut flood));
            }
            repairing |= incident.lossy() > 0;
            bad.push(FaultWindow { when: begin..now(), what: incident.to_string(), quorum, has_full_links });
        }
        cluster.wait_fully_replicated(cluster.running()[0]);
        report.verify_all(&cluster, topics, &bad, may_lose);
        report.verify(&cluster, &flood.topic, flood.history, may_lose);
        delete(&cluster, &flood.topic);
        jobs.finish(&cluster).into_iter().take(SHOWN).for_each(|violation| report.add_violation(violation));
        let (copy, history) = mirror.finish(&cluster);
        report.verify(&cluster, &copy, history, false);
        delete(&cluster, &copy);
        report.mechanisms.count(&cluster);
        report.check_resources(&cluster);
        if started.elapsed() >= options.duration {
            break;
        }
    }
    let lost = report.lost;
    // If the open segment was created just before all nodes lost power, no node can prove that it was empty. The topic
    // may therefore report a possible loss, but no record may actually be missing.
    report.verify(&cluster, OLD, old, true);
    if report.lost > lost {
        report.add_violation(format!("{OLD}: lost records that had long been fsynced on all replicas"));
    }
    // Panic while the cluster still exists, so that the nodes' logs are kept.
    assert!(report.violations.is_empty(), "{} violations", report.violations.len());
    Some(())
}

/// Starts each node on its own machine. Returns `None` if the process lacks the required privileges.
fn start(network: &Network, store: &Seaweed) -> Option<Cluster> {
    let mut cluster = Cluster::prepare_on(network, NODES, &[&[FAILOVER, BALANCER][..], &FLAGS, &BUCKET_FLAGS].concat());
    for id in cluster.ids() {
        let node = cluster.node_mut(id);
        node.flags.extend(["--rack".to_owned(), rack_of(id)]);
        node.variables = store.variables();
        if !node.put_on_machine(DISK) {
            return None;
        }
        node.machine_mut().enable_clock().expect("the clock library compiles");
    }
    cluster.node_mut(OUTSIDER).is_member = false;
    cluster.start_all_fresh();
    Some(cluster)
}

/// Writes the records of [`OLD`], which will have been fsynced long before they are verified.
fn write_a_little(cluster: &Cluster) -> History {
    cluster.register(OLD, &["durability=page-cache", "segment_entries=300"]);
    let load = Load::start(cluster, OLD);
    load.wait_acked(1_000);
    load.finish()
}

impl Report {
    fn add_violation(&mut self, what: String) {
        println!("  VIOLATION {what}");
        self.violations.push(what);
    }

    /// Fills the links of a healthy cluster, which must not take that for a failure.
    fn fill_links<'a>(&mut self, cluster: &Cluster, links: &'a Links, flood: &Flood) -> FullLinks<'a> {
        self.mechanisms.count(cluster);
        let failovers_before = self.mechanisms.failovers();
        let full_links = links.fill(cluster, flood);

        self.mechanisms.count(cluster);
        let failovers = self.mechanisms.failovers() - failovers_before;
        if failovers > 0 {
            self.add_violation(format!("{failovers} partitions failed over, although the links were only full"));
        }
        full_links
    }

    /// Waits until writes resume and all members are healthy.
    fn wait_for_recovery(&mut self, cluster: &mut Cluster, topics: &Topics) {
        let (over, wanted) = (Instant::now(), topics.acked() + PROGRESS_RECORDS);
        let progress = poll_until_timeout(|| (topics.acked() >= wanted).then_some(()));
        let resumed = over.elapsed();
        assert!(progress.is_some(), "writes never resumed");
        cluster.wait_healthy();
        println!(" => writes after {} ms, healthy after {} ms", resumed.as_millis(), over.elapsed().as_millis());
        if resumed > RESUME_TIMEOUT {
            self.add_violation(format!("writes took {} s to resume", resumed.as_secs()));
        }
    }

    /// Verifies and deletes the topics.
    fn verify_all(&mut self, cluster: &Cluster, topics: Topics, bad: &[FaultWindow], may_lose: bool) {
        let histories = topics.finish();
        for (is_on_full_links, pause_max) in [(false, PAUSE_MAX), (true, PAUSE_MAX_ON_FULL_LINKS)] {
            let pauses = histories.iter().map(|(_, history)| longest_pause(history, bad, is_on_full_links));
            let (pause, what) = pauses.max().unwrap_or_default();
            let links = if is_on_full_links { " on full links" } else { "" };
            let text = format!("{} ms{links} ({what})", pause.as_millis());
            println!("  longest time without an acknowledgement while there was a quorum: {text}");
            if pause > pause_max {
                self.add_violation(format!("a topic accepted no writes despite a quorum for {text}"));
            }
            let longest = &mut self.longest_pauses[usize::from(is_on_full_links)];
            if pause >= longest.0 {
                *longest = (pause, text);
            }
        }
        for (topic, history) in histories {
            self.verify(cluster, &topic, history, may_lose);
            delete(cluster, &topic);
        }
    }

    fn verify(&mut self, cluster: &Cluster, topic: &str, history: History, may_lose: bool) {
        let verdict = cluster.verdict(topic, history);
        println!("  {}", verdict.summary);
        self.acked += verdict.acked;
        self.lost += verdict.missing;
        let violations = verdict.violations.len();
        verdict.violations.iter().take(SHOWN).for_each(|violation| self.add_violation(format!("{topic}: {violation}")));
        if violations > SHOWN {
            self.add_violation(format!("{topic}: {violations} violations in total"));
        }
        if !may_lose {
            if verdict.missing > 0 {
                self.add_violation(format!("{topic}: {} acknowledged records are lost", verdict.missing));
            }
            cluster.reported_loss(topic).into_iter().for_each(|report| self.add_violation(report));
        }
    }

    /// Samples memory and file descriptors while there is no load, and reports leaks.
    fn check_resources(&mut self, cluster: &Cluster) {
        let now = ResourceUsage::of_all(cluster);
        now.iter().for_each(|(id, usage)| println!("  node {id}: {usage}"));
        let [first, last] = &mut self.usage;
        now.iter().for_each(|(id, usage)| _ = first.entry(*id).or_insert(*usage));
        last.clone_from(&now);
        let grown = now.iter().filter(|(id, usage)| usage.has_leaked_since(&first[id]));
        let grown: Vec<String> =
            grown.map(|(id, usage)| format!("node {id} may be leaking: from {} to {usage}", first[id])).collect();
        grown.into_iter().for_each(|text| self.add_violation(text));
    }

    fn summary(&self) -> String {
        let [first, last] = &self.usage;
        let grown = |of: fn(&ResourceUsage) -> u64| {
            let each = last.iter().map(|(id, usage)| format!("{}→{}", of(&first[id]), of(usage)));
            each.collect::<Vec<_>>().join(" ")
        };
        let (memory, descriptors) = (grown(|usage| usage.mib), grown(|usage| usage.descriptors));
        let Report { incidents, mechanisms, acked, lost, .. } = self;
        let [(_, pause), (_, pause_on_full_links)] = &self.longest_pauses;
        let violations = self.violations.first().map_or(String::new(), |first| format!(", first violation: {first}"));
        format!(
            "faults {incidents}, acknowledged records {acked}, lost {lost}, longest time without writes {pause} and \
             {pause_on_full_links}, {mechanisms}, memory in MiB {memory}, descriptors {descriptors}{violations}"
        )
    }
}
