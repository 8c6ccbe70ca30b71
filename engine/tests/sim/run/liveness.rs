//! The liveness mode: a minority of the nodes stays faulty, and every kind of client must go on.
//!
//! The method is that of the VOPR of `TigerBeetle` ("Simulation Testing For Liveness", 2023). A check that begins only
//! after all faults have ended cannot see a node that keeps the others from working for as long as it is half broken.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use walrus_client::protocol::{Reply, Request};
use walrus_common::sim::trace;
use walrus_common::types::TopicSettings;
use walrus_testkit::history::{Delivery, FetchResult};
use walrus_testkit::transactions::Decision;

use super::{PROGRESS_TIMEOUT, Run};
use crate::client::Client;
use crate::cluster::Host;
use crate::configure::alter;
use crate::faults::Rng;
use crate::faults::permanent::{Kind, PermanentFault};
use crate::features::Feature;
use crate::load::{Shared, pause};
use crate::plan::{Liveness, Role};

/// The guarantee: the longest time without progress of any kind of client.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The same for the first pause after random faults, which may have extended every timeout sixteenfold.
const PAUSE_MAX_AFTER_FAULTS: Duration = Duration::from_secs(45);
/// A pause that begins within this time is watched until it ends.
const WATCHED: Duration = Duration::from_secs(12);
/// Number of ticks between two looks at the clients.
const CHECK_TICKS: u32 = 50;
/// The topic whose settings the admin client changes.
const ADMIN_TOPIC: &str = "administered";

/// The progress of one kind of client.
struct Progress {
    client: String,
    /// Any number that grows with each success.
    count: u64,
    grown_at: Duration,
}

impl Run {
    /// Returns the longest pause.
    pub(super) fn check_liveness(&mut self, plan: &Liveness) -> Result<Duration, Vec<String>> {
        let changes = Rc::new(Cell::new(0));
        self.start_client("admin", administer(Rc::clone(&self.shared), Rc::clone(&changes)));
        self.watch_clients(&mut [], &changes, Duration::ZERO, PROGRESS_TIMEOUT)?;
        if plan.follows_faults {
            self.inject_faults()?;
        }

        let mut rng = Rng::new(plan.seed);
        if plan.has_full_links {
            self.check_full_links(&mut rng)?;
            return self.watch_clients(&mut [], &changes, Duration::from_secs(1), PAUSE_MAX_AFTER_FAULTS);
        }
        if let Some(fsync_ms) = plan.slow_fsync_ms {
            self.watch_clients(&mut [], &changes, Duration::ZERO, PAUSE_MAX_AFTER_FAULTS)?;
            let longest = self.check_slow_majority(fsync_ms, &mut rng)?;
            self.watch_clients(&mut [], &changes, Duration::from_secs(1), PAUSE_MAX_AFTER_FAULTS)?;
            return Ok(longest);
        }
        let mut healthy = self.hosts.clone();
        let faulty: Vec<_> = plan.faults.iter().map(|(role, _)| take_victim(&mut healthy, *role, &mut rng)).collect();
        self.shared.avoided.replace(faulty.iter().map(|host| host.id.0).collect());
        let begin = |(host, (_, kind)): (Rc<Host>, &(Role, Kind))| {
            PermanentFault::begin(&mut self.sim, host, *kind, &healthy, Rng::new(rng.below(u64::MAX)))
        };
        let mut faults: Vec<_> = faulty.into_iter().zip(&plan.faults).map(begin).collect();

        if plan.follows_faults {
            self.watch_clients(&mut faults, &changes, Duration::from_secs(1), PAUSE_MAX_AFTER_FAULTS)?;
        }
        let longest = self.watch_clients(&mut faults, &changes, WATCHED, PAUSE_MAX)?;
        // Nothing tells which end of a single broken link is at fault.
        if plan.faults.iter().all(|(_, kind)| *kind != Kind::SomePeers) {
            self.wait_until_leased(&mut faults, &healthy)?;
        }
        faults.into_iter().for_each(|fault| fault.end(&mut self.sim));
        self.shared.avoided.take();
        Ok(longest)
    }

    /// Runs until every client has made progress after `time`. Returns the longest pause, unless it exceeds `limit`.
    fn watch_clients(
        &mut self,
        faults: &mut [PermanentFault],
        changes: &Cell<u64>,
        time: Duration,
        limit: Duration,
    ) -> Result<Duration, Vec<String>> {
        let began = self.sim.elapsed();
        let start = |(client, count)| Progress { client, count, grown_at: began };
        let mut clients: Vec<Progress> = self.counts(changes).into_iter().map(start).collect();
        let mut longest = Duration::ZERO;
        while clients.iter().any(|progress| progress.grown_at <= began + time) {
            self.step_with(faults)?;
            let now = self.sim.elapsed();
            for (progress, (_, count)) in clients.iter_mut().zip(self.counts(changes)) {
                let pause = now.saturating_sub(progress.grown_at);
                if pause > limit {
                    return Err(vec![format!("L: {} made no progress for {limit:?}", progress.client)]);
                }
                longest = longest.max(pause);
                if count > progress.count {
                    (progress.count, progress.grown_at) = (count, now);
                }
            }
        }
        trace::note("progress", format!("every client goes on; the longest pause was {longest:?}"));
        Ok(longest)
    }

