//! Runs one seed, from bootstrapping the cluster to the final check.

mod full_links;
mod liveness;
mod panics;
mod slow_majority;
mod status;
mod tiering;
mod verdict;
mod voters;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use tracing_subscriber::EnvFilter;
use turmoil::Sim;
use walrus_common::sim::disk_latency::Pace;
use walrus_common::sim::{fence_check, random, steps, trace};
use walrus_common::types::{NodeId, PartitionId};
use walrus_common::{injected_bugs, sim};
use walrus_engine::node::probe::Probe;
use walrus_metadata::sim::replicas;
use walrus_metadata::sim::replicas::ReplicaSetChange;
use walrus_testkit::transactions::Decision;

use self::tiering::Tiering;
use crate::Options;
use crate::cluster::{CLIENTS, FOUNDERS, Host, Loss, network};
use crate::faults::{Faults, Rng};
use crate::features::Feature;
use crate::groups::{Group, Protocol};
use crate::latecomers::Latecomers;
use crate::load::{self, Shared, Topic};
use crate::plan::Plan;
use crate::transactions::{self, Clients, Queue};
use crate::uses::Uses;

const TICK: Duration = Duration::from_millis(2);
/// Timeout for the cluster to form.
const BOOT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long faults are injected.
const FAULT_DURATION: Duration = Duration::from_secs(8);
/// Timeout, after the faults have ended, for all requests to complete and all topics to be readable everywhere.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// A run that takes this many real seconds is stuck, and is killed by SIGALRM.
const REAL_SECONDS_MAX: u32 = 400;
/// After this long without faults, the voters and the replica sets of open segments are stable. An under-replicated
/// open segment is closed after 5 s.
const STABILIZATION_TIME: Duration = Duration::from_secs(8);
/// When the idle topic, if any, stops receiving writes, counted from the start of the faults.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// How often the operator looks for a node whose new disk the cluster refuses.
const OPERATOR_INTERVAL: Duration = Duration::from_secs(2);
/// When a node starts to leave in the runs that decommission one, counted likewise.
const LEAVE_AFTER: Duration = Duration::from_secs(5);
/// Timeout, after the faults have ended, for each kind of background work.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(45);
/// Number of ticks between two checks of that work.
const PROGRESS_CHECK_TICKS: u32 = 10;
/// How long a node with a stalled disk may stay leader, on top of its lease. Detecting the stall takes up to 1.2 s.
const STALL_MAX: Duration = Duration::from_secs(2);
/// Minimum number of replicas that hold an acknowledged record.
const WRITE_QUORUM: usize = 2;
/// Number of trace lines that are printed after a violation.
const NOTES_SHOWN: usize = 80;

/// Returns true if the nodes report wrong pressures in this seed.
pub fn has_false_pressures(seed: u64) -> bool {
    seed % 3 == 2
}

