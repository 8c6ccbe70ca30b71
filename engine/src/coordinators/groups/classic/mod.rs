//! The membership state machine of a group (Kafka's classic rebalance protocol).
//!
//! ```text
//!            first member         all joined, or timeout                the leader sends the assignment
//!   Empty ───────────────▶ Joining ───────────────────────────▶ Syncing ─────────────────────────────▶ Stable
//!                             ▲                                    │  a member joins, leaves or expires     │
//!                             └────────────────────────────────────┴────────────────────────────────────────┘
//! ```
//! This module never waits and has no timers. Each request first calls [`Group::tick`] to apply elapsed deadlines.
//! Only a change of phase visits all members, and a pending request is woken only by what concerns its member.
//!
//! *Invariant:* heartbeats alone cannot prolong a rebalance. A member has the rebalance timeout to send `JoinGroup`,
//! and the same time again to send `SyncGroup`. Only a static member may miss the first deadline, and the group does
//! not wait for it.

mod assignment;
mod expiry;
mod member;
mod members;
mod switch;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use self::member::{Member, member_bytes};
use self::members::Members;
use self::switch::Waiting;
use super::consumer::ConsumerGroup;
use super::messages::{Description, GroupType, JoinRequest, Joined, MemberDescription};
use super::records::{GroupEpochs, StoredOffset, TopicPartition};
use super::{GroupError, MEMBER_BYTES, check_capacity};
use crate::memory::MemoryBudget;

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
    members: Members,
    /// The group has had a member since the log last recorded it as empty.
    is_occupied: bool,
    /// The time of the last assignment in the log, or 0. Unless the group is occupied, it has been empty since then.
    assigned_ms: u64,
    /// Present if the group uses the consumer protocol. It then has no classic members.
    pub(super) consumer: Option<Box<ConsumerGroup>>,
    /// The last consumer that was turned away because it uses the other protocol.
    waiting: Option<Waiting>,
    pub(super) offsets: HashMap<TopicPartition, StoredOffset>,
}

impl Group {
    /// Switches to the consumer protocol. Only a replay finds classic members here: their departure was not logged.
    pub(super) fn make_consumer(&mut self) -> &mut ConsumerGroup {
        if self.consumer.is_none() {
            (self.phase, self.members, self.is_occupied) = (Phase::Empty, Members::default(), false);
        }
        self.consumer.get_or_insert_default()
    }

    /// Applies the epochs of a group of the consumer protocol. They change when a member leaves, so they date an empty group.
    pub(super) fn set_epochs(&mut self, epochs: GroupEpochs, now: Instant) {
        self.make_consumer().set_epochs(epochs, now);
        self.assigned_ms = epochs.time_ms;
    }

    /// Evicts expired members, and ends the join phase if it is due.
    pub(super) fn tick(&mut self, now: Instant) {
        if self.members.expire(now) && !self.is_joining() {
            self.begin_rebalance(now, Duration::ZERO);
        }
        if let Phase::Joining { not_before, until } = self.phase
            && now >= not_before
        {
            let waiting = self.members.waiting();
            if waiting == self.members.len() || now >= until && waiting > 0 {
                self.end_join_phase(now);
            } else if now >= until {
                // No member has rejoined, so there is no leader. Static members stay until their sessions expire.
                self.members.retain(|member| member.instance_id.is_some());
                self.begin_rebalance(now, Duration::ZERO);
            }
        }
    }

