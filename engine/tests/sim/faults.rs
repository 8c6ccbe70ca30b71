//! What goes wrong, and when: drawn from the seed.

use std::rc::Rc;
use std::time::Duration;

use turmoil::Sim;
use walrus_common::sim::{fence_check, trace};
use walrus_engine::node::probe::Probe;
use walrus_metadata::sim::replicas;

use crate::cluster::{CLIENTS, FOUNDERS, Host, Loss};
use crate::disk::Trouble;

/// What messages of a link take that was slow for a while.
const LATENCY_AFTER: Duration = Duration::from_millis(2);

/// Numbers of its own, so that the schedule does not depend on what nodes and clients draw.
pub struct Dice(u64);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Dice(seed ^ 0x5851_f42d_4c95_7f2d)
    }

    /// A number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let word = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (word ^ (word >> 31)) % end
    }

    fn ms(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.below(to - from))
    }
}

/// How a link is disturbed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cut {
    /// Messages wait until the link is mended, as if they had been sent again.
    Held,
    /// Messages are lost, and with them the connections: both ends wait for what never comes.
    Lost,
    /// Messages in this direction are lost.
    LostOneWay,
}

/// What ends, and when.
struct Ongoing {
    until: Duration,
    what: What,
}

enum What {
    Down(Rc<Host>),
    Disk(Rc<Host>),
    Cut(String, String, Cut),
}

/// What may happen to machines, so that the promises hold all the same.
#[derive(Debug, Clone, Copy)]
pub struct Harm {
    /// Any of them may lose its power at any time, several together: all topics are synced, or records may be lost
    /// if that is reported.
    pub power: bool,
    /// There are three nodes, and one of them may leave. With two voters no disk may be lost.
    pub few: bool,
}

/// The schedule of one run.
pub struct Faults {
    dice: Dice,
    hosts: Vec<Rc<Host>>,
    ongoing: Vec<Ongoing>,
    next: Duration,
    /// Whom to cut off for the second time, and when.
    second_cut: Option<(Duration, Rc<Host>)>,
    /// No more than so many at a time.
    ongoing_max: usize,
    harm: Harm,
    /// The one machine that may also lose its disk, or have one whose writes fail; and lose its power where
    /// that loses records. One is less than a write quorum.
    frail: u64,
    /// The node that is to leave, until it is a member no more.
    leaving: Option<Rc<Host>>,
    /// A node whose copy of a segment counts since a moment ago.
    new_holder: Option<u64>,
}

impl Faults {
    /// `hosts`: also those that nobody has started yet, who may join later.
    pub fn new(mut dice: Dice, hosts: Vec<Rc<Host>>, harm: Harm) -> Self {
        let frail = 1 + dice.below(hosts.len() as u64);
        let ongoing_max = 2 + dice.below(3) as usize;
        let (ongoing, next, second_cut, leaving, new_holder) = Default::default();
        Faults { dice, hosts, ongoing, next, second_cut, ongoing_max, harm, frail, leaving, new_holder }
    }

    /// The machine of which copies may be lost at any time.
    pub fn is_frail(&self, host: &Host) -> bool {
        host.id == self.frail
    }

    /// The metadata count on a copy that they have not named before. Its node may not know it yet.
    pub fn note_new_holder(&mut self, node_id: u64) {
        self.new_holder = Some(node_id);
    }

    /// Machines whose node was started at least once.
    fn known(&self) -> Vec<Rc<Host>> {
        self.hosts.iter().filter(|host| host.is_known()).cloned().collect()
    }

    /// The node that is to leave. Somebody has to tell the cluster.
    pub fn leaving(&self) -> Option<u64> {
        self.leaving.as_ref().map(|host| host.id)
    }

    /// Ends what is over, and begins something new when it is time.
    pub fn step(&mut self, sim: &mut Sim<'_>, now: Duration) {
        self.end(sim, now);
        self.see_off(sim, now);
        self.crash_after_promise(sim, now);
        self.crash_new_holder(sim, now);
        self.hang_who_was_deposed(now);
        self.second_cuts(sim, now);
        if now < self.next || self.ongoing.len() >= self.ongoing_max {
            return;
        }
        // Short pauses are more frequent than long ones: faults that meet are what matters.
        let pause = if self.dice.below(3) == 0 { self.dice.ms(300, 1500) } else { self.dice.ms(10, 300) };
        self.next = now + pause;
        self.begin(sim, now);
    }

