//! Plans all handovers: those for reassignments, those that [relieve pressure](relief), and those that even out the
//! leaders and followers of the other open segments.
//!
//! ```text
//!  Raft leader                                    leader of a partition
//!   │── Report, to every usable node ────────────▶│ whether it is stopping
//!   │   plan, once the nodes have been stable     │
//!   │── HandOver ────────────────────────────────▶│ an ordinary rollover that names the next leader
//! ```
//! The plan comes from [`walrus_metadata::balance`]. No state is persisted, and safety depends on none of it: a late or
//! repeated request names a segment that is no longer open, and the controller still checks the next leader's lease.

pub(crate) mod pacing;
mod relief;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::{HandoverCause, NodeId};
use walrus_context::jobs::{BoxFuture, Job, JobResult, Outcome, Pace};
use walrus_metadata::balance::evening::{self, Restraints};
use walrus_metadata::balance::{Handover, Leases, Plan, plan_reassignments};
use walrus_metadata::state::PartitionIndex;
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaReport, ReplicaRequest, ReplicaResponse};
use walrus_partitions::{Log, in_sync, rollover};

use self::pacing::{Backoff, Basis, Stability};
use self::relief::Relief;

/// Maximum number of handovers per request. Their writers all wait until the last of the new segments is open.
const HANDOVERS_MAX: usize = 50;
/// Timeout for the nodes' reports. It is generous, because a missing report restarts the wait for a stable cluster.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// No move for pressure begins while a metadata write takes longer than this. On a slow disk with paced writeback it
/// takes a few hundred milliseconds, and behind a backlog that the kernel has submitted, seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that the Raft leader keeps between rounds.
#[derive(Default)]
struct Balancer {
    relief: Relief,
    /// When the last round of relief, and the last check of the rest, ended.
    relieved_at: Option<Instant>,
    checked_at: Option<Instant>,
    stability: Stability,
    backoff: Backoff,
    /// The usable nodes for which a whole plan has been carried out, unless they have changed since.
    evened: Option<BTreeMap<NodeId, u64>>,
    /// What the last plan was based on and when it was made, if it had nothing to do.
    balanced: Option<(Basis, Instant)>,
    /// See [`plan_reassignments`].
    misplaced: PartitionIndex,
}

/// The job that plans handovers whenever this node is the Raft leader.
pub struct BalanceJob {
    log: Arc<Log>,
    balancer: Balancer,
    critical_rack: Option<String>,
}

impl BalanceJob {
    pub fn new(log: Arc<Log>) -> Self {
        BalanceJob { log, balancer: Balancer::default(), critical_rack: None }
    }
}

impl Job for BalanceJob {
    fn pace(&self) -> Pace {
        Pace::every(pacing::interval(&self.log.context().config).min(relief::INTERVAL), 1)
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            let BalanceJob { log, balancer, critical_rack } = self;
            let metadata = &log.context().metadata;
            let Some(leases) = metadata.leases().filter(|_| metadata.view(|state| state.nodes.len() > 1)) else {
                *balancer = Balancer::default();
                return Ok(Outcome::Done);
            };

            let is_due = |last: Option<Instant>, interval| last.is_none_or(|at| at.elapsed() >= interval);
            if is_due(balancer.relieved_at, relief::INTERVAL) {
                balancer.relief.round(log, leases.clone()).await;
                balancer.relieved_at = Some(Instant::now());
            }
            // Only a check can fail, so only a check may end a failure.
            if !is_due(balancer.checked_at, pacing::interval(&log.context().config)) {
                return Ok(Outcome::Postponed);
            }

            warn_of_critical_rack(log, critical_rack);
            let result = balancer.check(log, &leases).await;
            balancer.checked_at = Some(Instant::now());
            result
        })
    }
}

/// Returns true if a rollover would now make the writers wait long for Raft.
async fn would_stall_writers(log: &Log) -> bool {
    // Probe only with a reason. A segment that fills quickly would end during each probe, and never be moved.
    if !log.context().metadata.is_any_node_slow() {
        return false;
    }
    let limit = log.context().peers.backoff().scale_by_symptoms(PROBE_TIMEOUT);
    timeout(limit, rollover::probe_metadata(log)).await != Ok(true)
}

/// Carries out the requests for handovers until the broker stops.
pub async fn serve_handovers(log: Arc<Log>) {
    tokio::select! {
        () = serve(&log) => {}
        () = log.context().shutdown.stopping() => {}
    }
}

fn warn_of_critical_rack(log: &Log, known: &mut Option<String>) {
    let critical = log.context().metadata.critical_rack();
    if let Some(rack) = critical.as_ref().filter(|_| critical != *known) {
        tracing::warn!(
            rack,
            "the cluster cannot survive the loss of this rack, because the other voters are no majority; \
             spread the nodes evenly over at least three racks"
        );
    }
    *known = critical;
}

/// Sends a [`ReplicaRequest::BriefReport`] to the nodes.
pub(crate) async fn brief_reports(log: &Arc<Log>, nodes: BTreeSet<NodeId>) -> SmallMap<NodeId, ReplicaReport> {
    in_sync::reports(log, nodes, &ReplicaRequest::BriefReport, log.context().scaled(REPORT_TIMEOUT)).await
}

/// Returns `nodes` if the same processes have reported and none of them is stopping.
pub(crate) fn all_running(
    nodes: BTreeMap<NodeId, u64>,
    reports: &SmallMap<NodeId, ReplicaReport>,
) -> Option<BTreeMap<NodeId, u64>> {
    let is_running = |(node_id, incarnation_id): (&NodeId, &u64)| {
        reports.get(node_id).is_some_and(|report| report.incarnation_id == *incarnation_id && !report.is_stopping)
    };
    nodes.iter().all(is_running).then_some(nodes)
}

