//! The faults of the liveness mode, which never end while the clients are watched.

use std::rc::Rc;
use std::time::Duration;

use turmoil::Sim;
use walrus_common::sim::link_faults::{self, LinkFaults, Rule};
use walrus_common::sim::trace;

use super::{LATENCY_AFTER, Rng};
use crate::cluster::{CLIENTS, Host, Loss};
use crate::disk::DiskFault;

/// The longest delay of a narrow link. A real one drops packets beyond its queue, and TCP then sends less.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(3);

/// What is wrong with a node. The network faults affect only the connections between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Dead,
    Paused,
    Restarting,
    Disk(DiskFault),
    /// A rule for new connections. The existing ones may be reset or go on working.
    Inbound(Rule),
    Outbound(Rule),
    SomePeers,
    SmallPackets,
    NarrowLink,
}

pub const KINDS: [Kind; 12] = [
    Kind::Dead,
    Kind::Paused,
    Kind::Restarting,
    Kind::Disk(DiskFault::Slow),
    Kind::Disk(DiskFault::Stalled),
    Kind::Inbound(Rule::Refuse),
    Kind::Inbound(Rule::Drop),
    Kind::Outbound(Rule::Refuse),
    Kind::Outbound(Rule::Drop),
    Kind::SomePeers,
    Kind::SmallPackets,
    Kind::NarrowLink,
];

/// The fault of one node.
pub struct PermanentFault {
    host: Rc<Host>,
    kind: Kind,
    /// The hosts whose links to this one the fault controls.
    others: Vec<String>,
    rng: Rng,
    /// When a restarting node next crashes or starts, or when a narrow link has carried all that it was given.
    due: Duration,
    bytes_per_second: u64,
}

impl PermanentFault {
    pub fn begin(sim: &mut Sim<'_>, host: Rc<Host>, kind: Kind, healthy: &[Rc<Host>], mut rng: Rng) -> Self {
        let mut others: Vec<String> = healthy.iter().map(|other| other.name()).collect();
        let mut links = LinkFaults::default();
        match kind {
            Kind::Dead => host.crash(sim, Loss::Process),
            // From outside, a pause looks the same.
            Kind::Paused => {
                others.push(CLIENTS.to_owned());
                others.iter().for_each(|other| sim.hold(host.name(), other.as_str()));
            }
            Kind::Restarting | Kind::NarrowLink => {}
            Kind::Disk(fault) => host.disk().set_fault(fault),
            Kind::Inbound(rule) => links.inbound = Some(rule),
            Kind::Outbound(rule) => links.outbound = Some(rule),
            Kind::SomePeers => {
                let count = others.len() as u64;
                others.rotate_left(rng.below(count) as usize);
                others.truncate(1 + rng.below(count - 1) as usize);
                others.iter().for_each(|other| sim.partition(host.name(), other.as_str()));
            }
            // A heartbeat fits into each of these.
            Kind::SmallPackets => links.packet_bytes_max = Some([450, 700, 1400][rng.below(3) as usize]),
        }
        if links.inbound.or(links.outbound).is_some() && rng.below(2) == 0 {
            links.reset_before = sim.elapsed();
        }
        let address = sim.lookup(host.name());
        link_faults::set(address, links);
        link_faults::take_bytes(address);
        let bytes_per_second = 2000 << rng.below(5);
        trace::note(host.name(), format!("permanent fault: {kind:?}, {links:?}, {others:?}, {bytes_per_second} B/s"));
        PermanentFault { host, kind, others, rng, due: Duration::ZERO, bytes_per_second }
    }

    /// Advances a fault that changes over time.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        let now = sim.elapsed();
        match self.kind {
            Kind::Restarting if now >= self.due && self.host.up.get() => {
                self.host.crash(sim, Loss::Process);
                self.due = now + self.rng.ms(10, 1000);
            }
            Kind::Restarting if now >= self.due => {
                self.host.restart(sim);
                self.due = now + self.rng.ms(100, 4000);
            }
            Kind::NarrowLink => {
                let bytes = link_faults::take_bytes(sim.lookup(self.host.name())) as u64;
                let time = Duration::from_micros(bytes * 1_000_000 / self.bytes_per_second);
                self.due = (self.due.max(now) + time).min(now + QUEUE_TIME_MAX);
                self.set_latency(sim, LATENCY_AFTER + self.due.saturating_sub(now));
            }
            _ => {}
        }
    }

    pub fn end(self, sim: &mut Sim<'_>) {
        let host = &self.host;
        trace::note(host.name(), "the permanent fault ends");
        link_faults::set(sim.lookup(host.name()), LinkFaults::default());
        match self.kind {
            Kind::Paused => self.others.iter().for_each(|other| sim.release(host.name(), other.as_str())),
            Kind::SomePeers => self.others.iter().for_each(|other| sim.repair(host.name(), other.as_str())),
            Kind::Disk(_) => host.disk().set_fault(DiskFault::None),
            Kind::NarrowLink => self.set_latency(sim, LATENCY_AFTER),
            _ if !host.up.get() => host.restart(sim),
            _ => {}
        }
    }

    fn set_latency(&self, sim: &Sim<'_>, latency: Duration) {
        self.others.iter().for_each(|other| sim.set_link_latency(self.host.name(), other.as_str(), latency));
    }
}
