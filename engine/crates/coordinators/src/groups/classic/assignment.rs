//! `SyncGroup`, and the conversion between the members of a group and the [`Assignment`] that the log stores.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_context::budget::Budget;

use super::member::{Member, member_bytes};
use super::{ClassicGroup, Phase};
use crate::groups::records::{Assigned, Assignment};
use crate::groups::{GroupError, check_capacity};

impl ClassicGroup {
    /// Returns true if the group is waiting for this member, its leader, to send the assignment.
    pub(crate) fn awaits_assignment_from(&self, member_id: &str) -> bool {
        self.phase == Phase::Syncing && self.leader == member_id
    }

    /// Records a follower's `SyncGroup` request.
    pub(crate) fn record_sync(&mut self, member_id: &str) {
        let waiter = (self.phase == Phase::Syncing).then(|| watch::Sender::new(()));
        self.members.update(member_id, |member| (member.waiter, member.sync_by) = (waiter, None));
    }

    /// Returns a member's assignment in this generation, or `None` if the leader has not sent it yet.
    pub(crate) fn partitions(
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

    /// Checks the protocol type and name of a `SyncGroup` request. Older requests have neither.
    pub(crate) fn check_protocol(&self, (protocol_type, name): (Option<&str>, Option<&str>)) -> Result<(), GroupError> {
        let is_same = protocol_type.is_none_or(|protocol_type| protocol_type == self.protocol_type)
            && name.is_none_or(|name| name == self.protocol);
        if is_same { Ok(()) } else { Err(GroupError::NoCommonProtocol) }
    }

    /// Checks that the assignments that the leader sent, by member id, fit the budget.
    pub(crate) fn check_assignment(
        &self,
        assignments: &HashMap<String, Vec<u8>>,
        budget: &Arc<Budget>,
    ) -> Result<(), GroupError> {
        let mut bytes: usize = 0;
        let mut held = 0;
        for (id, member) in self.members.iter() {
            bytes += member_bytes(&member.client_id, member.instance_id.as_deref(), &member.protocols);
            bytes += assignments.get(id).map_or(0, Vec::len);
            held += member.memory.amount();
        }
        let growth = bytes.saturating_sub(held);
        // The leader's assignment may put all of the growth on any member, so check that the user of every member has
        // room for all of it.
        let shares = self.members.iter().map(|(_, member)| member.memory.budget());
        shares.chain([budget]).try_for_each(|share| check_capacity(share, self.members.bytes(), growth))
    }

    /// Returns the members with the assignments that the leader sent, or with their current ones.
    pub(crate) fn assignment(&self, assignments: Option<&HashMap<String, Vec<u8>>>) -> Assignment {
        let member = |(id, member): (&String, &Member)| Assigned {
            id: id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            address: member.address,
            session_ms: member.session.as_millis() as u64,
            rebalance_ms: member.rebalance.as_millis() as u64,
            metadata: member.metadata(&self.protocol),
            partitions: assignments.map_or_else(
                || member.partitions.clone(),
                |assignments| assignments.get(id).cloned().unwrap_or_default(),
            ),
        };
        Assignment {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            // An empty group keeps its old time. Its offsets expire relative to that time, so each checkpoint would
            // otherwise postpone their expiry.
            time_ms: if self.is_occupied { now_ms() } else { self.assigned_ms },
            members: self.members.iter().map(member).collect(),
        }
    }

    /// Returns the current assignment, or `None` during a rebalance.
    pub(crate) fn stable_assignment(&self) -> Option<Assignment> {
        matches!(self.phase, Phase::Stable | Phase::Empty).then(|| self.assignment(None))
    }

    /// Returns what a checkpoint stores for a group that is rebalancing: an assignment without members, with the
    /// current time. Without it, the next coordinator would conclude that the group has long been empty, and expire its
    /// offsets before the members rejoin.
    pub(crate) fn placeholder(&self) -> Assignment {
        Assignment {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            time_ms: now_ms(),
            ..Assignment::default()
        }
    }

    /// Applies an assignment from the log. A member that this coordinator did not know starts its session now. A member
    /// that has not joined at this coordinator is charged to `budget`, because the log does not record its user.
    pub(crate) fn assign(&mut self, assignment: Assignment, budget: &Arc<Budget>, now: Instant) {
        if assignment.members.is_empty() && matches!(self.phase, Phase::Joining { .. } | Phase::Syncing) {
            // This is the placeholder that a checkpoint writes during a rebalance. It is meant for the next
            // coordinator, and applying it here would drop the members that are rejoining.
            return;
        }

        self.complete_pending(now);
        let Assignment { generation, protocol_type, protocol, leader, time_ms, members } = assignment;
        self.is_occupied = !members.is_empty();
        self.assigned_ms = time_ms;
        self.phase = if members.is_empty() { Phase::Empty } else { Phase::Stable };

        let mut before = self.members.take_all();
        for Assigned { id, instance_id, client_id, address, session_ms, rebalance_ms, metadata, partitions } in members
        {
            let known = before.remove(&id);
            let seen = known.as_ref().map_or(now, |known| known.seen);
            // Clear the leader's `SyncGroup` deadline only now that its assignment is in the log. The followers clear
            // their own when they send the request.
            let sync_by = known.as_ref().and_then(|known| known.sync_by).filter(|_| id != leader);
            let joined_here = known.filter(|known| known.has_joined_here);
            let has_joined_here = joined_here.is_some();
            let share = Arc::clone(joined_here.as_ref().map_or(budget, |known| known.memory.budget()));
            let protocols = joined_here.map_or_else(|| vec![(protocol.clone(), metadata)], |known| known.protocols);
            let bytes = member_bytes(&client_id, instance_id.as_deref(), &protocols) + partitions.len();
            let member = Member {
                instance_id,
                client_id,
                address,
                session: Duration::from_millis(session_ms),
                rebalance: Duration::from_millis(rebalance_ms),
                protocols,
                partitions,
                seen,
                waiter: None,
                sync_by,
                has_joined_here,
                memory: share.force_reserve_item(bytes),
            };
            self.members.insert(id, member);
        }

        self.generation = generation;
        self.protocol_type = protocol_type;
        self.protocol = protocol;
        self.leader = leader;
    }
}
