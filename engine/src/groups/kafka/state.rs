//! The in-memory state of an internal partition's groups, built by applying the events in its log.
//!
//! *Invariant:* requests never grow the groups and committed offsets of an internal partition beyond its share of
//! `--group-state-bytes`. The budget is per internal partition so that it still holds when a node takes over from
//! another.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::types::PartitionId;

use super::rebalance::Group;
use super::records::{Committed, Event};
use super::{GroupError, Positions};
use crate::log::state_log::StateMachine;
use crate::memory::MemoryBudget;

/// Memory charged for a group, not counting its name, members and committed offsets.
const GROUP_BYTES: usize = 1536;
/// Memory charged for a committed offset, not counting its metadata.
const OFFSET_BYTES: usize = 128;

/// The groups of one internal partition.
pub(super) struct State {
    /// The memory budget shared by the members of all groups on this node.
    members: Arc<MemoryBudget>,
    pub(super) groups: HashMap<String, Group>,
    /// Memory charged for the groups and their committed offsets.
    pub(super) bytes: usize,
    bytes_max: usize,
}

fn offset_bytes(committed: &Committed) -> usize {
    if committed.is_none() { 0 } else { OFFSET_BYTES + committed.metadata.len() }
}

impl State {
    /// Creates a state without groups.
    pub(super) fn new(members: Arc<MemoryBudget>, bytes_max: usize) -> Self {
        State { members, groups: HashMap::new(), bytes: 0, bytes_max }
    }

    /// Returns whether the budget allows this group to exist and to commit these offsets. A request that needs no
    /// additional memory is always allowed.
    pub(super) fn has_capacity(&self, name: &str, offsets: &[(PartitionId, Committed)]) -> bool {
        let group = self.groups.get(name);
        let growth = |(id, committed): &(PartitionId, Committed)| {
            let replaced = group.and_then(|group| group.offsets.get(id)).map_or(0, offset_bytes);
            offset_bytes(committed).saturating_sub(replaced)
        };
        let bytes = group.map_or(GROUP_BYTES + name.len(), |_| 0) + offsets.iter().map(growth).sum::<usize>();
        bytes == 0 || self.bytes + bytes <= self.bytes_max
    }

    /// Returns the group with this name, and creates it if needed.
    pub(super) fn group_or_new(&mut self, name: String) -> &mut Group {
        self.groups.entry(name).or_insert_with_key(|name| {
            self.bytes += GROUP_BYTES + name.len();
            Group::default()
        })
    }

    /// Removes the committed offsets of the partitions for which `exists` returns false.
    pub(super) fn retain_offsets(&mut self, exists: impl Fn(PartitionId) -> bool) {
        for group in self.groups.values_mut() {
            let removed = group.offsets.extract_if(|id, _| !exists(*id));
            self.bytes -= removed.map(|(_, committed)| offset_bytes(&committed)).sum::<usize>();
            group.offsets.shrink_to(2 * group.offsets.len());
        }
    }

    /// Returns the event that deletes the group if it is unused, or else the one that records its current members.
    pub(super) fn membership_event(&mut self, name: &str, now: Instant) -> Option<Event> {
        let group = self.group(name, now).ok()?;
        if group.is_unused() {
            return Some(Event::Deleted { group: name.to_owned() });
        }
        // During a rebalance the last assignment is obsolete, and the next one will be written.
        group.stable_assignment().map(|assignment| Event::Assigned { group: name.to_owned(), assignment })
    }

    pub(super) fn positions(&mut self, only: Option<&str>, now: Instant) -> Vec<Positions> {
        let asked = self.groups.iter_mut().filter(|(name, _)| only.is_none_or(|only| *name == only));
        let positions = asked.map(|(name, group)| {
            group.tick(now);
            let offsets = group.offsets.iter().map(|(id, committed)| (*id, committed.offset)).collect();
            Positions { group: name.clone(), members: group.member_count(), offsets }
        });
        positions.collect()
    }

    /// Returns an existing group after applying its elapsed deadlines.
    pub(super) fn group(&mut self, name: &str, now: Instant) -> Result<&mut Group, GroupError> {
        let group = self.groups.get_mut(name).ok_or(GroupError::UnknownMember)?;
        group.tick(now);
        Ok(group)
    }
}

impl StateMachine for State {
    type Event = Event;
    type Error = GroupError;

    fn apply(&mut self, event: Event, now: Instant) {
        match event {
            Event::Committed { group, offsets } => {
                let known = &mut self.group_or_new(group).offsets;
                let (mut added, mut removed) = (0, 0);
                for (id, committed) in offsets {
                    added += offset_bytes(&committed);
                    let before = if committed.is_none() { known.remove(&id) } else { known.insert(id, committed) };
                    removed += before.as_ref().map_or(0, offset_bytes);
                }
                known.shrink_to(2 * known.len());
                self.bytes = self.bytes + added - removed;
            }
            Event::Assigned { group, assignment } => {
                let members = Arc::clone(&self.members);
                self.group_or_new(group).assign(assignment, &members, now);
            }
            Event::Deleted { group } => {
                if let Some(removed) = self.groups.remove(&group) {
                    self.bytes -= GROUP_BYTES + group.len() + removed.offsets.values().map(offset_bytes).sum::<usize>();
                }
                debug_assert!(!self.groups.is_empty() || self.bytes == 0, "{} bytes belong to no group", self.bytes);
            }
        }
    }

    fn keys(&self) -> Vec<String> {
        self.groups.keys().cloned().collect()
    }

    fn events_of(&mut self, name: &str, now: Instant) -> Vec<Event> {
        let Some(group) = self.groups.get(name) else { return Vec::new() };
        let offsets = group.offsets.iter().map(|(id, committed)| (*id, committed.clone())).collect();
        let committed = Event::Committed { group: name.to_owned(), offsets };
        [committed].into_iter().chain(self.membership_event(name, now)).collect()
    }
}
