//! The membership state machine of a group (Kafka's classic rebalance protocol).
//!
//! ```text
//!            first member         all joined, or timeout                the leader sends the assignment
//!   Empty ───────────────▶ Joining ───────────────────────────▶ Syncing ─────────────────────────────▶ Stable
//!                             ▲                                    │  a member joins, leaves or expires     │
//!                             └────────────────────────────────────┴────────────────────────────────────────┘
//! ```
//! This module never waits and has no timers. Each request first calls [`Group::tick`] to apply elapsed deadlines.
//!
//! *Invariant:* heartbeats alone cannot prolong a rebalance. A member has the rebalance timeout to send `JoinGroup`,
//! and the same time again to send `SyncGroup`. Only a static member may miss the first deadline, and the group does
//! not wait for it.

mod assignment;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::types::PartitionId;

use super::GroupError;
use super::member::{MEMBER_BYTES, Member, member_bytes};
use super::messages::{Description, JoinRequest, Joined, MemberDescription};
use super::records::Committed;
use crate::memory::{MemoryBudget, Reservation};

/// How long an empty group waits for more members after the first, to avoid one rebalance per member.
const INITIAL_REBALANCE_DELAY: Duration = Duration::from_millis(300);
/// A pending member id expires after the session timeout, but at most after this time.
const PENDING_ID_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Empty,
    Joining {
        not_before: Instant,
        until: Instant,
    },
    Syncing,
    Stable,
}

/// A consumer group: its members, rebalance phase and committed offsets.
#[derive(Default)]
pub(super) struct Group {
    phase: Phase,
    generation: i32,
    protocol_type: String,
    protocol: String,
    leader: String,
    members: BTreeMap<String, Box<Member>>,
    /// The last assignment in the log has members, which the next coordinator would wait for.
    has_members_in_log: bool,
    /// Pending member ids, with their expiry times.
    pending_ids: BTreeMap<String, (Instant, Reservation)>,
    /// Committed offsets by partition id.
    pub(super) offsets: HashMap<PartitionId, Committed>,
}

impl Group {
    /// Evicts expired members, and ends the join phase if it is due. Returns true if pending requests should check the
    /// group again.
    pub(super) fn tick(&mut self, now: Instant) -> bool {
        self.pending_ids.retain(|_, (expiry, _)| now < *expiry);
        let before = self.members.len();
        self.members.retain(|_, member| member.deadline().is_none_or(|deadline| now < deadline));
        let mut changed = self.members.len() < before;
        if changed && !matches!(self.phase, Phase::Joining { .. }) {
            self.begin_rebalance(now, Duration::ZERO);
        }
        if let Phase::Joining { not_before, until } = self.phase
            && now >= not_before
        {
            if self.members.values().all(|member| member.waits) || now >= until && self.is_awaited() {
                self.end_join_phase(now);
                changed = true;
            } else if now >= until {
                // No member has rejoined, so there is no leader. Static members stay until their sessions expire.
                self.members.retain(|_, member| member.instance_id.is_some());
                self.begin_rebalance(now, Duration::ZERO);
            }
        }
        changed
    }

    /// Returns true if any member has a request pending.
    fn is_awaited(&self) -> bool {
        self.members.values().any(|member| member.waits)
    }

