//! Carries out the events of a case during its load, and records when the cluster reacted.
//!
//! ```text
//!  added ──▶ joined ──▶ reassigned (Kafka only)          frozen ──▶ replaced (unless it is resumed first)
//! ```
//!
//! **Invariant:** a run in which an event did not take place fails, so no result claims a fault that it did not have.

use std::time::{Duration, Instant};

use walrus_drivers::{Cluster, Setup, System};
use walrus_worker::assignment::Assignment;

use super::{Outcome, Run, placement};
use crate::error::RunError;
use crate::results::events::{Action, Event, EventRow, Happened, Target};
use crate::results::flags::Flag;

/// The pause between two queries for a reaction. A replacement is a result, so it is timed more closely.
const REPLACEMENT_POLL: Duration = Duration::from_millis(50);
const GROWTH_POLL: Duration = Duration::from_millis(900);
/// The throttle of a reassignment on nodes without hardware of their own, as in Kafka's documentation.
const REASSIGNMENT_BYTES_PER_S: u64 = 50_000_000;

/// The progress of a run's events.
pub(super) struct Timeline<'a> {
    run: &'a Run<'a>,
    started: Instant,
    pending: &'a [Event],
    /// The run's setup, with the nodes and the replica sets that the cluster has by now.
    setup: Setup,
    /// The next step of the cluster's growth: `Joined` or `Reassigned`.
    growth: Option<Happened>,
    /// A frozen node that has not been replaced, with the topics that it led.
    frozen: Option<(u32, Vec<&'a String>)>,
    poll_at: Instant,
    rows: Vec<EventRow>,
}

