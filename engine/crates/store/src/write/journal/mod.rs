//! The journal, which lets the small writes of many segments share one fsync.
//!
//! Batches that are ready together form a [round](round), which is one synced write. The file consists of *zones* of
//! equal size. They are filled with zeros beforehand, so that a round changes no metadata of the file system.
//!
//! ```text
//!  free zones ─▶ current generation ── full or old ─▶ retired generation ─▶ free zones
//!      ▲          takes the rounds                    its segments are fsynced at an even pace: the checkpoint
//!  the file grows
//! ```
//! *Invariant 11:* a zone is overwritten only when every batch in it is fsynced in its segment, or that segment is
//! deleted. A round never waits for that: the file grows instead, and past its limit each batch gets its own fsync.
//!
//! [Replay](replay) needs no order and may be repeated, because a position in a segment only ever holds one batch, on
//! all replicas. See `docs/decisions/001`.

mod checkpoint;
pub(crate) mod replay;
pub(crate) mod round;

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::platform::atomic_file::sync_parent;
use walrus_common::platform::disk::{Disk, PAGE_BYTES};
use walrus_common::types::Durability;

#[cfg(test)]
pub(crate) use self::checkpoint::STAGE_TIME;
use self::checkpoint::{Generation, Retired};
use self::round::{Draft, FLUSHED, ROUND_BYTES_MAX, Round};
use crate::Shared;
use crate::disk::segment_files;
use crate::flush::background::Task;
use crate::format::RoundHeader;
use crate::recovery::salvage;
use crate::segment::Inner;

pub(crate) const ZONE_BYTES: u64 = 2 * ROUND_BYTES_MAX as u64;
/// The file has at most this many zones, and takes at most the next fraction of its file system.
pub(crate) const ZONES_MAX: usize = if cfg!(any(test, feature = "sim")) { 8 } else { 128 };
const FILE_SHARE: u64 = 32;
/// Once the last free zone is taken, the file grows until this many are free.
const SPARE_ZONES: usize = 2;
/// Zeros are written in steps of this size, because a round waits for the step in flight.
const ZERO_STEP_BYTES: usize = 256 << 10;
/// The sequence numbers of rounds that are in flight together differ by less than this.
const SEQUENCE_SPAN: u64 = 4;

/// The journal of one incarnation.
#[derive(Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    id: u64,
    zones_max: usize,
    /// Never held during I/O. Locked before the state of a segment.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Number of zones in the file.
    zones: usize,
    free: Vec<Zone>,
    /// What is left of the current generation's last zone.
    rest: Range<u64>,
    current: Generation,
    retired: Option<Retired>,
    /// Generations whose checkpoint has ended, but which have batches of a segment whose fsync has failed.
    held: Vec<Generation>,
    /// The sequence number of the last round.
    sequence: u64,
    /// The sequence number and the generation of each round that has begun and not ended, oldest first.
    in_flight: Vec<(u64, u64)>,
    growth: Growth,
    /// Each round has a descriptor to itself. The kernel reports a lost page once per descriptor, so the fsync of one
    /// round could otherwise take the error of another.
    descriptors: Vec<File>,
    drafts: Vec<Draft>,
    /// Avoids logging the same failure for every round.
    has_warned: bool,
}

#[derive(Debug, Default)]
struct Growth {
    is_wanted: bool,
    is_running: bool,
    has_failed: bool,
}

#[derive(Debug, Clone, Copy)]
struct Zone {
    index: usize,
    /// The zone has only zeros from this file position on.
    used_end: u64,
    /// Since when it has held rounds that are no longer needed.
    stale_since: Option<Instant>,
    /// It may hold records that a user has deleted, so its checkpoint and its erasure are due at once.
    has_deleted: bool,
}

impl Zone {
    fn blank(index: usize) -> Self {
        Zone { index, used_end: 0, stale_since: None, has_deleted: false }
    }

    /// Returns the positions for rounds. The first page of the file has the [`mark`].
    fn range(self) -> Range<u64> {
        let start = self.index as u64 * ZONE_BYTES;
        start.max(PAGE_BYTES)..start + ZONE_BYTES
    }
}

