//! The fault schedule, derived from the seed.

mod operator;
pub mod permanent;

use std::rc::Rc;
use std::time::Duration;

use turmoil::Sim;
use walrus_common::sim::{fence_check, trace};
use walrus_common::types::NodeId;
use walrus_engine::node::probe::Probe;
use walrus_metadata::sim::replicas;

use crate::cluster::{CLIENTS, FOUNDERS, Host, Loss};
use crate::disk::DiskFault;

/// The latency of a link after a slow period has ended.
const LATENCY_AFTER: Duration = Duration::from_millis(2);

/// A separate generator, so that the schedule does not depend on how many random numbers nodes and clients use.
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Rng(seed ^ 0x5851_f42d_4c95_7f2d)
    }

    /// Returns a number in `0..end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let word = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (word ^ (word >> 31)) % end
    }

    pub fn ms(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.below(to - from))
    }
}

/// How a link fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cut {
    /// Messages are delayed until the link is repaired, as with TCP retransmission.
    Held,
    /// Messages are dropped in both directions, so existing connections hang forever.
    Lost,
    /// Messages are dropped in one direction.
    LostOneWay,
}

/// An active fault and the time at which it ends.
struct Ongoing {
    until: Duration,
    what: ActiveFault,
}

enum ActiveFault {
    Down(Rc<Host>),
    Disk(Rc<Host>),
    Cut(String, String, Cut),
}

/// Limits on the faults of a run, so that the guarantees still apply.
#[derive(Debug, Clone, Copy)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent choices")]
pub struct FaultLimits {
    /// Any number of machines may lose power at any time. Either all topics are synced, or reported losses are allowed.
    pub power: bool,
    /// Most faults are blackouts, which make page-cache topics lose records. Requires `power`.
    pub blackouts: bool,
    /// The cluster has only three nodes, and one may leave. Two voters cannot survive a disk loss, so none is injected.
    pub three_nodes: bool,
    /// No node joins or leaves.
    pub fixed_members: bool,
    /// Multiplies the intervals between random faults.
    pub calm: u32,
}

/// The fault schedule of one run.
pub struct Faults {
    rng: Rng,
    hosts: Vec<Rc<Host>>,
    ongoing: Vec<Ongoing>,
    next: Duration,
    /// When to isolate the node whose links are currently slow; see [`Faults::slow_then_isolate`].
    second_cut: Option<(Duration, Rc<Host>)>,
    /// When all machines lose power, and the last result of [`Faults::swaps`]; see [`Faults::prepare_blackout`].
    blackout: Option<(Duration, u64)>,
    /// Maximum number of active faults at which no random fault is added.
    ongoing_max: usize,
    limits: FaultLimits,
    /// The only machine that may lose its disk, have failing writes, or lose power when `limits.power` is not set. One
    /// machine is less than a write quorum.
    fragile: NodeId,
    /// The node being decommissioned, until it has been removed.
    leaving: Option<Rc<Host>>,
    /// A node that has just been added to a segment's replica set.
    new_holder: Option<NodeId>,
}

impl Faults {
    /// Returns the number of random faults that are active.
    pub fn active(&self) -> usize {
        self.ongoing.len()
    }

    /// Creates the schedule. `hosts` includes those that have not started yet and may join later.
    pub fn new(mut rng: Rng, hosts: Vec<Rc<Host>>, limits: FaultLimits, fragile: NodeId) -> Self {
        let ongoing_max = 2 + rng.below(3) as usize;
        let (ongoing, next, second_cut, blackout, leaving, new_holder) = Default::default();
        Faults { rng, hosts, ongoing, next, second_cut, blackout, ongoing_max, limits, fragile, leaving, new_holder }
    }

    /// Returns true for the machine that may lose its replicas at any time.
    pub fn is_fragile(&self, host: &Host) -> bool {
        host.id == self.fragile
    }

    /// Records that the metadata now relies on a replica on this node, which may not know that yet.
    pub fn record_new_holder(&mut self, node_id: NodeId) {
        self.new_holder = Some(node_id);
    }

    /// Returns the machines whose node has been started at least once.
    fn known(&self) -> Vec<Rc<Host>> {
        self.hosts.iter().filter(|host| host.has_started()).cloned().collect()
    }

    /// Returns the node to decommission. A client must send the `LEAVE` request.
    pub fn leaving(&self) -> Option<NodeId> {
        self.leaving.as_ref().map(|host| host.id)
    }

