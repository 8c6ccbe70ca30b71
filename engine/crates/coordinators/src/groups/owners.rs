//! Charges groups and their members to users.
//!
//! A member counts against the user who joined. A group and its offsets count against the first user who joined it or
//! committed to it. Kafka's record of a classic group has no field for users, so after a replay its members count
//! against the group's owner until they join again.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_logging::OncePerMinute;
use walrus_security::quota::QuotaKind;

use super::records::Event;
use super::state::State;
use super::{Coordinator, Coordinators, GroupError};

static LACKS_MEMORY: OncePerMinute = OncePerMinute::new(10);

impl Coordinator {
    /// Returns true if the limits allow a request of `user` to create this group if needed, and to add `bytes` to it.
    pub(super) fn may_grow(&self, state: &State, name: &str, user: Option<&str>, bytes: usize) -> bool {
        let may_create = || state.owners.is_below(user, self.context.owners.quota(user, QuotaKind::Groups));
        if !state.can_grow(name, user, bytes) {
            // Kafka's responses to commits and joins have no text that could name the remedy.
            if LACKS_MEMORY.admit(user) {
                tracing::warn!(
                    group = ?name,
                    user,
                    "failed to store a group or an offset, because their memory is full; delete unused groups with \
                     `walrus-cli group delete`, let them expire with --group-retention-ms, or give the node more memory"
                );
            }
            return false;
        }
        state.groups.contains_key(name) || may_create()
    }

    /// Fails if `user` has reached `max_group_members` on this node.
    pub(super) fn check_new_member(&self, state: &State, user: Option<&str>) -> Result<(), GroupError> {
        match self.context.owners.quota(user, QuotaKind::GroupMembers) {
            Some(quota) if state.shared.memory.share(user).items() as u64 >= quota.get() => {
                Err(GroupError::TooManyMembers)
            }
            _ => Ok(()),
        }
    }
}

/// Makes `user` the owner of the group, unless it has one or `events` is empty. Returns `events`, preceded by the event
/// that stores the owner if the log lacks it.
pub(super) fn with_owner(state: &mut State, name: &str, user: Option<&str>, mut events: Vec<Event>) -> Vec<Event> {
    if events.is_empty() {
        return events;
    }
    state.adopt(name, user);
    if let Some(group) = state.groups.get(name).filter(|group| !group.is_owner_stored)
        && let Some(owner) = &group.owner
    {
        events.insert(0, Event::Owner { group: name.to_owned(), owner: owner.to_string() });
    }
    events
}

impl Coordinators {
    /// Evicts the members of each user that is deleted, who would otherwise keep their memory and partitions for a
    /// session timeout of their own choice. Never returns.
    pub(super) async fn evict_deleted_users(&self) {
        let mut access = self.context.metadata.access();
        let mut before = Arc::clone(&access.borrow_and_update());
        while access.changed().await.is_ok() {
            let after = Arc::clone(&access.borrow_and_update());
            let deleted: BTreeSet<String> =
                before.users.keys().filter(|user| !after.users.contains_key(*user)).cloned().collect_ordered();
            before = after;
            if deleted.is_empty() {
                continue;
            }
            for coordinator in self.here() {
                coordinator.state.peek(|state| {
                    let now = Instant::now();
                    state.groups.values_mut().for_each(|group| group.evict_users(&deleted, now));
                });
                // Store the evictions now. A cutoff of 0 expires no offsets. If this fails, the periodic maintenance
                // stores them.
                let _ = coordinator.maintain(0).await;
            }
        }
        std::future::pending::<()>().await;
    }
}
