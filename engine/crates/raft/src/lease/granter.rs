//! The Raft leader's side of the [lease protocol](super): grants leases, and decides when they have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::Notify;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::clock::Instant;
use walrus_common::types::{NodeId, Pressure};
use walrus_metadata::balance::Leases;
use walrus_metadata::placement::LiveNodes;
use walrus_metadata::state::{Command, DEFAULT_LEASE_LENGTH, Incarnation, Outcome, State};

use super::pacing::Pacing;
use super::{from_ms, to_ms, waited};
use crate::controller::proposals;
use crate::raft::RaftNode;
use crate::rpc::{Grant, Rejection};

/// Time within which a newly admitted node gets its first lease, even with a slow disk.
const FIRST_LEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// The leases that this node has granted as the Raft leader.
///
/// Only the Raft thread changes it, so nothing changes between two calls there that have no `await` between them. The
/// lock is for readers on other threads.
#[derive(Default)]
pub(crate) struct Granter {
    /// Set while this node is the Raft leader.
    leading: Mutex<Option<Leading>>,
    /// Wakes [`adjust_lease_limit`].
    granted: Notify,
    pacing: Pacing,
}

#[derive(Default)]
struct Leading {
    term: u64,
    /// When this leadership began.
    entered: Instant,
    /// No lease counts as expired before this time. Any node may hold one from an earlier leader.
    floor: Instant,
    /// The longest lease that this leader may grant. `None` until a quorum has confirmed it, which implies that an
    /// entry of its term is committed.
    limit: Option<Duration>,
    /// By requested or inherited length: when the last lease of that length expires.
    lengths: BTreeMap<Duration, Instant>,
    nodes: SmallMap<NodeId, Grantee>,
    /// Nodes whose renewals are rejected, so that their leases expire.
    withheld: BTreeSet<NodeId>,
}

/// What this leader knows about one node id.
#[derive(Default)]
struct Grantee {
    /// The incarnation that got the last lease.
    incarnation_id: u64,
    /// The node's segments must not be reassigned before this time.
    not_before: Instant,
    /// The end of the log when the node last asked for a lease after its previous one had expired.
    required_index: u64,
    /// True while the node's segments are being reassigned and the entry may not be in the log yet.
    is_reassigning: bool,
    /// The node last reported a full disk.
    is_full: bool,
    pressure: Pressure,
    /// The node is shutting down, or has given up its lease. Its next request for one says so again, or clears this.
    is_stopping: bool,
    /// The incarnation that was last admitted, and the deadline for its first lease.
    admitted: Option<(u64, Instant)>,
}

