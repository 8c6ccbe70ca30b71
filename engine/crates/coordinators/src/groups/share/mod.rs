//! Share groups (KIP-932): members lock single records of any partition, and acknowledge them one by one.
//!
//! The coordinator has all delivery state, and a partition's leader has none, so a leader change cannot lose a lock.
//! `tla/ShareGroup.tla` specifies this, and `docs/decisions/039-share-groups.md` gives the reasons.
//!
//! *Invariant:* a record goes to a client only under a committed lock, and has at most one lock.

mod description;
mod draft;
mod failing;
mod last_delivery;
mod membership;
mod partition;
mod requests;
mod settings;
mod start;
mod step;
mod stepping;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::Instant;
use walrus_common::collections::SortCold;
use walrus_common::types::{Offset, PartitionId};
use walrus_config::GroupConfig;
use walrus_context::budget::{Budget, Reservation};
use walrus_metadata::state::State as Metadata;

pub use self::description::{ShareDescription, ShareMemberDescription, SharePartitionDescription};
use self::draft::Draft;
pub use self::failing::LastingFailures;
use self::failing::Pacing;
use self::last_delivery::{Holdings, Turn};
use self::membership::Member;
pub use self::membership::{ShareHeartbeat, ShareMember, Unstarted};
pub(super) use self::partition::Change;
use self::partition::SharePartition;
pub use self::partition::{Cause, Outcomes};
pub use self::requests::{Configure, DeadRecords};
use self::settings::Settings;
pub use self::settings::{Author, DELAY_MAX, Key, Start, StoredSettings};
pub use self::step::{
    Ack, AckError, AckType, Acquired, Bounds, PartitionReply, PartitionStep, Step, StepReply, TEXT_CLIENT_ID, Token,
};
use super::GroupError;

/// Memory charged for a group and its settings.
const GROUP_BYTES: usize = 4096;
/// Memory charged for each topic that a group has subscribed to, including its name.
const TOPIC_BYTES: usize = 320;
/// Maximum number of subscriptions that a group keeps although their topics do not exist and no member has them.
const IDLE_SUBSCRIPTIONS_MAX: usize = 1000;

/// A durable change to a share group. `None` deletes an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ShareEvent {
    Epoch(i32),
    Settings(StoredSettings),
    Member(String, Option<ShareMember>),
    /// See [`ShareGroup::topics`].
    Topic(String, Option<PartitionId>),
    Partition(PartitionId, Option<Change>),
}

/// What the share groups of one internal partition have in common.
pub(super) struct Resources {
    config: GroupConfig,
    /// The internal partition's part of the budget for share groups.
    budget: Arc<Budget>,
    /// The share partitions that have dead records, by group.
    dead: BTreeSet<(String, PartitionId)>,
    /// Notified when `dead` grows.
    has_dead: Arc<Notify>,
    /// The share partitions that have records which keep failing, by group.
    failing: BTreeSet<(String, PartitionId)>,
}

impl Resources {
    pub(super) fn new(config: &GroupConfig, bytes_max: usize, has_dead: Arc<Notify>) -> Self {
        Resources {
            config: config.clone(),
            budget: Arc::new(Budget::new(bytes_max)),
            dead: BTreeSet::new(),
            has_dead,
            failing: BTreeSet::new(),
        }
    }

    pub(super) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    pub(super) fn forget_group(&mut self, name: &str) {
        self.dead.retain(|(group, _)| group != name);
        self.failing.retain(|(group, _)| group != name);
    }
}

#[derive(Default)]
pub(super) struct ShareGroup {
    /// Rises whenever an assignment may have changed. A member's epoch is the last one that it has received.
    epoch: i32,
    stored_settings: StoredSettings,
    settings: Settings,
    members: BTreeMap<String, Member>,
    /// The highest partition id in the cluster when the group first subscribed to each topic. A partition with a higher
    /// id was created later, and is read from its beginning. If it started at `latest`, the records written between its
    /// creation and the next heartbeat would be skipped.
    topics: BTreeMap<String, PartitionId>,
    partitions: BTreeMap<PartitionId, SharePartition>,
    /// Counts the locks in `partitions`.
    holdings: Holdings,
    turn: Turn,
    pacing: Pacing,
    /// The sum of [`SharePartition::bytes`].
    partition_bytes: usize,
    /// The reservation for [`ShareGroup::bytes`]. `None` until the first event.
    memory: Option<Reservation>,
}

