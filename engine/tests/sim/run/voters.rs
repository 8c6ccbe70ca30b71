//! Checks the choice of the Raft voters.

use std::rc::Rc;

use walrus_common::sim::trace;
use walrus_engine::node::probe::Probe;

use super::{PROGRESS_TIMEOUT, RECOVERY_TIMEOUT, Run};
use crate::cluster::Host;

impl Run {
    pub(super) fn are_one_cluster(&self) -> bool {
        let is_complete =
            |probe: Probe| probe.members() as u64 == self.plan.first_nodes && probe.pending_voter_change().is_none();
        self.hosts.iter().filter(|host| host.has_started()).all(|host| host.probe().is_some_and(is_complete))
    }

    /// A node that lost its disk can rejoin only after its lease has expired on the Raft leader's clock. Slow disks
    /// extend that lease to as much as 64 s, and that clock may be the slowest.
    pub(super) fn rejoin_timeout(&self) -> std::time::Duration {
        RECOVERY_TIMEOUT.div_f64(self.plan.rates.iter().copied().fold(1.0, f64::min))
    }

    /// Waits until every node is a member again.
    pub(super) fn wait_until_one_cluster(&mut self) -> Result<(), Vec<String>> {
        self.run_until(self.rejoin_timeout(), "the nodes are one cluster again", false, Run::are_one_cluster)
    }

    pub(super) fn check_voters(&self) -> Result<(), Vec<String>> {
        let mut leaders = self.hosts.iter().filter_map(|host| host.probe()).filter(Probe::leads_raft);
        leaders.find_map(|probe| probe.invalid_voters()).map_or(Ok(()), |broken| Err(vec![broken]))
    }

    /// Isolates a voter until a learner has taken its seat. It returns unaware of that, and still campaigns.
    pub(super) fn replace_voter(&mut self) -> Result<(), Vec<String>> {
        self.finish_decommission()?;
        self.wait_until_one_cluster()?;
        let follows = |host: &&Rc<Host>| host.probe().is_some_and(|it| it.is_voter(host.id) && !it.leads_raft());
        let victim = Rc::clone(self.hosts.iter().find(follows).expect("five nodes vote"));
        let others: Vec<Rc<Host>> = self.hosts.iter().filter(|host| host.id != victim.id).cloned().collect();
        trace::note(victim.name(), "the voter is isolated");
        others.iter().for_each(|other| self.sim.hold(victim.name(), other.name()));
        let is_replaced = |probe: Probe| !probe.is_voter(victim.id) && probe.pending_voter_change().is_none();
        self.run_until(PROGRESS_TIMEOUT, "the voter is replaced", false, |_| {
            others.iter().all(|other| other.probe().is_some_and(is_replaced))
        })?;
        trace::note(victim.name(), "the demoted voter returns");
        others.iter().for_each(|other| self.sim.release(victim.name(), other.name()));
        self.run_until(PROGRESS_TIMEOUT, "the demoted voter knows its role", false, |run| {
            let role = |host: &Host| host.probe().map(|probe| probe.is_voter(victim.id));
            others.iter().all(|other| role(other) == role(&victim)) && run.are_one_cluster()
        })?;
        let before = self.acked();
        let go_on = |run: &Run| run.acked().iter().zip(&before).all(|(now, before)| now > before);
        self.run_until(RECOVERY_TIMEOUT, "every topic accepts writes with the new voters", false, go_on)
    }
}
