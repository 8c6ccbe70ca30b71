//! One seed, from the founding of the cluster to the verdict.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use tracing_subscriber::EnvFilter;
use turmoil::Sim;
use walrus_common::sim::disk_latency::Pace;
use walrus_common::sim::{fence_check, random, steps, trace};
use walrus_common::types::Durability;
use walrus_common::{injected_bugs, sim};
use walrus_metadata::sim::replicas;
use walrus_metadata::sim::replicas::Renamed;

use crate::Options;
use crate::checker::{self, Violation};
use crate::cluster::{CLIENTS, FOUNDERS, Host, Loss, network};
use crate::faults::{Dice, Faults, Harm};
use crate::load::{self, NUMBERED, Shared, Topic};
use crate::numbered::MISSING;

/// The last one joins when things go wrong, in some runs.
const NODES: u64 = 4;
const TOPICS_MAX: u64 = 3;
const TICK: Duration = Duration::from_millis(2);
/// Longest time until the cluster is there.
const BOOT_MAX: Duration = Duration::from_secs(20);
/// How long things go wrong.
const TROUBLE: Duration = Duration::from_secs(8);
/// Longest time from the end of all faults until everything is answered and readable everywhere.
const CALM_MAX: Duration = Duration::from_secs(90);
/// A run that takes so long runs in circles: it is ended by a signal.
const REAL_SECONDS_MAX: u32 = 60;
/// After so long without faults the cluster has changed whatever it had to: its voters, and the copies of new segments. (An
/// open segment that lacks a copy is closed after 5 s.)
const SETTLED: Duration = Duration::from_secs(8);
/// A topic that comes to rest does so when things have gone wrong for so long.
const RESTS_AFTER: Duration = Duration::from_secs(1);
/// For so long a node may lead anything whose disk hangs: it notices within 1.2 s, and then its lease runs out.
const HANGING_MAX: Duration = Duration::from_secs(3);
/// Copies that hold an acknowledged record.
const WRITE_QUORUM: usize = 2;
/// Notes that are printed with a broken promise.
const NOTES_SHOWN: usize = 80;

/// What differs from seed to seed, beside the faults.
#[derive(Debug)]
struct Plan {
    /// Tier and records a segment of each topic.
    topics: Vec<(Durability, u64)>,
    slowest: Duration,
    /// How each clock runs.
    rates: Vec<f64>,
    /// The clocks are as bad as the leases allow, and no worse.
    clocks_in_bounds: bool,
    harm: Harm,
    /// The last topic is left alone after a while.
    one_rests: bool,
    /// This node is away in the end, while the two others go on.
    away: Option<u64>,
    /// And their disks are late.
    disks_are_late: bool,
}

impl Plan {
    fn draw(dice: &mut Dice) -> Self {
        // Any machine may lose its power where all topics are synced, or where records may be lost.
        let all_synced = dice.below(4) == 0;
        let harm = Harm { power: all_synced || dice.below(4) == 0, few: dice.below(4) == 0 };
        let mut durability =
            || if all_synced || dice.below(4) == 0 { Durability::Synced } else { Durability::PageCache };
        let tiers: Vec<Durability> = (0..TOPICS_MAX).map(|_| durability()).collect();
        let count = 1 + dice.below(TOPICS_MAX) as usize;
        let topics = tiers
            .into_iter()
            .take(count)
            .map(|durability| (durability, [20, 60, 200, 100_000][dice.below(4) as usize]));
        let topics = topics.collect();
        let slowest = Duration::from_millis([4, 10, 30][dice.below(3) as usize]);
        // Leases count on clocks that run wrong by at most 1 %. The safety of writes does not.
        let clocks_in_bounds = dice.below(3) != 0;
        let mut rate = || {
            let (small, wrong) = (dice.below(18), dice.below(4));
            if clocks_in_bounds { 0.991 + small as f64 / 1000.0 } else { [0.25, 0.6, 1.0, 3.0][wrong as usize] }
        };
        let rates = (0..NODES).map(|_| rate()).collect();
        let one_rests = count > 1 && dice.below(2) == 0;
        let away = (dice.below(3) == 0).then(|| 1 + dice.below(FOUNDERS));
        Plan { topics, slowest, rates, clocks_in_bounds, harm, one_rests, away, disks_are_late: false }
    }
}

