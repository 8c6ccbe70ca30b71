//! Writes the rounds of the [journal](super::journal). On a slow disk several are in flight, so that a batch does not
//! wait for the running fsync before its own begins.
//!
//! ```text
//! begin: takes the queued batches and a place in the file     one round at a time
//! write: one synced write                                     up to ROUNDS_MAX side by side
//! end:   writes the batches to their segments, acknowledges   once all earlier rounds are written
//! ```
//!
//! Invariants:
//! 1. The journal vouches for a batch only if its round and all earlier ones are durable. After a failed round, it and
//!    the rounds behind it fsync each batch in its segment, and the next round takes the place of the failed one.
//! 2. A half is handed over for release only while no round is in flight. The fsyncs of its segments would otherwise
//!    miss batches that have not been written there yet.
//! 3. The sequence numbers of rounds that are in flight together differ by less than [`ROUNDS_MAX`]. That is how an
//!    inspection tells a torn round from a damaged one.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::sync::Arc;
#[cfg(not(feature = "sim"))]
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
#[cfg(feature = "sim")]
use walrus_common::sim::uses::{self, Mechanism};

use super::group_commit::{Write, complete};
use super::journal::PAGE;
use super::journal_file::{self, JournalFile};
use crate::Shared;
use crate::disk::segment_files;
use crate::flush::background::Task;
use crate::format::{PartHeader, RoundHeader};
use crate::segment::Inner;

/// Maximum number of rounds in flight.
const ROUNDS_MAX: usize = 4;
/// Rounds overlap only while a write takes this long. On a faster disk, passing the work from thread to thread costs
/// more than the overlap saves.
const SLOW_WRITE: Duration = Duration::from_millis(2);
/// Whether a round is fsynced before it is acknowledged. False only in the build that the power-cut tests must detect.
const FLUSHED: bool = !cfg!(feature = "lying-flush");

/// Returns true if the round with `sequence` may still have been in flight when the round `newest` began.
pub(crate) fn may_overlap(sequence: u64, newest: u64) -> bool {
    newest.saturating_sub(sequence) < ROUNDS_MAX as u64
}

/// Starts the journal's threads.
#[cfg(not(feature = "sim"))]
pub(crate) fn start(shared: &Arc<Shared>) -> io::Result<Vec<JoinHandle<()>>> {
    let writer = Arc::new(Writer::new(Arc::clone(shared)));
    let spawn = |number| {
        let writer = Arc::clone(&writer);
        thread::Builder::new().name("walrus-journal".into()).spawn(move || {
            let mut descriptor = Descriptor::default();
            while (number == 0 || writer.wait_for_slow_disk()) && writer.write_next(&mut descriptor) {}
            writer.window.lock().has_stopped = true;
            writer.disk_slowed.notify_all();
        })
    };
    (0..ROUNDS_MAX).map(spawn).collect()
}

/// The journal's file, as one thread has opened it. The kernel reports a lost page once per open file. If threads shared
/// one, the fsync of one round could take the error of another, which would then count as durable.
#[derive(Default)]
pub(crate) struct Descriptor(Option<File>);

/// A round that has begun.
pub(crate) struct Round {
    sequence: u64,
    /// Where it is written, or why it cannot be.
    position: io::Result<u64>,
    writes: Vec<Write>,
}

/// Writes rounds to the journal file, from several threads.
pub(crate) struct Writer {
    shared: Arc<Shared>,
    /// Held while a round begins, and locked before `window`.
    tail: Mutex<Tail>,
    window: Mutex<Window>,
    round_ended: Condvar,
    /// Wakes the threads beyond the first, which a fast disk does not need.
    disk_slowed: Condvar,
}

/// Where and when the next round goes.
struct Tail {
    file: Option<JournalFile>,
    half_bytes: u64,
    /// The half being filled. It cannot be derived from `position`, because the end of the first half is also the start
    /// of the second.
    half: usize,
    position: u64,
    /// The sequence number of the last round.
    sequence: u64,
    began: Instant,
    /// Segments with batches in the current half.
    touched: Vec<Arc<Inner>>,
}

/// The rounds in flight.
#[derive(Default)]
struct Window {
    /// The rounds that are being written or wait for an earlier one, in order.
    slots: VecDeque<Slot>,
    /// Number of rounds that have begun, and whose batches are not all in their segments yet.
    in_flight: usize,
    /// The position of the first round that has failed, until another round takes it.
    failed_at: Option<u64>,
    /// Avoids logging the same failure for every round.
    last_round_failed: bool,
    /// How long the last write took.
    write_time: Duration,
    has_stopped: bool,
}

