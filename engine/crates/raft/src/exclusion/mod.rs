//! Excludes the nodes that run, but that the others cannot use (decision 042).
//!
//! A lease shows only that a node can send small messages to the Raft leader on a connection that exists. A node behind
//! a wrong firewall rule, a broken link or a path that drops large packets passes that test, and would keep its
//! partitions, or the whole cluster, unavailable for as long as the fault lasts.
//!
//! ```text
//!  any node                                               each voter
//!  a connection fails or is slow,                         chooses the fewest nodes that
//!  or the lease expires                                   account for all failing links
//!     └─▶ probes that node and the voters ── report ──▶      ├─▶ ignores their Raft messages
//!            (`probes.rs`)                                   └─▶ as the leader, grants them no lease
//! ```
//! An excluded node is then treated like a dead one, except that it still stores records as a follower. A healthy
//! cluster sends no probes or reports. Safety does not depend on any of this, which only drops messages.
//!
//! **Invariant:** a voter excludes nodes only if its own last probes have reached a majority of the voters without
//! them. A fault that affects all links alike therefore excludes no node.

mod choice;
pub(crate) mod probes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::NodeId;
use walrus_metadata::state::{Incarnation, State};

use crate::raft::RaftNode;
use crate::raft::types::node_of;

/// A link is failing after this many failed probes in a row. A pause of either process can fail one.
const FAILED_PROBES: u32 = 2;
/// The status names a link after this many. By then, a node that has died has lost its lease, and is named instead.
const LASTING_PROBES: u32 = 4;
/// How often a node checks whether it should probe, and how often a voter recomputes the excluded nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// What this node knows about the links between the nodes. A caller that also locks the metadata must lock that first.
pub(crate) struct Links {
    /// How long a report from another node stays valid.
    report_lifetime: Duration,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// For each node in the last round of probes: how many have failed in a row.
    failures: SmallMap<Incarnation, u32>,
    /// The last report of each node: the nodes that it cannot use, and when the report arrived.
    reports: SmallMap<Incarnation, (Vec<Incarnation>, Instant)>,
    /// The nodes that this voter excludes.
    excluded: SmallMap<NodeId, Excluded>,
    /// The failing links from which `excluded` was chosen.
    links: BTreeSet<choice::Link>,
    /// When a voter last replied that it excludes this node.
    told_at: Option<Instant>,
}

struct Excluded {
    /// The process whose links have failed.
    incarnation_id: u64,
    /// That process has sent a request since it was excluded.
    is_running: bool,
}

impl Links {
    pub(crate) fn new(report_lifetime: Duration) -> Self {
        Links { report_lifetime, inner: Mutex::default() }
    }

    pub(crate) fn excludes(&self, node_id: NodeId) -> bool {
        self.inner.lock().excluded.contains_key(&node_id)
    }

    /// Like [`Links::excludes`], for a node that has just sent a request. The request shows that an excluded node is
    /// running, which is recorded and logged once.
    pub(crate) fn refuses(&self, from: Incarnation) -> bool {
        let mut inner = self.inner.lock();
        let Some(excluded) = inner.excluded.get_mut(&from.node_id) else { return false };
        // A node that has restarted stays excluded until its new incarnation has registered. Its links failed because
        // it was down, so warn about the network only if the request comes from the excluded incarnation itself.
        if excluded.incarnation_id == from.incarnation_id && !std::mem::replace(&mut excluded.is_running, true) {
            tracing::warn!(node = %from.node_id, "excluding a node whose links to other nodes fail; check the network");
        }
        true
    }

    /// Returns the excluded nodes that are known to be running. Dead nodes are excluded too, because their links fail,
    /// but are not returned.
    pub(crate) fn half_broken(&self) -> Vec<NodeId> {
        self.inner.lock().excluded.iter().filter(|(_, it)| it.is_running).map(|(node_id, _)| *node_id).collect()
    }

