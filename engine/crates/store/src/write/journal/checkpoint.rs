//! The checkpoint: fsyncs the segments of the retired generation, frees its zones, and erases stale rounds.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::disk::PAGE_BYTES;

use super::{Journal, State, ZONE_BYTES, Zone, write_zeros};
use crate::Shared;
use crate::segment::Inner;

/// How long a zone is current, retired or free, at most. An expired record leaves the file within five stages: those
/// three, and two more if the next generation takes its zone without reaching it. See also [`Journal::erase_soon`].
pub(crate) const STAGE_TIME: Duration = Duration::from_secs(if cfg!(feature = "sim") { 3 } else { 96 });
/// A generation is full once it has an eighth of the zones, and this much for each of its segments. With less, a node
/// with thousands of busy partitions would do little else than fsync them.
const BYTES_PER_SEGMENT: u64 = 32 << 10;
/// Maximum number of fsyncs in one step, so that writeback and the footers get their turns.
const FSYNCS_PER_STEP: usize = 64;

/// The zones that are freed together, and the segments that have batches in them.
#[derive(Debug, Default)]
pub(super) struct Generation {
    pub(super) number: u64,
    /// When the checkpoint first found it with a zone.
    began: Option<Instant>,
    pub(super) zones: Vec<Zone>,
    segments: Vec<Arc<Inner>>,
}

#[derive(Debug)]
pub(super) struct Retired {
    generation: Generation,
    since: Instant,
    /// How many of the segments have had their fsync.
    done: usize,
}

impl Generation {
    pub(super) fn add(&mut self, segment: &Arc<Inner>) {
        if segment.state().enter_generation(self.number) {
            self.segments.push(Arc::clone(segment));
        }
    }

    fn has_deleted(&self) -> bool {
        self.zones.iter().any(|zone| zone.has_deleted)
    }

    /// Returns the number of zones at which the generation is full.
    pub(super) fn zones_wanted(&self, zones_max: usize) -> usize {
        let for_segments = (self.segments.len() as u64 * BYTES_PER_SEGMENT / ZONE_BYTES) as usize;
        for_segments.clamp(zones_max / 8, zones_max * 2 / 5).max(1)
    }
}

impl Journal {
    /// Takes one step, in which it passes the segments that are due to `fsync`. Returns false if the caller should come
    /// back soon. Only the holder of the writeback schedule calls this. Blocks.
    pub(crate) fn checkpoint(&self, shared: &Shared, now: Instant, fsync: impl Fn(&[Arc<Inner>])) -> bool {
        let due = self.state.lock().fsyncs_due(now, self.zones_max);
        self.release(shared, due.min(FSYNCS_PER_STEP), now, fsync);

        let mut state = self.state.lock();
        if !state.current.zones.is_empty() {
            state.current.began.get_or_insert(now);
        }
        // Erase the free zones first. The next generation would otherwise take one, and be due at once as well.
        let is_urgent = state.current.has_deleted() && !state.free.iter().any(|zone| zone.has_deleted);
        let is_old = state.current.began.is_some_and(|began| now >= began + STAGE_TIME);
        if state.retired.is_none() && (is_old || is_urgent) {
            state.retire(now);
        }
        let has_deleted = state.retired.as_ref().is_some_and(|retired| retired.generation.has_deleted());
        drop(state);

        let has_erased = self.erase_stale_zone(shared, now);
        due == 0 && !has_erased && !has_deleted
    }

    /// Makes the next checkpoints remove all rounds so far from the file, without their usual delays.
    pub(crate) fn erase_soon(&self) {
        let State { free, current, retired, held, .. } = &mut *self.state.lock();
        let generations = held.iter_mut().chain(retired.as_mut().map(|it| &mut it.generation)).chain([current]);
        for zone in generations.flat_map(|it| &mut it.zones).chain(free) {
            zone.has_deleted = zone.used_end > 0;
        }
    }

    /// Returns true if the current generation is full, but must wait for the checkpoint of the one before it.
    pub(crate) fn is_behind(&self) -> bool {
        let state = self.state.lock();
        state.retired.is_some() && state.current.zones.len() >= state.current.zones_wanted(self.zones_max)
    }

    /// Passes the segments of all generations to `fsync`, and then empties the file. No round may be in flight.
    pub(crate) fn release_all(&self, shared: &Shared, fsync: impl Fn(&[Arc<Inner>])) {
        let now = Instant::now();
        self.release(shared, usize::MAX, now, &fsync);
        self.state.lock().retire(now);
        self.release(shared, usize::MAX, now, &fsync);
    }