struct Slot {
    sequence: u64,
    position: u64,
    written: Option<(io::Result<()>, Vec<Write>)>,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let total_bytes = segment_files::volume(shared.files.dir()).map_or(u64::MAX, |volume| volume.total_bytes);
        let tail = Tail {
            file: None,
            half_bytes: journal_file::half_bytes(total_bytes),
            half: 0,
            position: 0,
            sequence: 0,
            began: Instant::now(),
            touched: Vec::new(),
        };
        Writer {
            shared,
            tail: Mutex::new(tail),
            window: Mutex::default(),
            round_ended: Condvar::new(),
            disk_slowed: Condvar::new(),
        }
    }

    /// Waits until the last write was slow. Returns false once the journal has stopped.
    fn wait_for_slow_disk(&self) -> bool {
        let mut window = self.window.lock();
        self.disk_slowed.wait_while(&mut window, |window| window.write_time < SLOW_WRITE && !window.has_stopped);
        !window.has_stopped
    }

    /// Waits for the next round and writes it. Returns false once the journal has stopped.
    pub(crate) fn write_next(&self, descriptor: &mut Descriptor) -> bool {
        if !self.shared.journal.wait_for_write() {
            return false;
        }
        let mut tail = self.tail.lock();
        // Another thread may have taken the writes.
        if !self.shared.journal.is_idle() {
            self.wait_for_turn(tail.began);
            let round = self.begin(&mut tail);
            drop(tail);
            self.write(round, descriptor);
        }
        true
    }

    /// Begins a round of the queued writes, unless that might have to wait for a round in flight.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn try_begin(&self) -> Option<Round> {
        let mut tail = self.tail.lock();
        let window = self.window.lock();
        let is_free = window.slots.len() < ROUNDS_MAX && window.failed_at.is_none();
        drop(window);
        (is_free && tail.fits(super::journal::ROUND_BYTES_MAX as u64 + PAGE)).then(|| self.begin(&mut tail))
    }

    /// Waits until another round may begin. The rounds are spread over the duration of a write. Otherwise the first
    /// batches of a burst would each take a round, and all the others would wait for a whole fsync.
    fn wait_for_turn(&self, last_began: Instant) {
        let mut window = self.window.lock();
        self.round_ended.wait_while(&mut window, |window| window.slots.len() == ROUNDS_MAX);
        let due = last_began + window.write_time / ROUNDS_MAX as u32;
        self.round_ended.wait_while_until(&mut window, |window| !window.slots.is_empty(), due);
    }

    fn begin(&self, tail: &mut Tail) -> Round {
        let writes = self.shared.journal.next_round();
        let bytes = round_bytes(&writes).next_multiple_of(PAGE);
        let mut window = self.window.lock();
        if window.failed_at.is_some() || !tail.fits(bytes) {
            self.round_ended.wait_while(&mut window, |window| window.in_flight > 0);
            tail.position = window.failed_at.take().unwrap_or(tail.position);
        }
        drop(window);
        let position = tail.reserve(&self.shared, bytes);
        for write in &writes {
            tail.touch(&write.segment);
        }
        let mut window = self.window.lock();
        tail.sequence += if window.slots.is_empty() { ROUNDS_MAX as u64 } else { 1 };
        tail.began = Instant::now();
        let sequence = tail.sequence;
        assert!(window.slots.iter().all(|slot| may_overlap(slot.sequence, sequence)), "too many rounds are in flight");
        window.slots.push_back(Slot {
            sequence,
            position: *position.as_ref().unwrap_or(&tail.position),
            written: None,
        });
        window.in_flight += 1;
        Round { sequence, position, writes }
    }

    /// Writes a round, then ends all rounds that no longer wait for an earlier one.
    pub(crate) fn write(&self, Round { sequence, position, writes }: Round, descriptor: &mut Descriptor) {
        let began = Instant::now();
        let result = position.and_then(|position| write_round(&self.shared, descriptor, sequence, position, &writes));
        let mut window = self.window.lock();
        window.write_time = began.elapsed();
        if window.write_time >= SLOW_WRITE {
            self.disk_slowed.notify_all();
        }
        let slot = window.slots.iter_mut().find(|slot| slot.sequence == sequence).expect("the round has begun");
        slot.written = Some((result, writes));
        while let Some((journaled, writes)) = window.pop_written(&self.shared) {
            drop(window);
            #[cfg(feature = "sim")]
            if journaled {
                uses::add(Mechanism::Journal, writes.len() as u64);
            }
            for write in writes {
                // A journaled batch is already durable, so its segment file is fsynced later. If the journal write failed,
                // for example on a full disk or a bad sector, a synced write to the segment file may still succeed.
                let result = if journaled { write.run_unsynced() } else { write.run() };
                complete(write, result);
            }
            window = self.window.lock();
            window.in_flight -= 1;
            self.round_ended.notify_one();
        }
    }
}