    /// Ends expired faults and starts new ones when they are due.
    pub fn step(&mut self, sim: &mut Sim<'_>, now: Duration) {
        // This comes first, because the disks must still be lazy.
        self.black_out(sim, now);
        self.end(sim, now);
        self.finish_decommission(sim, now);
        self.crash_after_fence(sim, now);
        self.crash_new_holder(sim, now);
        self.stall_deposed_leader(now);
        self.second_cuts(sim, now);
        if now < self.next || self.ongoing.len() >= self.ongoing_max {
            return;
        }
        if self.limits.blackouts && self.rng.below(4) != 0 {
            return self.prepare_blackout(now);
        }
        // Prefer short intervals, because overlapping faults are the most likely to expose bugs.
        let pause = if self.rng.below(3) == 0 { self.rng.ms(300, 1500) } else { self.rng.ms(10, 300) };
        self.next = now + pause * self.limits.calm;
        self.begin(sim, now);
    }

    /// Restarts every node that has hit a fatal error.
    pub fn restart_failed(&self, sim: &mut Sim<'_>) {
        for host in self.hosts.iter().filter(|host| host.failed.get() && !self.is_going_down(host)) {
            host.crash(sim, Loss::Process);
            host.restart(sim);
        }
    }

    /// Ends all faults.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        trace::note("faults", "all faults end");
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
                ActiveFault::Down(host) => {
                    if host.up.get() {
                        host.crash(sim, Loss::Process);
                    }
                    host.restart(sim);
                }
                ActiveFault::Disk(host) => {
                    host.disk().set_fault(DiskFault::None);
                    if host.failed_to_start.get() && !self.is_going_down(&host) {
                        host.crash(sim, Loss::Process);
                        host.restart(sim);
                    }
                }
                ActiveFault::Cut(a, b, cut) => {
                    trace::note("network", format!("{a} - {b}: repaired"));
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
        match self.rng.below(130) {
            0..22 => self.crash(sim, now, Loss::Process),
            22..32 => self.crash(sim, now, Loss::Power),
            32..36 => self.stop_gracefully(now),
            36..59 => self.isolate(sim, now),
            59..84 => self.slow_then_isolate(sim, now),
            84..97 => {
                let (a, b) = self.pair();
                self.cut(sim, now, a, b);
            }
            100..104 => self.crash(sim, now, Loss::Disk),
            104..120 => self.inject_disk_fault(now),
            120..126 if self.limits.fixed_members => {}
            120..123 => self.join(sim, now),
            123..126 => self.leave(sim, now),
            _ => self.crash_all(sim, now),
        }
    }

    /// Picks a machine, preferring partition leaders and the Raft leader.
    fn victim(&mut self) -> Rc<Host> {
        let kind = self.rng.below(5);
        let matters = |host: &&Rc<Host>| {
            host.probe().is_some_and(|probe| match kind {
                0 | 1 => !probe.writable().is_empty(),
                2 => probe.leads_raft(),
                _ => false,
            })
        };
        let known = self.known();
        let drawn = self.rng.below(known.len() as u64) as usize;
        known.iter().find(matters).unwrap_or(&known[drawn]).clone()
    }

    fn crash(&mut self, sim: &mut Sim<'_>, now: Duration, loss: Loss) {
        let host = self.victim();
        let may_lose = match loss {
            Loss::Process => true,
            Loss::Power => self.limits.power || self.is_fragile(&host),
            Loss::Disk => self.is_fragile(&host) && !self.limits.three_nodes,
        };
        self.crash_one(sim, now, &host, if may_lose { loss } else { Loss::Process });
    }

    /// Crashes all machines at once. In half of the cases, their disks are also unreadable for a while.
    fn crash_all(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let loss = if self.limits.power && self.rng.below(4) != 0 { Loss::Power } else { Loss::Process };
        let unreadable = self.rng.below(2) == 0;
        for host in self.known() {
            self.crash_one(sim, now, &host, loss);
            if unreadable {
                let until = now + self.rng.ms(300, 3000);
                self.set_fault(until, host, DiskFault::Unreadable);
            }
        }
    }

    /// Makes all disks lazy until all machines lose power. Other power failures rarely lose a record on every replica,
    /// because the store fsyncs ten times per flush interval.
    fn prepare_blackout(&mut self, now: Duration) {
        let until = now + self.rng.ms(500, 1300);
        for host in self.known().into_iter().filter(|host| !host.disk().has_fault()) {
            self.set_fault(until, host, DiskFault::Lazy);
        }
        self.blackout = Some((until, self.swaps()));
        // The clients must get to work again before the next blackout, or it would have nothing to lose.
        self.next = until + self.rng.ms(1200, 2200);
    }

    /// Cuts the power when that is due, or a little earlier if compaction has just removed records.
    fn black_out(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let Some((at, before)) = self.blackout.take() else { return };
        let swaps = self.swaps();
        if at <= now || swaps > before && at <= now + self.rng.ms(0, 800) {
            self.known().into_iter().for_each(|host| self.crash_briefly(sim, now, host, Loss::Power));
        } else {
            self.blackout = Some((at, swaps));
        }
    }