    /// Checks that the cluster has not given up a healthy node in place of a faulty one.
    fn wait_until_leased(&mut self, faults: &mut [PermanentFault], healthy: &[Rc<Host>]) -> Result<(), Vec<String>> {
        let deadline = self.sim.elapsed() + PAUSE_MAX;
        while let Some(host) = healthy.iter().find(|host| !host.probe().is_some_and(|probe| probe.has_lease())) {
            if self.sim.elapsed() > deadline {
                return Err(vec![format!("L: the healthy node {} has no lease", host.id)]);
            }
            self.step_with(faults)?;
        }
        Ok(())
    }

    fn step_with(&mut self, faults: &mut [PermanentFault]) -> Result<(), Vec<String>> {
        (0..CHECK_TICKS).try_for_each(|_| {
            faults.iter_mut().for_each(|fault| fault.step(&mut self.sim));
            self.step()
        })
    }

    /// Returns each kind of client with its count of successes, always in the same order.
    fn counts(&self, changes: &Cell<u64>) -> Vec<(String, u64)> {
        let mut counts = vec![("the admin client".to_owned(), changes.get())];
        for ((index, topic), acked) in self.shared.topics.iter().enumerate().zip(self.acked()) {
            let mut add = |client: &str, count: u64| counts.push((format!("the {client} of {}", topic.name), count));
            add("producers", acked as u64);
            if let Some(clients) = &self.keyed {
                let history = clients.history();
                let reads = history.reads.iter().filter(|read| read.partition == index && !read.offsets.is_empty());
                add("consumers", reads.map(|read| read.offsets.end).max().unwrap_or(0));
            } else {
                let history = topic.history.borrow();
                let ends = history.fetches.iter().map(|fetch| match &fetch.answer {
                    FetchResult::Records { first, records } => first + records.len() as u64,
                    FetchResult::OutOfRange => 0,
                });
                add("readers", ends.max().unwrap_or(0));
                let deliveries = history.deliveries.values().flatten();
                add("cursor", deliveries.filter(|it| matches!(it, Delivery::Record(_))).count() as u64);
            }
        }
        let transactional = self.keyed.iter().filter(|_| self.plan.features.has(Feature::Transactions));
        let committed = transactional.map(|it| ("the transactions".into(), it.history().confirmed(Decision::Commit)));
        let accepted = self.queue.iter().map(|queue| ("the share group".into(), queue.history().accepted()));
        let commits = self.groups.iter().map(|group| (format!("the {:?} group", group.protocol()), group.acked()));
        counts.extend(committed.chain(accepted).chain(commits).map(|(client, count)| (client, count as u64)));
        counts
    }
}

/// Removes a node with this role from `hosts`, or any node if none has it.
fn take_victim(hosts: &mut Vec<Rc<Host>>, role: Role, rng: &mut Rng) -> Rc<Host> {
    let first = rng.below(hosts.len() as u64) as usize;
    hosts.rotate_left(first);
    let has_role = |host: &Rc<Host>| {
        host.probe().is_some_and(|probe| match role {
            Role::RaftLeader => probe.leads_raft(),
            Role::Voter => probe.is_voter(host.id) && !probe.leads_raft(),
            Role::Learner => !probe.is_voter(host.id),
            Role::PartitionLeader => {
                probe.view(|state| state.partitions_of("t1").any(|it| it.last().leader == host.id)) == Some(true)
            }
        })
    };
    hosts.remove(hosts.iter().position(has_role).unwrap_or(0))
}

/// Keeps changing a setting, which takes an entry in the Raft log, and counts the successes.
async fn administer(shared: Rc<Shared>, changes: Rc<Cell<u64>>) {
    let register = async || {
        let request = Request::Register { topic: ADMIN_TOPIC, settings: TopicSettings::default() };
        Client::connect(shared.any_node()).await?.call(&request).await
    };
    while !register().await.is_ok_and(|body| matches!(Reply::parse(&body), Ok(Reply::Ok))) {
        pause(20, 50).await;
    }
    while !shared.stop.get() {
        let value = (1_000_000 + changes.get()).to_string();
        let is_changed = alter(shared.any_node(), ADMIN_TOPIC, "retention.ms", Some(&value)).await.unwrap_or(false);
        changes.set(changes.get() + u64::from(is_changed));
        pause(200, 400).await;
    }
}
