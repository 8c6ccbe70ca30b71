//! The coordinator's operations on share groups. Each returns once the state behind its result is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{Offset, PartitionId};
use walrus_config::GroupConfig;
use walrus_context::budget::Budget;
use walrus_partitions::deferred_fsync;
use walrus_store::Fsync;

use super::draft::Draft;
use super::partition::{Cause, Change, RecordState};
use super::settings::{Author, Key, Settings, StoredSettings};
use super::{
    Acquired, LastingFailures, ShareDescription, ShareEvent, ShareGroup, ShareHeartbeat, Step, StepReply, Unstarted,
};
use crate::groups::owners::with_owner;
use crate::groups::records::Event;
use crate::groups::state::State;
use crate::groups::{Coordinator, Coordinators, GroupError, HeartbeatReply};

/// Stands for a group that does not exist.
static EMPTY: LazyLock<ShareGroup> = LazyLock::new(ShareGroup::default);

/// A change to a group's settings. The group need not exist. Without `values`, it only reads them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Configure {
    pub group: String,
    /// Names and valid values, which are applied in order. `None` restores the default.
    pub values: Vec<(String, Option<String>)>,
    pub validate_only: bool,
    pub author: Option<Author>,
    /// The user who is charged for a new group.
    pub owner: Option<String>,
}

/// Records of one share partition that wait for their dead letters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeadRecords {
    pub group: String,
    pub partition_id: PartitionId,
    pub settings: StoredSettings,
    /// Ascending, and not empty.
    pub runs: Vec<(Acquired, Cause)>,
}

/// A guard that starts the timers of a step's locks when it is dropped: after the commit, or when the node stops
/// waiting for it.
struct NewLocks<'a> {
    coordinator: &'a Coordinator,
    step: &'a Step,
}

impl Drop for NewLocks<'_> {
    fn drop(&mut self) {
        self.coordinator.state.peek(|state| {
            if let Some(group) = state.share_mut(&self.step.group) {
                group.start_locks(self.step, Instant::now());
            }
        });
    }
}

impl Coordinator {
    /// Handles `ShareGroupHeartbeat`. The caller passes the unstarted partitions to [`Coordinator::start_partitions`].
    pub async fn share_heartbeat(&self, request: &ShareHeartbeat) -> Result<(HeartbeatReply, Unstarted), GroupError> {
        let name = &request.group;
        let user = request.member.as_ref().and_then(|member| member.owner.as_deref());
        let newest = self.context.metadata.view(|metadata| PartitionId(metadata.commands));
        let admitted = self.state.change(|state, now| {
            if let Some(group) = state.share_mut(name) {
                group.renew_session(&request.member_id, now);
            }
            let group = state.share_or_empty(name)?;
            let mut events = group.admit(request, newest, &state.shared.memory)?;
            if !group.members.contains_key(&request.member_id) {
                self.check_new_member(state, user)?;
                if self.context.config.groups.share_max_size.is_some_and(|max| group.member_count() >= max) {
                    return Err(GroupError::ShareGroupFull);
                }
            }
            events.extend(self.context.metadata.view(|metadata| group.renew_subscriptions(request, metadata)));
            events.extend(group.evictions(now));
            let events = group.with_next_epoch(events);
            Ok((self.charge(state, name, user, events)?, ()))
        });
        admitted.await?;
        self.read_share(name, |group, _| self.context.metadata.view(|metadata| group.respond(request, metadata))).await
    }

    /// Stores the start offsets of the partitions that have none yet. A partition is assigned only once its start
    /// offset is stored. Otherwise a restarted coordinator would resolve `latest` again, and skip the records that were
    /// written while a member was already waiting for them.
    pub async fn start_partitions(&self, name: &str, starts: &BTreeMap<PartitionId, Offset>) -> Result<(), GroupError> {
        let started = self.state.change(|state, _| {
            let group = state.share(name).ok_or(GroupError::UnknownMember)?;
            let new = starts.iter().filter(|(id, _)| !group.partitions.contains_key(id));
            let events = group.with_next_epoch(new.map(start_event).collect());
            Ok((self.charge(state, name, None, events)?, ()))
        });
        started.await
    }