impl Journal {
    /// Creates the journal with the random `id` in `dir`. It takes over the zones of an existing file.
    pub(crate) fn new(dir: &Path, id: u64) -> Self {
        let path = dir.join("journal");
        let share = segment_files::volume(dir).map_or(u64::MAX, |volume| volume.total_bytes / FILE_SHARE);
        let zones_max = (share / ZONE_BYTES).clamp(2, ZONES_MAX as u64) as usize;

        let zones = path.metadata().map_or(0, |file| file.len() / ZONE_BYTES) as usize;
        let stale = |index| Zone {
            used_end: (index as u64 + 1) * ZONE_BYTES,
            stale_since: Some(Instant::now()),
            ..Zone::blank(index)
        };
        let state = State { zones, free: (0..zones).rev().map(stale).collect(), ..State::default() };
        Journal { path, id, zones_max, state: Mutex::new(state) }
    }

    /// Returns an empty round.
    pub(crate) fn draft(&self) -> Draft {
        self.state.lock().drafts.pop().unwrap_or_else(Draft::new)
    }

    /// Returns true if the next round may not fit before a [`Journal::grow`] has ended, which is likely to succeed.
    pub(crate) fn awaits_zone(&self) -> bool {
        let state = self.state.lock();
        let has_space = !state.free.is_empty() || state.rest.end - state.rest.start >= ROUND_BYTES_MAX as u64;
        !has_space && !state.is_exhausted(self.zones_max)
    }

    /// Gives a place to a round with batches of `segments`. The caller must write it, and then call [`Journal::end`].
    /// Returns `None` if the journal is full or cannot be opened.
    pub(crate) fn begin<'a>(
        &self,
        shared: &Shared,
        mut draft: Draft,
        segments: impl Iterator<Item = &'a Arc<Inner>>,
    ) -> Option<Round> {
        let descriptor = self.state.lock().descriptors.pop();
        let file = descriptor.map_or_else(|| self.open(&*shared.disk), Ok).ok()?;

        let mut state = self.state.lock();
        let bytes = draft.padded_bytes();
        if state.rest.start + bytes > state.rest.end {
            let has_zone = state.take_zone(self.zones_max);
            // The checkpoint keeps pace with the zones.
            shared.background.send(Task::Wake);
            if !has_zone {
                state.descriptors.push(file);
                return None;
            }
        }
        let position = state.advance(bytes);
        segments.for_each(|segment| state.current.add(segment));

        state.sequence = match state.in_flight.first() {
            Some((oldest, _)) => (state.sequence + 1).min(oldest + SEQUENCE_SPAN - 1),
            None => state.sequence + SEQUENCE_SPAN,
        };
        let key = (state.sequence, state.current.number);
        state.in_flight.push(key);
        drop(state);

        draft.seal(self.id, key.0);
        Some(Round { file, position, draft, key })
    }

    /// Ends a round. If it was `written`, its batches must be in their segments' files by now, because the checkpoint
    /// would otherwise miss them. If not, each needs its own fsync, and this blocks.
    pub(crate) fn end(&self, shared: &Shared, round: Round, written: &io::Result<()>) {
        let Round { file, position, mut draft, key } = round;
        if written.is_err() {
            // An inspection would take a part of the round for damage. If this fails too, that is all that happens.
            let _ = write_zeros(shared, &file, position..position + draft.padded_bytes());
        }
        draft.clear();

        let mut state = self.state.lock();
        let index = state.in_flight.iter().position(|other| *other == key).expect("the round has begun");
        state.in_flight.remove(index);
        state.descriptors.push(file);
        state.drafts.push(draft);
        state.warn_once(written);
    }

    /// Returns true if the caller must call [`Journal::grow`].
    pub(crate) fn begin_growth(&self) -> bool {
        let mut state = self.state.lock();
        let spare_zones = if state.growth.is_wanted { SPARE_ZONES } else { 1 };
        state.growth.is_wanted = state.free.len() < spare_zones && state.zones < self.zones_max;
        state.growth.is_wanted && !std::mem::replace(&mut state.growth.is_running, true)
    }

    /// Adds one zone to the file. More at once would hold up the rounds for so long that a slow disk would count as
    /// stalled. Blocks.
    pub(crate) fn grow(&self, shared: &Shared) {
        let zone = Zone::blank(self.state.lock().zones);
        let filled = self.fill(shared, zone);

        let mut state = self.state.lock();
        state.growth.is_running = false;
        state.growth.has_failed = filled.is_err();
        state.warn_once(&filled);
        if filled.is_ok() {
            state.zones += 1;
            state.free.insert(0, zone);
        }
    }

    fn fill(&self, shared: &Shared, zone: Zone) -> io::Result<()> {
        // The last free space of a disk is better spent on records.
        if ZONE_BYTES > shared.space.available(shared) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let _io_guard = shared.health.begin(Durability::Synced);
        if zone.index == 0 {
            OpenOptions::new().write(true).create(true).truncate(false).open(&self.path)?;
            self.mark(&*shared.disk)?;
            sync_parent(&self.path)?;
        }
        let file = self.open(&*shared.disk)?;
        let range = zone.range();
        shared.disk.reserve(&file, range.start, range.end - range.start)?;
        write_zeros(shared, &file, range)
    }

    fn open(&self, disk: &dyn Disk) -> io::Result<File> {
        let file = OpenOptions::new().read(true).write(true).open(&self.path)?;
        if FLUSHED {
            disk.bypass_cache(&file);
        }
        Ok(file)
    }

    /// Writes an empty round to the start of the file, so that the next startup can tell it from a stale file. Fails
    /// with `NotFound` if there is none yet.
    pub(crate) fn mark(&self, disk: &dyn Disk) -> io::Result<()> {
        let mut draft = Draft::with_capacity(PAGE_BYTES as usize);
        draft.seal(self.id, 0);
        disk.write(&self.open(disk)?, 0, &mut [IoSlice::new(draft.bytes())], true)
    }
}

