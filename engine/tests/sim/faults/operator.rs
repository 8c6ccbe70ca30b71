//! What an operator does in the runs that have drawn it. The random faults include the same actions, but too rarely to
//! meet another feature.

use std::time::Duration;

use turmoil::Sim;
use walrus_common::sim::trace;
use walrus_engine::node::probe::Probe;

use super::Faults;
use crate::cluster::Loss;

impl Faults {
    /// Adds the fourth node, unless the run has only three, so that a node can be decommissioned later.
    pub fn add_spare_node(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if !self.limits.three_nodes {
            self.join(sim, now);
        }
    }

    /// Starts to decommission a node, unless one is leaving already.
    pub fn decommission(&mut self, sim: &mut Sim<'_>, now: Duration) {
        self.leave(sim, now);
    }

    /// Declares the fragile machine's former disk lost, if the cluster waits for it. That is justified only after other
    /// machines have lost power. In any other run, a disk must be replaced without an operator.
    pub fn give_up_awaited_disk(&self) {
        let Some(host) = self.hosts.iter().find(|host| self.is_fragile(host) && host.is_joining()) else { return };
        if !self.hosts.iter().any(|other| other.id != host.id && other.has_lost_power()) {
            return;
        }
        let mut leaders = self.hosts.iter().filter_map(|other| other.probe()).filter(Probe::leads_raft);
        if leaders.any(|leader| leader.give_up_disk(host.id)) {
            trace::note(host.name(), "its former disk is declared lost");
        }
    }

    /// Restarts the fragile machine with an empty disk. Call this after [`Faults::heal`].
    pub fn replace_disk(&self, sim: &mut Sim<'_>) {
        assert!(!self.limits.three_nodes, "two voters cannot survive a disk loss");
        let host = self.hosts.iter().find(|host| self.is_fragile(host)).expect("one machine is fragile");
        host.crash(sim, Loss::Disk);
        host.restart(sim);
    }
}