    /// Applies a step. A group that does not exist counts as one without members or locks.
    pub async fn share_step(&self, step: &Step) -> Result<StepReply, GroupError> {
        self.start_fetched(step).await;
        let _locks = (step.max_records > 0).then(|| NewLocks { coordinator: self, step });
        // Losing a lock or an acknowledgement only delivers its records again.
        let may_be_lost = self
            .context
            .metadata
            .view(|metadata| step.partitions.iter().all(|(id, _)| deferred_fsync::is_allowed(metadata, *id)));
        let fsync = if may_be_lost { Fsync::Deferred } else { Fsync::Required };
        let stepped = self.state.change_with(
            |_| fsync,
            |state, now| {
                let Some(group) = state.share_mut(&step.group) else {
                    return Ok((Vec::new(), ShareGroup::default().step(step, now).1));
                };
                if !group.admit_step(step) {
                    return Err(GroupError::OldConnection);
                }
                let (events, reply) = group.step(step, now);
                Ok((Event::of_share_group(&step.group, events), reply))
            },
        );
        stepped.await
    }

    /// Applies all changes or none, and returns the resulting settings.
    pub async fn configure_share(&self, request: &Configure) -> Result<StoredSettings, GroupError> {
        let name = &request.group;
        let configured = self.state.change(|state, _| {
            let before = &state.share(name).unwrap_or(&EMPTY).stored_settings;
            let after = request.applied_to(before.clone(), &self.context.config.groups)?;
            if after == *before {
                return Ok((Vec::new(), after));
            }
            if state.share_or_empty(name)?.is_hidden() && after.values.is_empty() && !request.validate_only {
                // No other request could free the name.
                return Ok((vec![Event::Deleted { group: name.clone() }], after));
            }
            let events = Vec::from_iter((!request.validate_only).then(|| ShareEvent::Settings(after.clone())));
            Ok((self.charge(state, name, request.owner.as_deref(), events)?, after))
        });
        configured.await
    }

    /// Handles `AlterShareGroupOffsets`: starts these partitions afresh, in a group without members. It subscribes the
    /// group to their topics, so that a partition that is added before the first worker starts is read in full.
    pub async fn reset_share_offsets(
        &self,
        name: &str,
        starts: &BTreeMap<PartitionId, Offset>,
        user: Option<&str>,
    ) -> Result<(), GroupError> {
        let reset = self.state.change(|state, _| {
            let group = state.share_or_empty(name)?;
            group.check_empty()?;
            let mut events: Vec<_> = starts.iter().map(start_event).collect();
            self.context.metadata.view(|metadata| {
                // Kafka reads the topics' other partitions from their beginning, as if they were newer.
                let starts_early = self.context.config.groups.has_extensions;
                let newest = Some(PartitionId(if starts_early { metadata.commands } else { 0 }));
                let topics = starts.keys().filter_map(|id| Some(&metadata.partition_by_id(*id)?.topic));
                let new: BTreeSet<_> = topics.filter(|topic| !group.topics.contains_key(*topic)).collect_ordered();
                events.extend(new.into_iter().map(|topic| ShareEvent::Topic(topic.clone(), newest)));
            });
            Ok((self.charge(state, name, user, events)?, ()))
        });
        reset.await
    }

