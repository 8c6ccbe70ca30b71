//! Tells a slow node from a slow cluster (decision 050).
//!
//! A node cannot learn from its own disk whether giving up would help. If the other disks are just as slow, as on
//! volumes that share a storage system, every node would give up in turn. So a slow node asks:
//!
//! ```text
//!  a slow node                                            every other node
//!  a write or a task has waited 200 ms ── its delays ──▶  starts test writes (`disk_test.rs`)
//!                                      ◀─ their delays ─  and how fast their disks write (`disk_speed.rs`)
//!  a majority of the voters is much faster:  it gives up once it is stalled (`lease/self_check.rs`)
//!  the majority is slow too:                 all nodes extend their timeouts to cover the majority's delay
//! ```
//! A healthy cluster sends no such messages and makes no test writes. Safety does not depend on any of this.
//!
//! **Invariant:** a node gives up its lease or the Raft leadership because of a delay only if a majority of the voters,
//! not counting itself, has just reported less than a third of that delay, and three times the speed at which its disk
//! is working off what it waits for. So a disk that writes as fast as the others never counts as stalled, however long
//! its queue is.

pub(crate) mod disk_speed;
pub(crate) mod disk_test;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use walrus_common::collections::{CollectOrdered, SmallMap, SortCold};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::disk::PAGE_BYTES;
use walrus_common::types::{Delays, NodeId};
use walrus_store::STALL_TIMEOUT;

use crate::Metadata;
use crate::lease::{from_ms, to_ms};
use crate::raft::RaftNode;
use crate::raft::types::node_of;
use crate::rpc::{Reply, Request};

/// A node with this delay compares itself with the others. Their test writes start only then, and need the rest of
/// [`STALL_TIMEOUT`] to show that they are slow too.
const SLOW: Duration = Duration::from_millis(200);
/// Another node can do better if its delay is shorter and its disk faster by this factor. The delays of equal disks
/// differ by up to 2, because a write may have to wait for the one before it.
const BETTER: u32 = 3;
/// How long a report counts, and the timeout of its request. A slow node reports ten times per second.
const REPORT_LIFETIME: Duration = Duration::from_secs(1);

/// The current delays of this node, and those that other nodes have reported.
#[derive(Default)]
pub(crate) struct DelayTable(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    own: Delays,
    reports: SmallMap<NodeId, Report>,
    /// The nodes whose reply is awaited. They get no second request, which would only fill a narrow link.
    asked: BTreeSet<NodeId>,
}

struct Report {
    delays: Delays,
    /// The majority's delay as the sender sees it. Zero in a reply.
    majority: Duration,
    /// When the report arrived, or for a reply, when its request was sent.
    at: Instant,
}

impl Report {
    /// Returns true if the sender does much better than a node that has waited for `delay`, with progress at that speed.
    fn outpaces(&self, delay: Duration, progress_bytes_per_s: u64) -> bool {
        // A write that was in flight at the time of a report may still be, so the report's age counts as delay.
        let waits_less = BETTER * (self.delays.longest() + self.at.elapsed()) <= delay;

        // An idle disk writes little, but its test writes show that it can store at least one page per delay.
        let tested_bytes_per_s = PAGE_BYTES * 1000 / u64::from(self.delays.disk_ms.max(1));
        let bytes_per_s = self.delays.disk_bytes_per_s.max(tested_bytes_per_s);
        waits_less && bytes_per_s / u64::from(BETTER) >= progress_bytes_per_s
    }
}

impl DelayTable {
    pub(crate) fn own(&self) -> Delays {
        self.0.lock().own
    }

    /// Sets this node's delays, and forgets the reports that are older than `lifetime`.
    pub(crate) fn update(&self, own: Delays, lifetime: Duration) {
        let mut inner = self.0.lock();
        inner.own = own;
        inner.reports.retain(|_, report| report.at.elapsed() < lifetime);
    }

    pub(crate) fn record(&self, from: NodeId, delays: Delays, majority: Duration, at: Instant) {
        self.0.lock().reports.insert(from, Report { delays, majority, at });
    }

    /// Returns true if any node is slow. This node must then keep its disk busy, or it would report no delay merely
    /// because it has nothing to write.
    pub(crate) fn needs_test_writes(&self) -> bool {
        let inner = self.0.lock();
        inner.own.longest() >= SLOW || inner.reports.values().any(|report| report.delays.longest() >= SLOW)
    }

    /// Returns true if the node has reported that its request threads are slow.
    pub(crate) fn has_slow_threads(&self, node_id: NodeId) -> bool {
        self.0.lock().reports.get(&node_id).is_some_and(|report| from_ms(report.delays.threads_ms) >= SLOW)
    }

    /// Returns true if a majority of the `voters`, without this node, [does much better](Report::outpaces).
    fn is_outpaced(&self, delay: Duration, progress_bytes_per_s: u64, voters: &BTreeSet<NodeId>) -> bool {
        let is_faster = |report: &Report| report.outpaces(delay, progress_bytes_per_s);
        let inner = self.0.lock();
        2 * voters.iter().filter(|voter| inner.reports.get(voter).is_some_and(is_faster)).count() > voters.len()
    }