/// Runs a seed and says how it went; false if a promise was broken.
pub fn one(seed: u64, options: &Options) -> bool {
    random::seed(seed);
    // SAFETY: a plain system call. Its signal ends this process.
    unsafe { libc::alarm(REAL_SECONDS_MAX) };
    trace::start(options.trace);
    // Also if nobody reads it: each hash map has its keys from the seed, so one more or less makes another run.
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
    // Errors name paths, and go to clients: they must be the same in every run of a seed.
    std::env::set_current_dir(files.path()).expect("the directory is there");
    let outcome = Run::new(seed, Path::new(".")).go();
    steps::finish().expect("the steps can be written");
    let (hash, events) = trace::digest();
    match outcome {
        Ok(summary) => {
            println!("seed {seed}: ok, trace {hash:016x} of {events} events, {summary}");
            true
        }
        Err(broken) => {
            report(seed, options, &broken);
            println!("seed {seed}: BROKEN, trace {hash:016x} of {events} events");
            false
        }
    }
}

/// Where files are in memory, if there is such a place.
fn memory() -> PathBuf {
    let shared = Path::new("/dev/shm");
    if shared.is_dir() { shared.to_owned() } else { std::env::temp_dir() }
}

fn report(seed: u64, options: &Options, broken: &[String]) {
    println!("seed {seed} breaks a promise:");
    for what in broken.iter().take(20) {
        println!("  {what}");
    }
    let bug = options.bug.as_ref().map_or(String::new(), |bug| format!(" BUG={bug}"));
    println!("again: make sim SEED={seed}{bug}          everything that happens: make sim SEED={seed}{bug} TRACE=1");
    println!("the last things that happened:");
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
    faults: Faults,
    /// Who leads what, as it was noted last.
    seen: Vec<(bool, Vec<(u64, u64)>)>,
    /// Since when the disks of running nodes hang.
    hanging: Vec<Option<Duration>>,
}

impl Run {
    fn new(seed: u64, root: &Path) -> Self {
        let mut dice = Dice::new(seed);
        // Not drawn, so that all other seeds stay the runs that they were.
        let plan = Plan { disks_are_late: seed.is_multiple_of(2), ..Plan::draw(&mut dice) };
        trace::note("plan", format!("{plan:?}"));
        let mut sim = network(seed, TICK, plan.slowest);
        let hosts: Vec<Rc<Host>> =
            (1..=NODES).zip(&plan.rates).map(|(id, rate)| Host::new(id, root.to_owned(), *rate)).collect();
        for host in hosts.iter().filter(|host| host.id <= FOUNDERS) {
            host.add_to(&mut sim);
        }
        let topics =
            (1..).zip(&plan.topics).map(|(number, (durability, entries))| Topic::new(number, *durability, *entries));
        let shared = Rc::new(Shared::new(topics.collect(), FOUNDERS));
        let faults = Faults::new(dice, hosts.clone(), plan.harm);
        let (seen, hanging) = (vec![(false, Vec::new()); hosts.len()], vec![None; hosts.len()]);
        Run { sim, plan, hosts, shared, faults, seen, hanging }
    }

    fn go(mut self) -> Result<String, Vec<String>> {
        self.run_until(BOOT_MAX, "the nodes are one cluster", false, Run::are_one_cluster)?;
        let shared = Rc::clone(&self.shared);
        self.sim.client(CLIENTS, async move {
            load::run(shared).await;
            Ok(())
        });
        self.run_until(BOOT_MAX, "a record is acknowledged", false, |run| run.shared.acked_and_sent().0 > 0)?;
        let (rest, end) = (self.sim.elapsed() + RESTS_AFTER, self.sim.elapsed() + TROUBLE);
        self.run_until(TROUBLE, "time goes on", true, |run| run.sim.elapsed() >= rest)?;
        if let Some(last) = self.shared.topics.last().filter(|_| self.plan.one_rests) {
            last.rests.set(true);
        }
        self.run_until(TROUBLE + TICK, "time goes on", true, |run| run.sim.elapsed() >= end)?;
        self.faults.heal(&mut self.sim);
        self.two_go_on()?;
        self.shared.stop.set(true);
        self.run_until(CALM_MAX, "every request is answered", false, |run| run.shared.working.get() == 0)?;
        let deadline = self.sim.elapsed() + CALM_MAX;
        while !self.faults.see_off(&mut self.sim, Duration::ZERO) {
            if self.sim.elapsed() > deadline {
                return Err(vec![format!("L: within {CALM_MAX:?} who is to leave should have left")]);
            }
            self.step()?;
        }
        // It comes back at once.
        self.faults.heal(&mut self.sim);
        self.shared.read_all.set(true);
        self.run_until(CALM_MAX, "every node shows all topics", false, |run| run.shared.all_read.get())?;
        self.verdict()
    }

    fn are_one_cluster(&self) -> bool {
        let members = |host: &Rc<Host>| host.probe().map_or(0, |probe| probe.members().min(probe.voters()));
        self.hosts.iter().filter(|host| host.is_known()).all(|host| members(host) as u64 == FOUNDERS)
    }