    /// Handles `DeleteShareGroupOffsets`: a group without members forgets these topics. Returns those that it knew.
    pub async fn delete_share_offsets<'a>(
        &self,
        name: &str,
        topics: &BTreeSet<&'a str>,
    ) -> Result<BTreeSet<&'a str>, GroupError> {
        let deleted = self.state.change(|state, _| {
            let group = state.visible_share(name)?;
            group.check_empty()?;
            let mut events = Vec::new();
            let mut known = BTreeSet::new();
            self.context.metadata.view(|metadata| {
                for topic in topics {
                    for info in metadata.partitions_of(topic).filter(|info| group.partitions.contains_key(&info.id)) {
                        events.push(ShareEvent::Partition(info.id, None));
                        known.insert(*topic);
                    }
                }
            });
            events.extend(known.iter().map(|topic| ShareEvent::Topic((*topic).to_owned(), None)));
            Ok((Event::of_share_group(name, group.with_next_epoch(events)), known))
        });
        deleted.await
    }

    /// Describes a group with its assignments and locks, but without its lag.
    pub async fn describe_share(&self, name: &str) -> Result<ShareDescription, GroupError> {
        self.read_share(name, |group, now| self.context.metadata.view(|it| group.describe(name, true, it, now))).await
    }

    /// Returns a share partition's dead records from the offset `from` on, if there are any.
    pub async fn dead_records(
        &self,
        name: &str,
        partition_id: PartitionId,
        from: Offset,
    ) -> Result<Option<DeadRecords>, GroupError> {
        let find = |group: &ShareGroup, _| {
            let runs = group.partitions.get(&partition_id)?.runs().iter().filter_map(|run| match run.state {
                RecordState::Dead(cause) if run.end > from => {
                    Some((Acquired { offsets: run.first.max(from)..run.end, deliveries: run.deliveries }, cause))
                }
                _ => None,
            });
            let runs: Vec<_> = runs.collect();
            (!runs.is_empty()).then(|| DeadRecords {
                group: name.to_owned(),
                partition_id,
                settings: group.stored_settings.clone().with_defaults(&self.context.config.groups),
                runs,
            })
        };
        self.read_share(name, find).await
    }

    /// Finishes the dead records among `copied`, whose dead letters must be committed. Also discards all dead records
    /// if the group no longer has a dead-letter topic.
    pub async fn finish_dead(&self, name: &str, id: PartitionId, copied: &[Range<Offset>]) -> Result<(), GroupError> {
        let finished = self.state.change(|state, now| {
            let group = state.share(name).unwrap_or(&EMPTY);
            let event = group.partitions.get(&id).and_then(|partition| {
                let mut draft = Draft::new(partition, &group.settings, now);
                copied.iter().for_each(|offsets| draft.finish_dead(offsets.clone()));
                draft.retire();
                Some(ShareEvent::Partition(id, Some(draft.into_change()?)))
            });
            Ok((Event::of_share_group(name, event), ()))
        });
        finished.await
    }

    pub fn count_failed_dead_letter(&self, name: &str, id: PartitionId) {
        self.state.peek(|state| {
            if let Some(partition) = state.share_mut(name).and_then(|group| group.partitions.get_mut(&id)) {
                partition.count_failed_dead_letter();
            }
        });
    }

    async fn read_share<R>(&self, name: &str, read: impl FnOnce(&ShareGroup, Instant) -> R) -> Result<R, GroupError> {
        let reading = self.state.read(|state, now| Ok(read(state.visible_share(name)?, now)));
        let (result, last) = reading.await?;
        self.state.confirm(last).await?;
        Ok(result)
    }

    /// Checks the limits for events that may create or enlarge a group, which `user` gets if it has no owner.
    fn charge(
        &self,
        state: &mut State,
        name: &str,
        user: Option<&str>,
        events: Vec<ShareEvent>,
    ) -> Result<Vec<Event>, GroupError> {
        if !self.may_grow(state, name, user, 0) {
            return Err(GroupError::TooManyMembers);
        }
        let owner = state.groups.get(name).and_then(|group| group.owner.as_deref()).or(user);
        state.share_or_empty(name)?.check_growth(&events, &state.share_resources.budget.share(owner))?;
        Ok(with_owner(state, name, user, Event::of_share_group(name, events)))
    }
}

fn start_event((id, offset): (&PartitionId, &Offset)) -> ShareEvent {
    ShareEvent::Partition(*id, Some(Change::start_at(*offset)))
}

