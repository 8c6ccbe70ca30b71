//! Leases: who may believe, by its own clock, that its segments are still its own.
//!
//! ```text
//!      node (own clock)                          Raft leader (its own clock)        its quorum
//!   t_send │── request ────────────────────────────▶│── round that begins now ──────────▶│
//!          │                                        │◀────────────── still your term ────│
//!          │◀─ grant{last index of the log} ────────│ t_grant
//!          │  once that index is applied: valid     │ gives the node's segments away only
//!          ▼  while now < t_send + L(1−ρ)           ▼ when now ≥ t_grant + L(1+ρ)
//! ```
//! The two sides, [`valid_until`] and [`Granter`], are pure: the time is handed to them, so that
//! tests try every mixture of clocks. L is [`LENGTH`]; ρ, by how much a clock may run wrong, 1 %.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock::{Clock, Instant};

use crate::controller::placement::Live;

/// L: the length of a lease.
pub const LENGTH: Duration = Duration::from_millis(1000);
/// A node asks again after this much of it.
pub(crate) const RENEWAL: Duration = Duration::from_millis(250);
/// L(1−ρ): how long its holder counts on it.
const HELD: Duration = Duration::from_millis(990);
/// L(1+ρ): how long its granter waits.
pub const WAITED: Duration = Duration::from_millis(1010);
// Each margin covers the drift of two clocks.
const _: () = assert!(HELD.as_millis() < LENGTH.as_millis() && LENGTH.as_millis() < WAITED.as_millis());

/// A node that has had no lease for this long is *isolated*, and rejects its clients so that they move to another
/// node. Well above the gap that an election causes, and short enough for clients to fail over within 10 s.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(3);

/// A node that was let in has its first lease by then, also with a slow disk.
const FIRST_LEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// When a lease ends whose request left at `sent`, by the holder's clock. It runs *before* that.
pub(crate) fn valid_until(sent: Instant) -> Instant {
    sent.plus(HELD)
}

/// The Raft leader's side: what it has granted, and what it may give away.
#[derive(Debug, Default)]
pub(crate) struct Granter {
    /// While this node leads.
    leading: Option<Leading>,
}

#[derive(Debug)]
struct Leading {
    term: u64,
    /// Every node may hold a lease of an earlier leader until then.
    floor: Instant,
    /// A quorum has confirmed this leader, and so an entry of its own term is committed.
    confirmed: bool,
    nodes: BTreeMap<u64, Granted>,
    /// Nodes whose disks take no records, as they said last.
    full: BTreeSet<u64>,
    /// Nodes that get no lease until theirs is over.
    withheld: BTreeSet<u64>,
    /// Runs that were let in under a node id, and until when each may be without its first lease.
    admitted: BTreeMap<u64, (u64, Instant)>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Granted {
    incarnation_id: u64,
    /// Nothing of the node is given away before this.
    not_before: Instant,
    /// Its segments are being given away; the entry may not be in the log yet.
    giving_away: bool,
}

impl Granter {
    /// This node became the Raft leader, or its process has started as one: as if every node had
    /// just been granted a lease.
    pub(crate) fn enter(&mut self, term: u64, now: Instant) {
        let floor = if injected_bugs::is_on(Bug::LeasesForgotten) { now } else { now.plus(WAITED) };
        let (nodes, full, withheld, admitted) = Default::default();
        self.leading = Some(Leading { term, floor, confirmed: false, nodes, full, withheld, admitted });
    }

    /// This node leads no more.
    pub(crate) fn leave(&mut self) {
        self.leading = None;
    }

    /// The term of the leadership that was entered.
    pub(crate) fn term(&self) -> Option<u64> {
        self.leading.as_ref().map(|leading| leading.term)
    }

    /// A round of a quorum, begun in this leadership, has ended well.
    pub(crate) fn confirm(&mut self, term: u64) {
        if let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == term) {
            leading.confirmed = true;
        }
    }

