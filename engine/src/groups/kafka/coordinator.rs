//! The coordinator of the groups that hash to one internal partition: the leader of that partition.
//!
//! *Invariant:* its state is what the log of the partition says. It is changed by appending an event and applying it, in one
//! step, and nothing is answered before everything that the answer rests on is committed, and this node still leads.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::Instant;
use walrus_common::platform::lock::lock;
use walrus_common::platform::random::random_u64;
use walrus_common::records::{RecordFormat, Records};
use walrus_common::types::Offset;
use walrus_metadata::state::Command;
use walrus_store::SplitPolicy;

use super::messages::{Description, JoinRequest, Joined};
use super::rebalance::Group;
use super::records::{Committed, Event};
use super::state::State;
use super::{GroupError, PARTITIONS, Positions, SEGMENT_BYTES};
use crate::log::Log;
use crate::log::append::{Accepted, Blocked, try_append};
use crate::log::partition::reader::Limits;
use crate::log::partition::{Chain, Partition, Route};
use crate::log::read::{behind_damage, read_anywhere};
use crate::memory::MemoryBudget;

/// Bytes that are read of the log at a time.
const READ_BYTES: usize = 1 << 20;
/// Pause before an append is tried again for which nothing else says when.
const TRY_AGAIN: Duration = Duration::from_millis(20);
/// Maximum number of unused groups that are deleted with one append.
const CLEANUP_BATCH: usize = 32;

/// The groups of one internal partition.
pub struct Coordinator {
    log: Arc<Log>,
    partition: Arc<Partition>,
    /// For the members of all groups of this node.
    memory: Arc<MemoryBudget>,
    /// `None`: the log has to be read first.
    state: Mutex<Option<State>>,
    /// Held by the task that reads the log.
    reading: AsyncMutex<()>,
    /// Held by the task that writes everything again.
    writing: AsyncMutex<()>,
    /// A group has changed that others may wait for.
    changed: Notify,
}

impl Coordinator {
    pub(super) fn new(log: Arc<Log>, partition: Arc<Partition>, memory: Arc<MemoryBudget>) -> Self {
        let (reading, writing) = (AsyncMutex::default(), AsyncMutex::default());
        Coordinator { log, partition, memory, state: Mutex::default(), reading, writing, changed: Notify::new() }
    }

    /// A member joins; returns once all others have, too.
    pub async fn join(self: &Arc<Self>, name: &str, joining: &JoinRequest) -> Result<Joined, GroupError> {
        joining.validate(&self.log.config)?;
        let new_id = || format!("{:.64}-{:016x}", joining.client_id, random_u64().unwrap_or_default());
        let joined = self.with(|state, now| {
            if !state.has_capacity(name, &[]) {
                return Err(GroupError::TooManyMembers);
            }
            let group = state.group_or_new(name.to_owned());
            group.look_at(now);
            group.join(joining, &self.memory, new_id, now)
        });
        let (member_id, before) = joined.await?;
        self.changed.notify_waiters();
        if joining.member_id.is_empty() && before.is_none() {
            // It has taken the place of a process before it, which the next coordinator is to fence, and not this one.
            self.write_assignment(name).await?;
        }
        let instance_id = joining.instance_id.as_deref();
        self.wait_for(name, |group| group.joined(&member_id, instance_id, before)).await
    }

    /// A member wants to know what it reads; the leader of the group says what everybody reads (`given`, by member id).
    pub async fn share(
        self: &Arc<Self>,
        name: &str,
        (member_id, instance_id, generation): (&str, Option<&str>, i32),
        given: &HashMap<String, Vec<u8>>,
    ) -> Result<Vec<u8>, GroupError> {
        self.change(|state, now| {
            let group = state.group(name, now)?;
            group.check(member_id, instance_id, generation, now)?;
            if group.is_joining() {
                return Err(GroupError::Rebalancing);
            }
            if !group.is_shared_by(member_id) {
                group.awaits_partitions(member_id);
                return Ok((Vec::new(), ()));
            }
            group.check_assignment(given, &self.memory)?;
            let assigned = Event::Assigned { group: name.to_owned(), assignment: group.assignment(Some(given)) };
            Ok((vec![assigned], ()))
        })
        .await?;
        self.wait_for(name, |group| group.partitions(member_id, instance_id, generation)).await
    }