    /// Returns the next time at which [`Group::tick`] can change the group without a request.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let expiries = self.members.values().filter_map(|member| member.deadline());
        let round = match self.phase {
            Phase::Joining { not_before, until } => {
                Some(if self.members.values().all(|m| m.waits) { not_before } else { until })
            }
            _ => None,
        };
        expiries.chain(round).min()
    }

    /// Starts a rebalance, in which all members must rejoin. The join phase lasts at least `gather`.
    fn begin_rebalance(&mut self, now: Instant, gather: Duration) {
        self.complete_pending(now);
        if self.members.is_empty() {
            self.phase = Phase::Empty;
            self.generation += 1;
            return;
        }
        self.members.values_mut().for_each(|member| member.sync_by = None);
        self.phase = Phase::Joining { not_before: now + gather, until: now + self.rebalance_timeout().max(gather) };
    }

    fn rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.rebalance).max().unwrap_or_default()
    }

    /// Ends the join phase and starts a new generation. Evicts the members that have not rejoined, except static ones.
    fn end_join_phase(&mut self, now: Instant) {
        self.members.retain(|_, member| member.waits || member.instance_id.is_some());
        self.generation += 1;
        if self.members.is_empty() {
            self.phase = Phase::Empty;
            return;
        }
        self.protocol = self.elected_protocol().unwrap_or_default();
        if !self.members.get(&self.leader).is_some_and(|member| member.waits) {
            let first = self.members.iter().find(|(_, member)| member.waits);
            self.leader = first.map(|(id, _)| id.clone()).unwrap_or_default();
        }
        self.complete_pending(now);
        let sync_by = Some(now + self.rebalance_timeout());
        self.members.values_mut().for_each(|member| (member.partitions, member.sync_by) = (Vec::new(), sync_by));
        self.phase = Phase::Syncing;
    }

    /// Completes all pending requests and restarts the session timeouts of their members.
    fn complete_pending(&mut self, now: Instant) {
        for member in self.members.values_mut().filter(|member| member.waits) {
            (member.waits, member.seen) = (false, now);
        }
    }

    /// Returns the protocol that most members prefer among those that all members support.
    fn elected_protocol(&self) -> Option<String> {
        let known_by_all = |name: &&String| {
            self.members.values().all(|member| member.protocols.iter().any(|(known, _)| known == *name))
        };
        let mut votes: BTreeMap<&String, usize> = BTreeMap::new();
        for member in self.members.values() {
            if let Some(best) = member.protocols.iter().map(|(name, _)| name).find(known_by_all) {
                *votes.entry(best).or_default() += 1;
            }
        }
        votes.into_iter().max_by_key(|(_, votes)| *votes).map(|(name, _)| name.clone())
    }

    fn is_compatible(&self, request: &JoinRequest) -> bool {
        let others = || self.members.iter().filter(|(id, _)| **id != request.member_id).map(|(_, member)| member);
        let is_known = |name: &String| others().all(|member| member.protocols.iter().any(|(known, _)| known == name));
        others().next().is_none()
            || request.protocol_type == self.protocol_type && request.protocols.iter().any(|(name, _)| is_known(name))
    }

    /// Adds or updates a member. Returns its id and, if it must wait for the next generation, the current one.
    pub(super) fn join(
        &mut self,
        request: &JoinRequest,
        budget: &Arc<MemoryBudget>,
        new_id: impl FnOnce() -> String,
        now: Instant,
    ) -> Result<(String, Option<i32>), GroupError> {
        if request.protocols.is_empty() || !self.is_compatible(request) {
            return Err(GroupError::NoCommonProtocol);
        }
        let id = self.identify(request, budget, new_id, now)?;
        let (held, assigned) =
            self.members.get(&id).map_or((0, 0), |known| (known.memory.bytes(), known.partitions.len()));
        let bytes = member_bytes(&request.client_id, request.instance_id.as_deref(), &request.protocols) + assigned;
        // An existing member keeps its reservation, so it can rejoin while the budget is full.
        check_capacity(budget, bytes, held)?;
        self.pending_ids.remove(&id);
        let before = self.members.remove(&id);
        let is_unchanged = before.as_ref().is_some_and(|before| before.protocols == request.protocols);
        let takes_over = before.is_some() && request.member_id.is_empty();
        let member = Member {
            instance_id: request.instance_id.clone(),
            client_id: request.client_id.clone(),
            address: request.address,
            session: request.session,
            rebalance: request.rebalance,
            protocols: request.protocols.clone(),
            sync_by: before.as_ref().and_then(|before| before.sync_by),
            partitions: before.map(|before| before.partitions).unwrap_or_default(),
            seen: now,
            waits: false,
            has_joined_here: true,
            memory: budget.force_reserve(bytes.max(held)),
        };
        self.members.insert(id.clone(), Box::new(member));
        self.protocol_type.clone_from(&request.protocol_type);
        match self.phase {
            Phase::Empty => self.begin_rebalance(now, INITIAL_REBALANCE_DELAY),
            Phase::Joining { .. } => {}
            // The member is retrying because its response was lost.
            Phase::Syncing if is_unchanged && !takes_over => return Ok((id, None)),
            Phase::Stable if is_unchanged && id != self.leader => return Ok((id, None)),
            // A restarted static member needs no rebalance. Its metadata may differ, since it lists owned partitions.
            Phase::Stable if takes_over && self.elected_protocol().as_ref() == Some(&self.protocol) => {
                return Ok((id, None));
            }
            Phase::Syncing | Phase::Stable => self.begin_rebalance(now, Duration::ZERO),
        }
        if let Some(member) = self.members.get_mut(&id) {
            member.waits = true;
        }
        Ok((id, Some(self.generation)))
    }

    /// Determines the id of a joining member, and allocates one if necessary.
    fn identify(
        &mut self,
        request: &JoinRequest,
        budget: &Arc<MemoryBudget>,
        new_id: impl FnOnce() -> String,
        now: Instant,
    ) -> Result<String, GroupError> {
        let same_instance = request.instance_id.as_ref().and_then(|instance_id| {
            self.members
                .iter()
                .find(|(_, member)| member.instance_id.as_ref() == Some(instance_id))
                .map(|(id, _)| id.clone())
        });
        match (same_instance, request.member_id.as_str()) {
            (Some(before), "") => {
                // A static member has restarted: the new instance replaces and fences the old one. It also inherits the
                // leader role, because the leader must watch for new partitions.
                let id = new_id();
                if let Some(member) = self.members.remove(&before) {
                    self.members.insert(id.clone(), member);
                }
                if self.leader == before {
                    self.leader.clone_from(&id);
                }
                Ok(id)
            }
            (Some(before), id) if before != id => Err(GroupError::Fenced),
            (None, "") if request.needs_id && request.instance_id.is_none() => {
                let memory = budget.try_reserve(MEMBER_BYTES).ok_or(GroupError::TooManyMembers)?;
                let id = new_id();
                self.pending_ids.insert(id.clone(), (now + request.session.min(PENDING_ID_TIMEOUT), memory));
                Err(GroupError::MemberIdRequired(id))
            }
            (None, "") => Ok(new_id()),
            (_, id) if self.members.contains_key(id) || self.pending_ids.contains_key(id) => Ok(id.to_owned()),
            _ => Err(GroupError::UnknownMember),
        }
    }

    /// Returns a member's `JoinGroup` response, or `None` while it waits for other members. `before` is the generation
    /// that [`Group::join`] returned.
    pub(super) fn joined(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        before: Option<i32>,
    ) -> Option<Result<Joined, GroupError>> {
        let Some(member) = self.members.get(member_id) else { return Some(Err(self.gone(instance_id))) };
        if member.waits && self.is_joining() {
            return None;
        }
        if before == Some(self.generation) {
            // The state was reloaded from the log, which does not record pending joins.
            return Some(Err(GroupError::NotCoordinator));
        }
        // The next rebalance may already have started. `SyncGroup` reports that, because some clients cannot handle the
        // error in a `JoinGroup` response.
        let all = || self.members.iter().map(|(id, m)| (id.clone(), m.instance_id.clone(), m.metadata(&self.protocol)));
        // The assignment of a restarted leader is ignored, but it needs the members to know which topics to watch.
        let is_leader = member_id == self.leader;
        Some(Ok(Joined {
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            member_id: member_id.to_owned(),
            members: if is_leader { all().collect() } else { Vec::new() },
            keeps_assignment: is_leader && self.phase == Phase::Stable,
        }))
    }

    /// Returns the error for a member that no longer exists. A replaced static member is fenced; if it rejoined, the
    /// two instances would keep replacing each other.
    fn gone(&self, instance_id: Option<&str>) -> GroupError {
        let mut others = self.members.values();
        let is_replaced = instance_id.is_some() && others.any(|member| member.instance_id.as_deref() == instance_id);
        if is_replaced { GroupError::Fenced } else { GroupError::UnknownMember }
    }

    /// Checks that the member belongs to the current generation, and renews its session.
    pub(super) fn check(
        &mut self,
        member_id: &str,
        instance_id: Option<&str>,
        generation: i32,
        now: Instant,
    ) -> Result<(), GroupError> {
        let is_instance = |member: &Member| member.instance_id.as_deref() == instance_id;
        if instance_id.is_some() && self.members.iter().any(|(id, member)| is_instance(member) && id != member_id) {
            return Err(GroupError::Fenced);
        }
        let member = self.members.get_mut(member_id).ok_or(GroupError::UnknownMember)?;
        member.seen = now;
        if generation == self.generation { Ok(()) } else { Err(GroupError::IllegalGeneration) }
    }

    /// Returns true during the join phase of a rebalance.
    pub(super) fn is_joining(&self) -> bool {
        matches!(self.phase, Phase::Joining { .. })
    }

    /// Returns true if the group is waiting for this member, its leader, to send the assignment.
    pub(super) fn awaits_assignment_from(&self, member_id: &str) -> bool {
        self.phase == Phase::Syncing && self.leader == member_id
    }

    /// Records a follower's `SyncGroup` request.
    pub(super) fn record_sync(&mut self, member_id: &str) {
        if let Some(member) = self.members.get_mut(member_id) {
            (member.waits, member.sync_by) = (self.phase == Phase::Syncing, None);
        }
    }

    /// Returns a member's assignment in this generation, or `None` if the leader has not sent it yet.
    pub(super) fn partitions(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        generation: i32,
    ) -> Option<Result<Vec<u8>, GroupError>> {
        match (self.phase, self.members.get(member_id)) {
            (_, None) => Some(Err(self.gone(instance_id))),
            (Phase::Joining { .. }, _) => Some(Err(GroupError::Rebalancing)),
            // The state may have been reloaded from a log that lacks the member's generation.
            _ if generation != self.generation => Some(Err(GroupError::IllegalGeneration)),
            (Phase::Stable, Some(member)) => Some(Ok(member.partitions.clone())),
            (Phase::Empty | Phase::Syncing, _) => None,
        }
    }

    /// Removes a member. Returns false if it does not exist.
    pub(super) fn leave(&mut self, member_id: &str, instance_id: Option<&str>, now: Instant) -> bool {
        let by_instance = || {
            self.members
                .iter()
                .find(|(_, member)| instance_id.is_some() && member.instance_id.as_deref() == instance_id)
        };
        let id =
            if member_id.is_empty() { by_instance().map(|(id, _)| id.clone()) } else { Some(member_id.to_owned()) };
        let left = id.is_some_and(|id| self.members.remove(&id).is_some());
        if left && !self.is_joining() {
            self.begin_rebalance(now, Duration::ZERO);
        }
        self.tick(now);
        left
    }

    pub(super) fn has_no_members(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns true if the last member has expired, but the log still lists members.
    pub(super) fn has_unrecorded_departure(&self) -> bool {
        self.members.is_empty() && self.has_members_in_log
    }

    /// Returns true if the group has no members, pending member ids or committed offsets.
    pub(super) fn is_unused(&self) -> bool {
        self.members.is_empty() && self.pending_ids.is_empty() && self.offsets.is_empty()
    }

    /// Returns the group's description for `DescribeGroups`.
    pub(super) fn describe(&self) -> Description {
        let state = match self.phase {
            Phase::Empty => "Empty",
            Phase::Joining { .. } => "PreparingRebalance",
            Phase::Syncing => "CompletingRebalance",
            Phase::Stable => "Stable",
        };
        let member = |(id, member): (&String, &Member)| MemberDescription {
            id: id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            address: member.address,
            metadata: member.metadata(&self.protocol),
            partitions: member.partitions.clone(),
        };
        let members = self.members.iter().map(|(id, known)| member((id, known))).collect();
        Description { state, protocol_type: self.protocol_type.clone(), protocol: self.protocol.clone(), members }
    }
}

/// Checks that the budget allows reservations of `held` bytes to grow to `bytes`.
fn check_capacity(budget: &Arc<MemoryBudget>, bytes: usize, held: usize) -> Result<(), GroupError> {
    if bytes <= held || budget.try_reserve(bytes - held).is_some() { Ok(()) } else { Err(GroupError::TooManyMembers) }
}

#[cfg(test)]
mod tests;