    fn swaps(&self) -> u64 {
        self.hosts.iter().filter_map(|host| Some(host.probe()?.swaps())).max().unwrap_or(0)
    }

    /// Injects a temporary disk fault. Write errors can destroy a replica, so only the fragile machine gets them.
    fn inject_disk_fault(&mut self, now: Duration) {
        let host = self.victim();
        let fault = match self.rng.below(8) {
            0 => DiskFault::Full,
            1 => DiskFault::Slow,
            2..5 => DiskFault::Stalled,
            5 if self.is_fragile(&host) => DiskFault::Writes,
            _ => DiskFault::Reads,
        };
        // Stalls must be able to outlast a lease.
        let longest = if fault == DiskFault::Stalled { 5000 } else { 1500 };
        let until = now + self.rng.ms(50, longest);
        self.set_fault(until, host, fault);
    }

    fn set_fault(&mut self, until: Duration, host: Rc<Host>, fault: DiskFault) {
        trace::note(host.name(), format!("disk fault: {fault:?}"));
        host.disk().set_fault(fault);
        self.ongoing.push(Ongoing { until, what: ActiveFault::Disk(host) });
    }

    /// Adds a node to the cluster.
    fn join(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if self.limits.three_nodes {
            return self.leave(sim, now);
        }
        if let Some(host) = self.hosts.iter().find(|host| !host.has_started()) {
            trace::note(host.name(), "a new node joins");
            host.add_to(sim);
        }
    }

    /// Decommissions a node while another one is isolated and may miss the newest records.
    fn leave(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if self.leaving.is_none() && (self.limits.three_nodes || self.known().len() as u64 > FOUNDERS) {
            let host = self.victim();
            trace::note(host.name(), "decommissioning starts");
            let stays = self.known().into_iter().filter(|other| other.id != host.id).collect::<Vec<_>>();
            let behind = stays[self.rng.below(stays.len() as u64) as usize].name();
            let until = now + self.rng.ms(500, 3000);
            for other in self.known().iter().map(|other| other.name()).filter(|name| *name != behind) {
                self.cut_as(sim, until, behind.clone(), other, Cut::Held);
            }
            self.leaving = Some(host);
        }
    }

    /// Wipes and restarts the leaving node once it has been removed, so that it rejoins. Returns true if no node is
    /// leaving.
    pub fn finish_decommission(&mut self, sim: &mut Sim<'_>, now: Duration) -> bool {
        let Some(host) = self.leaving.clone() else { return true };
        // Use the newest generation, because a lagging node may not have seen this one join yet.
        let newest = self.hosts.iter().filter_map(|any| any.probe()?.generation(host.id)).max();
        let gone = |probe: Probe| newest.is_some() && probe.generation(host.id) == newest && !probe.knows(host.id);
        let others = self.hosts.iter().filter(|other| other.id != host.id);
        if self.is_running(&host) && others.filter_map(|other| other.probe()).any(gone) {
            trace::note(host.name(), "the node has left");
            self.leaving = None;
            host.crash(sim, Loss::Disk);
            self.ongoing.push(Ongoing { until: now + self.rng.ms(5, 500), what: ActiveFault::Down(host) });
        }
        self.leaving.is_none()
    }

    fn crash_one(&mut self, sim: &mut Sim<'_>, now: Duration, host: &Rc<Host>, loss: Loss) {
        if !self.is_running(host) {
            return;
        }
        host.crash(sim, loss);
        let time = if self.rng.below(3) == 0 { self.rng.ms(500, 3000) } else { self.rng.ms(5, 200) };
        self.ongoing.push(Ongoing { until: now + time, what: ActiveFault::Down(Rc::clone(host)) });
    }

    /// Crashes a running node, and restarts it before the others give up on it.
    fn crash_briefly(&mut self, sim: &mut Sim<'_>, now: Duration, host: Rc<Host>, loss: Loss) {
        if self.is_running(&host) {
            host.crash(sim, loss);
            self.ongoing.push(Ongoing { until: now + self.rng.ms(4, 60), what: ActiveFault::Down(host) });
        }
    }

    fn stop_gracefully(&mut self, now: Duration) {
        let host = self.victim();
        if self.is_running(&host) && host.probe().is_some() {
            host.stop();
            let until = now + self.rng.ms(100, 3000);
            self.ongoing.push(Ongoing { until, what: ActiveFault::Down(host) });
        }
    }

    fn is_running(&self, host: &Host) -> bool {
        host.up.get() && !self.is_going_down(host)
    }

    fn is_going_down(&self, host: &Host) -> bool {
        self.ongoing.iter().any(|ongoing| matches!(&ongoing.what, ActiveFault::Down(down) if down.id == host.id))
    }

