//! The rules for the members of a group (Kafka's classic protocol).
//!
//! ```text
//!            first joins          all have joined, or time is up        the leader has shared the partitions out
//!   Empty ───────────────▶ Joining ───────────────────────────▶ Sharing ─────────────────────────────▶ Stable
//!                             ▲                                    │  somebody comes, goes, or falls silent │
//!                             └────────────────────────────────────┴────────────────────────────────────────┘
//! ```
//! Nothing here waits, and no timer runs: each request first [looks at the clock](Group::look_at).
//!
//! *Invariant:* heartbeats alone cannot prolong a rebalance. A member has the rebalance timeout to send `JoinGroup`,
//! and the same time again to send `SyncGroup`. Only a static member may miss the first deadline, and the group does
//! not wait for it.

mod assignment;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::GroupError;
use super::member::{MEMBER_BYTES, Member, member_bytes};
use super::messages::{Description, JoinRequest, Joined, MemberDescription};
use super::records::Committed;
use crate::memory::{MemoryBudget, Reservation};

/// How long an empty group waits for more members after the first one: they would have to share anew at once.
const GATHER_TIME: Duration = Duration::from_millis(300);
/// A pending member id expires after the session timeout, but at most after this time.
const ID_TIME: Duration = Duration::from_mins(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Empty,
    JoinRequest {
        not_before: Instant,
        until: Instant,
    },
    Sharing,
    Stable,
}

/// One group.
#[derive(Default)]
pub(super) struct Group {
    phase: Phase,
    generation: i32,
    protocol_type: String,
    protocol: String,
    leader: String,
    members: BTreeMap<String, Box<Member>>,
    /// The log names members: the next coordinator would wait for them.
    has_members_in_log: bool,
    /// Pending member ids, with their expiry times.
    given: BTreeMap<String, (Instant, Reservation)>,
    /// Positions by partition id.
    pub(super) offsets: HashMap<u64, Committed>,
}

impl Group {
    /// Lets go who has been silent for too long, and ends a round of joining whose time has come. True: something has
    /// changed that others may wait for.
    pub(super) fn look_at(&mut self, now: Instant) -> bool {
        self.given.retain(|_, (expiry, _)| now < *expiry);
        let before = self.members.len();
        self.members.retain(|_, member| member.deadline().is_none_or(|deadline| now < deadline));
        let mut changed = self.members.len() < before;
        if changed && !matches!(self.phase, Phase::JoinRequest { .. }) {
            self.begin_round(now, Duration::ZERO);
        }
        if let Phase::JoinRequest { not_before, until } = self.phase
            && now >= not_before
        {
            if self.members.values().all(|member| member.waits) || now >= until && self.is_awaited() {
                self.end_round(now);
                changed = true;
            } else if now >= until {
                // No member has rejoined, so there is no leader. Static members stay until their sessions expire.
                self.members.retain(|_, member| member.instance_id.is_some());
                self.begin_round(now, Duration::ZERO);
            }
        }
        changed
    }

    /// Does a member wait for the others?
    fn is_awaited(&self) -> bool {
        self.members.values().any(|member| member.waits)
    }

    /// When [`Group::look_at`] may find something new without any request.
    pub(super) fn next_look(&self) -> Option<Instant> {
        let silent = self.members.values().filter_map(|member| member.deadline());
        let round = match self.phase {
            Phase::JoinRequest { not_before, until } => {
                Some(if self.members.values().all(|m| m.waits) { not_before } else { until })
            }
            _ => None,
        };
        silent.chain(round).min()
    }

    /// All members are to join again.
    fn begin_round(&mut self, now: Instant, gather: Duration) {
        self.answer_all(now);
        if self.members.is_empty() {
            self.phase = Phase::Empty;
            self.generation += 1;
            return;
        }
        self.members.values_mut().for_each(|member| member.sync_by = None);
        self.phase = Phase::JoinRequest { not_before: now + gather, until: now + self.rebalance_timeout().max(gather) };
    }

