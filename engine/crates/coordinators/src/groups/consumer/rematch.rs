//! Keeps the topics that a group's patterns match up to date, when topics or ACLs change.
//!
//! *Invariant:* such a change reaches the subscriptions of all members in one append. If each member matched at its own
//! heartbeat, the assignor would give a new topic to the first member alone, move that member's older partitions to the
//! others to even out the load, and then undo part of that for each further member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::membership::trim_target;
use super::pattern::{MatchVersion, Matches, Search};
use super::{Change, ConsumerGroup, Heartbeat, Shared, Topics, member_event};
use crate::groups::records::{Event, Subscription};
use crate::groups::state::State;
use crate::groups::{Coordinator, GroupError};

/// Time until the patterns are matched again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The topics and ACLs with which a group's patterns are up to date. This is only in memory, so the next coordinator
/// matches the patterns again.
#[derive(Default)]
pub(super) struct Matching {
    /// What the patterns of all members were matched against. `None` if that is unknown or differs between them.
    version: Option<MatchVersion>,
    /// Held by the heartbeat that is running a search. With two concurrent searches, the older result could be stored
    /// last and overwrite the newer one.
    running: Arc<AsyncMutex<()>>,
    retry_at: Option<Instant>,
}

impl Matching {
    /// Records that one member's pattern was matched separately, when it joined or changed its pattern. If that search
    /// saw other topics or ACLs than the group's last one, all patterns must be matched again.
    pub(super) fn include(&mut self, matches: &Matches) {
        if self.version != Some(matches.version) {
            self.version = None;
        }
    }
}

impl Coordinator {
    /// Matches the patterns of all members again if topics or ACLs have changed. `request` must have been admitted.
    pub(super) async fn rematch(&self, name: &str, request: &Heartbeat) -> Result<(), GroupError> {
        let current = MatchVersion::current(&self.context.metadata);
        let due = self.state.with(|state, now| {
            let (group, _) = state.consumer_mut(name)?;
            group.record_identity(request);
            Ok(group.due_search(current, now))
        });
        let Some((search, _running)) = due.await? else { return Ok(()) };
        let matches = search.run(&self.context.metadata);
        // Repeat this step until it returns no events, which is when it records the version as matched. A step with
        // events must not do that: its append may fail, and the matches would then count as stored.
        let step = |state: &mut State, now| {
            let (group, shared) = state.consumer_mut(name)?;
            let matches = matches.as_ref().map_err(GroupError::clone);
            let events = matches.and_then(|matches| group.rematch(name, matches, (shared, self as &dyn Topics)));
            // On failure, the members keep their current topics and the search is retried later. The error is not
            // returned, because it would be fatal for the member whose heartbeat happens to run the search.
            let events = events.unwrap_or_else(|error| {
                tracing::warn!(group = ?name, ?error, "failed to update the topics of regular expressions");
                group.matching.retry_at = Some(now + RETRY_DELAY);
                Vec::new()
            });
            let is_done = events.is_empty();
            Ok((events, is_done))
        };
        while !self.state.change(&step).await? {}
        Ok(())
    }
}

impl ConsumerGroup {
    fn record_identity(&mut self, request: &Heartbeat) {
        let Some(member) = self.members.get_mut(&request.member_id) else { return };
        if member.session.identity.replace(request.identity.clone()).is_some_and(|old| old != request.identity) {
            self.matching.version = None;
        }
    }

    /// Returns a search for the patterns of all members, if one is due and can run now.
    ///
    /// Identities are not in the log, so a new coordinator waits until each member with a pattern has sent a heartbeat
    /// or has been evicted.
    fn due_search(&self, current: MatchVersion, now: Instant) -> Option<(Search, OwnedMutexGuard<()>)> {
        if self.matching.version == Some(current) || self.matching.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        let running = Arc::clone(&self.matching.running).try_lock_owned().ok()?;
        let after = |version| Search::after(version, self.subscriptions.iter().cloned().collect());
        let mut search = self.matching.version.map_or_default(after);
        for member in self.members.values().filter(|member| !member.stored.subscription.pattern.is_empty()) {
            search.add(&member.stored.subscription.pattern, member.session.identity.as_ref()?);
        }
        Some((search, running))
    }

    /// Returns the events that store the matches, or records their version if they are stored. Fails if there is no
    /// memory for them.
    fn rematch(
        &mut self,
        name: &str,
        matches: &Matches,
        (shared, topics): (&Shared, &dyn Topics),
    ) -> Result<Vec<Event>, GroupError> {
        let mut changes = Vec::new();
        let mut is_complete = true;
        // Members with equal subscriptions share one copy. Most of them get the same change, and a copy for each could
        // take many times the group's memory.
        let mut copies = BTreeSet::<Arc<Subscription>>::new();
        for (id, member) in self.members.iter().filter(|(_, member)| !member.stored.subscription.pattern.is_empty()) {
            let subscription = &member.stored.subscription;
            let identity = member.session.identity.as_ref();
            let Some(matched) = identity.and_then(|identity| matches.get(&subscription.pattern, identity)) else {
                // The member has joined or changed during the search.
                is_complete = false;
                continue;
            };
            if *matched != subscription.matched {
                let mut next = member.stored.clone();
                Arc::make_mut(&mut next.subscription).matched.clone_from(matched);
                next.subscription = copies.get(&next.subscription).cloned().unwrap_or(next.subscription);
                copies.insert(Arc::clone(&next.subscription));
                trim_target(&mut next, topics);
                changes.push(Change { known: Some(member), id, next });
            }
        }
        if changes.is_empty() {
            self.matching.version = is_complete.then_some(matches.version);
            return Ok(Vec::new());
        }
        self.check_changes(&changes, shared)?;
        let members = changes.into_iter().map(|Change { id, next, .. }| member_event(name, id, Some(next)));
        Ok([self.next_epoch(name)].into_iter().chain(members).collect())
    }
}
