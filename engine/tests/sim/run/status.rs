//! Checks that the cluster's status can be believed, in both directions:
//!
//! - P1: a client that is stuck for long implies a critical problem that names its topic;
//! - P2: a cluster that has healed has no problem.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use serde_json::Value;
use walrus_client::protocol::status::{Problem, ProblemKind, Severity};
use walrus_client::protocol::{Reply, Request};
use walrus_common::sim::{self, trace};
use walrus_common::types::TopicSettings;
use walrus_metadata::sim::replicas;

use super::{PROGRESS_TIMEOUT, Run, TICK};
use crate::client::Client;
use crate::cluster::Loss;
use crate::configure::alter;
use crate::disk::DiskFault;
use crate::load::{Shared, pause};
use crate::plan::LastingFault;

const TOPIC: &str = "watched";
/// The node that the operator and the clients use. It never crashes here.
const NODE: u64 = 1;
/// A client counts as stuck after this long without a success. The broker needs 5 s of failures, a failover may come
/// first, and the operator's last answer may be a second old.
const STUCK_AFTER: Duration = Duration::from_secs(9);
/// The longest lease that [`STUCK_AFTER`] allows for.
const LEASE_MAX: Duration = Duration::from_millis(2400);
/// A fault may take two seconds to stop a client, because a full disk still has the space that it has reserved.
const FAULT_DURATION: Duration = Duration::from_secs(11);

/// What the operator and the clients have seen.
#[derive(Default)]
struct Seen {
    /// The last answer to `CLUSTER status`, without the notes. `None` if the node refused to give one.
    problems: RefCell<Option<Vec<Problem>>>,
    /// When that answer was requested.
    asked_at: Cell<Duration>,
    /// When the last write and the last read succeeded.
    written_at: Cell<Duration>,
    read_at: Cell<Duration>,
}

impl Run {
    pub(super) fn check_status(&mut self) -> Result<(), Vec<String>> {
        let seen = Rc::new(Seen::default());
        self.start_client("operator", watch(Rc::clone(&seen)));
        self.wait_until_healthy(&seen)?;
        let Some(fault) = self.plan.lasting_fault else { return Ok(()) };
        self.wait_for_short_leases()?;

        self.start_client("watched", use_topic(Rc::clone(&seen), fault));
        self.wait_until_served(&seen)?;
        let began = self.sim.elapsed();
        self.set_lasting_fault(fault, true);
        self.run_until(FAULT_DURATION + TICK, "the lasting fault ends", false, |run| {
            run.sim.elapsed() >= began + FAULT_DURATION
        })?;
        for (client, served_at) in [("writer", &seen.written_at), ("reader", &seen.read_at)] {
            let is_stuck = served_at.get() + STUCK_AFTER <= self.sim.elapsed();
            trace::note("status", format!("the {client} is stuck: {is_stuck}; {:?}", seen.problems.borrow()));
            if is_stuck && !seen.names_topic() {
                let problems = seen.problems.borrow();
                return Err(vec![format!("P1: the {client} is stuck after {fault:?}, but the status is {problems:?}")]);
            }
        }
        self.set_lasting_fault(fault, false);
        self.wait_until_served(&seen)?;
        self.wait_until_healthy(&seen)
    }

    pub(super) fn start_client(&mut self, name: &str, task: impl Future<Output = ()> + 'static) {
        self.sim.client(name, async move {
            task.await;
            Ok(())
        });
    }

    fn set_lasting_fault(&mut self, fault: LastingFault, is_on: bool) {
        trace::note("status", format!("{fault:?}: {is_on}"));
        let hosts: Vec<_> = self.hosts.iter().filter(|host| host.has_started()).cloned().collect();
        let crashed = match fault {
            LastingFault::Disks(fault) => {
                return hosts
                    .iter()
                    .for_each(|host| host.disk().set_fault(if is_on { fault } else { DiskFault::None }));
            }
            LastingFault::TooFewReplicas => &hosts[2..],
            LastingFault::NoMajority => &hosts[1..],
        };
        for host in crashed {
            if is_on { host.crash(&mut self.sim, Loss::Process) } else { host.restart(&mut self.sim) }
        }
    }

    /// Slow disks may have extended the leases. A failover waits for those, and [`STUCK_AFTER`] does not allow for that.
    fn wait_for_short_leases(&mut self) -> Result<(), Vec<String>> {
        let longest = |run: &Run| run.hosts.iter().filter_map(|host| host.probe()).map(|it| it.lease_limit()).max();
        trace::note("status", format!("the longest lease is {:?}", longest(self)));
        self.run_until(2 * PROGRESS_TIMEOUT, "the leases are short", false, |run| longest(run) <= Some(LEASE_MAX))
    }

