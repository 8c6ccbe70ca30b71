//! The first half of a heartbeat: joining, leaving, fencing, and acknowledging a revocation. Also evicts members.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::platform::clock::now_ms;

use super::pattern::Matches;
use super::{
    AWAY_EPOCH, Change, ConsumerGroup, Heartbeat, JOIN_EPOCH, LEAVE_EPOCH, Member, Shared, Topics, held, member_event,
};
use crate::groups::records::{Event, GroupEpochs, StoredMember};
use crate::groups::{GroupError, leaving_member};

impl ConsumerGroup {
    /// Returns the events that record what a heartbeat says about its member, and renews the member's session.
    pub(super) fn admit(
        &mut self,
        name: &str,
        (request, matches): (&Heartbeat, Option<&Matches>),
        (shared, topics): (&Shared, &dyn Topics),
        now: Instant,
    ) -> Result<Vec<Event>, GroupError> {
        let id = &request.member_id;
        let known_id = self.identify(request)?.cloned();
        if let Some(member) = self.members.get(id) {
            let owns_all = request.owned.as_ref().map(|all| member.stored.assigned.keys().all(|it| all.contains(it)));
            self.update_session(id, |session| {
                session.expires = now + shared.session;
                session.connection = request.connection;
                session.has_confirmed = owns_all.unwrap_or(session.has_confirmed);
            });
        }
        if let Some(matches) = matches.filter(|_| request.pattern.as_ref().is_some_and(|it| !it.is_empty())) {
            self.matching.include(matches);
        }

        if request.epoch == LEAVE_EPOCH {
            return Ok(self.remove(name, [id]));
        }

        let known = known_id.as_ref().map(|id| &*self.members[id]);
        let mut next = known.map_or_default(|known| known.stored.clone());
        if request.epoch == AWAY_EPOCH {
            next.epoch = AWAY_EPOCH;
            next.previous_epoch = AWAY_EPOCH;
            next.revoking.clear();
            return Ok(vec![member_event(name, id, Some(next))]);
        }

        update(&mut next, request, matches);
        let has_subscribed = known.is_none_or(|known| known.stored.subscription != next.subscription);
        if has_subscribed {
            trim_target(&mut next, topics);
        }
        if request.epoch == JOIN_EPOCH {
            // A joining member consumes nothing, so it has nothing to revoke.
            next.assigned.retain(|partition, _| next.target.contains(partition));
            next.epoch = self.epochs.target_epoch;
            next.previous_epoch = JOIN_EPOCH;
        }

        if request.owned.as_ref().is_some_and(|owned| !next.revoking.keys().any(|it| owned.contains(it))) {
            next.revoking.clear();
        }
        if known.is_some_and(|known| !known.session.has_confirmed) {
            // Do not wait for the revocation of a deleted topic's partitions if the member never confirmed owning them.
            // If the topic was deleted before librdkafka resolved its id, the client sees no change and never
            // acknowledges it.
            next.revoking.retain(|(topic, _), _| !topics.is_deleted(*topic));
        }

        let replaces = known_id.as_ref().filter(|known_id| *known_id != id);
        if let Some(known) = known.filter(|_| replaces.is_none()) {
            if known.stored == next {
                return Ok(Vec::new());
            }
            let releases = held(&next).count() < held(&known.stored).count();
            if releases && request.connection < known.session.first_trusted {
                return Err(GroupError::OldConnection);
            }
        }

        let change = Change { known, id, next };
        self.check_changes(std::slice::from_ref(&change), shared)?;
        let mut events = Vec::from_iter(has_subscribed.then(|| self.next_epoch(name)));
        events.extend(replaces.map(|replaced| member_event(name, replaced, None)));
        events.push(member_event(name, id, Some(change.next)));
        Ok(events)
    }

    /// Checks that a heartbeat is current. Returns the id of the existing member whose state it takes on, or `None` for
    /// a new member. That id differs from the request's if a static member has restarted under a new member id.
    fn identify(&self, request: &Heartbeat) -> Result<Option<&String>, GroupError> {
        let same_instance = request.instance_id.as_ref().and_then(|instance_id| self.by_instance.get(instance_id));
        let found = self.members.get_key_value(&request.member_id);
        if let Some(other) = same_instance.filter(|other| **other != request.member_id) {
            return match (request.epoch, found) {
                (JOIN_EPOCH, None) if self.members[other].stored.epoch == AWAY_EPOCH => Ok(Some(other)),
                (JOIN_EPOCH, _) => Err(GroupError::UnreleasedInstanceId),
                _ => Err(GroupError::Fenced),
            };
        }

        let Some((id, member)) = found else {
            return if request.epoch == JOIN_EPOCH { Ok(None) } else { Err(GroupError::UnknownMember) };
        };
        let Member { stored, session, .. } = &**member;
        if request.connection < session.connection {
            return Err(GroupError::OldConnection);
        }
        if request.epoch != JOIN_EPOCH && request.instance_id.is_some() && same_instance.is_none() {
            return Err(GroupError::UnknownMember);
        }

        let missed_response = request.epoch == stored.previous_epoch
            && request.owned.as_ref().is_some_and(|owned| owned.iter().all(|it| stored.assigned.contains_key(it)));
        if request.epoch <= JOIN_EPOCH || request.epoch == stored.epoch || missed_response {
            Ok(Some(id))
        } else {
            Err(GroupError::FencedMemberEpoch)
        }
    }