impl ShareGroup {
    /// Applies an event of the group `name`, which counts against `owner`.
    pub(super) fn apply(
        &mut self,
        (name, owner): (&str, Option<&str>),
        event: ShareEvent,
        resources: &mut Resources,
        member_budget: &Arc<Budget>,
        now: Instant,
    ) {
        if self.memory.is_none() {
            // This is the first event, and the group may never get one with settings.
            self.settings = Settings::of(&self.stored_settings, &resources.config);
        }
        match event {
            ShareEvent::Epoch(epoch) => self.epoch = epoch,
            ShareEvent::Settings(stored) => {
                self.settings = Settings::of(&stored, &resources.config);
                self.stored_settings = stored;
            }
            ShareEvent::Member(id, Some(member)) => self.set_member(id, member, member_budget, now),
            ShareEvent::Member(id, None) => drop(self.members.remove(&id)),
            ShareEvent::Topic(topic, Some(newest)) => drop(self.topics.insert(topic, newest)),
            ShareEvent::Topic(topic, None) => drop(self.topics.remove(&topic)),
            ShareEvent::Partition(id, change) => {
                self.partition_bytes -= self.partitions.get(&id).map_or(0, SharePartition::bytes);
                match change {
                    Some(change) => {
                        self.pacing.record(change.verdicts);
                        self.partitions.entry(id).or_default().apply(change, &mut self.holdings);
                    }
                    None => self.partitions.remove(&id).unwrap_or_default().clear(&mut self.holdings),
                }
                let partition = self.partitions.get(&id);
                self.partition_bytes += partition.map_or(0, SharePartition::bytes);
                let key = (name.to_owned(), id);
                if partition.is_some_and(SharePartition::has_lasting_failures) {
                    resources.failing.insert(key.clone());
                } else {
                    resources.failing.remove(&key);
                }
                if !partition.is_some_and(SharePartition::has_dead_records) {
                    resources.dead.remove(&key);
                } else if resources.dead.insert(key) {
                    resources.has_dead.notify_one();
                }
            }
        }
        self.memory = Some(resources.budget.share(owner).force_reserve(self.bytes()));
    }

    /// Records that a replay has missed an event, which may have been one of this group.
    pub(super) fn miss_event(&mut self) {
        // The missed event may have been the only one of some partition, which then looks unstarted. Starting it at
        // `latest` again would skip records, so make every unstarted partition start from its beginning.
        self.topics.values_mut().for_each(|newest| *newest = PartitionId(0));
        self.partitions.values_mut().for_each(SharePartition::miss_change);
    }

    /// Returns true if the group has only settings. As in Kafka, those do not make it a group.
    pub(super) fn is_hidden(&self) -> bool {
        self.epoch == 0 && self.topics.is_empty()
    }

    /// Returns the event that restores the settings after the group's deletion, if it has any.
    pub(super) fn surviving_settings(&self) -> Option<ShareEvent> {
        (!self.stored_settings.values.is_empty()).then(|| ShareEvent::Settings(self.stored_settings.clone()))
    }

    fn bytes(&self) -> usize {
        GROUP_BYTES + TOPIC_BYTES * self.topics.len() + self.partition_bytes
    }

    /// Returns the number of bytes by which the group may grow. `budget` is its owner's share. Afterwards, at least as
    /// much must be free as the group holds, and as much as its owner holds. Otherwise one stalled queue could use up
    /// the budget and slow down all others.
    fn spare_bytes(&self, budget: &Budget) -> usize {
        budget.limit().saturating_sub(budget.used() + self.bytes().max(budget.held())) / 2
    }

    /// Fails unless the budget allows for the entries that `events` create.
    fn check_growth(&self, events: &[ShareEvent], budget: &Budget) -> Result<(), GroupError> {
        let growth = events.iter().map(|event| match event {
            ShareEvent::Topic(_, Some(_)) => TOPIC_BYTES,
            ShareEvent::Partition(id, Some(_)) if !self.partitions.contains_key(id) => {
                SharePartition::default().bytes()
            }
            _ => 0,
        });
        let growth = growth.sum::<usize>() + if self.memory.is_none() { GROUP_BYTES } else { 0 };
        if growth <= self.spare_bytes(budget) { Ok(()) } else { Err(GroupError::ShareStateFull) }
    }

