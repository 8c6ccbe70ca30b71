//! Leases, which let a node trust by its own clock that it still leads its segments.
//!
//! ```text
//!      node (own clock)                          Raft leader (its own clock)        its quorum
//!   t_send │── request ────────────────────────────▶│── new ReadIndex round ────────────▶│
//!          │                                        │◀────────────── still your term ────│
//!          │◀─ grant{last index of the log} ────────│ t_grant
//!          │  once that index is applied: valid     │ reassigns the node's segments only
//!          ▼  while now < t_send + L(1−ρ)           ▼ when now ≥ t_grant + L(1+ρ)
//! ```
//! L is the length that the grant names, and ρ is the tolerated clock drift of 1 %. Both sides, [`valid_until`] and
//! [`Granter`], take the time as a parameter, so that tests can try any combination of clock rates.
//!
//! Each node asks for its own length: its setting, multiplied by its [backoff](walrus_peer::backoff). A new Raft leader
//! knows neither, but must outwait the leases of its predecessors. The metadata therefore holds a *lease limit*.
//!
//! **Invariant:** no valid lease is longer than the committed limit (`tla/LeaseLimit.tla`). The Raft leader grants
//! longer leases only after it has committed a higher limit. It proposes a lower limit only after it has stopped
//! granting longer leases and all of them have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock::{Clock, Instant};
use walrus_common::types::NodeId;

use crate::controller::placement::LiveNodes;

/// The default length of a lease, and the lease limit of a new cluster.
pub const DEFAULT_LENGTH: Duration = Duration::from_millis(1000);

/// A node that has had no lease for three lease lengths, and at least for this long, is *isolated*. It rejects its
/// clients so that they move to another node. Well above the gap that an election causes, and short enough for clients
/// to fail over within 10 s.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Time within which a newly admitted node gets its first lease, even with a slow disk.
const FIRST_LEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the exclusive end, by the holder's clock, of a lease that was requested at `sent`: L(1−ρ) later.
pub(crate) fn valid_until(sent: Instant, length: Duration) -> Instant {
    sent.plus(length * 99 / 100)
}

/// Returns L(1+ρ): how long another node must wait before it treats a lease of this length as expired.
pub fn waited(length: Duration) -> Duration {
    length * 101 / 100
}

/// Converts a lease length to the unit of messages and of the metadata.
pub(crate) fn to_ms(length: Duration) -> u32 {
    u32::try_from(length.as_millis()).unwrap_or(u32::MAX)
}

/// Reverses [`to_ms`].
pub(crate) fn from_ms(length_ms: u32) -> Duration {
    Duration::from_millis(length_ms.into())
}

/// The Raft leader's side of the protocol. Tracks the granted leases and decides when they have expired.
#[derive(Debug, Default)]
pub(crate) struct Granter {
    /// Set while this node is the Raft leader.
    leading: Option<Leading>,
}

#[derive(Debug)]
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
    nodes: BTreeMap<NodeId, Granted>,
    /// Nodes that last reported a full disk.
    full: BTreeSet<NodeId>,
    /// The nodes that are shutting down.
    stopping: BTreeSet<NodeId>,
    /// Nodes whose renewals are rejected, so that their leases expire.
    withheld: BTreeSet<NodeId>,
    /// By node id: the incarnation that was last admitted, and the deadline for its first lease.
    admitted: BTreeMap<NodeId, (u64, Instant)>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Granted {
    incarnation_id: u64,
    /// The node's segments must not be reassigned before this time.
    not_before: Instant,
    /// True while the node's segments are being reassigned and the entry may not be in the log yet.
    reassigning: bool,
}

impl Granter {
    /// Starts a leadership, after an election or after restarting as leader.
    pub(crate) fn enter(&mut self, term: u64, now: Instant) {
        let (lengths, nodes, full, stopping, withheld, admitted) = Default::default();
        self.leading = Some(Leading {
            term,
            entered: now,
            floor: now,
            limit: None,
            lengths,
            nodes,
            full,
            stopping,
            withheld,
            admitted,
        });
    }