    /// A member is alive.
    pub async fn heartbeat(
        self: &Arc<Self>,
        name: &str,
        (member_id, instance_id, generation): (&str, Option<&str>, i32),
    ) -> Result<(), GroupError> {
        self.with(|state, now| {
            let group = state.group(name, now)?;
            group.check(member_id, instance_id, generation, now)?;
            if group.is_joining() { Err(GroupError::Rebalancing) } else { Ok(()) }
        })
        .await?;
        self.still_leads()
    }

    /// Members go, each named by its id or its instance id. Says of each whether it was there.
    pub async fn leave(
        self: &Arc<Self>,
        name: &str,
        members: &[(&str, Option<&str>)],
    ) -> Result<Vec<bool>, GroupError> {
        let left = self.with(|state, now| {
            let group = state.group(name, now)?;
            Ok(members.iter().map(|(id, instance_id)| group.leave(id, *instance_id, now)).collect())
        });
        let left: Vec<bool> = left.await?;
        self.changed.notify_waiters();
        if left.contains(&true) {
            // The next coordinator is not to wait for those who have gone.
            self.write_assignment(name).await?;
        }
        Ok(left)
    }

    /// Writes down who reads what, unless that is just being settled anew.
    async fn write_assignment(self: &Arc<Self>, name: &str) -> Result<(), GroupError> {
        self.change(|state, now| {
            let settled = state.group(name, now)?.settled_assignment();
            let assigned = settled.map(|assignment| Event::Assigned { group: name.to_owned(), assignment });
            Ok((assigned.into_iter().collect(), ()))
        })
        .await
    }

    /// Stores positions, by partition id. `member`: who has read so far; nobody, if the group has no members.
    pub async fn commit(
        self: &Arc<Self>,
        name: &str,
        member: Option<(&str, Option<&str>, i32)>,
        offsets: &[(u64, Committed)],
    ) -> Result<(), GroupError> {
        self.change(|state, now| {
            match (member, state.group(name, now)) {
                (Some((member_id, instance_id, generation)), Ok(group)) => {
                    group.check(member_id, instance_id, generation, now)?;
                }
                (Some(_), Err(error)) => return Err(error),
                (None, Ok(group)) if !group.has_no_members() => return Err(GroupError::UnknownMember),
                (None, _) => {}
            }
            if !state.has_capacity(name, offsets) {
                return Err(GroupError::TooManyOffsets);
            }
            Ok((vec![Event::Committed { group: name.to_owned(), offsets: offsets.to_vec() }], ()))
        })
        .await
    }

    /// Forgets positions of a group that has no members, or none that reads these partitions (`is_unread`).
    pub async fn forget(
        self: &Arc<Self>,
        name: &str,
        partition_ids: &[u64],
        is_unread: bool,
    ) -> Result<(), GroupError> {
        self.change(|state, now| match state.group(name, now) {
            Err(_) => Err(GroupError::UnknownGroup),
            Ok(group) if !group.has_no_members() && !is_unread => Err(GroupError::NotEmpty),
            Ok(_) => {
                tracing::info!(group = ?name, "deleting committed offsets at a client's request");
                let offsets = partition_ids.iter().map(|id| (*id, Committed::NONE)).collect();
                Ok((vec![Event::Committed { group: name.to_owned(), offsets }], ()))
            }
        })
        .await
    }

    /// The positions of a group, by partition id.
    pub async fn offsets(self: &Arc<Self>, name: &str) -> Result<HashMap<u64, Committed>, GroupError> {
        let offsets = |state: &State| state.groups.get(name).map(|group| group.offsets.clone()).unwrap_or_default();
        let (found, last) = self.with(|state, _| Ok((offsets(state), state.last.clone()))).await?;
        self.settled(last).await?;
        self.still_leads()?;
        Ok(found)
    }

