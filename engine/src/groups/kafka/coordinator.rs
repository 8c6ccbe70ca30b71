//! The group coordinator. The leader of an internal partition coordinates the groups that hash to it.
//!
//! *Invariant:* the durable part of the state equals a replay of the partition's log. A change appends an event and
//! applies it in one step. A response that depends on that state is sent only after the events are committed, and only
//! if this node is still the leader.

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
use super::records::Event;
use super::state::State;
use super::{GroupError, PARTITIONS, SEGMENT_BYTES};
use crate::log::Log;
use crate::log::append::{Accepted, Blocked, Payload};
use crate::log::partition::reader::Limits;
use crate::log::partition::{Chain, Partition, Route};
use crate::log::read::{offset_after_corruption, read_anywhere};
use crate::memory::MemoryBudget;

/// Number of bytes per read when the log is replayed.
const READ_BYTES: usize = 1 << 20;
/// Delay before a retry when there is no event to wait for.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of unused groups that are deleted with one append.
const CLEANUP_BATCH: usize = 32;

/// Coordinates the groups of one internal partition.
pub struct Coordinator {
    log: Arc<Log>,
    partition: Arc<Partition>,
    /// The memory budget shared by the members of all groups on this node.
    memory: Arc<MemoryBudget>,
    /// `None` until the log has been replayed.
    pub(super) state: Mutex<Option<State>>,
    /// Held while the log is replayed.
    reading: AsyncMutex<()>,
    /// Held while the log is compacted.
    compacting: AsyncMutex<()>,
    /// Wakes waiting `JoinGroup` and `SyncGroup` requests when a group changes.
    changed: Notify,
}

impl Coordinator {
    pub(super) fn new(log: Arc<Log>, partition: Arc<Partition>, memory: Arc<MemoryBudget>) -> Self {
        let (reading, compacting) = (AsyncMutex::default(), AsyncMutex::default());
        Coordinator { log, partition, memory, state: Mutex::default(), reading, compacting, changed: Notify::new() }
    }

    /// Handles `JoinGroup`. Returns once the join phase of the rebalance has ended.
    pub async fn join(self: &Arc<Self>, name: &str, request: &JoinRequest) -> Result<Joined, GroupError> {
        request.validate(&self.log.config)?;
        let new_id = || format!("{:.64}-{:016x}", request.client_id, random_u64().unwrap_or_default());
        let joined = self.with(|state, now| {
            if !state.has_capacity(name, &[]) {
                return Err(GroupError::TooManyMembers);
            }
            let group = state.group_or_new(name.to_owned());
            group.tick(now);
            group.join(request, &self.memory, new_id, now)
        });
        let (member_id, before) = joined.await?;
        self.changed.notify_waiters();
        if request.member_id.is_empty() && before.is_none() {
            // A static member replaced its previous instance. Persist that, or the next coordinator would fence the new
            // instance instead of the old one.
            self.write_assignment(name).await?;
        }
        let instance_id = request.instance_id.as_deref();
        self.wait_for(name, |group| group.joined(&member_id, instance_id, before)).await
    }

    /// Handles `SyncGroup` and returns the member's assignment. The group leader passes all assignments in
    /// `assignments`, by member id.
    pub async fn sync_group(
        self: &Arc<Self>,
        name: &str,
        (member_id, instance_id, generation): (&str, Option<&str>, i32),
        assignments: &HashMap<String, Vec<u8>>,
    ) -> Result<Vec<u8>, GroupError> {
        self.change(|state, now| {
            let group = state.group(name, now)?;
            group.check(member_id, instance_id, generation, now)?;
            if group.is_joining() {
                return Err(GroupError::Rebalancing);
            }
            if !group.awaits_assignment_from(member_id) {
                group.record_sync(member_id);
                return Ok((Vec::new(), ()));
            }
            group.check_assignment(assignments, &self.memory)?;
            let assigned = Event::Assigned { group: name.to_owned(), assignment: group.assignment(Some(assignments)) };
            Ok((vec![assigned], ()))
        })
        .await?;
        self.wait_for(name, |group| group.partitions(member_id, instance_id, generation)).await
    }

    /// Handles `Heartbeat`.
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