    /// Cuts off all zones unless one is still needed, so that a stopped node keeps no deleted records in them.
    pub(crate) fn close(&self, shared: &Shared) {
        let mut state = self.state.lock();
        state.descriptors.clear();
        if state.zones > 0 && state.free.len() == state.zones {
            *state = State::default();
            // They do no other harm if they stay.
            let _ = self.open(&*shared.disk).and_then(|file| file.set_len(PAGE_BYTES));
        }
    }

    /// Fsyncs up to `count` segments of the retired generation, and frees the zones that are no longer needed.
    fn release(&self, shared: &Shared, count: usize, now: Instant, fsync: impl Fn(&[Arc<Inner>])) {
        let mut segments = self.state.lock().take_for_fsync(count);
        // A file that has lost its writer was deleted, or fsynced for its footer or its next handle. The name may
        // belong to a shorter file by now, in which this handle's flushed mark would make recovery report corruption.
        segments.retain(|it| shared.open_segments.is_writer(it) && it.state().relies_on_copy());
        fsync(&segments);

        let mut state = self.state.lock();
        let ended = state.retired.take_if(|retired| retired.done == retired.generation.segments.len());
        let mut held = std::mem::take(&mut state.held);
        drop(state);
        held.extend(ended.map(|retired| retired.generation));
        for generation in &mut held {
            generation.segments.retain(|segment| may_have_lost_pages(segment));
        }

        let mut state = self.state.lock();
        for zone in held.extract_if(.., |it| it.segments.is_empty()).flat_map(|it| it.zones) {
            state.free.push(Zone { stale_since: zone.stale_since.or(Some(now)), ..zone });
        }
        state.held = held;
    }

    /// Overwrites a free zone with zeros if no round has done so in time. Returns false if there is none.
    fn erase_stale_zone(&self, shared: &Shared, now: Instant) -> bool {
        let mut state = self.state.lock();
        let is_due = |zone: &Zone| zone.has_deleted || zone.stale_since.is_some_and(|since| now >= since + STAGE_TIME);
        let Some(zone) = state.free.iter().position(is_due).map(|index| state.free.remove(index)) else { return false };
        drop(state);

        let used = zone.range().start..zone.used_end;
        let zone = match self.open(&*shared.disk).and_then(|file| write_zeros(shared, &file, used)) {
            Ok(()) => Zone::blank(zone.index),
            Err(_) => Zone { stale_since: Some(now), has_deleted: false, ..zone },
        };
        self.state.lock().free.push(zone);
        true
    }
}

/// Returns true if an fsync of the segment has failed, and no later handle has written its file again. The journal may
/// then have the only durable copy of its batches.
fn may_have_lost_pages(segment: &Inner) -> bool {
    let shared = &segment.shared;
    let fsync_failed = segment.state().fsync_failed();
    fsync_failed && shared.open_segments.is_writer(segment) || shared.suspect_files.lock().contains(&segment.spec.uid)
}

impl State {
    pub(super) fn retire(&mut self, now: Instant) {
        assert!(self.retired.is_none(), "invariant 11: one generation at a time has its checkpoint");
        let next = Generation { number: self.current.number + 1, ..Generation::default() };
        let generation = std::mem::replace(&mut self.current, next);
        self.retired = Some(Retired { generation, since: now, done: 0 });
        self.rest = 0..0;
    }

    /// Returns how many fsyncs are due. They are spread evenly, so that they end after [`STAGE_TIME`], or when the
    /// current generation has filled three quarters of its zones.
    fn fsyncs_due(&self, now: Instant, zones_max: usize) -> usize {
        let Some(Retired { generation, since, done }) = &self.retired else { return 0 };
        let total = generation.segments.len();
        let by_time = total as u64 * (now - *since).as_millis() as u64 / STAGE_TIME.as_millis() as u64;
        let zones_wanted = generation.zones_wanted(zones_max) * 3 / 4;
        let by_size = (total * self.current.zones.len().saturating_sub(1)).div_ceil(zones_wanted.max(1));
        let is_urgent = self.is_exhausted(zones_max) || generation.has_deleted() || self.current.has_deleted();
        let due = if is_urgent { total } else { by_size.max(by_time as usize).min(total) };
        due.saturating_sub(*done)
    }

    /// Returns up to `count` segments that have not had their fsync. There are none while a round of their generation
    /// is in flight, because its batches may not be in their files yet.
    fn take_for_fsync(&mut self, count: usize) -> Vec<Arc<Inner>> {
        let Some(Retired { generation, done, .. }) = &mut self.retired else { return Vec::new() };
        if self.in_flight.iter().any(|(_, number)| *number == generation.number) {
            return Vec::new();
        }
        let segments: Vec<_> = generation.segments[*done..].iter().take(count).cloned().collect();
        *done += segments.len();
        segments
    }
}
