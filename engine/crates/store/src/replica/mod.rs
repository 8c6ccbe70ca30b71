//! The local replica of a replicated segment: registration, fencing and the suspect flag.
//!
//! ```text
//! leader's file   │ batch 0..40 │ batch 40..90 │ ...     identical on every replica
//!      │ read_batches / Observer::submitted              (see `raw_batches.rs`)
//!      ▼
//! append_batches ─▶ accepts only the next index, from an epoch >= the fence epoch
//!      ▲
//! fence(epoch): rejects older epochs at once, drains in-flight writes, persists the fence epoch,
//!               and only then reports the length. From then on no older epoch can store a record
//!               past that length, even after a restart.
//! ```

pub(crate) mod damage;
pub(crate) mod fences;
pub(crate) mod raw_batches;

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
#[cfg(feature = "sim")]
use walrus_common::platform::disk;
#[cfg(feature = "sim")]
use walrus_common::sim::fence_check;
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::{Durability, Epoch, SegmentUid};

use self::fences::EntryKind;
use self::fences::index_limits::Admission;
use self::raw_batches::BatchError;
use crate::flush::clean_marker;
use crate::segment::Inner;
use crate::segment::state::State;
use crate::{Observer, Recovered, Segment, SegmentSpec, Store, StoreError, recovery};

/// How far segment recovery can trust the length of a fenced replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Certainty {
    /// The replica never acknowledged a record past this length.
    Exact,
    /// The replica may have acknowledged more records and lost them.
    AtLeast,
}

/// A replica's response to a fence request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FencedReplica {
    /// Number of records in the replica.
    pub length: u64,
    /// Size of the file up to `length`, in bytes.
    pub bytes: u64,
    /// Whether acknowledged records past `length` may have been lost.
    pub certainty: Certainty,
    /// If records may have been lost: an index that all of them are below, if one is known.
    pub index_limit: Option<u64>,
}

impl Store {
    /// Opens this node's replica of an unsealed segment, recovering its file if there is one. The replica accepts
    /// records only through [`Segment::append_batches`]. The caller must not open a second handle while the first one
    /// or a clone of it is in use. Blocks on I/O.
    pub fn open_replica(
        &self,
        spec: SegmentSpec,
        observer: Arc<dyn Observer>,
    ) -> Result<(Segment, Recovered), StoreError> {
        recovery::reopen(&self.running.shared, spec, observer)
    }

    /// Durably registers this node's replicas of `segments`. This must precede a replica's first acknowledgement:
    /// otherwise a node that lost the file in a power failure would report that it never had any records.
    ///
    /// The flag of each segment is true if the leader has just opened it, so that an empty replica is complete.
    /// `written` is the segment that is about to get records. The other empty ones get a clean marker, because they may
    /// stay idle.
    ///
    /// Each segment's successor is registered in the same write, so that a rollover does not wait for an fsync. Returns
    /// the successors for which no write was due; pass them to [`Store::record_ahead`].
    pub fn record_replicas(
        &self,
        segments: &[(Segment, bool)],
        written: Option<SegmentUid>,
    ) -> Result<Vec<SegmentUid>, StoreError> {
        let shared = &self.running.shared;
        let mut missing = Vec::new();
        let mut watched = Vec::new();
        let mut ahead = Vec::new();
        let order_guard = shared.clean_markers.lock_order();
        for (segment, fresh) in segments {
            if segment.inner().state().is_registered() {
                continue;
            }
            let uid = segment.spec().uid;
            if shared.fences.rely_on(uid, *fresh) {
                ahead.push(uid.next());
                watched.push(segment);
                continue;
            }

            // A replica without an entry has never acknowledged a record, however old the segment is.
            let kind = if written != Some(uid) && clean_marker::flag_clean_if_empty(segment.inner()) {
                EntryKind::Clean
            } else {
                watched.push(segment);
                if *fresh { EntryKind::Fresh } else { EntryKind::Plain }
            };
            missing.extend([(uid, kind), (uid.next(), EntryKind::Plain)]);
        }
        shared.fences.register(&missing)?;
        drop(order_guard);

        // Only registered replicas can get a clean marker.
        watched.iter().for_each(|segment| shared.clean_markers.watch(segment.inner()));
        // Set this last, because a thread that sees it starts to acknowledge records.
        segments.iter().for_each(|(segment, _)| segment.inner().state().register());
        Ok(ahead)
    }