    /// While one of three nodes is away, new segments have two copies, and both are needed to write. Then one of these is lost
    /// for a moment.
    fn two_go_on(&mut self) -> Result<(), Vec<String>> {
        let known: Vec<Rc<Host>> = self.hosts.iter().filter(|host| host.is_known()).cloned().collect();
        let may_do_without = known.len() as u64 == FOUNDERS && !self.plan.harm.few;
        let Some(away) = self.plan.away.filter(|_| may_do_without) else { return Ok(()) };
        // Whoever has lost its disk is let in again once its lease has run out, on the clock of the Raft leader.
        self.run_until(CALM_MAX, "the nodes are one cluster again", false, Run::are_one_cluster)?;
        self.settle()?;
        let [away, lost] = [away, away % FOUNDERS + 1].map(|id| Rc::clone(&known[id as usize - 1]));
        let pace = |pace| known.iter().for_each(|host| host.disk().time.set(pace));
        if self.plan.disks_are_late {
            pace(Pace::Late);
        }
        away.crash(&mut self.sim, Loss::Process);
        self.settle()?;
        lost.crash(&mut self.sim, Loss::Process);
        lost.restart(&mut self.sim);
        let busy = |run: &Run| -> Vec<usize> {
            let topics = run.shared.topics.iter().filter(|topic| !topic.rests.get());
            topics.map(|topic| topic.history.borrow().acked()).collect()
        };
        let before = busy(self);
        let go_on = |run: &Run| busy(run).iter().zip(&before).all(|(now, before)| now > before);
        self.run_until(CALM_MAX, "two nodes take records of every topic", false, go_on)?;
        pace(Pace::Usual);
        away.restart(&mut self.sim);
        Ok(())
    }

    fn settle(&mut self) -> Result<(), Vec<String>> {
        let end = self.sim.elapsed() + SETTLED;
        self.run_until(SETTLED + TICK, "time goes on", false, |run| run.sim.elapsed() >= end)
    }

    /// Goes on until something holds. It must, within this time.
    fn run_until(
        &mut self,
        longest: Duration,
        what: &str,
        trouble: bool,
        holds: impl Fn(&Run) -> bool,
    ) -> Result<(), Vec<String>> {
        let deadline = self.sim.elapsed() + longest;
        while !holds(self) {
            if self.sim.elapsed() >= deadline {
                return Err(vec![format!("L: within {longest:?} this should have come true: {what}")]);
            }
            if trouble {
                sim::set_elapsed(self.sim.elapsed());
                let now = self.sim.elapsed();
                self.faults.step(&mut self.sim, now);
            }
            self.step()?;
        }
        Ok(())
    }

    /// One tick for everybody.
    fn step(&mut self) -> Result<(), Vec<String>> {
        sim::set_elapsed(self.sim.elapsed());
        self.sim.step().map_err(|error| vec![format!("a node gave up: {error}")])?;
        self.faults.start_anew(&mut self.sim);
        sim::set_elapsed(self.sim.elapsed());
        self.shared.nodes.set(self.hosts.iter().filter(|host| host.is_known()).count() as u64);
        self.shared.leaving.set(self.faults.leaving());
        self.look()
    }

    /// What can be seen from inside, after every tick.
    fn look(&mut self) -> Result<(), Vec<String>> {
        if let Some(broken) = fence_check::broken().or_else(replicas::broken) {
            return Err(vec![broken]);
        }
        for renamed in replicas::take_renamed() {
            self.enough_hold(&renamed)?;
            renamed.new.into_iter().for_each(|node_id| self.faults.note_new_holder(node_id));
        }
        for (host, seen) in self.hosts.iter().zip(&mut self.seen) {
            let probe = host.probe();
            let now = probe.map_or((false, Vec::new()), |probe| (probe.leads_raft(), probe.writable()));
            if now.0 != seen.0 {
                trace::note(host.name(), if now.0 { "leads the metadata" } else { "leads the metadata no more" });
            }
            if now.1 != seen.1 {
                trace::note(host.name(), format!("appends to {:?}", now.1));
                let new = now.1.iter().filter(|led| !seen.1.contains(led));
                new.for_each(|(topic, _)| self.hosts.iter().for_each(|any| any.disk().note_led(*topic)));
            }
            *seen = now;
        }
        replicas::note_led(self.seen.iter().flat_map(|(_, open)| open.iter().copied()));
        self.who_hangs_lets_go()?;
        self.one_writer()
    }