    /// Grants a lease, after a round that began when the request was here already. The last index
    /// of the log must be read *after* this. `false`: no grant.
    pub(crate) fn grant(&mut self, node_id: u64, incarnation_id: u64, now: Instant) -> bool {
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.confirmed) else { return false };
        let granted = leading.nodes.entry(node_id).or_default();
        if granted.giving_away || leading.withheld.contains(&node_id) {
            return false;
        }
        *granted = Granted { incarnation_id, not_before: granted.not_before.max(now.plus(WAITED)), giving_away: false };
        true
    }

    /// May the segments of this node be given away?
    pub(crate) fn is_lost(&self, node_id: u64, now: Instant) -> bool {
        let Some(leading) = self.leading.as_ref().filter(|leading| leading.confirmed) else { return false };
        let granted = leading.nodes.get(&node_id).copied().unwrap_or_default();
        now >= leading.floor.max(granted.not_before)
    }

    /// Lets a run in under a node id. `false`: another run was let in under it just now, and has had no time to get a lease.
    pub(crate) fn admit(&mut self, node_id: u64, incarnation_id: u64, now: Instant) -> bool {
        let Some(leading) = &mut self.leading else { return true };
        if leading.admitted.get(&node_id).is_some_and(|(run, until)| *run != incarnation_id && now < *until) {
            return false;
        }
        leading.admitted.insert(node_id, (incarnation_id, now.plus(FIRST_LEASE_TIMEOUT)));
        true
    }

    /// These nodes, and no others, get no lease from now on: once theirs is over they are lost, and what they lead can
    /// be given away.
    pub(crate) fn withhold(&mut self, nodes: BTreeSet<u64>) {
        if let Some(leading) = &mut self.leading {
            leading.withheld = nodes;
        }
    }

    /// The segments of lost nodes are about to be given away: until [`Granter::given_away`] these
    /// nodes get no lease, because the entry that a grant has to name is not in the log yet.
    pub(crate) fn give_away(&mut self, nodes: &[u64]) {
        for node_id in nodes {
            if let Some(leading) = &mut self.leading {
                leading.nodes.entry(*node_id).or_default().giving_away = true;
            }
        }
    }

    /// What [`Granter::give_away`] announced is in the log, or will never be in this leader's.
    pub(crate) fn given_away(&mut self, nodes: &[u64]) {
        for node_id in nodes {
            if let Some(granted) = self.leading.as_mut().and_then(|leading| leading.nodes.get_mut(node_id)) {
                granted.giving_away = false;
            }
        }
    }

    /// A node says whether its disk takes records.
    pub(crate) fn note_disk(&mut self, node_id: u64, full: bool) {
        let Some(leading) = &mut self.leading else { return };
        if full {
            leading.full.insert(node_id);
        } else {
            leading.full.remove(&node_id);
        }
    }

    /// Nodes whose disks take no records.
    pub(crate) fn full(&self) -> BTreeSet<u64> {
        self.leading.as_ref().map(|leading| leading.full.clone()).unwrap_or_default()
    }

    /// Nodes that hold a lease of this leader.
    pub(crate) fn live(&self, now: Instant) -> Live {
        let nodes = self.leading.iter().flat_map(|leading| &leading.nodes);
        nodes
            .filter(|(_, granted)| now < granted.not_before)
            .map(|(id, granted)| (*id, granted.incarnation_id))
            .collect()
    }
}

/// This node's lease, as everyone on the node asks for it. Cheap to clone and to ask.
///
/// A write is checked when it is accepted and again after it is durable, before its
/// acknowledgement; a tail read before and after. The second check asks two things: that the lease
/// runs, and that the metadata still show *this* segment as this run's own.
#[derive(Clone)]
pub struct Lease {
    clock: Arc<dyn Clock>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// Valid while the clock shows less than this many nanoseconds.
    valid_until: AtomicU64,
    /// Never valid again in this process.
    revoked: AtomicBool,
    /// When this process began to wait for its first lease.
    created: Instant,
    /// This node is the only member of its cluster.
    sole_member: AtomicBool,
}

impl Lease {
    /// A lease that is not held yet.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        let shared = Arc::new(Shared { created: clock.now(), ..Shared::default() });
        Lease { clock, shared }
    }

    /// A lease that never ends.
    #[doc(hidden)]
    pub fn endless() -> Self {
        let lease = Lease::new(walrus_common::platform::clock::BootClock::shared());
        lease.extend(Instant(u64::MAX));
        lease
    }

    /// Does it run now?
    pub fn is_valid(&self) -> bool {
        self.clock.now() < self.end()
    }

    /// Milliseconds until it ends, rounded down; 0 if it does not run.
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
        tokio::time::sleep(ISOLATION_TIMEOUT).await;
        self.isolated().await;
    }

    /// Records whether this node is the only member. Such a node is never isolated, however long it stalls: its
    /// metadata cannot be stale, and its clients have no other node to move to.
    pub(super) fn set_sole_member(&self, sole_member: bool) {
        self.shared.sole_member.store(sole_member, Ordering::Release);
    }

    fn time_to_isolation(&self) -> Duration {
        if self.shared.sole_member.load(Ordering::Acquire) && !self.shared.revoked.load(Ordering::Acquire) {
            return ISOLATION_TIMEOUT;
        }
        // The clock is read first, so that a pause of this thread cannot make a renewed lease look expired.
        let now = self.clock.now();
        self.end().max(self.shared.created).plus(ISOLATION_TIMEOUT).since(now)
    }

    /// A newer grant counts from now on. An older one never shortens it.
    pub(crate) fn extend(&self, until: Instant) {
        self.shared.valid_until.fetch_max(until.0, Ordering::AcqRel);
    }

    /// Ends it now, for as long as the process lives.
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