    fn wait_until_served(&mut self, seen: &Seen) -> Result<(), Vec<String>> {
        let since = self.sim.elapsed();
        self.run_until(PROGRESS_TIMEOUT, "the watched topic is written and read", false, |_| {
            seen.written_at.get().min(seen.read_at.get()) > since
        })
    }

    fn wait_until_healthy(&mut self, seen: &Seen) -> Result<(), Vec<String>> {
        let since = self.sim.elapsed();
        self.wait_for(PROGRESS_TIMEOUT, "P2: the healed cluster has no problem", |_| {
            let problems = seen.problems.borrow();
            let is_healthy = seen.asked_at.get() >= since && problems.as_ref().is_some_and(Vec::is_empty);
            (!is_healthy).then(|| format!("{problems:?}"))
        })
    }
}

impl Seen {
    /// Returns true if the status tells an operator that the watched topic is not served.
    fn names_topic(&self) -> bool {
        // A problem of many partitions names only the first.
        let concerns = |it: &Problem| it.topic.as_deref() == Some(TOPIC) || it.count > 1 || it.topic.is_none();
        let is_named = |all: &Vec<Problem>| all.iter().any(|it| it.severity == Severity::Critical && concerns(it));
        // `cluster status` reports a refusal as a missing majority.
        self.problems.borrow().as_ref().is_none_or(is_named)
    }
}

/// Polls the status like an operator, who accepts every loss that it reports.
async fn watch(seen: Rc<Seen>) {
    loop {
        let asked_at = sim::elapsed();
        let problems = ask().await.ok().flatten();
        for problem in problems.iter().flatten() {
            match problem.kind {
                ProblemKind::RecordsLost => drop(call(Request::ClusterAcceptLoss).await),
                ProblemKind::CoordinatorDamaged => drop(call(Request::ClusterAcceptTransactionLoss).await),
                _ => {}
            }
        }
        seen.problems.replace(problems);
        seen.asked_at.set(asked_at);
        pause(300, 500).await;
    }
}

/// Accepts the losses at which readers stop. It sends nothing while there is none.
pub(super) async fn release_readers(shared: Rc<Shared>) {
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        if replicas::stops_readers()
            && let Ok(mut client) = Client::connect(shared.any_node()).await
        {
            drop(client.call(&Request::ClusterAcceptLoss).await);
        }
    }
}

async fn ask() -> io::Result<Option<Vec<Problem>>> {
    let body = Client::connect(NODE).await?.call(&Request::ClusterStatus).await?;
    let Ok(Reply::Json(json)) = Reply::parse(&body) else { return Ok(None) };
    let mut reply: Value = serde_json::from_slice(json).expect("the reply is JSON");
    let mut problems: Vec<Problem> = serde_json::from_value(reply["problems"].take()).expect("it lists the problems");
    problems.retain(|problem| problem.severity != Severity::Note);
    Ok(Some(problems))
}

/// Returns true if the request has succeeded.
pub(super) async fn call(request: Request<'_>) -> bool {
    let reply = async { Client::connect(NODE).await?.call(&request).await };
    reply.await.is_ok_and(|body| !matches!(Reply::parse(&body), Ok(Reply::Err { .. })))
}

/// Creates the topic, and keeps writing to it and reading its first record.
async fn use_topic(seen: Rc<Seen>, fault: LastingFault) {
    // Small segments, because a full disk rejects only the space for a new one.
    let settings = TopicSettings { replicas: Some(3), segment_entries: Some(2), ..TopicSettings::default() };
    let min_replicas = if fault == LastingFault::TooFewReplicas { "3" } else { "2" };
    let put = Request::Put { topic: TOPIC, payload: b"x" };
    let set_up = async || {
        call(Request::Register { topic: TOPIC, settings }).await
            && alter(NODE, TOPIC, "min.insync.replicas", Some(min_replicas)).await.unwrap_or(false)
    };
    while !set_up().await {
        pause(20, 50).await;
    }
    // The first segment is then sealed, and its records come from the disk.
    for _ in 0..3 {
        while !call(put).await {
            pause(20, 50).await;
        }
    }
    let fetch = Request::Fetch { topic: TOPIC, offset: 0, max_records: 1, max_bytes: None, wait_ms: None };
    let repeat = async |request, served_at: &Cell<Duration>| loop {
        if call(request).await {
            served_at.set(sim::elapsed());
        }
        pause(200, 400).await;
    };
    tokio::join!(repeat(put, &seen.written_at), repeat(fetch, &seen.read_at));
}