/// Runs one seed and prints the result. Returns false if a guarantee was violated.
pub fn one(seed: u64, options: &Options) -> bool {
    random::seed(seed);
    if has_false_pressures(seed) {
        sim::pressure::falsify(seed);
    }
    // SAFETY: a plain system call. Its signal ends this process.
    unsafe { libc::alarm(REAL_SECONDS_MAX) };
    trace::start(options.trace);
    panics::watch();
    // Install a subscriber even without `--trace`. Hash maps take their keys from the seed, so creating one more or
    // fewer would change the run.
    let wanted = if options.trace { std::env::var("RUST_LOG").unwrap_or("info".into()) } else { "off".into() };
    let filter = EnvFilter::new(wanted);
    tracing_subscriber::fmt().with_env_filter(filter).without_time().with_ansi(false).init();
    let bug = options.bug.as_ref().and_then(|name| injected_bugs::ALL.iter().find(|(known, _)| known == name));
    if let Some((_, bug)) = bug {
        injected_bugs::switch_on(*bug);
    }
    if let Some(dir) = &options.steps {
        steps::write_to(&dir.join(format!("{seed}.jsonl"))).expect("the directory for steps can be written to");
    }
    let files = tempfile::Builder::new().prefix("walrus-sim").tempdir_in(memory()).expect("a directory for files");
    // Error messages contain paths and are sent to clients, so use relative paths to keep runs deterministic.
    std::env::set_current_dir(files.path()).expect("the directory is there");
    // The directory's name is drawn from that clock, and must differ from those of other runs.
    crate::real_clock::stop();
    let outcome = Run::new(seed, Path::new(".")).go(options.trace);
    steps::finish().expect("the steps can be written");
    let (hash, events) = trace::digest();
    let features = Plan::of_seed(seed).describe();
    match outcome {
        Ok(summary) => {
            println!("{}", Uses::of_this_run());
            println!("seed {seed}: ok, trace {hash:016x} of {events} events, {features}, {summary}");
            true
        }
        Err(broken) => {
            report(seed, options, &broken);
            println!("seed {seed}: FAILED, trace {hash:016x} of {events} events, {features}");
            false
        }
    }
}

/// Returns a memory-backed directory if there is one, and otherwise the temporary directory.
fn memory() -> PathBuf {
    let shared = Path::new("/dev/shm");
    if shared.is_dir() { shared.to_owned() } else { std::env::temp_dir() }
}

fn report(seed: u64, options: &Options, broken: &[String]) {
    println!("seed {seed} violates a guarantee:");
    for what in broken.iter().take(20) {
        println!("  {what}");
    }
    let bug = options.bug.as_ref().map_or(String::new(), |bug| format!(" BUG={bug}"));
    println!("to reproduce: make sim SEED={seed}{bug} (add TRACE=1 to print every event)");
    println!("most recent events:");
    let notes = trace::notes();
    for note in notes.iter().skip(notes.len().saturating_sub(NOTES_SHOWN)) {
        println!("{note}");
    }
}

struct Run {
    sim: Sim<'static>,
    plan: Plan,
    hosts: Vec<Rc<Host>>,
    shared: Rc<Shared>,
    /// The clients of a run with keyed records.
    keyed: Option<Rc<Clients>>,
    queue: Option<Rc<Queue>>,
    latecomers: Option<Rc<Latecomers>>,
    groups: Vec<Rc<Group>>,
    faults: Faults,
    tiering: Option<Tiering>,
    /// For each host as of the last tick: whether it is the Raft leader, and the segments that it appends to.
    seen: Vec<(bool, Vec<(PartitionId, u64)>)>,
    /// For each running node, when its disk began to stall.
    stalled_since: Vec<Option<Duration>>,
}

impl Run {
    fn new(seed: u64, root: &Path) -> Self {
        let mut rng = Rng::new(seed);
        let plan = Plan::draw(seed, &mut rng);
        trace::note("plan", format!("{plan:?}"));
        let mut sim = network(seed, TICK, plan.slowest);
        let tiering = plan.features.has(Feature::Tiering).then(|| Tiering::new(seed, &plan));
        let host = |id| Host::new(id, &plan, root.to_owned(), tiering.as_ref().map(Tiering::bucket));
        let hosts: Vec<Rc<Host>> = (1..=plan.rates.len() as u64).map(host).collect();
        for host in hosts.iter().filter(|host| host.id <= NodeId(plan.first_nodes)) {
            host.add_to(&mut sim);
        }
        let shared = Rc::new(Shared::new(&plan, plan.first_nodes));
        let keyed = plan.features.is_keyed().then(|| Rc::new(transactions::clients(&shared)));
        let producers = keyed.as_ref().filter(|_| plan.features.has(Feature::ShareGroup));
        let queue = producers.map(|clients| Rc::new(Queue::fed_by(clients, "workers")));
        let has_latecomers = queue.is_some() && plan.liveness.is_none() && plan.clocks_in_bounds;
        let bucket = tiering.as_ref().filter(|_| has_latecomers).map(Tiering::bucket);
        let latecomers = bucket.map(|bucket| Rc::new(Latecomers::new(&shared, bucket)));
        let groups = [(Feature::ClassicGroup, Protocol::Classic), (Feature::ConsumerGroup, Protocol::Consumer)];
        let groups = groups.into_iter().filter(|(feature, _)| plan.features.has(*feature));
        let groups = groups.map(|(_, protocol)| Rc::new(Group::new(protocol, &shared))).collect();
        let faults = Faults::new(rng, hosts.clone(), plan.limits, plan.fragile);
        let (seen, stalled_since) = (vec![(false, Vec::new()); hosts.len()], vec![None; hosts.len()]);
        Run { sim, plan, hosts, shared, keyed, queue, latecomers, groups, faults, tiering, seen, stalled_since }
    }

