//! The members of a classic group, with indexes that keep the cost of a request independent of their number.
//!
//! *Invariant:* the indexes match the members. A member is therefore changed only through [`Members::update`] and its
//! siblings.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_context::budget::Reservation;

use super::member::Member;
use crate::groups::MEMBER_BYTES;

/// The members of a group, and the member ids that were handed out but not used yet.
#[derive(Default)]
pub(super) struct Members {
    by_id: BTreeMap<String, Box<Member>>,
    /// The deadline and id of each member that has no request pending.
    deadlines: BTreeSet<(Instant, String)>,
    /// Member ids by instance id.
    by_instance: HashMap<String, String>,
    /// Number of members that support each protocol.
    supporters: HashMap<String, usize>,
    /// Memory charged for the members.
    member_bytes: usize,
    /// Pending member ids, with their expiry times.
    pending: BTreeMap<String, (Instant, Reservation)>,
    pending_expiries: BTreeSet<(Instant, String)>,
}

impl Members {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the memory charged for the members and the pending member ids.
    pub(super) fn bytes(&self) -> usize {
        self.member_bytes + self.pending.len() * MEMBER_BYTES
    }

    pub(super) fn get(&self, id: &str) -> Option<&Member> {
        self.by_id.get(id).map(Box::as_ref)
    }

    /// Iterates over the members in the order of their ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &Member)> {
        self.by_id.iter().map(|(id, member)| (id, member.as_ref()))
    }

    /// Returns the member id of a static member.
    pub(super) fn id_of(&self, instance_id: Option<&str>) -> Option<&str> {
        self.by_instance.get(instance_id?).map(String::as_str)
    }

    /// Returns the number of members that support a protocol.
    pub(super) fn supporters(&self, protocol: &str) -> usize {
        self.supporters.get(protocol).copied().unwrap_or(0)
    }

    /// Returns the number of members that have a request pending.
    pub(super) fn waiting(&self) -> usize {
        self.by_id.len() - self.deadlines.len()
    }

    /// Returns the earliest and the latest deadline.
    pub(super) fn deadlines(&self) -> Option<(Instant, Instant)> {
        Some((self.deadlines.first()?.0, self.deadlines.last()?.0))
    }

    /// Adds a member whose id is not in use.
    pub(super) fn insert(&mut self, id: String, member: Member) {
        if let Some((expiry, _)) = self.pending.remove(&id) {
            self.pending_expiries.remove(&(expiry, id.clone()));
        }
        self.deadlines.extend(member.deadline().map(|deadline| (deadline, id.clone())));
        self.by_instance.extend(member.instance_id.clone().map(|instance_id| (instance_id, id.clone())));
        for name in member.protocol_names() {
            *self.supporters.entry(name.to_owned()).or_default() += 1;
        }
        self.member_bytes += member.memory.amount();
        let replaced = self.by_id.insert(id, Box::new(member));
        assert!(replaced.is_none(), "a member must be removed before it is replaced");
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<Member> {
        let (id, member) = self.by_id.remove_entry(id)?;
        if let Some(deadline) = member.deadline() {
            self.deadlines.remove(&(deadline, id));
        }
        if let Some(instance_id) = &member.instance_id {
            self.by_instance.remove(instance_id);
        }
        for name in member.protocol_names() {
            match self.supporters.get_mut(name) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.supporters.remove(name)),
            }
        }
        self.member_bytes -= member.memory.amount();
        // Shrink the indexes. The group outlives its members, and their memory is no longer charged once they have
        // left.
        self.by_instance.shrink_to(2 * self.by_instance.len());
        self.supporters.shrink_to(2 * self.supporters.len());
        Some(*member)
    }

    /// Changes a member, except for its instance id, protocols and memory. Returns false if it does not exist.
    pub(super) fn update(&mut self, id: &str, change: impl FnOnce(&mut Member)) -> bool {
        let Some(member) = self.by_id.get_mut(id) else { return false };
        if let Some(deadline) = member.deadline() {
            self.deadlines.remove(&(deadline, id.to_owned()));
        }
        change(member);
        self.deadlines.extend(member.deadline().map(|deadline| (deadline, id.to_owned())));
        true
    }

    /// Like [`Members::update`], for all members.
    pub(super) fn update_all(&mut self, change: impl Fn(&mut Member)) {
        self.by_id.values_mut().for_each(|member| change(member));
        self.deadlines =
            self.iter().filter_map(|(id, member)| Some((member.deadline()?, id.clone()))).collect_ordered();
    }

    /// Removes the members that `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(&Member) -> bool) {
        let gone: Vec<String> = self.iter().filter(|(_, member)| !keep(member)).map(|(id, _)| id.clone()).collect();
        for id in gone {
            self.remove(&id);
        }
    }

    /// Removes all members and returns them. The pending member ids stay.
    pub(super) fn take_all(&mut self) -> BTreeMap<String, Box<Member>> {
        (self.deadlines, self.by_instance, self.supporters, self.member_bytes) = Default::default();
        std::mem::take(&mut self.by_id)
    }

    /// Removes the members and pending member ids that have expired. Returns true if a member was removed.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        while let Some(id) = pop_expired(&mut self.pending_expiries, now) {
            self.pending.remove(&id);
        }
        let before = self.len();
        while let Some(id) = pop_expired(&mut self.deadlines, now) {
            self.remove(&id);
        }
        self.len() < before
    }

    /// Reserves a member id until `expiry`.
    pub(super) fn add_pending(&mut self, id: String, expiry: Instant, memory: Reservation) {
        self.pending_expiries.insert((expiry, id.clone()));
        self.pending.insert(id, (expiry, memory));
    }

    /// Removes the pending member ids whose memory passes `test`.
    pub(super) fn remove_pending_if(&mut self, test: impl Fn(&Reservation) -> bool) {
        self.pending.retain(|_, (_, memory)| !test(memory));
        self.pending_expiries.retain(|(_, id)| self.pending.contains_key(id));
    }

    /// Returns true if this is the id of a member or a pending member id.
    pub(super) fn knows(&self, id: &str) -> bool {
        self.by_id.contains_key(id) || self.pending.contains_key(id)
    }

    /// Panics unless the indexes match the members.
    pub(super) fn check(&self) {
        let deadlines = self.iter().filter_map(|(id, member)| Some((member.deadline()?, id.clone())));
        assert_eq!(self.deadlines, deadlines.collect_ordered());
        let instances = self.iter().filter_map(|(id, member)| Some((member.instance_id.clone()?, id.clone())));
        assert_eq!(self.by_instance, instances.collect());
        let mut supporters = HashMap::new();
        for name in self.by_id.values().flat_map(|member| member.protocol_names()) {
            *supporters.entry(name.to_owned()).or_default() += 1;
        }
        assert_eq!(self.supporters, supporters);
        assert_eq!(self.member_bytes, self.by_id.values().map(|member| member.memory.amount()).sum::<usize>());
        let expiries = self.pending.iter().map(|(id, (expiry, _))| (*expiry, id.clone()));
        assert_eq!(self.pending_expiries, expiries.collect_ordered());
    }

    pub(super) fn has_pending_ids(&self) -> bool {
        !self.pending.is_empty()
    }
}

fn pop_expired(deadlines: &mut BTreeSet<(Instant, String)>, now: Instant) -> Option<String> {
    deadlines.first().filter(|(deadline, _)| *deadline <= now)?;
    deadlines.pop_first().map(|(_, id)| id)
}
