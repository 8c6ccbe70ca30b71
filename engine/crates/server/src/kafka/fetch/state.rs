//! The partitions that a connection keeps from one `Fetch` to the next, with or without a session.
//!
//! *Invariant:* during a request, every entry outside [`FetchState::changed`] is idle: a read at some moment since the
//! request arrived would have returned its kept offsets and no record.
//!
//! The invariant does not rely on wake-ups. A producer can get its acknowledgement before the consumers' waits are
//! woken, and a fetch that arrives in between must still return the new records. Each request therefore compares the
//! versions of all its partitions once. The waits serve only to end a long poll.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_common::types::split_partition;
use walrus_context::access::{Operation, Resource, Session};
use walrus_context::budget::{Budget, Reservation};
use walrus_partitions::Log;
use walrus_partitions::partition::Partition;
use walrus_partitions::read::{Isolation, LeadershipVersion, Reader};

use super::entry::{Entry, Slot, Topic, Waits};
use super::forward::LeaderPolls;
use super::read::{PartitionData, Position};
use crate::kafka::authorize::Guarded;
use crate::kafka::isolation;
use crate::kafka::messages::records::FetchRequest;
use crate::kafka::wire::Uuid;

/// Memory that is charged for an entry besides its topic's name. It covers the index and the wait.
const ENTRY_BYTES: usize = 1 << 10;

/// The results of the entries that were read, in ascending order of rank.
pub(super) type Found = Vec<(Slot, PartitionData)>;

#[derive(Default)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct FetchState {
    slots: Vec<Option<Entry>>,
    free_slots: Vec<Slot>,
    /// The slots of all entries but the duplicates, by topic and partition index.
    by_partition: HashMap<(Arc<Topic>, i32), Slot>,
    /// The sum of the lengths of the entries' topic names.
    name_bytes: usize,
    next_rank: u64,
    /// The entries that may have to be read for the current request, by rank.
    changed: BTreeMap<u64, Slot>,
    waits: Waits,
    pub(super) leader_polls: LeaderPolls,
    /// The versions at which the leadership and the permissions of all entries were last checked.
    leadership_version: Option<LeadershipVersion>,
    acl_version: u64,
    memory: Option<Reservation>,
}