    /// S1: of the copies that are counted on now, enough are whole. (Nobody knows about those that cannot be read,
    /// and copies of the frail machine count as lost.)
    fn enough_hold(&self, segment: &Renamed) -> Result<(), Vec<String>> {
        let is_short = |host: &&Rc<Host>| {
            let readable = !host.disk().has_trouble() && !self.faults.is_frail(host);
            readable && host.probe().and_then(|probe| probe.holds(segment)) == Some(false)
        };
        let named = self.hosts.iter().filter(|host| segment.nodes.contains(&host.id));
        let short: Vec<u64> = named.filter(is_short).map(|host| host.id).collect();
        if self.plan.harm.power || segment.nodes.len() - short.len() >= WRITE_QUORUM.min(segment.nodes.len()) {
            return Ok(());
        }
        Err(vec![format!("S1: nodes {short:?} do not hold all of {segment:?}, and are counted on")])
    }

    /// A node that cannot do its work gives up what it leads.
    fn who_hangs_lets_go(&mut self) -> Result<(), Vec<String>> {
        let now = self.sim.elapsed();
        for ((host, (_, open)), since) in self.hosts.iter().zip(&self.seen).zip(&mut self.hanging) {
            let hangs = host.disk().time.get() == Pace::Hanging && host.probe().is_some();
            *since = hangs.then(|| since.unwrap_or(now));
            if self.plan.clocks_in_bounds
                && !open.is_empty()
                && since.is_some_and(|since| now.saturating_sub(since) > HANGING_MAX)
            {
                return Err(vec![format!("L: the disk of node {} hangs, and it still leads {open:?}", host.id)]);
            }
        }
        Ok(())
    }

    /// S4, S9: while all clocks keep to their bounds, no two nodes believe that a topic is theirs.
    fn one_writer(&self) -> Result<(), Vec<String>> {
        if !self.plan.clocks_in_bounds {
            return Ok(());
        }
        let mut writers = BTreeMap::new();
        for (host, (_, open)) in self.hosts.iter().zip(&self.seen) {
            for (topic, number) in open {
                if let Some((other, its)) = writers.insert(topic, (host.id, number)) {
                    return Err(vec![format!(
                        "S9: nodes {other} and {} hold leases for segments {its} and {number} of one topic",
                        host.id
                    )]);
                }
            }
        }
        Ok(())
    }

    /// Have as many copies lost records as a write quorum has? One is always the frail machine's.
    fn may_have_lost(&self, topic: &Topic) -> bool {
        let mut others = self.hosts.iter().filter(|host| !self.faults.is_frail(host));
        topic.durability == Durability::PageCache && others.any(|host| host.bereft().contains(&topic.id.get()))
    }

    fn verdict(self) -> Result<String, Vec<String>> {
        let mut broken = Vec::new();
        for topic in &self.shared.topics {
            let violations = checker::check(&topic.history.borrow(), &topic.logs.borrow());
            let has_lost = !topic.history.borrow().settled.lost.is_empty();
            let counted = |violation: &Violation| {
                (self.plan.clocks_in_bounds || !needs_clocks(violation)) && !(has_lost && is_repeated(violation))
            };
            broken.extend(violations.iter().filter(|it| counted(it)).map(|it| format!("{}: {it}", topic.name)));
            if self.plan.clocks_in_bounds && !has_lost && topic.history.borrow().errors.contains_key(MISSING) {
                broken.push(format!("{}: a producer was told that one of its batches is missing", topic.name));
            }
        }
        let reporting = self.shared.topics.iter().filter(|topic| !topic.history.borrow().settled.lost.is_empty());
        let (honest, false_alarms): (Vec<&Topic>, Vec<&Topic>) = reporting.partition(|topic| self.may_have_lost(topic));
        broken.extend(false_alarms.iter().map(|topic| {
            let lost = &topic.history.borrow().settled.lost;
            format!("S11: {} reports that {lost:?} are lost, and fewer than a write quorum of copies were", topic.name)
        }));
        if broken.is_empty() {
            let ((acked, sent), time) = (self.shared.acked_and_sent(), self.sim.elapsed().as_secs_f64());
            Ok(format!("{acked} of {sent} records acknowledged, {} topics report losses, {time:.1} s", honest.len()))
        } else {
            Err(broken)
        }
    }
}

/// Was a numbered batch stored again? It may be once records are lost, for then nobody knows which there were. (A group
/// that got it the first time seems to have skipped what lies before the second.)
fn is_repeated(violation: &Violation) -> bool {
    let (Violation::Twice { id, .. } | Violation::OutOfOrder { later: id, .. } | Violation::Skipped { id, .. }) =
        violation
    else {
        return false;
    };
    id.producer == NUMBERED
}

/// Does the promise rest on the clocks? (Reading the tail does, writing does not.)
fn needs_clocks(violation: &Violation) -> bool {
    matches!(violation, Violation::Stale { .. } | Violation::Skipped { .. } | Violation::Withheld { .. })
}