    fn go(mut self, shows_history: bool) -> Result<String, Vec<String>> {
        self.run_until(BOOT_TIMEOUT, "the nodes are one cluster", false, Run::are_one_cluster)?;
        let load = load::run(
            Rc::clone(&self.shared),
            self.keyed.clone(),
            self.queue.clone(),
            self.latecomers.clone(),
            self.groups.clone(),
        );
        let operator = status::release_readers(Rc::clone(&self.shared));
        self.sim.client(CLIENTS, async move {
            tokio::task::spawn_local(operator);
            load.await;
            Ok(())
        });
        self.run_until(BOOT_TIMEOUT, "a record is acknowledged", false, |run| {
            run.acked().iter().any(|count| *count > 0)
        })?;
        if let Some(clients) = self.keyed.clone().filter(|_| self.plan.features.has(Feature::Transactions)) {
            let has_committed = |_: &Run| clients.history().confirmed(Decision::Commit) > 0;
            self.run_until(BOOT_TIMEOUT, "a transaction is committed", false, has_committed)?;
        }
        if let Some(queue) = self.queue.clone() {
            self.run_until(BOOT_TIMEOUT, "a record is accepted", false, |_| queue.history().accepted() > 0)?;
        }
        let mut longest_pause = String::new();
        if let Some(liveness) = self.plan.liveness.clone() {
            longest_pause = format!(", longest pause {:.1} s", self.check_liveness(&liveness)?.as_secs_f64());
        } else {
            self.inject_faults()?;
            self.recover_under_load()?;
        }
        self.shared.stop.set(true);
        let stopped_at = load::now();
        self.wait_for(PROGRESS_TIMEOUT, "the groups have settled", |run| {
            run.groups.iter().find_map(|group| group.unsettled(stopped_at))
        })?;
        self.groups.iter().for_each(|group| group.finish());
        self.run_until(RECOVERY_TIMEOUT, "every request is answered", false, |run| run.shared.working.get() == 0)?;
        self.finish_decommission()?;
        self.shared.read_all.set(true);
        // A partition may be offline until a node that lost its disk has rejoined.
        let longest = self.rejoin_timeout();
        self.wait_for(longest, "the clients have finished", |run| run.shared.awaited.get().map(Into::into))?;
        self.wait_for_nodes("compaction and retention have finished", Probe::pending_cleanup)?;
        self.wait_for_nodes("every partition is fully replicated", Probe::pending_repair)?;
        self.wait_for_nodes("every node has its files", Probe::missing_file)?;
        self.wait_for_nodes("the voters are complete", Probe::pending_voter_change)?;
        // Before the copy of the cluster starts, which is a problem for good.
        self.check_status()?;
        self.finish_tiering()?;
        self.hosts.iter().filter_map(|host| host.probe()).for_each(|probe| probe.count_uses());
        Ok(self.verdict(shows_history)? + &longest_pause)
    }