    /// How far the groups have read, or only one of them.
    pub async fn positions(self: &Arc<Self>, only: Option<&str>) -> Result<Vec<Positions>, GroupError> {
        let (found, last) = self.with(|state, now| Ok((state.positions(only, now), state.last.clone()))).await?;
        self.settled(last).await?;
        self.still_leads()?;
        Ok(found)
    }

    /// The same as far as it is known without a look at the log; for people, not for decisions.
    pub fn known_positions(&self) -> Vec<Positions> {
        lock(&self.state).as_mut().map(|state| state.positions(None, Instant::now())).unwrap_or_default()
    }

    /// Returns the memory charged for the groups and their committed offsets.
    pub(super) fn state_bytes(&self) -> usize {
        lock(&self.state).as_ref().map_or(0, |state| state.bytes)
    }

    /// The groups, with what they are for.
    pub async fn list(self: &Arc<Self>) -> Result<Vec<(String, Description)>, GroupError> {
        let list = |state: &mut State, now: Instant| {
            let known = state.groups.iter_mut().map(|(name, group)| {
                group.look_at(now);
                (name.clone(), group.describe())
            });
            Ok(known.collect())
        };
        self.with(list).await
    }

    /// Describes a group.
    pub async fn describe(self: &Arc<Self>, name: &str) -> Result<Description, GroupError> {
        self.with(|state, now| state.group(name, now).map(|group| group.describe())).await
    }

    /// Deletes a group that has no members.
    pub async fn delete(self: &Arc<Self>, name: &str) -> Result<(), GroupError> {
        self.change(|state, now| match state.group(name, now) {
            Err(_) => Err(GroupError::UnknownGroup),
            Ok(group) if !group.has_no_members() => Err(GroupError::NotEmpty),
            Ok(_) => Ok((vec![Event::Deleted { group: name.to_owned() }], ())),
        })
        .await
    }

    /// Reads what the log says, if that has not been done yet, and writes down which groups have lost their last member:
    /// the next coordinator would wait for it. Those that have no positions either are forgotten.
    /// Also drops the offsets of deleted partitions, and the whole state if another node has taken over.
    pub async fn look_after(self: &Arc<Self>) -> Result<(), GroupError> {
        let left: Vec<String> = self
            .with(|state, now| {
                // A partition with a higher id is one that this node has not heard of yet.
                let metadata = &self.log.metadata;
                metadata.view(|known| {
                    state.retain_offsets(|id| id > known.commands || known.partition_by_id(id).is_some())
                });
                let all = state.groups.iter_mut();
                let left = all.filter_map(|(name, group)| {
                    group.look_at(now);
                    (group.has_been_left() || group.is_unknown()).then(|| name.clone())
                });
                Ok(left.collect())
            })
            .await?;
        for names in left.chunks(CLEANUP_BATCH) {
            self.change(|state, now| {
                Ok((names.iter().filter_map(|name| state.membership_event(name, now)).collect(), ()))
            })
            .await?;
        }
        Ok(())
    }