impl Granter {
    fn leading(&self) -> Option<MappedMutexGuard<'_, Leading>> {
        MutexGuard::try_map(self.leading.lock(), Option::as_mut).ok()
    }

    /// Changes what is known about a node. Does nothing unless this node is the Raft leader.
    fn update<R>(&self, node_id: NodeId, change: impl FnOnce(&mut Grantee) -> R) -> Option<R> {
        Some(change(self.leading()?.nodes.entry(node_id).or_default()))
    }

    /// Records the term in which this node is the Raft leader, if any. A change forgets all grants.
    pub(super) fn set_term(&self, term: Option<u64>, now: Instant) {
        if self.term() != term {
            *self.leading.lock() = term.map(|term| Leading { term, entered: now, floor: now, ..Leading::default() });
        }
    }

    /// Returns the term of the current leadership, if any.
    pub(crate) fn term(&self) -> Option<u64> {
        Some(self.leading()?.term)
    }

    /// Records that a quorum confirmed this leader in a round that began in `term`. `limit` is the lease limit after
    /// applying every entry that this leader inherited. Assumes that every node was granted a lease of that length just
    /// before this leadership began. Returns true the first time, when this leader starts to grant leases.
    pub(crate) fn confirm(&self, term: u64, limit: Duration) -> bool {
        let unconfirmed = self.leading().filter(|leading| leading.term == term && leading.limit.is_none());
        let Some(mut leading) = unconfirmed else { return false };
        let inherited = if injected_bugs::is_on(Bug::LeasesForgotten) { Duration::ZERO } else { waited(limit) };
        let floor = leading.floor.max(leading.entered.plus(inherited));
        leading.floor = floor;
        leading.lengths.insert(limit, floor);
        leading.limit = Some(limit);
        true
    }

    /// Returns the index that a grant to the node must name even if it is not committed, given the `last_index` of the
    /// log. Call it right before [`Granter::grant`].
    ///
    /// A node's segments are reassigned only while its lease has expired, and it gets no grant until that entry is in
    /// the log. The end of the log at the first grant after an expiry therefore covers every such entry. Later grants
    /// must name it too, because the first may be lost. The entry that admits a successor does not block grants, so
    /// the index follows the log while an admission is pending.
    pub(super) fn required_index(&self, node_id: NodeId, last_index: u64, now: Instant) -> u64 {
        let require = |node: &mut Grantee| {
            if now >= node.not_before || node.admitted.is_some_and(|(_, until)| now < until) {
                node.required_index = last_index;
            }
            node.required_index
        };
        self.update(node_id, require).unwrap_or(last_index)
    }

    /// Grants a lease and returns its length, which may be less than `wanted`. Call it only after a `ReadIndex` round
    /// that began after the request arrived.
    pub(super) fn grant(
        &self,
        node_id: NodeId,
        incarnation_id: u64,
        wanted: Duration,
        now: Instant,
    ) -> Option<Duration> {
        let leading = &mut *self.leading()?;
        let limit = leading.limit?;
        let node = leading.nodes.entry(node_id).or_default();
        if node.is_reassigning || leading.withheld.contains(&node_id) {
            return None;
        }
        // Waiting longer than the lease lasts is safe, and spares a slow node a failover while the limit is raised.
        let expires = now.plus(waited(wanted));
        node.incarnation_id = incarnation_id;
        node.not_before = node.not_before.max(expires);
        leading.lengths.entry(wanted).and_modify(|until| *until = expires.max(*until)).or_insert(expires);
        self.granted.notify_one();
        Some(wanted.min(limit))
    }

    /// Returns the term and the lease limit to propose, if the `committed` one is not the longest length in use. A
    /// lower limit applies at once, and a higher one only after [`Granter::limit_committed`].
    pub(super) fn next_limit(&self, committed: Duration, now: Instant) -> Option<(u64, Duration)> {
        let leading = &mut *self.leading()?;
        let limit = leading.limit.as_mut()?;
        leading.lengths.retain(|_, until| now < *until);
        let needed = *leading.lengths.last_key_value()?.0;
        *limit = needed.min(*limit);
        (needed != committed || needed != *limit).then_some((leading.term, needed))
    }

    /// Records that the last result of [`Granter::next_limit`] was committed in its term.
    pub(super) fn limit_committed(&self, term: u64, limit: Duration) {
        if let Some(mut leading) = self.leading().filter(|leading| leading.term == term) {
            leading.limit = leading.limit.and(Some(limit));
        }
    }

    /// Keeps every lease from counting as expired before `until`.
    pub(crate) fn postpone_expiry(&self, until: Instant) {
        if let Some(mut leading) = self.leading() {
            leading.floor = leading.floor.max(until);
        }
    }

    /// Returns true if the node's lease has certainly expired, so that its segments may be reassigned.
    pub(crate) fn is_expired(&self, node_id: NodeId, now: Instant) -> bool {
        let Some(leading) = self.leading().filter(|leading| leading.limit.is_some()) else { return false };
        now >= leading.floor && leading.nodes.get(&node_id).is_none_or(|node| now >= node.not_before)
    }

    /// Returns how long the node has had no lease during this leadership.
    pub(crate) fn time_without_lease(&self, node_id: NodeId, now: Instant) -> Duration {
        let Some(leading) = self.leading() else { return Duration::ZERO };
        now.since(leading.nodes.get(&node_id).map_or(leading.entered, |node| node.not_before.max(leading.entered)))
    }

    /// Reserves a node id for a joining incarnation. Returns false if another incarnation was just admitted under that
    /// id and has not had time to get a lease.
    pub(crate) fn admit(&self, node_id: NodeId, incarnation_id: u64, now: Instant) -> bool {
        let reserve = |node: &mut Grantee| {
            let is_free = node.admitted.is_none_or(|(admitted, until)| admitted == incarnation_id || now >= until);
            if is_free {
                node.admitted = Some((incarnation_id, now.plus(FIRST_LEASE_TIMEOUT)));
            }
            is_free
        };
        self.update(node_id, reserve).unwrap_or(true)
    }

    /// Returns the incarnations for which [`Granter::admit`] still reserves a node id.
    pub(crate) fn admitted(&self, now: Instant) -> Vec<Incarnation> {
        let Some(leading) = self.leading() else { return Vec::new() };
        let reserved = leading.nodes.iter().filter_map(|(node_id, node)| {
            let (incarnation_id, until) = node.admitted?;
            (now < until).then_some(Incarnation { node_id: *node_id, incarnation_id })
        });
        reserved.collect()
    }

    /// Replaces the set of nodes whose renewals are rejected. Once their leases expire, their segments can be
    /// reassigned.
    pub(crate) fn withhold(&self, nodes: BTreeSet<NodeId>) {
        if let Some(mut leading) = self.leading() {
            leading.withheld = nodes;
        }
    }

    /// Blocks grants to `nodes` until the entry that reassigns their segments is in the log, or can no longer enter
    /// this leader's log. An earlier grant would not name that entry, so its holder could go on leading those segments.
    pub(crate) fn set_reassigning(&self, nodes: &BTreeSet<NodeId>, is_reassigning: bool) {
        for node_id in nodes {
            self.update(*node_id, |node| node.is_reassigning = is_reassigning);
        }
    }

    /// Records whether a node is shutting down or has given up.
    pub(crate) fn record_stopping(&self, node_id: NodeId, is_stopping: bool) {
        self.update(node_id, |node| node.is_stopping = is_stopping);
    }

    pub(crate) fn record_pressure(&self, node_id: NodeId, pressure: Pressure) {
        self.update(node_id, |node| node.pressure = pressure);
    }

    fn pressures(&self) -> SmallMap<NodeId, Pressure> {
        let Some(leading) = self.leading() else { return SmallMap::new() };
        leading.nodes.iter().map(|(node_id, node)| (*node_id, node.pressure)).collect_ordered()
    }

    /// Returns the live nodes that may get new segments, in a cluster of `nodes`. A segment given to a node that is
    /// about to exit would stall until its lease has expired. Such nodes count only if the others are no majority,
    /// because a write quorum may need them then.
    pub(super) fn available(&self, now: Instant, nodes: usize) -> LiveNodes {
        let staying = self.select(|node| now < node.not_before && !node.is_stopping);
        // A new Raft leader has not heard from all live nodes yet, and its predecessor is often the one that stops.
        let is_new = self.leading().is_some_and(|leading| now.since(leading.entered) < DEFAULT_LEASE_LENGTH);
        if is_new || 2 * staying.len() > nodes { staying } else { self.live(now) }
    }

    /// Returns the nodes that last reported a full disk.
    pub(crate) fn full(&self) -> BTreeSet<NodeId> {
        self.select(|node| node.is_full).into_keys().collect_ordered()
    }

    /// Returns the nodes that hold an unexpired lease from this leader.
    pub(crate) fn live(&self, now: Instant) -> LiveNodes {
        self.select(|node| now < node.not_before)
    }

    fn select(&self, is_wanted: impl Fn(&Grantee) -> bool) -> LiveNodes {
        let Some(leading) = self.leading() else { return LiveNodes::new() };
        leading
            .nodes
            .iter()
            .filter(|(_, node)| is_wanted(node))
            .map(|(id, node)| (*id, node.incarnation_id))
            .collect_ordered()
    }
}