    /// Checks the work that must finish while the clients are still busy.
    fn recover_under_load(&mut self) -> Result<(), Vec<String>> {
        self.continue_with_two_nodes()?;
        if self.plan.features.has_any([Feature::Repair, Feature::Decommission]) {
            self.finish_decommission()?;
            self.wait_for_nodes("every partition is fully replicated under load", Probe::pending_repair)?;
        }
        if self.plan.is_large() { self.replace_voter() } else { Ok(()) }
    }

    /// Injects the random faults and the operator's actions, and then ends all faults.
    fn inject_faults(&mut self) -> Result<(), Vec<String>> {
        let began = self.sim.elapsed();
        let run_for = |run: &mut Run, time: Duration| {
            run.run_until(time + TICK, "a fault phase ends", true, |run| run.sim.elapsed() >= began + time)
        };
        self.tiering.iter().for_each(Tiering::begin_faults);
        run_for(self, IDLE_AFTER)?;
        if let Some(last) = self.shared.topics.last().filter(|_| self.plan.has_idle_topic) {
            last.is_idle.set(true);
        }
        if self.plan.features.has(Feature::Decommission) {
            self.faults.add_spare_node(&mut self.sim, began + IDLE_AFTER);
            run_for(self, LEAVE_AFTER)?;
            self.faults.decommission(&mut self.sim, began + LEAVE_AFTER);
        }
        run_for(self, FAULT_DURATION)?;
        self.tiering.iter_mut().for_each(Tiering::heal);
        self.faults.heal(&mut self.sim);
        if self.plan.features.has(Feature::Repair) {
            self.faults.replace_disk(&mut self.sim);
        }
        Ok(())
    }

    /// Waits until the leaving node, if any, has been removed, and restarts it so that it joins again.
    fn finish_decommission(&mut self) -> Result<(), Vec<String>> {
        let deadline = self.sim.elapsed() + RECOVERY_TIMEOUT;
        while !self.faults.finish_decommission(&mut self.sim, Duration::ZERO) {
            if self.sim.elapsed() > deadline {
                return Err(vec![format!("L: decommissioning did not finish within {RECOVERY_TIMEOUT:?}")]);
            }
            self.step()?;
        }
        self.faults.heal(&mut self.sim);
        Ok(())
    }

    /// Waits until all nodes run, and `pending` finds no work left on any of them.
    fn wait_for_nodes(&mut self, what: &str, pending: fn(&Probe) -> Option<String>) -> Result<(), Vec<String>> {
        self.wait_for(PROGRESS_TIMEOUT, what, |run| {
            run.hosts.iter().filter(|host| host.has_started()).find_map(|host| {
                let reason = host.probe().map_or_else(|| Some("it is not running".into()), |probe| pending(&probe))?;
                Some(format!("node {}: {reason}", host.id))
            })
        })
    }

    /// Like [`Run::run_until`] without faults, for a condition that can say why it does not hold.
    fn wait_for(
        &mut self,
        longest: Duration,
        what: &str,
        pending: impl Fn(&Run) -> Option<String>,
    ) -> Result<(), Vec<String>> {
        let deadline = self.sim.elapsed() + longest;
        while let Some(reason) = pending(self) {
            if self.sim.elapsed() >= deadline {
                return Err(vec![format!("L: timed out after {longest:?} waiting until {what}: {reason}")]);
            }
            (0..PROGRESS_CHECK_TICKS).try_for_each(|_| self.step())?;
        }
        trace::note("progress", what);
        Ok(())
    }

    /// Returns the number of acknowledged records in each topic that is not idle.
    fn acked(&self) -> Vec<usize> {
        let busy = self.shared.topics.iter().enumerate().filter(|(_, topic)| !topic.is_idle.get());
        let acked = |(index, topic): (usize, &Topic)| match &self.keyed {
            Some(clients) => clients.history().acked(index),
            None => topic.history.borrow().acked(),
        };
        busy.map(acked).collect()
    }