impl<'a> Timeline<'a> {
    pub(super) fn new(run: &'a Run<'a>, started: Instant) -> Timeline<'a> {
        Timeline {
            run,
            started,
            pending: run.task.case.events(),
            setup: run.setup.clone(),
            growth: None,
            frozen: None,
            poll_at: started,
            rows: Vec::new(),
        }
    }

    /// Carries out the events that are due, and looks for reactions.
    pub(super) fn advance(&mut self, cluster: &mut dyn Cluster) -> Result<(), RunError> {
        // The load may still wait for acknowledgements, but what happens now is not measured.
        if self.started.elapsed().as_secs_f64() > self.run.task.load.length_s() {
            return Ok(());
        }

        while let [event, later @ ..] = self.pending
            && event.at <= self.started.elapsed()
        {
            self.pending = later;
            let failed = |error| RunError::System(format!("failed to {}: {error}", event.action));
            self.act(event.action, cluster).map_err(failed)?;
        }

        if Instant::now() >= self.poll_at {
            self.watch_frozen(cluster);
            self.watch_growth(cluster)?;
            self.poll_at = Instant::now() + if self.growth.is_some() { GROWTH_POLL } else { REPLACEMENT_POLL };
        }
        Ok(())
    }

    fn act(&mut self, action: Action, cluster: &mut dyn Cluster) -> Result<(), RunError> {
        match action {
            Action::Kill(_) | Action::Freeze(_) | Action::Cut(_) if self.growth == Some(Happened::Joined) => {
                return Err(RunError::System("the new nodes have not joined yet; put the event later".into()));
            }
            Action::Add(count) => {
                cluster.nodes().add(count)?;
                self.setup.nodes += count;
                self.growth = Some(Happened::Joined);
                self.record(Happened::Added, None);
            }
            Action::Kill(target) => {
                let node = self.find(target, cluster)?;
                self.record(Happened::Killed, Some(node));
                cluster.nodes().kill(node)?;
            }
            Action::Freeze(target) => {
                let node = self.find(target, cluster)?;
                let leads = |topic: &&String| cluster.leader_of(topic).is_ok_and(|leader| leader == node);
                let led: Vec<&String> = self.run.setup.topics.iter().filter(leads).collect();
                self.frozen = (!led.is_empty()).then_some((node, led));
                cluster.nodes().freeze(node)?;
                self.record(Happened::Frozen, Some(node));
            }
            Action::Resume => {
                cluster.nodes().resume()?;
                self.frozen = None;
                self.record(Happened::Resumed, None);
            }
            Action::SlowDisk { node, bytes_per_s } => {
                self.run.hosts.slow_disk(node, bytes_per_s)?;
                self.record(Happened::Slowed, Some(node));
            }
            Action::Cut(zone) => {
                self.run.hosts.zones().expect("the plan has checked the case").cut(zone);
                self.record(Happened::Cut, None);
            }
            Action::Restore(zone) => {
                self.run.hosts.zones().expect("the plan has checked the case").restore(zone);
                self.record(Happened::Restored, None);
            }
        }
        Ok(())
    }

    fn find(&self, target: Target, cluster: &dyn Cluster) -> Result<u32, RunError> {
        let topics = &self.setup.topics;
        match target {
            Target::Node(node) => Ok(node),
            Target::Leader => Ok(cluster.ordinary_leader(topics)?),
            Target::Controller => {
                let controller = cluster.controller()?;
                if self.run.task.case.dedicated_controller && cluster.replicas_of(&topics[0])?.contains(&controller) {
                    return Err(RunError::System("it has got a replica since the start; put the event earlier".into()));
                }
                Ok(controller)
            }
        }
    }

    fn watch_frozen(&mut self, cluster: &dyn Cluster) {
        let is_replaced = |(node, led): &mut (u32, Vec<&String>)| {
            led.iter().all(|topic| cluster.leader_of(topic).is_ok_and(|leader| leader != *node))
        };
        if let Some((node, _)) = self.frozen.take_if(is_replaced) {
            self.record(Happened::Replaced, Some(node));
        }
    }

    fn watch_growth(&mut self, cluster: &dyn Cluster) -> Result<(), RunError> {
        match self.growth {
            Some(Happened::Joined) if cluster.has_joined() => {
                self.record(Happened::Joined, None);
                self.growth = self.reassign(cluster)?.then_some(Happened::Reassigned);
            }
            Some(Happened::Reassigned) if cluster.finish_reassignment().unwrap_or(false) => {
                self.record(Happened::Reassigned, None);
                self.growth = None;
            }
            _ => {}
        }
        Ok(())
    }

    /// Spreads the partitions over all nodes. Returns false if the cluster does that by itself.
    fn reassign(&mut self, cluster: &dyn Cluster) -> Result<bool, RunError> {
        let case = &self.run.task.case;
        let weights = Assignment::of(&self.setup).weights();
        self.setup.replica_sets =
            placement::balanced(case, &self.setup.hosts, &weights, self.setup.nodes, &self.setup.replica_sets);

        // A new node has no other work, so it may copy as fast as it can store. Any faster only fills its page cache.
        let bytes_per_s = case.disk_bytes_per_s.into_iter().chain(case.link_bytes_per_s).min();
        Ok(cluster.reassign(&self.setup, bytes_per_s.unwrap_or(REASSIGNMENT_BYTES_PER_S))?)
    }

    fn record(&mut self, what: Happened, node: Option<u32>) {
        let t_ms = self.started.elapsed().as_millis() as u64;
        self.rows.push(EventRow { run_id: self.run.task.run_id.clone(), t_ms, what, node });
    }

    /// Moves the records into the outcome. Fails if the load ended before an event.
    pub(super) fn finish(self, outcome: &mut Outcome) -> Result<(), RunError> {
        outcome.events = self.rows;
        let missed = match (self.pending.first(), self.growth) {
            (Some(event), _) => format!("\"{}\"", event.action),
            (None, Some(Happened::Joined)) => "the new nodes had joined".to_owned(),
            (None, Some(_)) => {
                outcome.summary.flags.add(Flag::Reassigning);
                return Ok(());
            }
            (None, None) => return Ok(()),
        };
        Err(RunError::System(format!("the load ended before {missed}; raise round_s")))
    }
}

/// Creates a topic of which the controller has no replica, and makes it the setup's only one.
///
/// Walrus takes no assignment, but puts each new topic on other nodes. The topics that do not suit stay empty.
pub(super) fn spare_controller(system: &dyn System, cluster: &dyn Cluster, setup: &mut Setup) -> Result<(), RunError> {
    let controller = cluster.controller()?;
    let others = (1..=setup.nodes).filter(|node| *node != controller);
    setup.replica_sets = vec![others.take(setup.replicas as usize).collect()];

    let name = setup.topics[0].clone();
    for attempt in 0..4 * setup.nodes {
        setup.topics = vec![format!("{name}-{attempt}")];
        system.open(setup)?.create_topics()?;
        if cluster.replicas_of(&setup.topics[0]).is_ok_and(|replicas| !replicas.contains(&controller)) {
            return Ok(());
        }
    }
    Err(RunError::System("every new topic got a replica on the controller".into()))
}