    /// Ends the leadership and forgets its grants.
    pub(crate) fn leave(&mut self) {
        self.leading = None;
    }

    /// Returns the term of the current leadership, if any.
    pub(crate) fn term(&self) -> Option<u64> {
        self.leading.as_ref().map(|leading| leading.term)
    }

    /// Records that a quorum confirmed this leader in a round that began in `term`. `limit` is the lease limit after
    /// applying every entry that this leader inherited. Assumes that every node was granted a lease of that length just
    /// before this leadership began. Returns true the first time, when this leader starts to grant leases.
    pub(crate) fn confirm(&mut self, term: u64, limit: Duration) -> bool {
        let unconfirmed = self.leading.as_mut().filter(|leading| leading.term == term && leading.limit.is_none());
        let Some(leading) = unconfirmed else { return false };
        let inherited = if injected_bugs::is_on(Bug::LeasesForgotten) { Duration::ZERO } else { waited(limit) };
        leading.floor = leading.floor.max(leading.entered.plus(inherited));
        leading.lengths.insert(limit, leading.floor);
        leading.limit = Some(limit);
        true
    }

    /// Grants a lease and returns its length, which may be less than `wanted`. Call it only after a `ReadIndex` round
    /// that began after the request arrived, and read the last log index *afterwards*.
    pub(crate) fn grant(
        &mut self,
        node_id: NodeId,
        incarnation_id: u64,
        wanted: Duration,
        now: Instant,
    ) -> Option<Duration> {
        let leading = self.leading.as_mut()?;
        let limit = leading.limit?;
        let granted = leading.nodes.entry(node_id).or_default();
        if granted.reassigning || leading.withheld.contains(&node_id) {
            return None;
        }
        // Waiting longer than the lease lasts is safe, and spares a slow node a failover while the limit is raised.
        let expires = now.plus(waited(wanted));
        *granted = Granted { incarnation_id, not_before: granted.not_before.max(expires), reassigning: false };
        leading.lengths.entry(wanted).and_modify(|until| *until = expires.max(*until)).or_insert(expires);
        Some(wanted.min(limit))
    }

    /// Returns the term and the lease limit to propose, if the `committed` one is not the longest length in use. A
    /// lower limit applies at once, and a higher one only after [`Granter::limit_committed`].
    pub(crate) fn next_limit(&mut self, committed: Duration, now: Instant) -> Option<(u64, Duration)> {
        let leading = self.leading.as_mut()?;
        let limit = leading.limit.as_mut()?;
        leading.lengths.retain(|_, until| now < *until);
        let needed = *leading.lengths.last_key_value()?.0;
        *limit = needed.min(*limit);
        (needed != committed || needed != *limit).then_some((leading.term, needed))
    }