    /// Who cannot go on starts again by itself.
    pub fn start_anew(&self, sim: &mut Sim<'_>) {
        for host in self.hosts.iter().filter(|host| host.failed.get() && !self.is_going_down(host)) {
            host.crash(sim, Loss::Process);
            host.restart(sim);
        }
    }

    /// Ends everything.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        trace::note("faults", "everything is mended");
        if let Some((_, victim)) = self.second_cut.take() {
            self.set_latency(sim, &victim, LATENCY_AFTER);
        }
        self.end(sim, Duration::MAX);
    }

    fn end(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let (over, rest) = std::mem::take(&mut self.ongoing).into_iter().partition(|ongoing| ongoing.until <= now);
        self.ongoing = rest;
        for Ongoing { what, .. } in over {
            match what {
                What::Down(host) => {
                    if host.up.get() {
                        host.crash(sim, Loss::Process);
                    }
                    host.restart(sim);
                }
                What::Disk(host) => {
                    host.disk().set_trouble(Trouble::None);
                    if host.gave_up.get() && !self.is_going_down(&host) {
                        host.crash(sim, Loss::Process);
                        host.restart(sim);
                    }
                }
                What::Cut(a, b, cut) => {
                    trace::note("network", format!("{a} - {b}: mended"));
                    match cut {
                        Cut::Held => sim.release(a.as_str(), b.as_str()),
                        Cut::Lost => sim.repair(a.as_str(), b.as_str()),
                        Cut::LostOneWay => sim.repair_oneway(a.as_str(), b.as_str()),
                    }
                }
            }
        }
    }

    fn begin(&mut self, sim: &mut Sim<'_>, now: Duration) {
        match self.dice.below(130) {
            0..22 => self.crash(sim, now, Loss::Process),
            22..32 => self.crash(sim, now, Loss::Power),
            32..36 => self.stop_in_order(now),
            36..59 => self.isolate(sim, now),
            59..84 => self.stutter(sim, now),
            84..97 => {
                let (a, b) = self.pair();
                self.cut(sim, now, a, b);
            }
            100..104 => self.crash(sim, now, Loss::Disk),
            104..120 => self.trouble_disk(now),
            120..123 => self.join(sim, now),
            123..126 => self.leave(sim, now),
            _ => self.crash_all(sim, now),
        }
    }

    /// Often one that matters: it leads a topic, or the metadata.
    fn victim(&mut self) -> Rc<Host> {
        let kind = self.dice.below(5);
        let matters = |host: &&Rc<Host>| {
            host.probe().is_some_and(|probe| match kind {
                0 | 1 => !probe.writable().is_empty(),
                2 => probe.leads_raft(),
                _ => false,
            })
        };
        let known = self.known();
        let drawn = self.dice.below(known.len() as u64) as usize;
        known.iter().find(matters).unwrap_or(&known[drawn]).clone()
    }

    fn crash(&mut self, sim: &mut Sim<'_>, now: Duration, loss: Loss) {
        let host = self.victim();
        let may_lose = match loss {
            Loss::Process => true,
            Loss::Power => self.harm.power || self.is_frail(&host),
            Loss::Disk => self.is_frail(&host) && !self.harm.few,
        };
        self.crash_one(sim, now, &host, if may_lose { loss } else { Loss::Process });
    }

    /// All at once. Perhaps what ended them also keeps them from reading for a while when they are back.
    fn crash_all(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let loss = if self.harm.power && self.dice.below(4) != 0 { Loss::Power } else { Loss::Process };
        let unreadable = self.dice.below(2) == 0;
        for host in self.known() {
            self.crash_one(sim, now, &host, loss);
            if unreadable {
                let until = now + self.dice.ms(300, 3000);
                self.set_trouble(until, host, Trouble::Unreadable);
            }
        }
    }

    /// Errors of a disk that pass. Those that cost a copy are for one machine only.
    fn trouble_disk(&mut self, now: Duration) {
        let host = self.victim();
        let trouble = match self.dice.below(8) {
            0 => Trouble::Full,
            1 => Trouble::Slow,
            2..5 => Trouble::Hangs,
            5 if self.is_frail(&host) => Trouble::Writes,
            _ => Trouble::Reads,
        };
        // Who hangs for longer than a lease must have lost it.
        let longest = if trouble == Trouble::Hangs { 5000 } else { 1500 };
        let until = now + self.dice.ms(50, longest);
        self.set_trouble(until, host, trouble);
    }

    fn set_trouble(&mut self, until: Duration, host: Rc<Host>, trouble: Trouble) {
        trace::note(host.name(), format!("the disk has trouble: {trouble:?}"));
        host.disk().set_trouble(trouble);
        self.ongoing.push(Ongoing { until, what: What::Disk(host) });
    }

    /// One node more.
    fn join(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if self.harm.few {
            return self.leave(sim, now);
        }
        if let Some(host) = self.hosts.iter().find(|host| !host.is_known()) {
            trace::note(host.name(), "a new node joins");
            host.add_to(sim);
        }
    }

    /// Somebody is to go for good, while another one may not hear of the newest records.
    fn leave(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if self.leaving.is_none() && (self.harm.few || self.known().len() as u64 > FOUNDERS) {
            let host = self.victim();
            trace::note(host.name(), "the node is to leave");
            let stays = self.known().into_iter().filter(|other| other.id != host.id).collect::<Vec<_>>();
            let behind = stays[self.dice.below(stays.len() as u64) as usize].name();
            let until = now + self.dice.ms(500, 3000);
            for other in self.known().iter().map(|other| other.name()).filter(|name| *name != behind) {
                self.cut_as(sim, until, behind.clone(), other, Cut::Held);
            }
            self.leaving = Some(host);
        }
    }

    /// Who is a member no more gets an empty disk, and asks to be let in again. Returns whether nobody is to leave.
    pub fn see_off(&mut self, sim: &mut Sim<'_>, now: Duration) -> bool {
        let Some(host) = self.leaving.clone() else { return true };
        // Who lags may not have heard yet that it came.
        let newest = self.hosts.iter().filter_map(|any| any.probe()?.generation(host.id)).max();
        let gone = |probe: Probe| newest.is_some() && probe.generation(host.id) == newest && !probe.knows(host.id);
        let others = self.hosts.iter().filter(|other| other.id != host.id);
        if host.up.get() && !self.is_going_down(&host) && others.filter_map(|other| other.probe()).any(gone) {
            trace::note(host.name(), "the node has left");
            self.leaving = None;
            host.crash(sim, Loss::Disk);
            self.ongoing.push(Ongoing { until: now + self.dice.ms(5, 500), what: What::Down(host) });
        }
        self.leaving.is_none()
    }

    fn crash_one(&mut self, sim: &mut Sim<'_>, now: Duration, host: &Rc<Host>, loss: Loss) {
        if !host.up.get() || self.is_going_down(host) {
            return;
        }
        host.crash(sim, loss);
        let time = if self.dice.below(3) == 0 { self.dice.ms(500, 3000) } else { self.dice.ms(5, 200) };
        self.ongoing.push(Ongoing { until: now + time, what: What::Down(Rc::clone(host)) });
    }

    fn stop_in_order(&mut self, now: Duration) {
        let host = self.victim();
        if host.up.get() && host.probe().is_some() && !self.is_going_down(&host) {
            host.stop();
            let until = now + self.dice.ms(100, 3000);
            self.ongoing.push(Ongoing { until, what: What::Down(host) });
        }
    }

    fn is_going_down(&self, host: &Host) -> bool {
        self.ongoing.iter().any(|ongoing| matches!(&ongoing.what, What::Down(down) if down.id == host.id))
    }

    /// Two ends of a link, a client's now and then.
    fn pair(&mut self) -> (String, String) {
        let a = self.victim().name();
        let ends: Vec<String> = self.known().iter().map(|host| host.name()).filter(|name| *name != a).collect();
        let index = self.dice.below(ends.len() as u64 * 4 + 1) as usize;
        let b = ends.get(index % 4).cloned().unwrap_or_else(|| ends[index % ends.len()].clone());
        if index == ends.len() * 4 { (a, CLIENTS.to_owned()) } else { (a, b) }
    }

    /// Cuts a node off from all others, or all but one.
    fn isolate(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let victim = self.victim();
        let spared = self.dice.below(5);
        let (kind, time) = self.kind_and_time();
        for other in self.known() {
            if other.id != victim.id && other.id != spared {
                self.cut_as(sim, now + time, victim.name(), other.name(), kind);
            }
        }
    }

    /// A moment when promises are young is one at which to crash.
    fn crash_after_promise(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let Some(address) = fence_check::take_newest() else { return };
        if self.dice.below(2) != 0 {
            return;
        }
        let host = self.hosts.iter().find(|host| host.disk_address() == address).cloned();
        if let Some(host) = host.filter(|host| host.up.get() && !self.is_going_down(host)) {
            host.crash(sim, Loss::Process);
            self.ongoing.push(Ongoing { until: now + self.dice.ms(4, 60), what: What::Down(host) });
        }
    }

    /// Who is back after a crash may not know that its copy counts.
    fn crash_new_holder(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let Some(node_id) = self.new_holder.take() else { return };
        let host = self.hosts.iter().find(|host| host.id == node_id).cloned();
        if let Some(host) = host.filter(|host| host.up.get() && !self.is_going_down(host))
            && self.dice.below(2) == 0
        {
            host.crash(sim, Loss::Process);
            self.ongoing.push(Ongoing { until: now + self.dice.ms(4, 60), what: What::Down(host) });
        }
    }

    /// Who led a segment that is sealed may not know it, and its disk keeps it from looking.
    fn hang_who_was_deposed(&mut self, now: Duration) {
        let Some(node_id) = replicas::take_deposed() else { return };
        let host = self.hosts.iter().find(|host| host.id == node_id).cloned();
        if let Some(host) = host.filter(|host| host.up.get() && !host.disk().has_trouble())
            && self.dice.below(8) == 0
        {
            let until = now + self.dice.ms(50, 900);
            self.set_trouble(until, host, Trouble::Hangs);
        }
    }

    /// All that a leader says and hears comes late for a while, and then not at all for longer than a
    /// lease: what it was told late must not last it longer.
    fn stutter(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let leads_only_topics =
            |host: &&Rc<Host>| host.probe().is_some_and(|probe| !probe.writable().is_empty() && !probe.leads_raft());
        let Some(victim) = self.hosts.iter().find(leads_only_topics).cloned() else { return };
        if self.second_cut.is_some() {
            return;
        }
        let latency = self.dice.ms(90, 145);
        trace::note("network", format!("{}: everything takes {latency:?}", victim.name()));
        self.set_latency(sim, &victim, latency);
        self.second_cut = Some((now + self.dice.ms(400, 1200), victim));
    }

    fn set_latency(&self, sim: &Sim<'_>, victim: &Host, latency: Duration) {
        for other in self.known().iter().filter(|other| other.id != victim.id) {
            sim.set_link_latency(victim.name(), other.name(), latency);
        }
    }

    fn second_cuts(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if let Some((_, victim)) = self.second_cut.take_if(|(at, _)| *at <= now) {
            let until = now + self.dice.ms(1200, 2500);
            self.set_latency(sim, &victim, LATENCY_AFTER);
            for other in self.known().iter().filter(|other| other.id != victim.id) {
                self.cut_as(sim, until, victim.name(), other.name(), Cut::Held);
            }
        }
    }

    fn cut(&mut self, sim: &mut Sim<'_>, now: Duration, a: String, b: String) {
        let (kind, time) = self.kind_and_time();
        self.cut_as(sim, now + time, a, b, kind);
    }

    fn kind_and_time(&mut self) -> (Cut, Duration) {
        let kind = match self.dice.below(10) {
            0..7 => Cut::Held,
            7 => Cut::Lost,
            _ => Cut::LostOneWay,
        };
        let time = if self.dice.below(2) == 0 { self.dice.ms(20, 350) } else { self.dice.ms(350, 3500) };
        (kind, time)
    }

    fn cut_as(&mut self, sim: &mut Sim<'_>, until: Duration, a: String, b: String, cut: Cut) {
        // One thing at a time on each link: turmoil does not mix them.
        let taken = |ongoing: &Ongoing| matches!(&ongoing.what, What::Cut(x, y, _) if (x == &a && y == &b) || (x == &b && y == &a));
        if self.ongoing.iter().any(taken) {
            return;
        }
        trace::note("network", format!("{a} - {b}: {cut:?}"));
        match cut {
            Cut::Held => sim.hold(a.as_str(), b.as_str()),
            Cut::Lost => sim.partition(a.as_str(), b.as_str()),
            Cut::LostOneWay => sim.partition_oneway(a.as_str(), b.as_str()),
        }
        self.ongoing.push(Ongoing { until, what: What::Cut(a, b, cut) });
    }
}