    /// Returns the events that evict members, expire locks and forget what was deleted, even if no client fetches.
    pub(super) fn maintain(&self, metadata: &Metadata, now: Instant) -> Vec<ShareEvent> {
        let mut events = self.evictions(now);
        events.extend(self.excess_subscriptions(metadata).map(|topic| ShareEvent::Topic(topic.to_owned(), None)));
        let deleted = self.partitions.keys().filter(|id| metadata.is_deleted(**id));
        events.extend(deleted.map(|id| ShareEvent::Partition(*id, None)));
        let mut events = self.with_next_epoch(events);
        for (id, partition) in &self.partitions {
            let Some(info) = metadata.partition_by_id(*id) else { continue };
            let mut draft = Draft::new(partition, &self.settings, now);
            draft.skip(Offset(0)..info.first_offset());
            draft.expire();
            draft.retire();
            events.extend(draft.into_change().map(|change| ShareEvent::Partition(*id, Some(change))));
        }
        events
    }

    /// Returns the oldest idle subscriptions beyond [`IDLE_SUBSCRIPTIONS_MAX`]. A subscription is idle if its topic
    /// does not exist and no member has it. The newer ones are kept, because a topic that is created while the workers
    /// are down would otherwise be read from its end.
    fn excess_subscriptions(&self, metadata: &Metadata) -> impl Iterator<Item = &str> {
        let is_idle = |topic: &str| !metadata.topics.contains_key(topic) && !self.has_subscriber(topic);
        let mut idle: Vec<_> = self.topics.iter().filter(|(topic, _)| is_idle(topic)).collect();
        idle.sort_cold_by_key(|(_, newest)| Reverse(**newest));
        idle.into_iter().skip(IDLE_SUBSCRIPTIONS_MAX).map(|(topic, _)| topic.as_str())
    }

    /// Appends an event that raises the group epoch, unless `events` is empty. The members then get their assignments
    /// again.
    fn with_next_epoch(&self, mut events: Vec<ShareEvent>) -> Vec<ShareEvent> {
        if !events.is_empty() {
            // As in Kafka, a group starts at 1, so its first change gives 2.
            events.push(ShareEvent::Epoch(self.epoch.max(1).checked_add(1).unwrap_or(1)));
        }
        events
    }

    pub(super) fn partition_ids(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.keys().copied()
    }

    /// Returns the event that recreates a share partition.
    pub(super) fn snapshot_of(&self, id: PartitionId) -> Option<ShareEvent> {
        Some(ShareEvent::Partition(id, Some(self.partitions.get(&id)?.snapshot())))
    }

    /// Returns the events that recreate all but the share partitions.
    pub(super) fn events(&self) -> Vec<ShareEvent> {
        let mut events = vec![ShareEvent::Epoch(self.epoch), ShareEvent::Settings(self.stored_settings.clone())];
        events.extend(self.members.iter().map(|(id, it)| ShareEvent::Member(id.clone(), Some(it.stored().clone()))));
        events.extend(self.topics.iter().map(|(topic, newest)| ShareEvent::Topic(topic.clone(), Some(*newest))));
        events
    }

    /// Returns about the number of events that recreate the group.
    pub(super) fn event_count(&self) -> usize {
        self.members.len() + self.topics.len() + self.partitions.len()
    }

    /// Panics if the state is inconsistent.
    pub(super) fn check(&self, name: &str, resources: &Resources) {
        for (id, partition) in &self.partitions {
            partition.check();
            assert_eq!(partition.has_dead_records(), resources.dead.contains(&(name.to_owned(), *id)));
            assert_eq!(partition.has_lasting_failures(), resources.failing.contains(&(name.to_owned(), *id)));
        }
        let mut holdings = Holdings::default();
        self.partitions.values().flat_map(SharePartition::runs).for_each(|run| holdings.add(run));
        assert_eq!(self.holdings, holdings);
        assert_eq!(self.partition_bytes, self.partitions.values().map(SharePartition::bytes).sum::<usize>());
        assert_eq!(self.memory.as_ref().map(Reservation::amount), Some(self.bytes()));
    }
}