impl Window {
    /// Removes the oldest round if it is written. Returns whether the journal vouches for it, and its writes.
    fn pop_written(&mut self, shared: &Shared) -> Option<(bool, Vec<Write>)> {
        let (result, writes) = self.slots.front_mut()?.written.take()?;
        let position = self.slots.pop_front()?.position;
        if let Err(error) = result {
            if !self.last_round_failed && !shared.journal.is_held() {
                tracing::warn!(%error, "failed to write the journal; fsyncing each batch separately");
            }
            self.failed_at.get_or_insert(position);
        }
        self.last_round_failed = self.failed_at.is_some();
        Some((self.failed_at.is_none(), writes))
    }
}

impl Tail {
    fn fits(&self, bytes: u64) -> bool {
        self.position + bytes <= (self.half as u64 + 1) * self.half_bytes
    }

    /// Returns the position for a round of `bytes`: after the previous round, or at the start of the other half.
    fn reserve(&mut self, shared: &Shared, bytes: u64) -> io::Result<u64> {
        if shared.journal.is_held() {
            return Err(io::ErrorKind::Other.into());
        }
        if !self.fits(bytes) {
            self.switch_halves(shared)?;
        }
        let file = match &mut self.file {
            Some(file) => file,
            unopened => unopened.insert(JournalFile::open(&shared.journal.path, &*shared.disk)?),
        };
        file.fill_to(shared, self.position + bytes)?;
        self.position += bytes;
        Ok(self.position - bytes)
    }

    fn switch_halves(&mut self, shared: &Shared) -> io::Result<()> {
        let journal = &shared.journal;
        let half = self.half;
        let other = 1 - self.half;
        for segment in &self.touched {
            segment.state().set_journaled(false);
        }
        journal.fill(half, std::mem::take(&mut self.touched));
        shared.background.send(Task::ReleaseJournal { half });
        // The background thread may be blocked on a write that is queued here, so relying on it could deadlock.
        journal.release(other);
        journal.wait_for_half(other)?;
        self.half = other;
        self.position = other as u64 * self.half_bytes;
        Ok(())
    }

    fn touch(&mut self, segment: &Arc<Inner>) {
        if segment.state().set_journaled(true) {
            self.touched.push(Arc::clone(segment));
        }
    }
}

/// Returns the size of a round without its padding.
fn round_bytes(writes: &[Write]) -> u64 {
    let parts: usize = writes.iter().map(|write| PartHeader::BYTES + write.batch.total_bytes()).sum();
    (RoundHeader::BYTES + parts) as u64
}

fn write_round(
    shared: &Shared,
    descriptor: &mut Descriptor,
    sequence: u64,
    position: u64,
    writes: &[Write],
) -> io::Result<()> {
    let parts: Vec<[u8; PartHeader::BYTES]> = writes.iter().map(|write| part_header(write).encode()).collect();
    let body =
        || parts.iter().zip(writes).flat_map(|(part, write)| std::iter::once(&part[..]).chain(write.batch.pieces()));
    let unpadded = round_bytes(writes);
    let length = unpadded as u32 - RoundHeader::BYTES as u32;
    let header =
        RoundHeader { crc: 0, sequence, length, parts: parts.len() as u32, journal_id: shared.journal.id }.seal(body());
    let padding = [0; PAGE as usize];
    let mut pieces: Vec<IoSlice<'_>> = Vec::with_capacity(writes.len() * 4);
    pieces.push(IoSlice::new(&header));
    pieces.extend(body().map(IoSlice::new));
    pieces.push(IoSlice::new(&padding[..(unpadded.next_multiple_of(PAGE) - unpadded) as usize]));
    let file = match &mut descriptor.0 {
        Some(file) => file,
        unopened => unopened.insert(OpenOptions::new().read(true).write(true).open(&shared.journal.path)?),
    };
    shared.health.synced_writes.time(|| shared.disk.write(file, position, &mut pieces, FLUSHED))
}

fn part_header(write: &Write) -> PartHeader {
    PartHeader { uid: write.segment.spec.uid, position: write.position, length: write.batch.total_bytes() as u32 }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