impl Configure {
    fn applied_to(&self, mut settings: StoredSettings, config: &GroupConfig) -> Result<StoredSettings, GroupError> {
        for (name, value) in &self.values {
            match value {
                Some(value) => settings.values.insert(name.clone(), value.clone()),
                None => settings.values.remove(name),
            };
        }
        let parsed = Settings::of(&settings, config);
        // Record the user who last changed where or whether records are copied. Each copy is checked against that
        // user's permissions, so that a user cannot have records copied that it may not read.
        if [Key::DEAD_LETTER_TOPIC, Key::COPIES_RECORD]
            .iter()
            .any(|key| self.values.iter().any(|(name, _)| name == key.name))
        {
            settings.author = self.author.clone().filter(|_| parsed.has_dead_letter_topic);
        }
        if parsed.heartbeat_interval < parsed.session_timeout {
            Ok(settings)
        } else {
            Err(GroupError::InvalidSessionTimeout)
        }
    }
}

impl ShareGroup {
    fn check_empty(&self) -> Result<(), GroupError> {
        if self.members.is_empty() { Ok(()) } else { Err(GroupError::NotEmpty) }
    }
}

impl State {
    pub(in crate::groups) fn share(&self, name: &str) -> Option<&ShareGroup> {
        self.groups.get(name)?.share.as_deref()
    }

    fn visible_share(&self, name: &str) -> Result<&ShareGroup, GroupError> {
        self.share(name).filter(|group| !group.is_hidden()).ok_or(GroupError::UnknownGroup)
    }

    fn share_mut(&mut self, name: &str) -> Option<&mut ShareGroup> {
        self.groups.get_mut(name)?.share.as_deref_mut()
    }

    /// Fails if the name belongs to another kind of group.
    fn share_or_empty(&self, name: &str) -> Result<&ShareGroup, GroupError> {
        let is_free = || self.is_free(name, Instant::now());
        self.share(name).or_else(|| is_free().then_some(&*EMPTY)).ok_or(GroupError::NotShareGroup)
    }
}

impl Coordinators {
    /// Returns a summary of each share group that this node coordinates. It has no lag.
    pub fn share_groups(&self) -> Vec<ShareDescription> {
        let mut all = Vec::new();
        for coordinator in self.here() {
            coordinator.state.peek(|state| {
                let visible = state.groups.iter().filter(|(_, group)| !group.is_hidden());
                for (name, group) in visible.filter_map(|(name, it)| Some((name, it.share.as_ref()?))) {
                    all.push(self.context.metadata.view(|it| group.describe(name, false, it, Instant::now())));
                }
            });
        }
        all
    }

    /// Returns the parts of the budget for share groups that this node's coordinators have.
    pub fn share_budgets(&self) -> Vec<Arc<Budget>> {
        self.here().iter().filter_map(|it| it.state.peek(|state| Arc::clone(&state.share_resources.budget))).collect()
    }

    /// Returns the share partitions that have dead records in this node's coordinators, with their groups.
    pub fn partitions_with_dead_records(&self) -> Vec<(String, PartitionId)> {
        self.here()
            .iter()
            .filter_map(|it| it.state.peek(|state| state.share_resources.dead.clone()))
            .flatten()
            .collect()
    }

    /// Returns the records that keep failing in this node's coordinators. Those of one group are adjacent.
    pub fn lasting_failures(&self) -> Vec<LastingFailures> {
        let mut all = Vec::new();
        for coordinator in self.here() {
            coordinator.state.peek(|state| {
                let failing = state.share_resources.failing.iter();
                all.extend(failing.filter_map(|(name, id)| state.share(name)?.lasting_failures(name, *id)));
            });
        }
        all
    }

    /// Waits until a share partition has got its first dead record since the last call. Only one task may call it.
    pub async fn dead_records_added(&self) {
        self.has_dead.notified().await;
    }
}