    /// Crashes one of three nodes, so that new segments have two replicas that are both needed for writes. Then
    /// restarts one of those two and checks that writes resume.
    fn continue_with_two_nodes(&mut self) -> Result<(), Vec<String>> {
        let known: Vec<Rc<Host>> = self.hosts.iter().filter(|host| host.has_started()).cloned().collect();
        let may_do_without = known.len() as u64 == FOUNDERS && !self.plan.limits.three_nodes;
        let Some(away) = self.plan.away.filter(|_| may_do_without) else { return Ok(()) };
        self.wait_until_one_cluster()?;
        self.wait_until_stable()?;
        let [away, lost] = [away, away % FOUNDERS + 1].map(|id| Rc::clone(&known[id as usize - 1]));
        let pace = |pace| known.iter().for_each(|host| host.disk().time.set(pace));
        if self.plan.disks_are_late {
            pace(Pace::Late);
        }
        away.crash(&mut self.sim, Loss::Process);
        self.wait_until_stable()?;
        lost.crash(&mut self.sim, Loss::Process);
        lost.restart(&mut self.sim);
        let before = self.acked();
        let go_on = |run: &Run| run.acked().iter().zip(&before).all(|(now, before)| now > before);
        self.run_until(RECOVERY_TIMEOUT, "two nodes accept writes to every topic", false, go_on)?;
        pace(Pace::Usual);
        away.restart(&mut self.sim);
        Ok(())
    }

    fn wait_until_stable(&mut self) -> Result<(), Vec<String>> {
        let end = self.sim.elapsed() + STABILIZATION_TIME;
        self.run_until(STABILIZATION_TIME + TICK, "the stabilization period ends", false, |run| {
            run.sim.elapsed() >= end
        })
    }

    /// Advances the simulation until `holds` is true, and reports a liveness violation after `longest`.
    fn run_until(
        &mut self,
        longest: Duration,
        what: &str,
        inject_faults: bool,
        holds: impl Fn(&Run) -> bool,
    ) -> Result<(), Vec<String>> {
        let deadline = self.sim.elapsed() + longest;
        while !holds(self) {
            if self.sim.elapsed() >= deadline {
                return Err(vec![format!("L: timed out after {longest:?} waiting until {what}")]);
            }
            if inject_faults {
                sim::set_elapsed(self.sim.elapsed());
                let now = self.sim.elapsed();
                self.faults.step(&mut self.sim, now);
            }
            self.step()?;
        }
        Ok(())
    }

    /// Advances all hosts by one tick and checks the invariants.
    fn step(&mut self) -> Result<(), Vec<String>> {
        sim::set_elapsed(self.sim.elapsed());
        let cause = |error| panics::first().unwrap_or_else(|| format!("a node exited with an error: {error}"));
        self.sim.step().map_err(|error| vec![cause(error)])?;
        self.faults.restart_failed(&mut self.sim);
        if self.sim.elapsed().as_millis() % OPERATOR_INTERVAL.as_millis() < TICK.as_millis() {
            self.faults.give_up_awaited_disk();
        }
        sim::set_elapsed(self.sim.elapsed());
        self.shared.nodes.set(self.hosts.iter().filter(|host| host.has_started()).count() as u64);
        self.shared.leaving.set(self.faults.leaving());
        self.step_bucket()?;
        self.check_invariants()
    }