    /// Handles a leader's announcement of this segment. `fresh` means that the leader has just opened it and the
    /// replica is empty. If no records arrive, the replica gets a clean marker, so that a power failure does not make
    /// it suspect.
    pub fn follow(&self, segment: &Segment, fresh: bool) {
        let shared = &self.running.shared;
        let SegmentSpec { uid, durability, .. } = *segment.spec();
        if shared.fences.is_registered(uid, true) {
            shared.clean_markers.watch(segment.inner());
        } else if fresh && shared.fences.suspect(uid, durability) {
            // The entry was registered in advance, before the last crash, so no record can have been lost.
            shared.clean_markers.renew(shared, segment.inner());
        }
        // An unregistered replica is never suspect and needs no marker.
    }

    /// Registers segments that have not been opened yet.
    pub fn record_ahead(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        self.running.shared.fences.register_ahead(segments)
    }

    /// Returns the number of records in this node's file of a segment that is sealed at `count`. Blocks on I/O.
    pub fn held(&self, spec: SegmentSpec, count: u64) -> Result<u64, StoreError> {
        recovery::held(self.sealed(spec, count).inner(), count).map(|held| held.count)
    }

    /// Removes the entries of segments that were registered in advance and did not exist at startup, unless they have
    /// since been fenced or used. A power failure then cannot make them suspect. Each is registered again before its
    /// first record.
    pub fn withdraw(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        self.running.shared.fences.withdraw(segments)
    }

    /// Removes the fence entry of every segment for which `is_over` returns true.
    pub fn forget_fences_of(&self, is_over: impl Fn(SegmentUid) -> bool) -> Result<(), StoreError> {
        let fences = &self.running.shared.fences;
        let over: Vec<SegmentUid> = fences.all().into_iter().filter(|uid| is_over(*uid)).collect();
        fences.forget(&over)
    }

    /// Fences each segment at the given epoch. Returns each replica's length, or [`BatchError::Fenced`] if it has a
    /// newer fence epoch. Blocks until the in-flight writes are done and the fence epochs are durable, with one fsync
    /// for all segments.
    pub fn fence(&self, segments: &[(Segment, Epoch)]) -> Result<Vec<Result<FencedReplica, BatchError>>, StoreError> {
        for (segment, epoch) in segments {
            segment.inner().state().fence(*epoch);
        }
        for (segment, _) in segments {
            segment.inner().drain();
        }

        // Recovery seals the segment at the length that the response gives, so that must survive a power failure. If an
        // fsync fails, the response says that the replica is suspect.
        let deferred: Vec<_> = segments.iter().filter(|(segment, _)| segment.ends_deferred()).collect();
        crate::flush::background::each(&deferred, |(segment, _)| drop(segment.fsync_deferred()));

        // Persist the current fence epoch instead of the requested one, because a concurrent fence may be newer.
        let fence_epoch: HashMap<SegmentUid, Epoch> =
            segments.iter().map(|(segment, _)| (segment.spec().uid, segment.fence_epoch())).collect();
        let shared = &self.running.shared;
        let order_guard = shared.clean_markers.lock_order();
        // Creating an entry would make an unused replica suspect after a power failure, unless it has a clean marker.
        let never_written = segments.iter().map(|(segment, _)| segment).filter(|segment| {
            !shared.fences.is_registered(segment.spec().uid, false)
                && clean_marker::flag_clean_if_empty(segment.inner())
        });
        let clean: HashSet<SegmentUid> = never_written.map(|segment| segment.spec().uid).collect();
        shared.fences.record(fence_epoch.keys().copied(), |entry| {
            if injected_bugs::is_on(Bug::FenceNotPersisted) {
                return;
            }
            entry.fence_epoch = entry.fence_epoch.max(fence_epoch[&entry.uid]);
            if clean.contains(&entry.uid) {
                entry.clean_length = Some(0);
            }
        })?;
        drop(order_guard);

        Ok(segments.iter().map(|(segment, epoch)| segment.inner().fence_response(*epoch)).collect())
    }

    /// Returns true if this replica may have lost records that it acknowledged.
    pub fn is_suspect(&self, segment: &Segment) -> bool {
        let SegmentSpec { uid, durability, .. } = *segment.spec();
        self.running.shared.fences.suspect(uid, durability) || segment.failure().is_some()
    }

