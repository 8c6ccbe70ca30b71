//! Copies of a segment on several nodes, and what this node may say of its own.
//!
//! ```text
//!   leader's file   │ batch 0..40 │ batch 40..90 │ ...        the same bytes everywhere
//!        │ read_batches / Observer::submitted              (see `encoded.rs`)
//!        ▼
//!   append_raw ─▶ only the next index, only an epoch that is not older than the promise
//!        ▲
//!   fence(epoch): takes effect at once, waits for what is under way, is made durable, and only
//!                 then the length is told. Nothing past that length is stored under an older
//!                 epoch from then on, across restarts too.
//! ```

pub(crate) mod clean_marker;
pub(crate) mod fences;
pub(crate) mod raw_batches;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
#[cfg(feature = "sim")]
use walrus_common::platform::disk;
use walrus_common::platform::lock::lock;
#[cfg(feature = "sim")]
use walrus_common::sim::fence_check;
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::SegmentUid;

use self::fences::Known;
use self::raw_batches::BatchError;
use crate::segment::Inner;
use crate::{Observer, Recovered, Segment, SegmentSpec, Store, StoreError, recovery};

/// What a fenced copy may say of its length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Certainty {
    /// It never acknowledged more than this.
    Exact,
    /// It has this much, and may once have acknowledged more.
    AtLeast,
}

/// The answer to a fence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FencedReplica {
    /// Records that it holds, from the first one.
    pub length: u64,
    /// Bytes of the file up to there.
    pub bytes: u64,
    /// What that means.
    pub certainty: Certainty,
}

impl Store {
    /// This node's copy of a segment that is not sealed: what an earlier run left of it, or empty.
    /// It takes batches through [`Segment::append_batches`] only. There must be one handle at a time
    /// that others were cloned from. Blocking I/O if there is a file.
    pub fn open_replica(
        &self,
        spec: SegmentSpec,
        observer: Arc<dyn Observer>,
    ) -> Result<(Segment, Recovered), StoreError> {
        recovery::reopen(&self.running.shared, spec, observer)
    }

    /// Makes durable that this node holds copies of the segments, before the first record of one is
    /// acknowledged: a node that has forgotten it would later swear that it never had any. A `fresh`
    /// segment was opened just now, so an empty copy is whole. `written`: the one that is to be written to
    /// now. The others may never be, so that no crash may put them in doubt.
    ///
    /// The next segment of each topic is put on record along with it, so that a rollover need not
    /// wait for that. Returns those for which it is still to be done: see [`Store::record_ahead`].
    pub fn record_replicas(
        &self,
        segments: &[(Segment, bool)],
        written: Option<SegmentUid>,
    ) -> Result<Vec<SegmentUid>, StoreError> {
        let shared = &self.running.shared;
        let (mut missing, mut watched, mut ahead) = (Vec::new(), Vec::new(), Vec::new());
        let in_order = shared.settling.in_order();
        for (segment, fresh) in segments {
            if lock(&segment.inner().state).known {
                continue;
            }
            let uid = segment.spec().uid;
            if shared.fences.rely_on(uid, *fresh) {
                ahead.push(uid.next());
                watched.push(segment);
                continue;
            }
            // Without an entry it has never acknowledged anything, whenever it was opened.
            let known = if written != Some(uid) && clean_marker::rests_empty(segment.inner()) {
                Known::Settled
            } else {
                watched.push(segment);
                if *fresh { Known::Fresh } else { Known::Only }
            };
            missing.extend([(uid, known), (uid.next(), Known::Only)]);
        }
        shared.fences.know(&missing)?;
        drop(in_order);
        // What is not on record does not settle.
        watched.iter().for_each(|segment| shared.settling.watch(segment.inner()));
        // Not before: whoever sees it acknowledges records.
        segments.iter().for_each(|(segment, _)| lock(&segment.inner().state).known = true);
        Ok(ahead)
    }

    /// A leader has announced the segment of this copy, `fresh` if it opened it just now and the copy is empty.
    /// If nothing comes, the copy settles, so that no crash puts in doubt what has lost nothing.
    pub fn follow(&self, segment: &Segment, fresh: bool) {
        let (shared, SegmentSpec { uid, durability, .. }) = (&self.running.shared, *segment.spec());
        if shared.fences.is_known(uid, true) {
            shared.settling.watch(segment.inner());
        } else if fresh && shared.fences.suspect(uid, durability) {
            // It was put on record ahead of time, before the last crash.
            shared.settling.renew(shared, segment.inner());
        }
        // Of a copy that is not on record nobody expects anything.
    }

    /// Puts segments on record that are yet to come.
    pub fn record_ahead(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        let all: Vec<(SegmentUid, Known)> = segments.iter().map(|uid| (*uid, Known::Only)).collect();
        self.running.shared.fences.know(&all)
    }

    /// How many records this node's file of a segment holds, from the first one on, if that was sealed at
    /// `count`. Blocking I/O.
    pub fn held(&self, spec: SegmentSpec, count: u64) -> Result<u64, StoreError> {
        recovery::held(self.sealed(spec, count).inner(), count).map(|held| held.count)
    }

    /// Takes segments off the record that were put there ahead of time and did not exist when this run began,
    /// except those of which it has taken records since. Each gets a new entry before its first record, and until
    /// then no crash of the machine makes anybody believe that it has lost some.
    pub fn withdraw(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        self.running.shared.fences.withdraw(segments)
    }

    /// Segments on record for which `is_over` holds need not be remembered any more.
    pub fn forget_fences_of(&self, is_over: impl Fn(SegmentUid) -> bool) -> Result<(), StoreError> {
        let fences = &self.running.shared.fences;
        let over: Vec<SegmentUid> = fences.all().into_iter().filter(|uid| is_over(*uid)).collect();
        fences.forget(&over)
    }

