//! The sequence of incidents, derived entirely from the seed.

use std::fmt;
use std::time::Duration;

use walrus_faults::DiskCache;

use crate::support::rng::Rng;

/// The first incidents have one fault each. After this many, faults may overlap.
const ONE_BY_ONE: u64 = 12;
/// On average, one incident in this many is a membership change.
const MEMBERS_CHANGE: u64 = 8;
/// On average, one incident in this many happens while the links are full.
const LINKS_FULL: u64 = 4;
/// The cluster never has fewer members than a partition has replicas.
const MEMBERS_MIN: usize = 3;

/// Clock offsets in seconds: about a minute, or far more than any retention period.
const WRONG_BY: [i64; 4] = [-30 * 86_400, -70, 70, 30 * 86_400];

/// An event from which the cluster must recover before the next one begins.
#[derive(Debug, Clone)]
pub enum Incident {
    /// Faults that begin `apart` from each other, and end together `hold` after the last one has begun.
    Faults { hits: Vec<NodeFault>, apart: Duration, hold: Duration },
    /// A node with an empty disk joins the cluster.
    Join(u64),
    /// A node is decommissioned.
    Leave(u64),
}

/// A fault on one node.
#[derive(Debug, Clone, Copy)]
pub struct NodeFault {
    pub node: u64,
    pub fault: Fault,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL, followed by a restart.
    Killed,
    /// SIGSTOP, followed by SIGCONT.
    Paused,
    /// All packets between the node and its peers are dropped.
    CutOff,
    /// Only the node's packets to its peers are dropped.
    Mute,
    PowerCut(DiskCache),
    DiskFull,
    DiskStalled,
    /// SIGKILL, followed by a restart with an empty disk.
    DiskLost,
    /// The wall clock is shifted by this many seconds and then corrected.
    ClockWrong(i64),
}

/// Generates the incidents of a run.
pub struct Plan {
    rng: Rng,
    drawn: u64,
    members: Vec<u64>,
    /// The nodes that are currently not members.
    outsiders: Vec<u64>,
}

impl Plan {
    pub fn new(seed: u64, members: Vec<u64>, outsider: u64) -> Self {
        Plan { rng: Rng(seed), drawn: 0, members, outsiders: vec![outsider] }
    }

    /// Returns a fault-free interval and the incident that follows it.
    pub fn draw(&mut self) -> (Duration, Incident) {
        self.drawn += 1;
        let delay = self.rng.ms(500, 3_000);
        let incident = if self.rng.below(MEMBERS_CHANGE) == 0 { self.change_members() } else { self.faults() };
        (delay, incident)
    }

    /// Returns the member that is under pressure from now until the end of the next incident, if there is one.
    pub fn draw_pressure(&mut self) -> Option<u64> {
        (self.rng.below(2) == 0).then(|| self.rng.one_of(&self.members))
    }

    /// Returns true if the links between the zones are full from now until the end of the next incident.
    pub fn draw_full_links(&mut self) -> bool {
        self.rng.below(LINKS_FULL) == 0
    }

    fn change_members(&mut self) -> Incident {
        let grows = self.members.len() == MEMBERS_MIN || self.rng.below(2) == 0;
        if let Some(node) = self.outsiders.pop_if(|_| grows) {
            self.members.push(node);
            return Incident::Join(node);
        }
        let node = self.members.remove(self.rng.below(self.members.len() as u64) as usize);
        self.outsiders.push(node);
        Incident::Leave(node)
    }

    fn faults(&mut self) -> Incident {
        let overlap = if self.drawn > ONE_BY_ONE { self.rng.below(8) } else { u64::MAX };
        let first = self.rng.one_of(&self.members);
        let hits = match overlap {
            0 => {
                let cache = self.cache();
                self.members.iter().map(|node| NodeFault { node: *node, fault: Fault::PowerCut(cache) }).collect()
            }
            1 | 2 => {
                let others: Vec<u64> = self.members.iter().copied().filter(|node| *node != first).collect();
                let second = self.rng.one_of(&others);
                let [one, mut other] = [self.hit(first), self.hit(second)];
                if one.fault == Fault::DiskLost && other.fault == Fault::DiskLost {
                    // Three replicas are not guaranteed to survive the loss of two disks.
                    other.fault = Fault::Killed;
                }
                vec![one, other]
            }
            _ => vec![self.hit(first)],
        };
        // Most faults end before every node has detected them, but some outlast every timeout.
        let hold = if self.rng.below(3) == 0 { self.rng.ms(3_000, 10_000) } else { self.rng.ms(200, 3_000) };
        let apart = if self.rng.below(2) == 0 { Duration::ZERO } else { self.rng.ms(10, 500) };
        Incident::Faults { hits, apart, hold }
    }

    fn hit(&mut self, node: u64) -> NodeFault {
        let power_cut = Fault::PowerCut(self.cache());
        let clock_wrong = Fault::ClockWrong(self.rng.one_of(&WRONG_BY));
        let faults = [
            Fault::Killed,
            Fault::Paused,
            Fault::CutOff,
            Fault::Mute,
            power_cut,
            Fault::DiskFull,
            Fault::DiskStalled,
            Fault::DiskLost,
            clock_wrong,
        ];
        NodeFault { node, fault: self.rng.one_of(&faults) }
    }

    fn cache(&mut self) -> DiskCache {
        let seed = self.rng.next();
        if seed & 1 == 0 { DiskCache::Lost } else { DiskCache::HalfWritten(seed) }
    }
}

impl Incident {
    /// Returns true if the unaffected nodes still form a quorum.
    pub fn leaves_quorum(&self) -> bool {
        !matches!(self, Incident::Faults { hits, .. } if hits.len() > 1)
    }

    /// Returns the number of nodes that lose their disk or their unsynced data.
    pub fn lossy(&self) -> usize {
        let Incident::Faults { hits, .. } = self else { return 0 };
        hits.iter().filter(|hit| matches!(hit.fault, Fault::PowerCut(_) | Fault::DiskLost)).count()
    }
}

impl fmt::Display for Incident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Incident::Join(node) => write!(f, "node {node} joins"),
            Incident::Leave(node) => write!(f, "node {node} leaves"),
            Incident::Faults { hits, hold, .. } => {
                for (number, hit) in hits.iter().enumerate() {
                    let and = if number == 0 { "" } else { ", " };
                    write!(f, "{and}node {}: {}", hit.node, hit.fault)?;
                }
                write!(f, ", for {} ms", hold.as_millis())
            }
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Fault::ClockWrong(seconds) = self {
            return write!(f, "clock {seconds:+} s");
        }
        f.write_str(match self {
            Fault::Killed => "killed",
            Fault::Paused => "paused",
            Fault::CutOff => "isolated",
            Fault::Mute => "outgoing packets dropped",
            Fault::PowerCut(DiskCache::Lost) => "power cut",
            Fault::PowerCut(DiskCache::HalfWritten(_)) => "power cut, disk half written",
            Fault::DiskFull => "disk full",
            Fault::DiskStalled => "disk stalled",
            Fault::DiskLost => "disk lost",
            Fault::ClockWrong(_) => "clock wrong",
        })
    }
}
