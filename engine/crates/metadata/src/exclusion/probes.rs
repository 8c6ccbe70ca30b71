//! Tests this node's links while any of them is suspect, and reports the failing ones to the voters.
//!
//! A probe does what replication and forwarding need: it opens a connection, and sends more than a packet each way. A
//! report is small and takes the control connection, so it arrives if a lease request would.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use walrus_common::types::NodeId;
use walrus_peer::control;
use walrus_peer::handshake::Purpose;

use super::{CHECK_INTERVAL, FAILED_PROBES, Links};
use crate::raft::RaftNode;
use crate::raft::types::node_of;
use crate::rpc::{Reply, Request};
use crate::state::{Incarnation, NodeInfo};

/// More than a jumbo frame.
const PROBE_BYTES: usize = 10 << 10;
/// Timeout for each of a probe's two steps, and for a report.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a round of probes that leaves no doubt.
const ROUND_INTERVAL: Duration = Duration::from_millis(800);
/// It outlasts the slowest round and a slow report, or a node would be admitted again between two reports.
pub(crate) const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// Runs a round of probes whenever there is a reason.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    let links = &raft_node.links;
    let mut has_complained = false;
    loop {
        sleep(CHECK_INTERVAL).await;
        let suspects = links.in_doubt(raft_node.peers.take_suspects());
        // A node that asks for no lease has nothing that could be taken from it, so a dead one causes no probes.
        let silent = links.without_reporters(raft_node.view.read(|state| raft_node.liveness.silent(state)));
        let has_trouble = || !raft_node.holder.lease().is_valid();
        if !may_probe(&raft_node) || !has_trouble() && !has_complained && suspects.is_subset(&silent) {
            links.record_round([]);
            continue;
        }

        // With the voters in the same round, a node whose own network is broken reports them all at once. Otherwise the
        // first node that it names would be taken for the broken one.
        let voters: BTreeSet<NodeId> = raft_node.voters().into_iter().map(node_of).collect();
        let targets: Vec<(Incarnation, String)> = raft_node.view.read(|state| {
            let others = suspects.union(&voters).filter(|node_id| **node_id != raft_node.node_id);
            let known = others.filter_map(|&node_id| Some((node_id, state.nodes.get(&node_id)?)));
            let target = |(node_id, node): (NodeId, &NodeInfo)| {
                (Incarnation { node_id, incarnation_id: node.incarnation_id }, node.peer_address.clone())
            };
            known.map(target).collect()
        });
        let passed = join_all(targets.iter().map(|(node, address)| probe(&raft_node, node.node_id, address))).await;
        let (failing, is_in_doubt) = links.record_round(targets.into_iter().map(|(node, _)| node).zip(passed));

        let complains = has_trouble() || failing.iter().any(|node| !silent.contains(&node.node_id));
        // One more report withdraws the last complaint.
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

/// A stalled node has stopped renewing its lease by itself, and its reports would make that look like a network fault.
fn may_probe(raft_node: &RaftNode) -> bool {
    !raft_node.holder.self_check().is_stalled()
}

/// Returns true if the node at `address` can be used.
async fn probe(raft_node: &RaftNode, node_id: NodeId, address: &str) -> bool {
    // A node behind a narrow link raises the backoff of those that wait for it, and must not pass for that reason.
    let backoff = raft_node.peers.backoff();
    let time =
        if raft_node.holder.self_check().is_starved() { backoff.scale(TIMEOUT) } else { backoff.for_lease(TIMEOUT) };
    let connected = timeout(time, raft_node.peers.connect_to(address, node_id, Purpose::Control)).await;
    let Ok(Ok((stream, _))) = connected else { return false };
    let request = Request::Probe(" ".repeat(PROBE_BYTES)).encode();
    let reply = timeout(time, control::call_once(stream, &request)).await;
    matches!(reply, Ok(Ok(body)) if matches!(Reply::decode(&body), Ok(Reply::Probe(_))))
}

async fn report(raft_node: Arc<RaftNode>, voter: NodeId, failing: Vec<Incarnation>) {
    let reply = timeout(raft_node.peers.backoff().scale(TIMEOUT), raft_node.call(voter, Request::Links { failing }));
    // One voter's opinion does not exclude a node, and that voter may be the broken one.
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

    /// Removes the nodes that run although they ask for no lease, such as a Raft leader that the others ignore.
    pub(super) fn without_reporters(&self, mut silent: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let inner = self.inner.lock();
        silent.retain(|node_id| inner.reports.keys().all(|from| from.node_id != *node_id));
        silent
    }

    /// Records which nodes have passed a probe, and forgets all others. Returns the nodes that this one cannot use, and
    /// whether the next round could add one.
    pub(super) fn record_round(
        &self,
        round: impl IntoIterator<Item = (Incarnation, bool)>,
    ) -> (Vec<Incarnation>, bool) {
        let mut inner = self.inner.lock();
        let count =
            |(node, has_passed)| (node, if has_passed { 0 } else { inner.failures.get(&node).unwrap_or(&0) + 1 });
        let failures: BTreeMap<Incarnation, u32> = round.into_iter().map(count).collect();
        inner.failures = failures;
        (inner.failing().collect(), inner.failures.values().any(|failures| (1..FAILED_PROBES).contains(failures)))
    }
}