impl RaftNode {
    /// Returns the leases that this node has granted as the Raft leader.
    pub(crate) fn leases(&self, now: Instant) -> Leases {
        self.view.read(|state| {
            let mut live = self.granter.available(now, state.nodes.len());
            // Ignore leases of old incarnations: a restarted node registers before it gets a new lease.
            live.retain(|node_id, incarnation_id| state.is_current(*node_id, *incarnation_id));
            live.retain(|node_id, _| !self.links.excludes(*node_id));
            Leases { live, full: self.granter.full(), pressures: self.granter.pressures() }
        })
    }

    /// Grants a lease of at most `length_ms` to an incarnation, and records whether its disk is `full`.
    pub(crate) async fn grant(
        &self,
        node_id: NodeId,
        incarnation_id: u64,
        full: bool,
        length_ms: u32,
    ) -> Result<Grant, Rejection> {
        if !self.view.read(|state| state.is_current(node_id, incarnation_id)) {
            return Err(Rejection::NotRegistered);
        }
        self.liveness.record_request(Incarnation { node_id, incarnation_id }, from_ms(length_ms), self.clock.now());
        if !injected_bugs::is_on(Bug::ExcludedNodeLeased) && self.links.refuses(Incarnation { node_id, incarnation_id })
        {
            return Err(Rejection::NotLeader);
        }
        self.granter.pacing.wait(self.view.read(|state| state.nodes.len())).await;
        let read_index = self.read_index.confirm().await?;
        self.granter.update(node_id, |node| node.is_full = full);
        let now = self.clock.now();
        let required_index = self.granter.required_index(node_id, self.log.last_index(), now);
        let index = read_index.max(self.view.applied_index()).max(required_index);
        let length = self.granter.grant(node_id, incarnation_id, from_ms(length_ms), now);
        let length_ms = to_ms(length.ok_or(Rejection::NotLeader)?);
        let term = self.granter.term().ok_or(Rejection::NotLeader)?;
        let unreachable = self.view.read(|state| self.liveness.list(state, term, self.clock.now()));
        let failing_links = self.links.failing_links();
        Ok(Grant { index, length_ms, unreachable, excluded: self.links.half_broken(), failing_links })
    }
}

