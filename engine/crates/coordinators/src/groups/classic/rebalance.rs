//! Moves a group through the phases of a rebalance as deadlines pass and members leave.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use walrus_context::budget::Reservation;

use super::member::Member;
use super::{ClassicGroup, Phase};
use crate::groups::{GroupError, leaving_member};

impl ClassicGroup {
    /// Evicts expired members, and ends the join phase if it is due.
    pub(crate) fn tick(&mut self, now: Instant) {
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

    /// Returns when [`ClassicGroup::tick`] ends the current phase, unless a request intervenes.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let deadlines = self.members.deadlines();
        match self.phase {
            // Use the latest deadline, not the earliest. An eviction ends the join phase only if it removes the last
            // member that has not rejoined.
            Phase::Joining { not_before, until } => {
                Some(deadlines.map_or(not_before, |(_, latest)| latest.clamp(not_before, until)))
            }
            _ => deadlines.map(|(earliest, _)| earliest),
        }
    }

    /// Starts a rebalance, in which all members must rejoin. The join phase lasts at least `gather`.
    pub(super) fn begin_rebalance(&mut self, now: Instant, gather: Duration) {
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
            self.leader = first.map_or_default(|(id, _)| id.clone());
        }
        self.complete_pending(now);
        let sync_by = Some(now + self.rebalance_timeout());
        self.members.update_all(|member| (member.partitions, member.sync_by) = (Vec::new(), sync_by));
        self.phase = Phase::Syncing;
    }

    /// Completes all pending requests and restarts the session timeouts of their members.
    pub(super) fn complete_pending(&mut self, now: Instant) {
        self.members.update_all(|member| {
            if member.waiter.take().is_some() {
                member.seen = now;
            }
        });
    }

    /// Returns the protocol that most members prefer among those that all members support.
    pub(super) fn elected_protocol(&self) -> Option<String> {
        let known_by_all = |name: &&String| self.members.supporters(name) == self.members.len();
        let mut votes: BTreeMap<&String, usize> = BTreeMap::new();
        for (_, member) in self.members.iter() {
            if let Some(best) = member.protocols.iter().map(|(name, _)| name).find(known_by_all) {
                *votes.entry(best).or_default() += 1;
            }
        }
        votes.into_iter().max_by_key(|(_, votes)| *votes).map(|(name, _)| name.clone())
    }

    /// Removes the members and pending member ids that are known to belong to these users.
    pub(crate) fn evict_users(&mut self, users: &BTreeSet<String>, now: Instant) {
        let is_theirs = |memory: &Reservation| memory.budget().user().is_some_and(|user| users.contains(user));
        self.members.remove_pending_if(is_theirs);
        let theirs = self.members.iter().filter(|(_, member)| member.has_joined_here && is_theirs(&member.memory));
        let ids: Vec<String> = theirs.map(|(id, _)| id.clone()).collect();
        for id in ids {
            self.remove(&id, now);
        }
    }

    /// Handles an entry of `LeaveGroup`, which has a member id, an instance id, or both.
    pub(crate) fn leave(&mut self, member: (&str, Option<&str>), now: Instant) -> Result<(), GroupError> {
        let id = leaving_member(member, self.members.id_of(member.1))?.to_owned();
        self.remove(&id, now).then_some(()).ok_or(GroupError::UnknownMember)
    }

    /// Removes a member. Returns false if it does not exist.
    pub(super) fn remove(&mut self, id: &str, now: Instant) -> bool {
        let deadline = self.next_deadline();
        let left = self.members.remove(id).is_some();
        if left && !self.is_joining() {
            self.begin_rebalance(now, Duration::ZERO);
        } else if self.next_deadline() < deadline
            && let Some(waiter) =
                self.members.iter().find_map(|(_, member)| member.waiter.as_ref().filter(|waiter| !waiter.is_closed()))
        {
            // The phase now ends earlier, but the pending requests still sleep until the old deadline. Wake one of
            // them. It then sleeps until the new deadline, and its `tick` ends the phase for all.
            waiter.send_replace(());
        }
        self.tick(now);
        left
    }
}