    /// Returns the failing links of the [half-broken](Links::half_broken) nodes, each with the excluded end first.
    pub(crate) fn failing_links(&self) -> Vec<(NodeId, NodeId)> {
        let inner = self.inner.lock();
        let is_running = |node_id: &NodeId| inner.excluded.get(node_id).map(|it| it.is_running);
        let both_ways = inner.links.iter().flat_map(|&(from, to)| [(from, to), (to, from)]);
        // The link to a dead node fails too, but that is not the reason for the exclusion.
        let named = both_ways.filter(|(end, other)| is_running(end) == Some(true) && is_running(other) != Some(false));
        named.collect_ordered::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the nodes to which this node's own probes keep failing.
    pub(crate) fn lasting_failures(&self) -> Vec<NodeId> {
        let inner = self.inner.lock();
        let lasting = inner.failures.iter().filter(|(_, failures)| **failures >= LASTING_PROBES);
        lasting.map(|(node, _)| node.node_id).collect()
    }

    /// Returns true if a voter has recently said that it excludes this node.
    pub(crate) fn is_excluded(&self) -> bool {
        self.inner.lock().told_at.is_some_and(|at| at.elapsed() < self.report_lifetime)
    }

    /// Stores the nodes that `from` cannot use, and returns true if `from` is excluded.
    pub(crate) fn record_report(&self, from: Incarnation, failing: Vec<Incarnation>) -> bool {
        self.inner.lock().reports.insert(from, (failing, Instant::now()));
        self.refuses(from)
    }

    /// Chooses the nodes to exclude. Only a voter excludes any.
    fn choose(&self, state: &State, me: NodeId, voters: &BTreeSet<NodeId>, leader: Option<NodeId>) {
        // Ignore the reports by and about earlier incarnations, so that old failures do not count against a restarted
        // node.
        let is_current = |node: &Incarnation| state.is_current(node.node_id, node.incarnation_id);
        let inner = &mut *self.inner.lock();
        inner.reports.retain(|from, (_, at)| is_current(from) && at.elapsed() < self.report_lifetime);
        let own = inner.failing().map(|to| (me, to));
        let reported =
            inner.reports.iter().flat_map(|(from, (failing, _))| failing.iter().map(|to| (from.node_id, *to)));
        // Ignore a report about a node until this voter has probed that node itself. Before that, it cannot tell
        // whether the node is dead or the reporter's network is broken.
        let is_known = |to: &Incarnation| is_current(to) && (to.node_id == me || inner.failures.contains_key(to));
        let links: Vec<_> = own.chain(reported).filter(|(_, to)| is_known(to) && voters.contains(&me)).collect();
        let is_dead = |node: &Incarnation| {
            inner.failures.get(node).is_some_and(|failures| *failures > 0) && !inner.reports.contains_key(node)
        };
        let dead = links.iter().filter(|(_, to)| is_dead(to)).map(|(_, to)| to.node_id).collect_ordered();
        let links = links.into_iter().map(|(from, to)| (from, to.node_id)).collect_ordered();

        let passed = inner.failures.iter().filter(|(_, failures)| **failures == 0).map(|(node, _)| node.node_id);
        let usable: BTreeSet<NodeId> = passed.chain([me]).filter(|node_id| voters.contains(node_id)).collect_ordered();
        let leaves_majority = |excluded: &BTreeSet<NodeId>| 2 * usable.difference(excluded).count() > voters.len();
        let totals = state.partitions.totals();
        let cost = |nodes: &BTreeSet<NodeId>| choice::Cost {
            sole_holders: nodes.iter().filter(|node_id| totals.has_sole_replica(**node_id)).count(),
            voters: nodes.intersection(voters).count(),
            replicas: nodes.iter().map(|node_id| totals.replicas_on(*node_id)).sum(),
        };
        let chosen = choice::choose(&links, &dead, leader, cost, leaves_majority);
        inner.links = links;
        inner.excluded.retain(|node_id, it| chosen.contains(node_id) && state.is_current(*node_id, it.incarnation_id));
        for (node_id, node) in chosen.iter().filter_map(|node_id| state.nodes.get_key_value(node_id)) {
            inner
                .excluded
                .entry(*node_id)
                .or_insert(Excluded { incarnation_id: node.incarnation_id, is_running: false });
        }
    }
}

impl Inner {
    /// Returns the nodes that this one cannot use.
    fn failing(&self) -> impl Iterator<Item = Incarnation> {
        self.failures.iter().filter(|(_, failures)| **failures >= FAILED_PROBES).map(|(node, _)| *node)
    }
}

/// Keeps the excluded nodes up to date with the probes and the reports.
pub(crate) async fn run(raft_node: Arc<RaftNode>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let voters = raft_node.voters().into_iter().map(node_of).collect_ordered();
        let leader = raft_node.leader();
        raft_node.view.read(|state| raft_node.links.choose(state, raft_node.node_id, &voters, leader));
    }
}

#[cfg(test)]
mod tests;
