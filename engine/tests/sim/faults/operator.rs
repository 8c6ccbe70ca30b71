//! What an operator does in the runs that have drawn it. The random faults include the same actions, but too rarely to
//! meet another feature.

use std::time::Duration;

use turmoil::Sim;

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

    /// Restarts the fragile machine with an empty disk. Call this after [`Faults::heal`].
    pub fn replace_disk(&self, sim: &mut Sim<'_>) {
        assert!(!self.limits.three_nodes, "two voters cannot survive a disk loss");
        let host = self.hosts.iter().find(|host| self.is_fragile(host)).expect("one machine is fragile");
        host.crash(sim, Loss::Disk);
        host.restart(sim);
    }
}