impl State {
    /// Continues in a free zone, if there is one. Retires the current generation first if it is full.
    fn take_zone(&mut self, zones_max: usize) -> bool {
        let is_full = self.current.zones.len() >= self.current.zones_wanted(zones_max);
        if self.retired.is_none() && !self.current.zones.is_empty() && (is_full || self.is_exhausted(zones_max)) {
            self.retire(Instant::now());
        }
        // Overwriting stale rounds spares the checkpoint from erasing them. It takes too long for deleted records.
        let rank = |zone: &Zone| (!zone.has_deleted, zone.stale_since);
        let newest = (0..self.free.len()).max_by_key(|index| rank(&self.free[*index]));
        let Some(zone) = newest.map(|index| self.free.remove(index)) else { return false };
        self.rest = zone.range();
        self.current.zones.push(zone);
        true
    }

    /// Returns true if only a checkpoint can provide another zone.
    fn is_exhausted(&self, zones_max: usize) -> bool {
        self.free.is_empty() && (self.zones >= zones_max || self.growth.has_failed)
    }

    /// Takes the next `bytes` of the last zone, and returns their position.
    fn advance(&mut self, bytes: u64) -> u64 {
        self.rest.start += bytes;
        let zone = self.current.zones.last_mut().expect("the rest belongs to a zone");
        if self.rest.start >= zone.used_end {
            zone.used_end = self.rest.start;
            zone.stale_since = None;
        }
        self.rest.start - bytes
    }

    fn warn_once(&mut self, result: &io::Result<()>) {
        let has_warned = std::mem::replace(&mut self.has_warned, result.is_err());
        if let Err(error) = result
            && !has_warned
        {
            tracing::warn!(%error, "failed to write the journal; fsyncing each segment separately");
        }
    }
}

/// Durably overwrites whole pages with zeros.
fn write_zeros(shared: &Shared, file: &File, range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; ZERO_STEP_BYTES + PAGE_BYTES as usize];
    let zeros = &zeros[zeros.as_ptr().align_offset(PAGE_BYTES as usize)..];
    for position in range.clone().step_by(ZERO_STEP_BYTES) {
        let step = &zeros[..ZERO_STEP_BYTES.min((range.end - position) as usize)];
        shared.disk.write(file, position, &mut [IoSlice::new(step)], false)?;
    }
    shared.disk.flush(file)?;
    // The page cache would hold them in large folios. The kernel writes a folio only once at a time, so rounds that
    // shared one would wait for each other.
    shared.disk.evict(file, range.start, range.end - range.start);
    Ok(())
}

/// Returns true if the round with `sequence` may still have been in flight when the round `newest` began. That is how
/// an inspection tells a torn round from a damaged one.
pub(crate) fn may_overlap(sequence: u64, newest: u64) -> bool {
    newest.saturating_sub(sequence) < SEQUENCE_SPAN
}

/// Returns true if the file starts with a round header of journal `id`. The round may be torn.
pub(crate) fn is_marked(path: &Path, id: u64, disk: &dyn Disk) -> bool {
    let mut header = [0; RoundHeader::BYTES];
    let read = File::open(path).and_then(|file| disk.read(&file, 0, &mut header));
    if read.as_ref().is_err_and(salvage::is_unreadable) {
        // Assuming a match is safe, because replay ignores the rounds of any other journal.
        return true;
    }
    read.is_ok() && RoundHeader::decode(&header).is_ok_and(|header| header.journal_id == id)
}
