//! Tests this node's links while any of them is suspect, and reports the failing ones to the voters.
//!
//! A probe does what replication and forwarding need: it opens a connection, and sends more than a packet each way. A
//! report is small and takes the control connection, so it arrives if a lease request would.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use tokio::time::{Instant, sleep, timeout};
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::NodeId;
use walrus_metadata::state::{Incarnation, NodeInfo};
use walrus_peer::control;
use walrus_peer::handshake::Purpose;

use super::{CHECK_INTERVAL, FAILED_PROBES, Links};
use crate::raft::RaftNode;
use crate::raft::types::node_of;
use crate::rpc::{Reply, Request};

/// Size of a probe. It exceeds a jumbo frame, so a probe fails on a path that drops full-size packets.
const PROBE_BYTES: usize = 10 << 10;
/// Timeout for each of a probe's two steps, and for a report.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The connections that a probe tries at most, and the time between their starts.
const ATTEMPTS: u32 = 4;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a round of probes, unless a link has just begun to fail. Such a link is probed again without it.
const ROUND_INTERVAL: Duration = Duration::from_millis(800);
/// How long a voter keeps a report. This must exceed the slowest round of probes plus a slow delivery. Otherwise a
/// report could expire before the next one arrives, and an excluded node would be admitted again in between.
pub(crate) const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// Runs rounds of probes while this node has no lease, suspects a link, or has a report to withdraw.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    let links = &raft_node.links;
    let mut has_complained = false;
    loop {
        sleep(CHECK_INTERVAL).await;
        let suspects = links.in_doubt(raft_node.peers.take_suspects());
        // A node that has stopped asking for leases is already treated as dead, so excluding it would change nothing.
        // Do not probe if such nodes are the only suspects.
        let silent = links.without_reporters(raft_node.view.read(|state| raft_node.liveness.silent(state)));
        let has_trouble = || !raft_node.holder.lease().is_valid();
        if !may_probe(&raft_node) || !has_trouble() && !has_complained && suspects.is_subset(&silent) {
            links.record_round([]);
            continue;
        }

        // Probe the voters together with the suspects, so that a node whose own network is broken reports all of them
        // at once. If it reported only one node at first, the voters could exclude that healthy node instead.
        let voters: BTreeSet<NodeId> = raft_node.voters().into_iter().map(node_of).collect_ordered();
        let targets: Vec<(Incarnation, String)> = raft_node.view.read(|state| {
            let others = suspects.union(&voters).filter(|node_id| **node_id != raft_node.node_id);
            let known = others.filter_map(|&node_id| Some((node_id, state.nodes.get(&node_id)?)));
            let target = |(node_id, node): (NodeId, &NodeInfo)| {
                (Incarnation { node_id, incarnation_id: node.incarnation_id }, node.peer_address.clone())
            };
            known.map(target).collect()
        });
        let passed = join_all(targets.iter().map(|(node, address)| probe(&raft_node, node.node_id, address))).await;
        let round = targets.into_iter().zip(passed).filter_map(|((node, _), passed)| Some((node, passed?)));
        let (failing, is_in_doubt) = links.record_round(round);

        let complains = has_trouble() || failing.iter().any(|node| !silent.contains(&node.node_id));
        // When the trouble has ended, send one more report, which replaces the previous one on each voter.
        if std::mem::replace(&mut has_complained, complains) || complains {
            for voter in voters.into_iter().filter(|voter| *voter != raft_node.node_id) {
                tokio::spawn(report(Arc::clone(&raft_node), voter, failing.clone()));
            }
        }
        if !is_in_doubt {
            sleep(ROUND_INTERVAL).await;
        }
    }
}

/// Returns true if this node is not stalled. A stalled node deliberately stops
/// renewing its lease, and its reports would make that look like a network fault.
fn may_probe(raft_node: &RaftNode) -> bool {
    !raft_node.holder.self_check().is_stalled()
}

/// Returns whether the link to the node at `address` works. Returns `None` if the node itself is stalled: its link is
/// not to blame, but neither can it be part of a working majority.
async fn probe(raft_node: &RaftNode, node_id: NodeId, address: &str) -> Option<bool> {
    match first_success(|| send_probe(raft_node, node_id, address)).await {
        Some(Reply::Probe(_)) => Some(true),
        Some(_) => None,
        // The request threads accept new connections, so a node in which they are stuck cannot even refuse.
        None if raft_node.delays.has_slow_threads(node_id) => None,
        None => Some(false),
    }
}