    /// Records that the last result of [`Granter::next_limit`] was committed in its term.
    pub(crate) fn limit_committed(&mut self, term: u64, limit: Duration) {
        if let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == term) {
            leading.limit = leading.limit.and(Some(limit));
        }
    }

    /// Keeps every lease from counting as expired before `until`.
    pub(crate) fn postpone_expiry(&mut self, until: Instant) {
        if let Some(leading) = &mut self.leading {
            leading.floor = leading.floor.max(until);
        }
    }

    /// Returns true if the node's lease has certainly expired, so that its segments may be reassigned.
    pub(crate) fn is_expired(&self, node_id: NodeId, now: Instant) -> bool {
        let Some(leading) = self.leading.as_ref().filter(|leading| leading.limit.is_some()) else { return false };
        let granted = leading.nodes.get(&node_id).copied().unwrap_or_default();
        now >= leading.floor.max(granted.not_before)
    }

    /// Reserves a node id for a joining incarnation. Returns false if another incarnation was just admitted under that
    /// id and has not had time to get a lease.
    pub(crate) fn admit(&mut self, node_id: NodeId, incarnation_id: u64, now: Instant) -> bool {
        let Some(leading) = &mut self.leading else { return true };
        if leading.admitted.get(&node_id).is_some_and(|(run, until)| *run != incarnation_id && now < *until) {
            return false;
        }
        leading.admitted.insert(node_id, (incarnation_id, now.plus(FIRST_LEASE_TIMEOUT)));
        true
    }

    /// Replaces the set of nodes whose renewals are rejected. Once their leases expire, their segments can be
    /// reassigned.
    pub(crate) fn withhold(&mut self, nodes: BTreeSet<NodeId>) {
        if let Some(leading) = &mut self.leading {
            leading.withheld = nodes;
        }
    }

    /// Blocks grants to `nodes` until [`Granter::end_reassignment`]. A grant must name the entry that reassigns their
    /// segments, and that entry is not in the log yet.
    pub(crate) fn begin_reassignment(&mut self, nodes: &[NodeId]) {
        for node_id in nodes {
            if let Some(leading) = &mut self.leading {
                leading.nodes.entry(*node_id).or_default().reassigning = true;
            }
        }
    }

    /// Allows grants again, once the entry is in the log or can no longer enter this leader's log.
    pub(crate) fn end_reassignment(&mut self, nodes: &[NodeId]) {
        for node_id in nodes {
            if let Some(granted) = self.leading.as_mut().and_then(|leading| leading.nodes.get_mut(node_id)) {
                granted.reassigning = false;
            }
        }
    }

    /// Records whether a node's disk is full.
    pub(crate) fn record_disk_state(&mut self, node_id: NodeId, full: bool) {
        let Some(leading) = &mut self.leading else { return };
        if full {
            leading.full.insert(node_id);
        } else {
            leading.full.remove(&node_id);
        }
    }

    /// Records whether a node is shutting down.
    pub(crate) fn record_stopping(&mut self, node_id: NodeId, stopping: bool) {
        let Some(leading) = &mut self.leading else { return };
        if stopping {
            leading.stopping.insert(node_id);
        } else {
            leading.stopping.remove(&node_id);
        }
    }

    /// Returns the live nodes that may get new segments, in a cluster of `nodes`. A segment given to a node that is
    /// about to exit would stall until its lease has expired. Such nodes count only if the others are no majority,
    /// because a write quorum may need them then.
    pub(crate) fn available(&self, now: Instant, nodes: usize) -> LiveNodes {
        let Some(leading) = &self.leading else { return LiveNodes::new() };
        let mut staying = self.live(now);
        staying.retain(|node_id, _| !leading.stopping.contains(node_id));
        // A new Raft leader has not heard from all live nodes yet, and its predecessor is often the one that stops.
        let is_new = now.since(leading.entered) < DEFAULT_LENGTH;
        if is_new || 2 * staying.len() > nodes { staying } else { self.live(now) }
    }

    /// Returns the nodes that last reported a full disk.
    pub(crate) fn full(&self) -> BTreeSet<NodeId> {
        self.leading.as_ref().map(|leading| leading.full.clone()).unwrap_or_default()
    }

    /// Returns the nodes that hold an unexpired lease from this leader.
    pub(crate) fn live(&self, now: Instant) -> LiveNodes {
        let nodes = self.leading.iter().flat_map(|leading| &leading.nodes);
        nodes
            .filter(|(_, granted)| now < granted.not_before)
            .map(|(id, granted)| (*id, granted.incarnation_id))
            .collect()
    }
}

/// This node's lease. Cheap to clone and to check.
///
/// A write checks the lease when it is accepted, and again when it is durable, before the acknowledgement. A read of
/// the high watermark also checks before and after. The second check must verify both that the lease is valid and that
/// the metadata still assigns *this* segment to this incarnation.
#[derive(Clone)]
pub struct Lease {
    clock: Arc<dyn Clock>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// Exclusive end of the lease, in nanoseconds of the clock.
    valid_until: AtomicU64,
    /// Length of the last lease that was granted, in milliseconds.
    length_ms: AtomicU32,
    /// If set, the lease is never valid again in this process.
    revoked: AtomicBool,
    /// When this process began to wait for its first lease.
    created: Instant,
    /// This node is the only member of its cluster.
    sole_member: AtomicBool,
}