    /// Looks at a group until there is something, and answers once that is committed.
    async fn wait_for<R>(
        self: &Arc<Self>,
        name: &str,
        look: impl Fn(&Group) -> Option<Result<R, GroupError>>,
    ) -> Result<R, GroupError> {
        let stopping = self.log.shutdown.stopping();
        tokio::pin!(stopping);
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            let found = self.with(|state, now| {
                let last = state.last.clone();
                let group = state.groups.get_mut(name).ok_or(GroupError::UnknownMember)?;
                let has_changed = group.look_at(now);
                Ok((look(group), last, group.next_look(), has_changed))
            });
            let (found, last, next_look, has_changed) = found.await?;
            if has_changed {
                self.changed.notify_waiters();
            }
            if let Some(found) = found {
                self.settled(last).await?;
                self.still_leads()?;
                return found;
            }
            let next_look = next_look.unwrap_or_else(|| Instant::now() + TRY_AGAIN);
            let has_moved = |chain: &Chain| matches!(chain.route(), Route::Node(_) | Route::Deleted).then_some(());
            tokio::select! {
                () = changed => {}
                // Its members look for the next coordinator then.
                () = self.partition.wait_for(has_moved) => {}
                () = tokio::time::sleep_until(next_look) => {}
                () = &mut stopping => return Err(GroupError::NotCoordinator),
            }
        }
    }

    /// Runs `step` on the state, once that is what the log says.
    async fn with<R>(
        self: &Arc<Self>,
        step: impl FnOnce(&mut State, Instant) -> Result<R, GroupError>,
    ) -> Result<R, GroupError> {
        loop {
            if matches!(self.partition.chain().route(), Route::Node(_) | Route::Deleted) {
                *lock(&self.state) = None;
                return Err(GroupError::NotCoordinator);
            }
            let open = self.partition.chain().opened();
            if let Some(state) = lock(&self.state).as_mut() {
                let before = state.segment;
                if state.follow(open) {
                    if state.segment != before {
                        self.begin_writing_again(open.base_offset);
                    }
                    // A refusal, too, is only for the one that leads to give: some of them end a client.
                    return step(state, Instant::now()).map_err(|error| self.still_leads().err().unwrap_or(error));
                }
            }
            self.read_log().await?;
        }
    }

    /// Appends the events that `step` asks for, and applies them; returns once they are committed. `step` may run again,
    /// but not for ever: whoever asks would ask again meanwhile, and the two might be stored in the wrong order.
    async fn change<R>(
        self: &Arc<Self>,
        step: impl Fn(&mut State, Instant) -> Result<(Vec<Event>, R), GroupError>,
    ) -> Result<R, GroupError> {
        let deadline = Instant::now() + Duration::from_millis(self.log.config.write_wait_ms);
        let (result, last) = loop {
            let appended = self.with(|state, now| {
                let (events, result) = step(state, now)?;
                Ok(self.append(state, events, now).map(|()| (result, state.last.clone())))
            });
            match appended.await? {
                Ok(done) => break done,
                Err(_) if Instant::now() >= deadline => return Err(GroupError::NotCoordinator),
                Err(blocked) => self.unblock(&blocked).await?,
            }
        };
        self.changed.notify_waiters();
        self.settled(last).await?;
        Ok(result)
    }

    fn append(&self, state: &mut State, events: Vec<Event>, now: Instant) -> Result<(), Blocked> {
        if events.is_empty() {
            return Ok(());
        }
        // Names, numbers and bytes always have a form in JSON.
        let encoded: Vec<Vec<u8>> = events.iter().map(|event| serde_json::to_vec(event).unwrap_or_default()).collect();
        let records: Vec<&[u8]> = encoded.iter().map(Vec::as_slice).collect();
        let accepted = try_append(&self.log, &self.partition, &records, SplitPolicy::AllOrNone)?;
        let (first, end) = (accepted.first_offset(), accepted.first_offset() + accepted.count);
        if first != state.end || accepted.segment.spec().uid.number != state.segment {
            // Somebody else writes here, or the segment is another one by now: the log has to be read again.
            state.give_up();
            return Err(Blocked::OtherSegment);
        }
        (state.end, state.last) = (end, Some(Arc::new(accepted)));
        events.into_iter().for_each(|event| state.apply(event, &self.memory, now));
        Ok(())
    }

    async fn unblock(&self, blocked: &Blocked) -> Result<(), GroupError> {
        match blocked {
            Blocked::Pool => self.log.store.pool_available().await,
            Blocked::RollingOver | Blocked::OtherSegment | Blocked::NoLease | Blocked::UnknownProducers => {
                tokio::time::sleep(TRY_AGAIN).await;
                self.wait_writable().await?;
            }
            Blocked::Elsewhere(_) | Blocked::Deleted | Blocked::Refused(_) => return Err(GroupError::NotCoordinator),
        }
        Ok(())
    }

    async fn wait_writable(&self) -> Result<(), GroupError> {
        let limit = Duration::from_millis(self.log.config.write_wait_ms);
        tokio::time::timeout(limit, self.partition.wait_writable()).await.map_err(|_| GroupError::NotCoordinator)
    }

    /// Returns once everything up to the last append that an answer rests on is committed.
    async fn settled(&self, last: Option<Arc<Accepted>>) -> Result<(), GroupError> {
        let Some(last) = last else { return Ok(()) };
        if last.settled(&self.log, &self.partition).await.rejection.is_some() {
            // It may be in the log, or not.
            *lock(&self.state) = None;
            return Err(GroupError::NotCoordinator);
        }
        Ok(())
    }

    fn still_leads(&self) -> Result<(), GroupError> {
        if self.log.knows_tail(&self.partition) { Ok(()) } else { Err(GroupError::NotCoordinator) }
    }

    /// Reads the state in the log, from its start to its end.
    async fn read_log(self: &Arc<Self>) -> Result<(), GroupError> {
        let _reading = self.reading.lock().await;
        self.wait_writable().await?;
        let (open, segment) = {
            let chain = self.partition.chain();
            (chain.opened(), chain.last().segment.clone().filter(|_| chain.route() == Route::Here))
        };
        let segment = segment.ok_or(GroupError::NotCoordinator)?;
        if lock(&self.state).as_mut().is_some_and(|state| state.follow(open)) {
            return Ok(());
        }
        let appended = segment.next_index();
        segment.wait_committed(appended).await.map_err(|_| GroupError::NotCoordinator)?;
        let end = open.base_offset + appended;
        let mut state = State::new(open.number, end, self.log.config.group_state_bytes / PARTITIONS as usize);
        let (mut offset, now, mut bytes) = (self.partition.bounds().0, Instant::now(), 0);
        while offset < end {
            let (max_records, max_bytes, form) = (u64::MAX, READ_BYTES, RecordFormat::Plain);
            let limits = Limits { offset, max_records, max_bytes, reply_bytes_max: usize::MAX, form };
            let read = match read_anywhere(&self.log, &self.partition, limits).await {
                Ok(read) => read,
                Err(error) => {
                    let behind = behind_damage(&self.log, &self.partition, &error, offset).await;
                    let behind = behind.ok_or(GroupError::NotCoordinator)?;
                    let (topic, from, to) = (&self.partition.name, offset.0, behind.0);
                    tracing::error!(%topic, from, to, "damaged: groups may have lost their last positions, and go on from earlier ones");
                    offset = behind;
                    continue;
                }
            };
            if read.count == 0 {
                break;
            }
            bytes += read.bytes() as u64;
            for record in read.chunks.iter().filter_map(|chunk| Records::parse(chunk).ok()).flatten() {
                match serde_json::from_slice(record) {
                    Ok(event) => state.apply(event, &self.memory, now),
                    Err(error) => tracing::warn!(topic = %self.partition.name, %error, "not an event of a group"),
                }
            }
            offset = read.next_offset;
        }
        *lock(&self.state) = Some(state);
        // A leader that changes often never fills a segment, which is when this happens otherwise.
        if bytes > SEGMENT_BYTES {
            self.begin_writing_again(open.base_offset);
        }
        Ok(())
    }

    fn begin_writing_again(self: &Arc<Self>, upto: Offset) {
        let writing: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(Arc::clone(self).write_again(upto));
        tokio::spawn(writing);
    }

    /// Writes everything again that counts, group by group between new events, so that what stands before `upto` can go.
    async fn write_again(self: Arc<Self>, upto: Offset) {
        // Much state fills a segment by itself, and would have it all written once more, for ever.
        let Ok(_writing) = self.writing.try_lock() else { return };
        let written = async {
            let names: Vec<String> = self.with(|state, _| Ok(state.groups.keys().cloned().collect())).await?;
            for name in &names {
                self.change(|state, now| Ok((state.events_of(name, now), ()))).await?;
            }
            Ok::<(), GroupError>(())
        };
        // Else the next segment brings another attempt.
        if written.await.is_ok() {
            let trim = Command::Trim { partition_id: self.partition.id, upto, configured: None };
            if let Err(error) = self.log.metadata.propose(trim).await {
                tracing::warn!(topic = %self.partition.name, %error, "the log of groups could not be trimmed");
            }
        }
    }
}