    /// Picks the two ends of a link. Occasionally one end is the clients' host.
    fn pair(&mut self) -> (String, String) {
        let a = self.victim().name();
        let ends: Vec<String> = self.known().iter().map(|host| host.name()).filter(|name| *name != a).collect();
        let index = self.rng.below(ends.len() as u64 * 4 + 1) as usize;
        let b = ends.get(index % ends.len().max(4)).cloned().unwrap_or_else(|| ends[index % ends.len()].clone());
        if index == ends.len() * 4 { (a, CLIENTS.to_owned()) } else { (a, b) }
    }

    /// Isolates a node from all others, or from all but one.
    fn isolate(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let victim = self.victim();
        let spared = NodeId(self.rng.below(5));
        let (kind, time) = self.kind_and_time();
        for other in self.known() {
            if other.id != victim.id && other.id != spared {
                self.cut_as(sim, now + time, victim.name(), other.name(), kind);
            }
        }
    }

    /// Sometimes crashes a node just after it has raised a fence epoch, to test that the epoch is durable.
    fn crash_after_fence(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let Some(address) = fence_check::take_newest() else { return };
        if self.rng.below(2) != 0 {
            return;
        }
        let host = self.hosts.iter().find(|host| host.disk_address() == address).cloned();
        if let Some(host) = host {
            self.crash_briefly(sim, now, host, Loss::Process);
        }
    }

    /// Sometimes crashes a node just after it was added to a replica set. It may restart without knowing that.
    fn crash_new_holder(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let Some(node_id) = self.new_holder.take() else { return };
        let host = self.hosts.iter().find(|host| host.id == node_id).cloned();
        if let Some(host) = host.filter(|host| self.is_running(host))
            && self.rng.below(2) == 0
        {
            self.crash_briefly(sim, now, host, Loss::Process);
        }
    }

    /// Sometimes stalls the disk of a leader whose segment was just sealed, which delays its discovery of the seal.
    fn stall_deposed_leader(&mut self, now: Duration) {
        let Some(node_id) = replicas::take_deposed() else { return };
        let host = self.hosts.iter().find(|host| host.id == node_id).cloned();
        if let Some(host) = host.filter(|host| host.up.get() && !host.disk().has_fault())
            && self.rng.below(8) == 0
        {
            let until = now + self.rng.ms(50, 900);
            self.set_fault(until, host, DiskFault::Stalled);
        }
    }

    /// Slows down a partition leader's links, and later isolates it for longer than a lease. A renewal that arrived
    /// late must not extend the lease.
    fn slow_then_isolate(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let leads_only_topics =
            |host: &&Rc<Host>| host.probe().is_some_and(|probe| !probe.writable().is_empty() && !probe.leads_raft());
        let Some(victim) = self.hosts.iter().find(leads_only_topics).cloned() else { return };
        if self.second_cut.is_some() {
            return;
        }
        let latency = self.rng.ms(90, 145);
        trace::note("network", format!("{}: latency is {latency:?}", victim.name()));
        self.set_latency(sim, &victim, latency);
        self.second_cut = Some((now + self.rng.ms(400, 1200), victim));
    }

    fn set_latency(&self, sim: &Sim<'_>, victim: &Host, latency: Duration) {
        for other in self.known().iter().filter(|other| other.id != victim.id) {
            sim.set_link_latency(victim.name(), other.name(), latency);
        }
    }

    fn second_cuts(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if let Some((_, victim)) = self.second_cut.take_if(|(at, _)| *at <= now) {
            let until = now + self.rng.ms(1200, 2500);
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
        let kind = match self.rng.below(10) {
            0..7 => Cut::Held,
            7 => Cut::Lost,
            _ => Cut::LostOneWay,
        };
        let time = if self.rng.below(2) == 0 { self.rng.ms(20, 350) } else { self.rng.ms(350, 3500) };
        (kind, time)
    }

    fn cut_as(&mut self, sim: &mut Sim<'_>, until: Duration, a: String, b: String, cut: Cut) {
        // turmoil cannot combine several faults on one link.
        let taken = |ongoing: &Ongoing| matches!(&ongoing.what, ActiveFault::Cut(x, y, _) if (x == &a && y == &b) || (x == &b && y == &a));
        if self.ongoing.iter().any(taken) {
            return;
        }
        trace::note("network", format!("{a} - {b}: {cut:?}"));
        match cut {
            Cut::Held => sim.hold(a.as_str(), b.as_str()),
            Cut::Lost => sim.partition(a.as_str(), b.as_str()),
            Cut::LostOneWay => sim.partition_oneway(a.as_str(), b.as_str()),
        }
        self.ongoing.push(Ongoing { until, what: ActiveFault::Cut(a, b, cut) });
    }
}