impl Balancer {
    /// Carries out the reassignments, and evens out the partitions once the cluster is stable.
    async fn check(&mut self, log: &Arc<Log>, leases: &Leases) -> JobResult {
        // An operator waits for these, so they do not wait for a stable cluster.
        let reassigned = log.context().metadata.view(|state| plan_reassignments(state, leases, &mut self.misplaced));
        if !request(log, reassigned.handovers).await {
            return Err("a node has not handed over its reassigned partitions; the log names it".into());
        }

        let nodes = log.context().metadata.view(|state| leases.usable(state));
        let reports = brief_reports(log, nodes.keys().copied().collect_ordered()).await;
        let now = Instant::now();
        let interval = pacing::interval(&log.context().config);
        self.evened.take_if(|evened| *evened != nodes);

        // On a slow disk, a handover would pause its partition for several long fsyncs. A node that has given up its
        // lease takes no part, and must not keep the others from balancing.
        let is_fast = log.context().metadata.slow_nodes().iter().all(|(node_id, _)| !nodes.contains_key(node_id));
        if self.stability.observe(all_running(nodes.clone(), &reports).filter(|_| is_fast), now)
            < Duration::from_millis(log.context().config.balance_delay_ms)
        {
            self.backoff = Backoff::default();
            self.balanced = None;
            return Ok(Outcome::Postponed);
        }
        if !self.backoff.is_over(interval, now) {
            return Ok(Outcome::Postponed);
        }

        let free = Restraints { skips_rotating: self.evened.is_some(), ..Restraints::default() };
        let mut restraints = Restraints { skips_rotating: free.skips_rotating, ..self.relief.restraints(&nodes) };
        let with_slow_links = reports.iter().filter(|(_, report)| report.has_slow_links);
        restraints.unfit_to_lead.extend(with_slow_links.map(|(node_id, _)| *node_id));
        let basis = log.context().metadata.view(|state| Basis::new(state, nodes.clone(), restraints.clone()));

        // Count this round as a balanced check only if it considers every node. `cluster rebalance` waits for that
        // count. If a node that has just joined were left out, the command would report success although that node
        // leads nothing.
        let checks = u64::from(log.context().metadata.view(|state| leases.covers_all_nodes(state)));
        let count_check = || log.balance().update(|progress| progress.balanced_checks += checks);
        match &self.balanced {
            Some((known, _)) if *known == basis => {
                count_check();
                return Ok(Outcome::Done);
            }
            Some((_, at)) if now - *at < basis.pause(interval) => return Ok(Outcome::Postponed),
            _ => {}
        }

        let plan_with = |restraints| log.context().metadata.view(|state| evening::plan(state, leases, restraints));
        let plan = plan_with(&restraints);
        let partitions = count(&plan);
        self.balanced = (partitions == 0).then_some((basis, now));
        if partitions > 0 {
            tracing::info!(partitions, "rolling over segments to balance the cluster");
        } else {
            let held_back = if restraints == free { 0 } else { count(&plan_with(&free)) };
            log.balance().update(|progress| progress.held_back_partitions = held_back as u64);
            count_check();
        }

        if !request(log, plan.handovers).await {
            return Err("a node has not handed over its partitions; the log names it".into());
        }
        if !plan.is_partial {
            self.evened = Some(nodes);
            if partitions > 0 {
                self.backoff.start(interval, now);
            }
        }
        Ok(Outcome::Done)
    }
}

fn count(plan: &Plan) -> usize {
    plan.handovers.values().map(Vec::len).sum()
}

/// Sends the handovers to their leaders, one request at a time. Returns true if all have been carried out.
pub async fn request(log: &Arc<Log>, by_leader: SmallMap<NodeId, Vec<Handover>>) -> bool {
    let mut is_done = true;
    for (node_id, handovers) in by_leader {
        for some in handovers.chunks(HANDOVERS_MAX) {
            let request = ReplicaRequest::HandOver { handovers: some.to_vec() };
            if !matches!(call(log, node_id, request, &Bytes::new()).await, Ok((ReplicaResponse::Pong, _))) {
                tracing::info!(node = %node_id, "failed to hand over partitions for balancing; will plan again");
                is_done = false;
                break;
            }
        }
    }
    is_done
}

/// Carries out the requests for the partitions that this node leads.
async fn serve(log: &Arc<Log>) {
    while let Some((handovers, confirm)) = log.balance().next_request().await {
        if log.context().shutdown.is_leaving() || !log.context().lease.is_valid() {
            continue;
        }
        // A move that is dropped here is planned again.
        let is_for_pressure = handovers.iter().any(|handover| handover.cause == HandoverCause::Pressure);
        if is_for_pressure && would_stall_writers(log).await {
            continue;
        }

        let mut partitions = Vec::new();
        for handover in handovers {
            if let Some(partition) = log.partitions().by_id(handover.segment.uid.partition_id)
                && partition.is_led_here()
                && partition.last_at() == handover.segment
            {
                log.balance().update(|progress| *progress.handovers.entry(handover.cause).or_default() += 1);
                partitions.push((partition, log.context().metadata.view(|state| handover.placement(state))));
            }
        }
        rollover::hand_over_as(log, partitions).await;
        // The caller may have timed out.
        let _ = confirm.send(());
    }
}