    /// Promises, for each segment, to refuse every epoch older than the one given; tells its
    /// length, or the newer epoch that was promised already. Blocks until what was under way is
    /// stored and the promises are on the device, with one flush for all of them.
    pub fn fence(&self, segments: &[(Segment, u64)]) -> Result<Vec<Result<FencedReplica, BatchError>>, StoreError> {
        for (segment, epoch) in segments {
            segment.inner().promise(*epoch);
        }
        for (segment, _) in segments {
            segment.inner().settle();
        }
        // What stands in memory, not what was asked: another fence may have been newer.
        let promised: HashMap<SegmentUid, u64> =
            segments.iter().map(|(segment, _)| (segment.spec().uid, segment.promised())).collect();
        let shared = &self.running.shared;
        let in_order = shared.settling.in_order();
        // Without an entry they are beyond doubt. With one they are, after a crash, only if they have settled.
        let beyond_doubt = segments.iter().map(|(segment, _)| segment).filter(|segment| {
            !shared.fences.is_known(segment.spec().uid, false) && clean_marker::rests_empty(segment.inner())
        });
        let settled: HashSet<SegmentUid> = beyond_doubt.map(|segment| segment.spec().uid).collect();
        shared.fences.record(promised.keys().copied(), |entry| {
            if injected_bugs::is_on(Bug::FenceNotPersisted) {
                return;
            }
            entry.promised = entry.promised.max(promised[&entry.uid]);
            if settled.contains(&entry.uid) {
                entry.settled = Some(0);
            }
        })?;
        drop(in_order);
        Ok(segments.iter().map(|(segment, epoch)| segment.inner().standing(*epoch)).collect())
    }

    /// May records be missing that this copy once acknowledged?
    pub fn is_suspect(&self, segment: &Segment) -> bool {
        let SegmentSpec { uid, durability, .. } = *segment.spec();
        self.running.shared.fences.suspect(uid, durability) || segment.failure().is_some()
    }

    /// These copies hold everything again that they ever acknowledged: they are no longer in doubt. Each comes with the epoch
    /// of its leader, and stays as it is if a newer one was promised. One flush for all. Blocking I/O.
    pub fn clear_suspect(&self, copies: &[(Segment, u64)]) -> Result<(), StoreError> {
        let is_sound = |(segment, epoch): &&(Segment, u64)| {
            let state = lock(&segment.inner().state);
            state.promised <= *epoch && !state.flush_failed && state.failure.is_none()
        };
        let sound: Vec<&Segment> = copies.iter().filter(is_sound).map(|(segment, _)| segment).collect();
        let shared = &self.running.shared;
        shared.fences.clear_suspect(sound.iter().map(|segment| segment.spec().uid))?;
        #[cfg(feature = "sim")]
        sound.iter().for_each(|segment| segment.took(Step::Cleared));
        // They have failed meanwhile, and what that put on record is gone. (Collected first: whoever holds a segment's state may
        // ask the fences, so it must never be the other way round.)
        let failed = sound.iter().filter(|segment| segment.failure().is_some()).map(|segment| segment.spec().uid);
        let failed: Vec<SegmentUid> = failed.collect();
        shared.fences.record(failed, |entry| entry.damaged = true)?;
        // Perhaps nothing more ever comes.
        shared.settling.rest(shared, sound.iter().map(|segment| Arc::clone(segment.inner())).collect());
        Ok(())
    }

    /// Segments that are sealed and whole here, or gone, need no fence any more.
    pub fn forget_fences(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        self.running.shared.fences.forget(segments)
    }
}

impl Segment {
    /// The newest epoch that was promised for it; 0 if none was.
    pub fn promised(&self) -> u64 {
        lock(&self.inner().state).promised
    }
}

impl Inner {
    /// From now on nothing of an older epoch is taken.
    fn promise(&self, epoch: u64) {
        let mut state = lock(&self.state);
        state.promised = state.promised.max(epoch);
    }

    /// Waits until everything that was taken is stored, or never will be.
    pub(crate) fn settle(self: &Arc<Self>) {
        self.write_all_here();
        let segment = Segment::of(self);
        self.waiters.until_blocking(|| {
            // Again at each look: who was writing may have left the rest to us.
            segment.start_writing();
            let state = lock(&self.state);
            (state.pending.is_empty() && !state.in_flight).then_some(())
        });
    }

    /// What may be said to whoever fenced with `epoch`.
    fn standing(&self, epoch: u64) -> Result<FencedReplica, BatchError> {
        let suspect = self.shared.fences.suspect(self.spec.uid, self.spec.durability);
        let state = lock(&self.state);
        if state.promised > epoch {
            return Err(BatchError::Promised { promised: state.promised });
        }
        #[cfg(feature = "sim")]
        fence_check::told(disk::address(&self.shared.disk), self.spec.uid, epoch);
        let length = self.local_end();
        // Damage in the midst says nothing about what came last; damage at the end may have
        // swallowed more.
        let end_is_sound = state.damaged.last().is_none_or(|range| range.end < length);
        // What was on the device when it settled, and is not there now, was taken by something else than a crash.
        let settled = self.shared.fences.get(self.spec.uid).and_then(|entry| entry.settled);
        let as_settled = settled.is_none_or(|settled| settled <= length);
        let is_sound = !state.flush_failed && state.failure.as_ref().is_none_or(StoreError::is_shortage);
        let whole = !suspect && is_sound && end_is_sound && as_settled;
        let certainty = if whole { Certainty::Exact } else { Certainty::AtLeast };
        Ok(FencedReplica { length, bytes: state.durable_position, certainty })
    }
}