    /// Returns the delay of the slowest node in the fastest majority of the `voters`. Returns zero if no majority
    /// has answered, because a node that is cut off must reject its clients as soon as usual.
    fn majority_delay(&self, me: NodeId, voters: &BTreeSet<NodeId>) -> Duration {
        let inner = self.0.lock();
        let of = |voter: &NodeId| if *voter == me { Some(inner.own) } else { Some(inner.reports.get(voter)?.delays) };
        let mut delays: Vec<Duration> = voters.iter().filter_map(of).map(Delays::longest).collect();
        delays.sort_cold_by_key(|delay| *delay);
        delays.get(voters.len() / 2).copied().unwrap_or_default()
    }

    /// Returns the delay that this node's timeouts must cover, given its own view of the `majority`.
    fn delay_to_cover(&self, majority: Duration) -> Duration {
        let inner = self.0.lock();
        let majority = inner.reports.values().map(|report| report.majority).fold(majority, Duration::max);
        // A node that is slower than the majority, but not enough to give up, needs a lease that suits its own disk.
        if majority < SLOW { Duration::ZERO } else { inner.own.longest().clamp(majority, BETTER * majority) }
    }
}

impl RaftNode {
    /// Returns true if other nodes would serve this node's partitions with much less than `delay`, and much faster than
    /// the progress that this node is making meanwhile.
    pub(crate) fn others_can_do_better(&self, delay: Duration, progress_bytes_per_s: u64) -> bool {
        if self.is_alone() || injected_bugs::is_on(Bug::SlowMajorityGivesUp) {
            return !self.is_alone();
        }
        self.delays.is_outpaced(delay, progress_bytes_per_s, &self.voters().into_iter().map(node_of).collect_ordered())
    }

    /// Reports this node's delays to all others if it is slow, and adapts the timeouts to the majority's delay.
    pub(crate) fn compare_delays(self: &Arc<Self>) {
        let own = self.delays.own();
        let mut majority = Duration::ZERO;
        if own.longest() >= SLOW && !self.is_alone() {
            let voters = self.voters().into_iter().map(node_of).collect_ordered();
            // Until the others have answered, the only report may be the last one of a node that has just recovered. It
            // must not earn this node a long lease. If the majority really is slower than this node, its members say so.
            majority = self.delays.majority_delay(self.node_id, &voters).min(own.longest());
            for node_id in self.view.read(|state| state.nodes.keys().copied().collect::<Vec<_>>()) {
                if node_id != self.node_id && self.delays.0.lock().asked.insert(node_id) {
                    let has_given_up = self.holder.self_check().is_stalled();
                    let request = Request::Delays { own, majority_ms: to_ms(majority), has_given_up };
                    tokio::spawn(Arc::clone(self).exchange_delays(node_id, request));
                }
            }
        }
        let delay = self.delays.delay_to_cover(majority);
        self.peers.backoff().cover(delay);
        self.log.election_timer().set_majority_delay(delay);
    }

    async fn exchange_delays(self: Arc<Self>, node_id: NodeId, request: Request) {
        let sent = Instant::now();
        let reply = timeout(self.delay_report_lifetime(), self.call(node_id, request)).await;
        self.delays.0.lock().asked.remove(&node_id);
        if let Ok(Ok(Reply::Delays(delays))) = reply {
            self.delays.record(node_id, delays, Duration::ZERO, sent);
        }
    }

    /// The reports must not extend their own lifetime. A node that has recovered simply stops sending them, and its
    /// last one would then keep the timeouts long for up to a minute.
    pub(crate) fn delay_report_lifetime(&self) -> Duration {
        self.peers.backoff().scale_by_symptoms(REPORT_LIFETIME)
    }
}

impl Metadata {
    /// Returns true if any node is slow enough to compare itself with the others.
    pub fn is_any_node_slow(&self) -> bool {
        self.raft_node.delays.needs_test_writes()
    }

    /// Returns the nodes, this one included, whose disk or request threads take longer than the stall timeout. A
    /// shorter delay is returned as zero. This needs no lease.
    pub fn slow_nodes(&self) -> Vec<(NodeId, Delays)> {
        let limit_ms = to_ms(self.raft_node.peers.backoff().for_lease(STALL_TIMEOUT));
        let if_long = |ms| if ms >= limit_ms { ms } else { 0 };
        let long_ones = |it: Delays| Delays {
            disk_ms: if_long(it.disk_ms),
            threads_ms: if_long(it.threads_ms),
            disk_bytes_per_s: 0,
        };
        let inner = self.raft_node.delays.0.lock();
        let reported = inner.reports.iter().map(|(node_id, report)| (*node_id, report.delays));
        reported
            .chain([(self.raft_node.node_id, inner.own)])
            .map(|(node_id, delays)| (node_id, long_ones(delays)))
            .filter(|(_, delays)| *delays != Delays::default())
            .collect()
    }
}

#[cfg(test)]
mod tests;