    /// Returns when [`Group::tick`] ends the current phase, unless a request intervenes.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let deadlines = self.members.deadlines();
        match self.phase {
            // An eviction ends the join phase only if it removes the last member that has not rejoined.
            Phase::Joining { not_before, until } => {
                Some(deadlines.map_or(not_before, |(_, latest)| latest.clamp(not_before, until)))
            }
            _ => deadlines.map(|(earliest, _)| earliest),
        }
    }

    /// Returns a receiver that is notified when the member's pending request should check the group again, or `None` if
    /// it has no request pending.
    pub(super) fn subscribe(&self, member_id: &str) -> Option<watch::Receiver<()>> {
        self.members.get(member_id)?.waiter.as_ref().map(watch::Sender::subscribe)
    }

    /// Starts a rebalance, in which all members must rejoin. The join phase lasts at least `gather`.
    fn begin_rebalance(&mut self, now: Instant, gather: Duration) {
        self.complete_pending(now);
        if self.members.is_empty() {
            self.phase = Phase::Empty;
            self.generation += 1;
            return;
        }
        self.members.update_all(|member| member.sync_by = None);
        self.phase = Phase::Joining { not_before: now + gather, until: now + self.rebalance_timeout().max(gather) };
    }

    fn rebalance_timeout(&self) -> Duration {
        self.members.iter().map(|(_, member)| member.rebalance).max().unwrap_or_default()
    }

    /// Ends the join phase and starts a new generation. Evicts the members that have not rejoined, except static ones.
    fn end_join_phase(&mut self, now: Instant) {
        self.members.retain(|member| member.waits() || member.instance_id.is_some());
        self.generation += 1;
        if self.members.is_empty() {
            self.phase = Phase::Empty;
            return;
        }
        self.protocol = self.elected_protocol().unwrap_or_default();
        if !self.members.get(&self.leader).is_some_and(Member::waits) {
            let first = self.members.iter().find(|(_, member)| member.waits());
            self.leader = first.map(|(id, _)| id.clone()).unwrap_or_default();
        }
        self.complete_pending(now);
        let sync_by = Some(now + self.rebalance_timeout());
        self.members.update_all(|member| (member.partitions, member.sync_by) = (Vec::new(), sync_by));
        self.phase = Phase::Syncing;
    }

    /// Completes all pending requests and restarts the session timeouts of their members.
    fn complete_pending(&mut self, now: Instant) {
        self.members.update_all(|member| {
            if member.waiter.take().is_some() {
                member.seen = now;
            }
        });
    }

    /// Returns the protocol that most members prefer among those that all members support.
    fn elected_protocol(&self) -> Option<String> {
        let known_by_all = |name: &&String| self.members.supporters(name) == self.members.len();
        let mut votes: BTreeMap<&String, usize> = BTreeMap::new();
        for (_, member) in self.members.iter() {
            if let Some(best) = member.protocols.iter().map(|(name, _)| name).find(known_by_all) {
                *votes.entry(best).or_default() += 1;
            }
        }
        votes.into_iter().max_by_key(|(_, votes)| *votes).map(|(name, _)| name.clone())
    }

    fn is_compatible(&self, request: &JoinRequest) -> bool {
        let before = self.members.get(&request.member_id);
        let (others, own) = (self.members.len() - usize::from(before.is_some()), before.map(Member::protocol_names));
        let is_own = |name: &str| own.as_ref().is_some_and(|own| own.contains(name));
        let is_known = |name: &str| self.members.supporters(name) - usize::from(is_own(name)) == others;
        others == 0
            || request.protocol_type == self.protocol_type && request.protocols.iter().any(|(name, _)| is_known(name))
    }

    /// Adds or updates a member. Returns its id and, if it must wait for the next generation, the current one. An
    /// empty group waits `initial_delay` for more members. The request must have passed [`Group::admit_protocol`].
    pub(super) fn join(
        &mut self,
        request: &JoinRequest,
        initial_delay: Duration,
        budget: &Arc<MemoryBudget>,
        new_id: impl FnOnce() -> String,
        now: Instant,
    ) -> Result<(String, Option<i32>), GroupError> {
        if request.protocols.is_empty() || !self.is_compatible(request) {
            return Err(GroupError::NoCommonProtocol);
        }
        assert!(self.consumer.is_none() || self.has_no_members(), "a group never has members of both protocols");
        let id = self.identify(request, budget, new_id, now)?;
        let (held, assigned) =
            self.members.get(&id).map_or((0, 0), |known| (known.memory.bytes(), known.partitions.len()));
        let bytes = member_bytes(&request.client_id, request.instance_id.as_deref(), &request.protocols) + assigned;
        // An existing member keeps its reservation, so it can rejoin while the budget is full.
        check_capacity(budget, self.members.bytes(), bytes.saturating_sub(held))?;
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
            waiter: None,
            has_joined_here: true,
            memory: budget.force_reserve(bytes.max(held)),
        };
        self.members.insert(id.clone(), member);
        (self.is_occupied, self.consumer) = (true, None);
        self.protocol_type.clone_from(&request.protocol_type);
        match self.phase {
            Phase::Empty => self.begin_rebalance(now, initial_delay),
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
        self.members.update(&id, |member| member.waiter = Some(watch::Sender::new(())));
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
        let same_instance = self.members.id_of(request.instance_id.as_deref()).map(str::to_owned);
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
                check_capacity(budget, self.members.bytes(), MEMBER_BYTES)?;
                let memory = budget.force_reserve(MEMBER_BYTES);
                let id = new_id();
                self.members.add_pending(id.clone(), now + request.session.min(PENDING_ID_TIMEOUT), memory);
                Err(GroupError::MemberIdRequired(id))
            }
            (None, "") => Ok(new_id()),
            (_, id) if self.members.knows(id) => Ok(id.to_owned()),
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
        if member.waits() && self.is_joining() {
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
        if self.members.id_of(instance_id).is_some() { GroupError::Fenced } else { GroupError::UnknownMember }
    }

    /// Checks that the member belongs to the current generation, and renews its session.
    pub(super) fn check(
        &mut self,
        member_id: &str,
        instance_id: Option<&str>,
        generation: i32,
        now: Instant,
    ) -> Result<(), GroupError> {
        if self.members.id_of(instance_id).is_some_and(|id| id != member_id) {
            return Err(GroupError::Fenced);
        }
        if !self.members.update(member_id, |member| member.seen = now) {
            return Err(GroupError::UnknownMember);
        }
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
        let waiter = (self.phase == Phase::Syncing).then(|| watch::Sender::new(()));
        self.members.update(member_id, |member| (member.waiter, member.sync_by) = (waiter, None));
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
        let id = if member_id.is_empty() { self.members.id_of(instance_id) } else { Some(member_id) };
        let (id, deadline) = (id.map(str::to_owned), self.next_deadline());
        let left = id.is_some_and(|id| self.members.remove(&id).is_some());
        if left && !self.is_joining() {
            self.begin_rebalance(now, Duration::ZERO);
        } else if self.next_deadline() < deadline
            && let Some(waiter) =
                self.members.iter().find_map(|(_, member)| member.waiter.as_ref().filter(|waiter| !waiter.is_closed()))
        {
            // The pending requests sleep until the previous deadline. One of them is enough to end the phase in time.
            waiter.send_replace(());
        }
        self.tick(now);
        left
    }

    pub(super) fn member_count(&self) -> usize {
        self.consumer.as_ref().map_or(self.members.len(), |group| group.member_count())
    }

    pub(super) fn has_no_members(&self) -> bool {
        self.member_count() == 0
    }

    /// Returns true if the last member is gone, but the log does not say so yet.
    pub(super) fn has_unrecorded_departure(&self) -> bool {
        self.members.is_empty() && self.is_occupied
    }

    /// Returns true if the group has no members, pending member ids or committed offsets.
    pub(super) fn is_unused(&self) -> bool {
        self.has_no_members() && !self.members.has_pending_ids() && self.offsets.is_empty()
    }

    /// Returns the group's type, and Kafka's name for its state.
    pub(super) fn type_and_state(&self) -> (GroupType, &'static str) {
        if let Some(consumer) = &self.consumer {
            return (GroupType::Consumer, consumer.state());
        }
        let state = match self.phase {
            Phase::Empty => "Empty",
            Phase::Joining { .. } => "PreparingRebalance",
            Phase::Syncing => "CompletingRebalance",
            Phase::Stable => "Stable",
        };
        (GroupType::Classic, state)
    }

    /// Returns the description of a classic group for `DescribeGroups`.
    pub(super) fn describe(&self) -> Description {
        let (group_type, state) = self.type_and_state();
        let member = |(id, member): (&String, &Member)| MemberDescription {
            id: id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            address: member.address,
            metadata: member.metadata(&self.protocol),
            partitions: member.partitions.clone(),
        };
        let members = self.members.iter().map(member).collect();
        Description {
            group_type,
            state,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            members,
            waiting: None,
        }
    }
}

#[cfg(test)]
mod tests;