/// Starts overlapping attempts until one succeeds. Returns `None` if all fail.
///
/// A full link drops packets, and TCP waits a second before it repeats the first one of a connection. One attempt would
/// therefore often fail on a link that works, also between two idle nodes whose zones are busy. A broken link fails all.
pub(super) async fn first_success<T, F: Future<Output = Option<T>>>(attempt: impl Fn() -> F) -> Option<T> {
    let attempt = &attempt;
    let start = |number| async move {
        sleep(number * ATTEMPT_INTERVAL).await;
        attempt().await.ok_or(())
    };
    let (outcome, _) = select_ok((0..ATTEMPTS).map(start).map(Box::pin)).await.ok()?;
    Some(outcome)
}

async fn send_probe(raft_node: &RaftNode, node_id: NodeId, address: &str) -> Option<Reply> {
    // Use the full backoff only if this node is itself starved, or if the probe queues behind many records. A peer behind
    // a narrow link also raises the backoff of the nodes that wait for it, and would pass with the longer timeout.
    let backoff = raft_node.peers.backoff();
    let time = if raft_node.holder.self_check().is_starved() || raft_node.peers.is_busy(node_id) {
        backoff.scale_by_symptoms(TIMEOUT)
    } else {
        backoff.for_lease(TIMEOUT)
    };
    let connected = timeout(time, raft_node.peers.connect_to(address, node_id, Purpose::Control)).await;
    let (stream, _) = connected.ok()?.ok()?;
    let request = Request::Probe(" ".repeat(PROBE_BYTES)).encode();
    let reply = timeout(time, control::call_once(stream, &request)).await;
    Reply::decode(&reply.ok()?.ok()?).ok()
}

async fn report(raft_node: Arc<RaftNode>, voter: NodeId, failing: Vec<Incarnation>) {
    let reply = timeout(raft_node.peers.backoff().scale(TIMEOUT), raft_node.call(voter, Request::Links { failing }));
    // Consider this node excluded only if it has also lost its lease. A single voter cannot exclude a node, and the
    // voter that says so may be the broken one.
    if matches!(reply.await, Ok(Ok(Reply::Links { is_excluded: true }))) && !raft_node.holder.lease().is_valid() {
        if !raft_node.links.is_excluded() {
            tracing::error!(%voter, "this node is excluded, because its links to other nodes fail; check the network");
        }
        raft_node.links.inner.lock().told_at = Some(Instant::now());
    }
}

impl Links {
    /// Adds to `suspects` the nodes that have failed their last probe, and all that occur in a report.
    pub(super) fn in_doubt(&self, mut suspects: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let inner = self.inner.lock();
        let failed = inner.failures.iter().filter(|(_, failures)| **failures > 0).map(|(node, _)| node);
        let reported = inner.reports.iter().flat_map(|(from, (failing, _))| failing.iter().chain([from]));
        suspects.extend(failed.chain(reported).map(|node| node.node_id));
        suspects
    }

    /// Removes from `silent` the nodes that have sent a report. They are running although they ask this node for no
    /// lease, as is the case for a Raft leader that the others ignore.
    pub(super) fn without_reporters(&self, mut silent: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let inner = self.inner.lock();
        silent.retain(|node_id| inner.reports.keys().all(|from| from.node_id != *node_id));
        silent
    }

    /// Records the result of each probe in a round, and forgets the nodes that were not probed. Returns the nodes that
    /// this one cannot use, and whether any other node has failed a probe but not yet often enough to count as failing.
    pub(super) fn record_round(
        &self,
        round: impl IntoIterator<Item = (Incarnation, bool)>,
    ) -> (Vec<Incarnation>, bool) {
        let mut inner = self.inner.lock();
        let count =
            |(node, has_passed)| (node, if has_passed { 0 } else { inner.failures.get(&node).unwrap_or(&0) + 1 });
        let failures: SmallMap<Incarnation, u32> = round.into_iter().map(count).collect_ordered();
        inner.failures = failures;
        (inner.failing().collect(), inner.failures.values().any(|failures| (1..FAILED_PROBES).contains(failures)))
    }
}