    fn rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.rebalance).max().unwrap_or_default()
    }

    /// Whoever has not joined again is gone, unless it is known across restarts and merely late.
    fn end_round(&mut self, now: Instant) {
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
        self.answer_all(now);
        let sync_by = Some(now + self.rebalance_timeout());
        self.members.values_mut().for_each(|member| (member.partitions, member.sync_by) = (Vec::new(), sync_by));
        self.phase = Phase::Sharing;
    }

    /// Whoever waits gets an answer, and has the time of a session again to be heard of.
    fn answer_all(&mut self, now: Instant) {
        for member in self.members.values_mut().filter(|member| member.waits) {
            (member.waits, member.seen) = (false, now);
        }
    }

    /// Of the protocols that all members know, the one that most like best.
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

    fn can_share_with(&self, joining: &JoinRequest) -> bool {
        let others = || self.members.iter().filter(|(id, _)| **id != joining.member_id).map(|(_, member)| member);
        let is_known = |name: &String| others().all(|member| member.protocols.iter().any(|(known, _)| known == name));
        others().next().is_none()
            || joining.protocol_type == self.protocol_type && joining.protocols.iter().any(|(name, _)| is_known(name))
    }

    /// A member joins. `Err`: it is refused. `Ok`: its id, and the current generation if it has to wait for the next one.
    pub(super) fn join(
        &mut self,
        joining: &JoinRequest,
        budget: &Arc<MemoryBudget>,
        new_id: impl FnOnce() -> String,
        now: Instant,
    ) -> Result<(String, Option<i32>), GroupError> {
        if joining.protocols.is_empty() || !self.can_share_with(joining) {
            return Err(GroupError::NoCommonProtocol);
        }
        let id = self.identify(joining, budget, new_id, now)?;
        let (held, assigned) =
            self.members.get(&id).map_or((0, 0), |known| (known.memory.bytes(), known.partitions.len()));
        let bytes = member_bytes(&joining.client_id, joining.instance_id.as_deref(), &joining.protocols) + assigned;
        // An existing member keeps its reservation, so it can rejoin while the budget is full.
        check_capacity(budget, bytes, held)?;
        self.given.remove(&id);
        let before = self.members.remove(&id);
        let says_the_same = before.as_ref().is_some_and(|before| before.protocols == joining.protocols);
        let takes_over = before.is_some() && joining.member_id.is_empty();
        let member = Member {
            instance_id: joining.instance_id.clone(),
            client_id: joining.client_id.clone(),
            address: joining.address,
            session: joining.session,
            rebalance: joining.rebalance,
            protocols: joining.protocols.clone(),
            sync_by: before.as_ref().and_then(|before| before.sync_by),
            partitions: before.map(|before| before.partitions).unwrap_or_default(),
            seen: now,
            waits: false,
            has_joined_here: true,
            memory: budget.force_reserve(bytes.max(held)),
        };
        self.members.insert(id.clone(), Box::new(member));
        self.protocol_type.clone_from(&joining.protocol_type);
        match self.phase {
            Phase::Empty => self.begin_round(now, GATHER_TIME),
            Phase::JoinRequest { .. } => {}
            // The answer to its last request was lost.
            Phase::Sharing if says_the_same && !takes_over => return Ok((id, None)),
            Phase::Stable if says_the_same && id != self.leader => return Ok((id, None)),
            // What a process says of itself tells what it read before, and so differs once it was started again.
            Phase::Stable if takes_over && self.elected_protocol().as_ref() == Some(&self.protocol) => {
                return Ok((id, None));
            }
            Phase::Sharing | Phase::Stable => self.begin_round(now, Duration::ZERO),
        }
        if let Some(member) = self.members.get_mut(&id) {
            member.waits = true;
        }
        Ok((id, Some(self.generation)))
    }

    /// The id of a member that joins.
    fn identify(
        &mut self,
        joining: &JoinRequest,
        budget: &Arc<MemoryBudget>,
        new_id: impl FnOnce() -> String,
        now: Instant,
    ) -> Result<String, GroupError> {
        let same_instance = joining.instance_id.as_ref().and_then(|instance_id| {
            self.members
                .iter()
                .find(|(_, member)| member.instance_id.as_ref() == Some(instance_id))
                .map(|(id, _)| id.clone())
        });
        match (same_instance, joining.member_id.as_str()) {
            (Some(before), "") => {
                // The process was started again: it takes over, and the one of before is fenced. If that was the leader, the
                // new one is: it has to notice when there are more partitions.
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
            (None, "") if joining.needs_id && joining.instance_id.is_none() => {
                let memory = budget.try_reserve(MEMBER_BYTES).ok_or(GroupError::TooManyMembers)?;
                let id = new_id();
                self.given.insert(id.clone(), (now + joining.session.min(ID_TIME), memory));
                Err(GroupError::MemberIdRequired(id))
            }
            (None, "") => Ok(new_id()),
            (_, id) if self.members.contains_key(id) || self.given.contains_key(id) => Ok(id.to_owned()),
            _ => Err(GroupError::UnknownMember),
        }
    }

    /// What a member that has joined is told; `None`: others have to join first. `before`: the generation in which it began
    /// to wait, if it had to.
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
            // The log was read anew, which does not tell who was joining.
            return Some(Err(GroupError::NotCoordinator));
        }
        // The next round may have begun already. The member hears of that when it asks what it reads: some clients take
        // no such answer here.
        let all = || self.members.iter().map(|(id, m)| (id.clone(), m.instance_id.clone(), m.metadata(&self.protocol)));
        // Whoever comes back as the leader shares out in vain, but watches the topics from then on.
        let shares = member_id == self.leader;
        Some(Ok(Joined {
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            member_id: member_id.to_owned(),
            members: if shares { all().collect() } else { Vec::new() },
        }))
    }

    /// Why somebody is a member no more. A process whose place another one has taken must not take it back: they would go on
    /// like this for ever.
    fn gone(&self, instance_id: Option<&str>) -> GroupError {
        let mut others = self.members.values();
        let is_replaced = instance_id.is_some() && others.any(|member| member.instance_id.as_deref() == instance_id);
        if is_replaced { GroupError::Fenced } else { GroupError::UnknownMember }
    }

    /// Is this a member of the current generation? It has been heard of, then.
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

    /// Are the members joining?
    pub(super) fn is_joining(&self) -> bool {
        matches!(self.phase, Phase::JoinRequest { .. })
    }

    /// Is it for this member to share the partitions out now?
    pub(super) fn is_shared_by(&self, member_id: &str) -> bool {
        self.phase == Phase::Sharing && self.leader == member_id
    }

    /// A member waits to hear what it reads.
    pub(super) fn awaits_partitions(&mut self, member_id: &str) {
        if let Some(member) = self.members.get_mut(member_id) {
            (member.waits, member.sync_by) = (self.phase == Phase::Sharing, None);
        }
    }

    /// What a member reads in this generation; `None`: that has not been shared out yet.
    pub(super) fn partitions(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        generation: i32,
    ) -> Option<Result<Vec<u8>, GroupError>> {
        match (self.phase, self.members.get(member_id)) {
            (_, None) => Some(Err(self.gone(instance_id))),
            (Phase::JoinRequest { .. }, _) => Some(Err(GroupError::Rebalancing)),
            // The log was read anew, and does not tell of the round that this member waits for.
            _ if generation != self.generation => Some(Err(GroupError::IllegalGeneration)),
            (Phase::Stable, Some(member)) => Some(Ok(member.partitions.clone())),
            (Phase::Empty | Phase::Sharing, _) => None,
        }
    }

    /// A member goes. False: there is none.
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
            self.begin_round(now, Duration::ZERO);
        }
        self.look_at(now);
        left
    }

    /// Nobody is a member, or about to be.
    pub(super) fn has_no_members(&self) -> bool {
        self.members.is_empty()
    }

    /// Its last member has gone without a word, and the log does not say so yet.
    pub(super) fn has_been_left(&self) -> bool {
        self.members.is_empty() && self.has_members_in_log
    }

    /// Nothing is known of it.
    pub(super) fn is_unknown(&self) -> bool {
        self.members.is_empty() && self.given.is_empty() && self.offsets.is_empty()
    }

    /// For people.
    pub(super) fn describe(&self) -> Description {
        let state = match self.phase {
            Phase::Empty => "Empty",
            Phase::JoinRequest { .. } => "PreparingRebalance",
            Phase::Sharing => "CompletingRebalance",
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