    /// Checks the invariants on the nodes' internal state.
    fn check_invariants(&mut self) -> Result<(), Vec<String>> {
        if let Some(broken) = panics::first().or_else(fence_check::broken).or_else(replicas::broken) {
            return Err(vec![broken]);
        }
        for renamed in replicas::take_replica_set_changes() {
            self.check_replica_set(&renamed)?;
            renamed.new.into_iter().for_each(|node_id| self.faults.record_new_holder(node_id));
        }
        for (host, seen) in self.hosts.iter().zip(&mut self.seen) {
            let probe = host.probe();
            let now = probe.map_or((false, Vec::new()), |probe| (probe.leads_raft(), probe.writable()));
            if now.0 != seen.0 {
                trace::note(host.name(), if now.0 { "becomes Raft leader" } else { "is no longer Raft leader" });
            }
            if now.1 != seen.1 {
                trace::note(host.name(), format!("appends to {:?}", now.1));
                let new = now.1.iter().filter(|led| !seen.1.contains(led));
                new.for_each(|(topic, _)| self.hosts.iter().for_each(|any| any.disk().record_led(*topic)));
            }
            *seen = now;
        }
        replicas::record_led(self.seen.iter().flat_map(|(_, open)| open.iter().copied()));
        // A check also prunes the indexes, so changes must get the time to accumulate in them.
        if self.sim.elapsed().as_millis().is_multiple_of(50) {
            self.hosts.iter().filter_map(|host| host.probe()).for_each(|probe| probe.check_status_indexes());
        }
        self.check_stalled_nodes_step_down()?;
        self.check_voters()?;
        self.check_single_leader()
    }

    /// Checks S1: enough members of a segment's new replica set are complete. Replicas on a faulty disk or on the
    /// fragile machine cannot be checked and get the benefit of the doubt.
    fn check_replica_set(&self, segment: &ReplicaSetChange) -> Result<(), Vec<String>> {
        let is_short = |host: &&Rc<Host>| {
            let readable = !host.disk().has_fault() && !self.faults.is_fragile(host);
            readable && host.probe().and_then(|probe| probe.holds(segment)) == Some(false)
        };
        let named = self.hosts.iter().filter(|host| segment.nodes.contains(&host.id));
        let short: Vec<NodeId> = named.filter(is_short).map(|host| host.id).collect();
        if self.plan.limits.power || segment.nodes.len() - short.len() >= WRITE_QUORUM.min(segment.nodes.len()) {
            return Ok(());
        }
        Err(vec![format!("S1: nodes {short:?} are in the replica set of {segment:?} but are incomplete")])
    }

    /// Checks that a node with a stalled disk steps down as leader if the others can take over.
    fn check_stalled_nodes_step_down(&mut self) -> Result<(), Vec<String>> {
        let now = self.sim.elapsed();
        // With a second fault, the majority may need the stalled node, which then rightly stays.
        let running = self.hosts.iter().filter(|host| host.has_started());
        let healthy = running.filter(|host| host.up.get() && host.disk().time.get() != Pace::Hanging).count();
        let others_can_take_over = self.faults.active() <= 1 && 2 * healthy as u64 > self.shared.nodes.get();
        for ((host, (_, open)), since) in self.hosts.iter().zip(&self.seen).zip(&mut self.stalled_since) {
            let is_stalled = host.disk().time.get() == Pace::Hanging && host.probe().is_some() && others_can_take_over;
            *since = is_stalled.then(|| since.unwrap_or(now));
            let lease = host.probe().map_or(Duration::ZERO, |probe| probe.lease_limit());
            if self.plan.clocks_in_bounds
                && !open.is_empty()
                && since.is_some_and(|since| now.saturating_sub(since) > STALL_MAX + lease)
            {
                return Err(vec![format!("L: node {} has a stalled disk but still leads {open:?}", host.id)]);
            }
        }
        Ok(())
    }

    /// Checks S4 and S9: if clock drift is within bounds, no two nodes consider themselves leader of one partition.
    fn check_single_leader(&self) -> Result<(), Vec<String>> {
        if !self.plan.clocks_in_bounds {
            return Ok(());
        }
        let mut writers = BTreeMap::new();
        for (host, (_, open)) in self.hosts.iter().zip(&self.seen) {
            for (topic, number) in open {
                if let Some((other, its)) = writers.insert(topic, (host.id, number)) {
                    return Err(vec![format!(
                        "S9: nodes {other} and {} hold leases for segments {its} and {number} of one partition",
                        host.id
                    )]);
                }
            }
        }
        Ok(())
    }
}