impl Lease {
    /// Creates a lease that is not valid yet, and whose grants are expected to have this `length`.
    pub(crate) fn new(clock: Arc<dyn Clock>, length: Duration) -> Self {
        let shared = Arc::new(Shared { created: clock.now(), length_ms: to_ms(length).into(), ..Shared::default() });
        Lease { clock, shared }
    }

    /// Creates a lease that never expires, for tests.
    #[doc(hidden)]
    pub fn endless() -> Self {
        let lease = Lease::new(walrus_common::platform::clock::BootClock::shared(), DEFAULT_LENGTH);
        lease.extend(Instant(u64::MAX), DEFAULT_LENGTH);
        lease
    }

    /// Returns true if the lease is currently valid.
    pub fn is_valid(&self) -> bool {
        self.clock.now() < self.end()
    }

    /// Returns the remaining time in whole milliseconds, or 0 if the lease is not valid.
    pub fn remaining_ms(&self) -> u64 {
        self.end().since(self.clock.now()).as_millis() as u64
    }

    /// Returns true if this node has had no lease for longer than an election takes. Its metadata may be arbitrarily
    /// stale.
    pub fn is_isolated(&self) -> bool {
        self.time_to_isolation().is_zero()
    }

    /// Completes once [`Lease::is_isolated`] is true.
    pub async fn isolated(&self) {
        while !self.is_isolated() {
            tokio::time::sleep(self.time_to_isolation()).await;
        }
    }

    /// Completes like [`Lease::isolated`], but gives work that starts on an isolated node the full timeout as well.
    pub async fn isolation_deadline(&self) {
        tokio::time::sleep(self.isolation_timeout()).await;
        self.isolated().await;
    }

    /// Records whether this node is the only member. Such a node is never isolated, however long it stalls: its
    /// metadata cannot be stale, and its clients have no other node to move to.
    pub(super) fn set_sole_member(&self, sole_member: bool) {
        self.shared.sole_member.store(sole_member, Ordering::Release);
    }

    /// Returns the length of the last lease that was granted.
    fn length(&self) -> Duration {
        from_ms(self.shared.length_ms.load(Ordering::Relaxed))
    }

    fn isolation_timeout(&self) -> Duration {
        ISOLATION_TIMEOUT.max(3 * self.length())
    }

    fn time_to_isolation(&self) -> Duration {
        if self.shared.sole_member.load(Ordering::Acquire) && !self.shared.revoked.load(Ordering::Acquire) {
            return ISOLATION_TIMEOUT;
        }
        // The clock is read first, so that a pause of this thread cannot make a renewed lease look expired.
        let now = self.clock.now();
        self.end().max(self.shared.created).plus(self.isolation_timeout()).since(now)
    }

    /// Extends the lease by a grant whose request was `sent` at that time. A late, older grant never shortens it.
    pub(crate) fn extend(&self, sent: Instant, length: Duration) {
        self.shared.length_ms.store(to_ms(length), Ordering::Relaxed);
        self.shared.valid_until.fetch_max(valid_until(sent, length).0, Ordering::AcqRel);
    }

    /// Invalidates the lease for the rest of this process's life.
    pub fn revoke(&self) {
        self.shared.revoked.store(true, Ordering::Release);
    }

    fn end(&self) -> Instant {
        if self.shared.revoked.load(Ordering::Acquire) {
            return Instant(0);
        }
        Instant(self.shared.valid_until.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod isolation_tests;
pub(crate) mod renewal;
pub(crate) mod self_check;

#[cfg(test)]
mod tests;
