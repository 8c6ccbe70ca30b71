//! `JoinGroup`: identifies a member, adds it to the group, and responds when the join phase has ended.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use walrus_context::budget::Budget;

use super::member::{Member, member_bytes};
use super::{ClassicGroup, Phase};
use crate::groups::{GroupError, JoinRequest, Joined, MEMBER_BYTES, check_capacity};

/// A pending member id expires after the session timeout, but at most after this time.
const PENDING_ID_TIMEOUT: Duration = Duration::from_mins(5);

impl ClassicGroup {
    /// Returns true if all members support one of the request's protocols. As in Kafka, that includes the member itself
    /// as it last joined.
    fn is_compatible(&self, request: &JoinRequest) -> bool {
        let is_common = |name: &str| self.members.supporters(name) == self.members.len();
        let has_type = if self.members.is_empty() {
            !request.protocol_type.is_empty()
        } else {
            request.protocol_type == self.protocol_type
        };
        has_type && request.protocols.iter().any(|(name, _)| is_common(name))
    }

    /// Adds or updates a member. Returns its id and, if it must wait for the next generation, the current one. An
    /// empty group waits `initial_delay` for more members.
    pub(crate) fn join(
        &mut self,
        request: &JoinRequest,
        initial_delay: Duration,
        budget: &Arc<Budget>,
        new_id: impl FnOnce() -> String,
        now: Instant,
    ) -> Result<(String, Option<i32>), GroupError> {
        if !self.is_compatible(request) {
            return Err(GroupError::NoCommonProtocol);
        }
        let id = self.identify(request, budget, new_id, now)?;

        let (held, assigned) =
            self.members.get(&id).map_or((0, 0), |known| (known.memory.amount(), known.partitions.len()));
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
            partitions: before.map_or_default(|before| before.partitions),
            seen: now,
            waiter: None,
            has_joined_here: true,
            memory: budget.force_reserve_item(bytes.max(held)),
        };
        self.members.insert(id.clone(), member);
        self.is_occupied = true;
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
        budget: &Arc<Budget>,
        new_id: impl FnOnce() -> String,
        now: Instant,
    ) -> Result<String, GroupError> {
        let same_instance = self.members.id_of(request.instance_id.as_deref()).map(str::to_owned);
        match (same_instance, request.member_id.as_str()) {
            (Some(before), "") => {
                // A static member has restarted: the new instance replaces and fences the old one. It also inherits the
                // leader role. Otherwise no running member would be the leader, which has to watch for new partitions
                // and trigger a rebalance.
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
                let memory = budget.force_reserve_item(MEMBER_BYTES);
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
    /// that [`ClassicGroup::join`] returned.
    pub(crate) fn joined(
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
            // The member no longer waits, but the generation has not advanced. The state must have been reloaded from
            // the log, which does not record pending joins, so make the member join again.
            return Some(Err(GroupError::NotCoordinator));
        }

        // Respond normally even if the next rebalance has already started. The member finds out from its `SyncGroup`
        // request, because some clients cannot handle that error in a `JoinGroup` response.
        let all = || self.members.iter().map(|(id, m)| (id.clone(), m.instance_id.clone(), m.metadata(&self.protocol)));
        // The leader gets the list of members even if it has merely restarted and its assignment will be ignored. It
        // needs their subscriptions to know which topics to watch.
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
}