/// Resets the granter whenever this node gains or loses Raft leadership.
pub(crate) async fn watch_leadership(raft_node: Arc<RaftNode>) {
    let mut metrics = raft_node.raft.server_metrics();
    loop {
        let term = {
            let metrics = metrics.borrow_and_update();
            (metrics.state == ServerState::Leader).then_some(metrics.vote.leader_id.term)
        };
        raft_node.granter.set_term(term, raft_node.clock.now());
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps the committed [lease limit](crate::lease) equal to the longest lease in use. Only this task changes the limit,
/// and it has one proposal in flight at a time.
pub(crate) async fn adjust_lease_limit(raft_node: Arc<RaftNode>) {
    loop {
        raft_node.granter.granted.notified().await;
        let committed = raft_node.view.read(State::lease_limit);
        let next = raft_node.granter.next_limit(committed, raft_node.clock.now());
        let Some((term, limit)) = next.filter(|_| !raft_node.log.is_full()) else { continue };
        let written = proposals::write(&raft_node, Some(term), vec![Command::SetLeaseLimit { ms: to_ms(limit) }]).await;
        if written.is_ok_and(|(_, outcomes)| matches!(outcomes[..], [Outcome::Applied(_)])) {
            raft_node.granter.limit_committed(term, limit);
        }
    }
}