    /// Returns true if a member has missed its session timeout or its rebalance timeout.
    pub(crate) fn has_expired_members(&self, now: Instant) -> bool {
        self.deadlines.first().is_some_and(|(deadline, _)| *deadline <= now)
    }

    /// Ends the sessions of these users' members.
    pub(crate) fn expire_users(&mut self, users: &BTreeSet<String>, now: Instant) {
        let theirs =
            self.members.iter().filter(|(_, it)| it.stored.owner.as_ref().is_some_and(|user| users.contains(user)));
        let ids: Vec<String> = theirs.map(|(id, _)| id.clone()).collect();
        for id in ids {
            self.update_session(&id, |session| session.expires = now);
        }
    }

    /// Returns the events that evict the expired members.
    pub(crate) fn evict(&self, name: &str, now: Instant) -> Vec<Event> {
        let expired = self.deadlines.iter().take_while(|(deadline, _)| *deadline <= now).map(|(_, id)| id);
        let logged = expired.inspect(|id| {
            let timeout = if self.members[*id].session.expires <= now { "session" } else { "rebalance" };
            tracing::info!(group = ?name, member = ?id, timeout, "evicting a member after a timeout");
        });
        self.remove(name, logged)
    }

    /// Handles `LeaveGroup`, with which an operator removes members by member id or instance id. Returns the events
    /// and the outcome for each.
    pub(crate) fn leave(
        &self,
        name: &str,
        members: &[(&str, Option<&str>)],
    ) -> (Vec<Event>, Vec<Result<(), GroupError>>) {
        let find = |member: &(&str, Option<&str>)| {
            let holder = member.1.and_then(|instance_id| self.by_instance.get(instance_id));
            let id = leaving_member(*member, holder.map(String::as_str))?;
            self.members.get_key_value(id).map(|(id, _)| id).ok_or(GroupError::UnknownMember)
        };
        let found: Vec<Result<&String, GroupError>> = members.iter().map(find).collect();
        let distinct: BTreeSet<&String> = found.iter().flatten().copied().collect_ordered();
        (self.remove(name, distinct), found.into_iter().map(|found| found.map(drop)).collect())
    }

    fn remove<'a>(&self, name: &str, ids: impl IntoIterator<Item = &'a String>) -> Vec<Event> {
        let mut events: Vec<Event> = ids.into_iter().map(|id| member_event(name, id, None)).collect();
        if !events.is_empty() {
            events.push(self.next_epoch(name));
        }
        events
    }

    /// Returns the event that raises the group epoch, so that the targets are computed again.
    pub(super) fn next_epoch(&self, name: &str) -> Event {
        let epochs = GroupEpochs { epoch: self.epochs.epoch.saturating_add(1), time_ms: now_ms(), ..self.epochs };
        Event::Epochs { group: name.to_owned(), epochs }
    }
}

/// Removes the topics that a member no longer subscribes to from its target. The next target may be a second away, and
/// the member must not get their partitions meanwhile.
pub(super) fn trim_target(member: &mut StoredMember, topics: &dyn Topics) {
    let ids: BTreeSet<_> = member.subscription.topics().filter_map(|it| Some(topics.find(it)?.id)).collect_ordered();
    member.target.retain(|(topic, _)| ids.contains(topic));
}

/// Copies the fields of a heartbeat. An absent field is unchanged, except in a heartbeat that joins.
fn update(member: &mut StoredMember, request: &Heartbeat, matches: Option<&Matches>) {
    if request.epoch == JOIN_EPOCH {
        member.instance_id = request.instance_id.clone();
        member.rack_id = None;
        member.client_id = request.client_id.clone();
        member.address = request.address;
        member.owner.clone_from(&request.owner);
        member.subscription = Arc::default();
    }
    member.rack_id = request.rack_id.clone().or(member.rack_id.take());
    member.rebalance_ms = request.rebalance_ms.unwrap_or(member.rebalance_ms);
    // Other members share the subscription, so it is copied, but only if it changes.
    let subscription = &mut member.subscription;
    if request.assignor.is_some() && request.assignor != subscription.assignor {
        Arc::make_mut(subscription).assignor = request.assignor;
    }
    if let Some(names) = request.topics.as_ref().filter(|names| **names != subscription.names) {
        Arc::make_mut(subscription).names.clone_from(names);
    }
    if let Some((pattern, matches)) = request.pattern.as_ref().zip(matches) {
        let subscription = Arc::make_mut(subscription);
        subscription.pattern.clone_from(pattern);
        subscription.matched = matches.get(pattern, &request.identity).cloned().unwrap_or_default();
    }
}