    /// Clears the suspect flag of replicas that again hold every record they acknowledged. Each comes with its leader's
    /// epoch, and is skipped if it has failed or has a newer fence epoch. Blocks for one fsync.
    pub fn clear_suspect(&self, replicas: &[(Segment, Epoch)]) -> Result<(), StoreError> {
        let is_intact = |(segment, epoch): &&(Segment, Epoch)| {
            let state = segment.inner().state();
            state.fence_epoch() <= *epoch && !state.fsync_failed() && state.failure().is_none()
        };
        let intact: Vec<&Segment> = replicas.iter().filter(is_intact).map(|(segment, _)| segment).collect();
        let shared = &self.running.shared;
        shared.fences.clear_suspect(intact.iter().map(|segment| segment.spec().uid))?;
        #[cfg(feature = "sim")]
        intact.iter().for_each(|segment| segment.trace_step(Step::Cleared));
        // Restore the flag of replicas that failed in the meantime. Collect them first to keep the lock order: a
        // segment's state is locked before the fences, never after.
        let failed = intact.iter().filter(|segment| segment.failure().is_some()).map(|segment| segment.spec().uid);
        let failed: Vec<SegmentUid> = failed.collect();
        shared.fences.record(failed, |entry| entry.suspect = true)?;
        // These replicas may never be written to again, so try to give them a clean marker.
        shared.clean_markers.submit_idle(shared, intact.iter().map(|segment| Arc::clone(segment.inner())).collect());
        Ok(())
    }

    /// Removes the fence entries of segments that are deleted, or sealed and complete on this node.
    pub fn forget_fences(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        self.running.shared.fences.forget(segments)
    }
}

impl Segment {
    /// Returns the fence epoch, or 0 if the segment was never fenced.
    pub fn fence_epoch(&self) -> Epoch {
        self.inner().state().fence_epoch()
    }
}

impl Inner {
    /// Returns true if `records` are within the replica's index limit. Otherwise they must not be written before
    /// [`clean_marker::wake`] has renewed it.
    pub(crate) fn admits(&self, state: &mut State, records: Range<u64>) -> bool {
        // Spare the embedded log and the outputs of compaction the lookup. They have no fence entries.
        let may_have_limit = state.is_registered() || self.observer.is_some();
        if !may_have_limit || self.spec.durability == Durability::Synced || state.is_admitted(records.end) {
            return true;
        }
        match self.shared.fences.admit(&self.spec, records) {
            Admission::AdmittedUpTo(end) => state.record_admission(end),
            Admission::RenewSoon => self.shared.clean_markers.request_renewal(),
            Admission::Refused => return false,
        }
        true
    }

    /// Blocks until every accepted batch has been written or dropped.
    pub(crate) fn drain(self: &Arc<Self>) {
        self.write_all_here();
        let segment = Segment::of(self);
        self.waiters.until_blocking(|| {
            // Repeat this on every check, because the previous writer may have left batches pending.
            segment.start_writing();
            self.state().is_drained().then_some(())
        });
    }

    /// Builds the response to a fence request at `epoch`.
    fn fence_response(&self, epoch: Epoch) -> Result<FencedReplica, BatchError> {
        let suspect = self.shared.fences.suspect(self.spec.uid, self.spec.durability);
        let state = self.state();
        if state.fence_epoch() > epoch {
            return Err(BatchError::Fenced { fence_epoch: state.fence_epoch() });
        }
        #[cfg(feature = "sim")]
        fence_check::fenced(disk::address(&self.shared.disk), self.spec.uid, epoch);
        let length = self.local_end();
        // Corruption in the middle does not affect the length, but corruption at the end may hide further records.
        let end_is_intact = state.corrupt_ranges().last().is_none_or(|range| range.end < length);
        // A replica that is shorter than its clean marker has lost fsynced records.
        let entry = self.shared.fences.get(self.spec.uid);
        let clean_length = entry.and_then(|entry| entry.clean_length);
        let matches_clean_marker = clean_length.is_none_or(|clean_length| clean_length <= length);
        // A failed write takes nothing from what a synced replica has acknowledged. See `Inner::mark_suspect`.
        let is_durable = self.spec.durability == Durability::Synced && !state.has_deferred();
        let complete = !suspect && (is_durable || state.is_intact()) && end_is_intact && matches_clean_marker;
        let certainty = if complete { Certainty::Exact } else { Certainty::AtLeast };
        // Synced writes ignore the limit. A limit below the length is outdated, because a later entry is corrupt.
        let is_valid = |limit: &u64| !complete && self.spec.durability == Durability::PageCache && *limit >= length;
        let index_limit = entry.and_then(|entry| entry.index_limit).filter(is_valid);
        Ok(FencedReplica { length, bytes: state.data_end(), certainty, index_limit })
    }
}