impl FetchState {
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_partition.is_empty()
    }

    pub(super) fn has_duplicates(&self) -> bool {
        self.by_partition.len() < self.len()
    }

    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn entry(&self, slot: Slot) -> &Entry {
        self.slots[slot].as_ref().expect("the slot is in use")
    }

    pub(super) fn entry_mut(&mut self, slot: Slot) -> &mut Entry {
        self.slots[slot].as_mut().expect("the slot is in use")
    }

    /// Begins a full request: keeps exactly its partitions, in its order. Returns their slots in that order.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn replace(&mut self, request: &FetchRequest<'_>) -> Vec<Slot> {
        let first_rank = self.next_rank;
        let isolation = isolation(request.isolation_level);
        let mut listed = Vec::with_capacity(request.topics.iter().map(|topic| topic.partitions.len()).sum());
        for sent in &request.topics {
            let mut topic = None;
            for wanted in &sent.partitions {
                let position = Position::new(wanted, isolation);
                let index = wanted.partition;
                // Clients list their partitions in the same order each time, or rotate that order. Try the slot after
                // the previous one first, which usually saves the hash lookup.
                let guess = listed.last().map_or(0, |slot| slot + 1);
                let is_wanted = |entry: &Entry| {
                    entry.index == index && entry.topic.id == sent.topic_id && entry.topic.name.get() == sent.topic
                };
                let known = if self.slots.get(guess).and_then(Option::as_ref).is_some_and(is_wanted) {
                    Some(guess)
                } else {
                    let topic = topic.get_or_insert_with(|| owned_topic(sent.topic, sent.topic_id));
                    self.by_partition.get(&(Arc::clone(topic), index)).copied()
                };
                if let Some(slot) = known.filter(|slot| self.entry(*slot).rank < first_rank) {
                    self.entry_mut(slot).move_to(position);
                    self.move_to_back(slot);
                    listed.push(slot);
                } else {
                    let topic = topic.get_or_insert_with(|| owned_topic(sent.topic, sent.topic_id));
                    listed.push(self.insert(Arc::clone(topic), index, position, known.is_some()));
                }
            }
        }
        if listed.len() < self.len() {
            self.remove_if(|entry| entry.rank < first_rank);
        }
        self.find_changed(isolation);
        listed
    }

    /// Begins an incremental request: adds, moves and forgets the partitions that it names.
    pub(super) fn update(&mut self, request: &FetchRequest<'_>) {
        let isolation = isolation(request.isolation_level);
        for sent in &request.topics {
            let topic = owned_topic(sent.topic, sent.topic_id);
            for wanted in &sent.partitions {
                let position = Position::new(wanted, isolation);
                if let Some(&slot) = self.by_partition.get(&(Arc::clone(&topic), wanted.partition)) {
                    self.entry_mut(slot).move_to(position);
                } else {
                    self.insert(Arc::clone(&topic), wanted.partition, position, false);
                }
            }
        }
        for forgotten in &request.forgotten_topics_data {
            let topic = owned_topic(forgotten.topic, forgotten.topic_id);
            for index in &forgotten.partitions {
                if let Some(&slot) = self.by_partition.get(&(Arc::clone(&topic), *index)) {
                    self.remove(slot);
                }
            }
        }
        self.find_changed(isolation);
    }

    fn insert(&mut self, topic: Arc<Topic>, index: i32, position: Position, is_duplicate: bool) -> Slot {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        if !is_duplicate {
            self.by_partition.insert((Arc::clone(&topic), index), slot);
        }
        self.name_bytes += topic.name.get().echo().len();
        self.slots[slot] = Some(Entry::new(topic, index, position, self.next_rank, is_duplicate));
        self.next_rank += 1;
        slot
    }

    fn remove(&mut self, slot: Slot) {
        let entry = self.slots[slot].take().expect("the slot is in use");
        self.free_slots.push(slot);
        self.name_bytes -= entry.topic.name.get().echo().len();
        if !entry.is_duplicate {
            self.by_partition.remove(&(entry.topic, entry.index));
        }
    }

    fn remove_if(&mut self, is_unwanted: impl Fn(&Entry) -> bool) {
        for slot in 0..self.slots.len() {
            if self.slots[slot].as_ref().is_some_and(&is_unwanted) {
                self.remove(slot);
            }
        }
    }

    /// Makes an entry the last to be read. Call it only before or after the reads of a request.
    pub(super) fn move_to_back(&mut self, slot: Slot) {
        self.entry_mut(slot).rank = self.next_rank;
        self.next_rank += 1;
    }

    fn find_changed(&mut self, isolation: Isolation) {
        assert!(self.changed.is_empty(), "the previous request has finished");
        for (slot, entry) in self.slots.iter_mut().enumerate() {
            let Some(entry) = entry else { continue };
            // The isolation level also applies to the partitions that an incremental request omits.
            entry.move_to(Position { isolation, ..entry.position() });
            if !entry.is_idle() {
                self.changed.insert(entry.rank, slot);
            }
        }
    }

    /// Returns the slots of the entries that may have changed since before the request, in ascending order of rank.
    pub(super) fn changed(&self) -> Vec<Slot> {
        self.changed.values().copied().collect()
    }

    /// Adds to the changed entries those that were woken, and those that this node may no longer serve.
    pub(super) fn collect_changes(&mut self, log: &Log, reader: Reader) {
        while let Some(slot) = self.waits.try_next() {
            self.changed.insert(self.entry(slot).rank, slot);
        }
        let version = log.leadership_version(reader);
        if version.is_none() || version != self.leadership_version {
            self.leadership_version = version;
            self.invalidate_if(|partition| !log.may_report_end(partition, reader));
        }
    }

    /// Invalidates the entries that the client may no longer read. Returns true if there were any.
    pub(super) fn apply_acls(&mut self, session: &Session) -> bool {
        let is_denied = |partition: &Partition| {
            let (topic, _) = split_partition(&partition.name);
            !session.allows(Operation::Read, Resource::Topic(topic))
        };
        std::mem::replace(&mut self.acl_version, session.version()) != session.version()
            && self.invalidate_if(is_denied)
    }

    fn invalidate_if(&mut self, is_invalid: impl Fn(&Partition) -> bool) -> bool {
        let mut is_any = false;
        for (slot, entry) in self.slots.iter_mut().enumerate() {
            if let Some(entry) = entry
                && entry.partition().is_some_and(|partition| is_invalid(partition))
            {
                entry.invalidate();
                self.changed.insert(entry.rank, slot);
                is_any = true;
            }
        }
        is_any
    }

    /// See [`Entry::watch`].
    pub(super) fn watch(&mut self, slot: Slot, partition: &Arc<Partition>) {
        self.slots[slot].as_mut().expect("the slot is in use").watch(partition, slot, &self.waits);
    }

    /// Waits until a partition changes here or at its leader, the deadline passes or the broker stops.
    pub(super) async fn wait(&mut self, broker: &Broker, deadline: Instant) {
        tokio::select! {
            biased;
            slot = self.waits.next() => {
                self.changed.insert(self.entry(slot).rank, slot);
            }
            () = self.leader_polls.next() => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = broker.context.shutdown.stopping() => {}
        }
    }

    /// Ends a request.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn finish(&mut self) {
        for slot in std::mem::take(&mut self.changed).into_values() {
            self.entry_mut(slot).finish();
        }
        if self.has_duplicates() {
            self.remove_if(|entry| entry.is_duplicate);
        }
        // Remove the cancelled waits. This also discards wake-ups, which is safe because the next request compares the
        // versions of all partitions.
        while self.waits.try_next().is_some() {}
    }

    /// Reserves the state's memory from `budget`. Returns false if it does not fit; the caller must then drop the state
    /// at the end of the request.
    pub(super) fn reserve(&mut self, budget: &Arc<Budget>) -> bool {
        // Free slots count too, because the tables do not shrink.
        let bytes = self.slots.len() * ENTRY_BYTES + self.name_bytes;
        if self.memory.as_ref().is_none_or(|memory| memory.amount() != bytes) {
            self.memory = None;
            self.memory = budget.try_reserve(bytes);
        }
        self.memory.is_some()
    }
}

fn owned_topic(name: Guarded<'_>, id: Uuid) -> Arc<Topic> {
    Arc::new(Topic { name: name.into(), id })
}