    /// Handles `LeaveGroup` for members identified by member id or instance id. Returns, for each, whether it was a
    /// member.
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
            // Persist the change, so that the next coordinator does not wait for these members.
            self.write_assignment(name).await?;
        }
        Ok(left)
    }

    /// Appends the group's current assignment to the log, unless a rebalance is in progress.
    async fn write_assignment(self: &Arc<Self>, name: &str) -> Result<(), GroupError> {
        self.change(|state, now| {
            let stable = state.group(name, now)?.stable_assignment();
            let assigned = stable.map(|assignment| Event::Assigned { group: name.to_owned(), assignment });
            Ok((assigned.into_iter().collect(), ()))
        })
        .await
    }

    /// Returns the memory charged for the groups and their committed offsets.
    pub(super) fn state_bytes(&self) -> usize {
        lock(&self.state).as_ref().map_or(0, |state| state.bytes)
    }

    /// Handles `ListGroups`.
    pub async fn list(self: &Arc<Self>) -> Result<Vec<(String, Description)>, GroupError> {
        let list = |state: &mut State, now: Instant| {
            let known = state.groups.iter_mut().map(|(name, group)| {
                group.tick(now);
                (name.clone(), group.describe())
            });
            Ok(known.collect())
        };
        self.with(list).await
    }

    /// Handles `DescribeGroups` for one group.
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

    /// Runs periodic maintenance. Replays the log if necessary, and records which groups have lost their last member so
    /// that the next coordinator does not wait for it. Deletes empty groups without offsets and the offsets of deleted
    /// partitions. Drops the whole state if another node has taken over.
    pub async fn maintain(self: &Arc<Self>) -> Result<(), GroupError> {
        let left: Vec<String> = self
            .with(|state, now| {
                // An id above the number of applied commands belongs to a partition that this node has not seen yet.
                let metadata = &self.log.metadata;
                metadata.view(|known| {
                    state.retain_offsets(|id| id > known.commands || known.partition_by_id(id).is_some())
                });
                let all = state.groups.iter_mut();
                let left = all.filter_map(|(name, group)| {
                    group.tick(now);
                    (group.has_unrecorded_departure() || group.is_unused()).then(|| name.clone())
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

    /// Waits until `check` returns a result for the group and the state behind that result is committed.
    async fn wait_for<R>(
        self: &Arc<Self>,
        name: &str,
        check: impl Fn(&Group) -> Option<Result<R, GroupError>>,
    ) -> Result<R, GroupError> {
        let stopping = self.log.shutdown.stopping();
        tokio::pin!(stopping);
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            let found = self.with(|state, now| {
                let last = state.last.clone();
                let group = state.groups.get_mut(name).ok_or(GroupError::UnknownMember)?;
                let has_changed = group.tick(now);
                Ok((check(group), last, group.next_deadline(), has_changed))
            });
            let (found, last, next_deadline, has_changed) = found.await?;
            if has_changed {
                self.changed.notify_waiters();
            }
            if let Some(found) = found {
                self.wait_committed(last).await?;
                self.still_leads()?;
                return found;
            }
            let next_deadline = next_deadline.unwrap_or_else(|| Instant::now() + RETRY_DELAY);
            let has_moved = |chain: &Chain| matches!(chain.route(), Route::Node(_) | Route::Deleted).then_some(());
            tokio::select! {
                () = changed => {}
                // Leadership has moved, so the members must find the new coordinator.
                () = self.partition.wait_for(has_moved) => {}
                () = tokio::time::sleep_until(next_deadline) => {}
                () = &mut stopping => return Err(GroupError::NotCoordinator),
            }
        }
    }

    /// Runs `step` on the state, after replaying the log if the state is missing or outdated.
    pub(super) async fn with<R>(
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
                        self.start_compaction(open.base_offset);
                    }
                    // Only the current leader may return a group error, because clients treat some as fatal.
                    return step(state, Instant::now()).map_err(|error| self.still_leads().err().unwrap_or(error));
                }
            }
            self.read_log().await?;
        }
    }

    /// Appends and applies the events that `step` returns, and waits until they are committed.
    ///
    /// If the append is blocked, waits and calls `step` again. Gives up with `NotCoordinator` after the request
    /// timeout: by then the client may have resent the request, and the original must not be stored after the resent
    /// one.
    pub(super) async fn change<R>(
        self: &Arc<Self>,
        step: impl Fn(&mut State, Instant) -> Result<(Vec<Event>, R), GroupError>,
    ) -> Result<R, GroupError> {
        let deadline = Instant::now() + Duration::from_millis(self.log.config.request_timeout_ms);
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
        self.wait_committed(last).await?;
        Ok(result)
    }

    fn append(&self, state: &mut State, events: Vec<Event>, now: Instant) -> Result<(), Blocked> {
        if events.is_empty() {
            return Ok(());
        }
        // Serializing strings, numbers and bytes cannot fail.
        let encoded: Vec<Vec<u8>> = events.iter().map(|event| serde_json::to_vec(event).unwrap_or_default()).collect();
        let records: Vec<&[u8]> = encoded.iter().map(Vec::as_slice).collect();
        let accepted = self.log.append(&self.partition, Payload::Records(&records, SplitPolicy::AllOrNone))?;
        let (first, end) = (accepted.first_offset(), accepted.first_offset() + accepted.count);
        if first != state.end || accepted.segment.spec().uid.number != state.segment {
            // Another writer or a rollover got in between, so the log must be replayed.
            state.invalidate();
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
                tokio::time::sleep(RETRY_DELAY).await;
                self.wait_writable().await?;
            }
            Blocked::Elsewhere(_) | Blocked::Deleted | Blocked::Duplicate(_) | Blocked::Rejected(_) => {
                return Err(GroupError::NotCoordinator);
            }
        }
        Ok(())
    }

    async fn wait_writable(&self) -> Result<(), GroupError> {
        let limit = Duration::from_millis(self.log.config.request_timeout_ms);
        tokio::time::timeout(limit, self.partition.wait_writable()).await.map_err(|_| GroupError::NotCoordinator)
    }

    /// Waits until the append `last`, and therefore every earlier one, is committed.
    pub(super) async fn wait_committed(&self, last: Option<Arc<Accepted>>) -> Result<(), GroupError> {
        let Some(last) = last else { return Ok(()) };
        if last.outcome(&self.log, &self.partition).await.rejection.is_some() {
            // The append may or may not be in the log.
            *lock(&self.state) = None;
            return Err(GroupError::NotCoordinator);
        }
        Ok(())
    }

    pub(super) fn still_leads(&self) -> Result<(), GroupError> {
        if self.log.knows_tail(&self.partition) { Ok(()) } else { Err(GroupError::NotCoordinator) }
    }

    /// Rebuilds the state by replaying the whole log.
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
                    let behind = offset_after_corruption(&self.log, &self.partition, &error, offset).await;
                    let behind = behind.ok_or(GroupError::NotCoordinator)?;
                    let (partition, from, to) = (&self.partition.name, offset.0, behind.0);
                    tracing::error!(%partition, from, to, "skipped corrupt records in the group log; groups may resume from older offsets");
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
                    Err(error) => {
                        tracing::warn!(partition = %self.partition.name, %error, "failed to decode a group event")
                    }
                }
            }
            offset = read.next_offset;
        }
        *lock(&self.state) = Some(state);
        // Compaction normally follows a rollover, but with frequent leader changes no segment ever fills up.
        if bytes > SEGMENT_BYTES {
            self.start_compaction(open.base_offset);
        }
        Ok(())
    }

    fn start_compaction(self: &Arc<Self>, upto: Offset) {
        let compacting: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(Arc::clone(self).compact(upto));
        tokio::spawn(compacting);
    }

    /// Compacts the log: appends each group's current state, interleaved with new events, and then trims the log before
    /// `upto`.
    async fn compact(self: Arc<Self>, upto: Offset) {
        // A large state fills a segment by itself, and that rollover must not start another compaction.
        let Ok(_compacting) = self.compacting.try_lock() else { return };
        let written = async {
            let names: Vec<String> = self.with(|state, _| Ok(state.groups.keys().cloned().collect())).await?;
            for name in &names {
                self.change(|state, now| Ok((state.events_of(name, now), ()))).await?;
            }
            Ok::<(), GroupError>(())
        };
        // After a failure, the next rollover tries again.
        if written.await.is_ok() {
            let trim = Command::Trim { partition_id: self.partition.id, upto, configured: None };
            if let Err(error) = self.log.metadata.propose(trim).await {
                tracing::warn!(partition = %self.partition.name, %error, "failed to trim the group log");
            }
        }
    }
}
