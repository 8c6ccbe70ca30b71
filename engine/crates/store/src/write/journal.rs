//! The shared journal, which lets small synced batches of many segments share one fsync.
//!
//! Without it, ten producers that each wait for one record would cost ten fsyncs of ten files. Instead, all batches
//! that are ready form a *round*, which is written to one zero-filled file with a single fsync. Each
//! batch is then written to its segment file without an fsync and acknowledged.
//!
//! The file has two halves. When one is full, the segments with batches in it are fsynced in the background, and only
//! then may it be overwritten. After a crash, [`replay`] writes the journaled batches to their segments again. Replay
//! is idempotent because it writes the same bytes to the same positions.
//!
//! Large batches bypass the journal and are fsynced on their own.

use std::collections::{BTreeMap, HashSet};
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
#[cfg(not(feature = "sim"))]
use std::thread::{self, JoinHandle};

use parking_lot::{Condvar, Mutex};
use walrus_common::platform::disk::Disk;
use walrus_common::types::SegmentUid;

use super::group_commit::{Write, complete};
use super::journal_file::{self, JournalFile};
use crate::disk::segment_files::{self, Files};
use crate::flush::background::{self, Task};
use crate::format::{PartHeader, RoundHeader};
use crate::recovery::salvage;
use crate::segment::Inner;
use crate::{Shared, StoreError, recovery};

pub(crate) const PAGE: u64 = 4096;
/// Whether a round is fsynced before it is acknowledged. False only in the build that the power-cut tests must detect.
const FLUSHED: bool = !cfg!(feature = "lying-flush");
/// Maximum size of a round.
pub(super) const ROUND_BYTES_MAX: usize = if cfg!(feature = "sim") { 128 << 10 } else { 1 << 20 };

/// The journal's queue and the state that its writer shares with other threads.
#[derive(Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    id: u64,
    queue: Mutex<Pending>,
    arrived: Condvar,
    /// Whether each half may be overwritten.
    half_free: [AtomicBool; 2],
    /// For each full half, the segments that must be fsynced. Taken by the first thread that starts the fsyncs.
    to_flush: [Mutex<Option<Vec<Arc<Inner>>>>; 2],
    /// Set when the journal must be preserved for replay and accepts no more writes. See [`Journal::release`].
    held: AtomicBool,
}

#[derive(Debug, Default)]
struct Pending {
    writes: Vec<Write>,
    stopping: bool,
}

impl Journal {
    /// Creates a journal with a fresh random `id`. The file at `path` is created by the first round.
    pub(crate) fn new(path: PathBuf, id: u64) -> Self {
        Journal {
            path,
            id,
            queue: Mutex::default(),
            arrived: Condvar::new(),
            half_free: [AtomicBool::new(true), AtomicBool::new(true)],
            to_flush: Default::default(),
            held: AtomicBool::new(false),
        }
    }

    /// Queues a write. The result is delivered to its segment through [`complete`].
    pub(crate) fn submit(&self, write: Write) {
        self.queue.lock().writes.push(write);
        self.arrived.notify_one();
    }

    /// Returns true if no write is queued.
    #[cfg(feature = "sim")]
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.lock().writes.is_empty()
    }

    /// Makes the thread exit once all queued writes are done.
    pub(crate) fn stop(&self) {
        self.queue.lock().stopping = true;
        self.arrived.notify_all();
    }

    /// Fsyncs the segments that have batches in a full half, then frees the half. Does nothing if another thread has
    /// already started.
    ///
    /// If an fsync fails, the journal may hold the only durable version of those batches. It is then held unchanged for
    /// replay at the next startup, and every later batch is fsynced on its own.
    pub(crate) fn release(&self, half: usize) {
        let Some(segments) = self.to_flush[half].lock().take() else { return };
        background::each(&segments, background::fsync_or_fail);
        if segments.iter().any(|segment| segment.state().fsync_failed()) {
            self.held.store(true, Ordering::Release);
        } else {
            self.half_free[half].store(true, Ordering::Release);
        }
        self.wake_writer();
    }

    /// Marks a half as full. It must not be overwritten until `segments` are fsynced.
    pub(crate) fn fill(&self, half: usize, segments: Vec<Arc<Inner>>) {
        self.half_free[half].store(false, Ordering::Release);
        *self.to_flush[half].lock() = Some(segments);
    }

    /// Returns true if the journal is preserved for replay and accepts no more writes.
    pub(crate) fn is_held(&self) -> bool {
        self.held.load(Ordering::Acquire)
    }

    fn wake_writer(&self) {
        // Taking the lock prevents a lost wakeup of a writer that is about to wait.
        drop(self.queue.lock());
        self.arrived.notify_all();
    }

    /// Waits for a write, then returns as many queued writes as fit in a round. Returns none once stopped.
    fn next_round(&self) -> Vec<Write> {
        let mut queue = self.queue.lock();
        while queue.writes.is_empty() && !queue.stopping {
            self.arrived.wait(&mut queue);
        }
        let mut bytes = 0;
        let fitting = queue.writes.iter().take_while(|write| {
            bytes += write.batch.total_bytes();
            bytes <= ROUND_BYTES_MAX
        });
        let count = fitting.count().max(1).min(queue.writes.len());
        queue.writes.drain(..count).collect()
    }

    /// Waits until a half may be overwritten. Fails if the journal is held.
    fn wait_for_half(&self, half: usize) -> io::Result<()> {
        let mut queue = self.queue.lock();
        while !self.half_free[half].load(Ordering::Acquire) {
            if self.is_held() {
                return Err(io::Error::other("the journal is preserved for replay after a failed fsync"));
            }
            self.arrived.wait(&mut queue);
        }
        Ok(())
    }
}

/// Starts the journal's thread.
#[cfg(not(feature = "sim"))]
pub(crate) fn start(shared: &Arc<Shared>) -> io::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    thread::Builder::new().name("walrus-journal".into()).spawn(move || {
        let mut writer = Writer::new(shared);
        while writer.write_next() {}
    })
}

/// Writes rounds to the journal file.
pub(crate) struct Writer {
    shared: Arc<Shared>,
    file: Option<JournalFile>,
    half_bytes: u64,
    /// The half being filled. It cannot be derived from `position`, because the end of the first half is also the start
    /// of the second.
    half: usize,
    position: u64,
    sequence: u64,
    /// Segments with batches in the current half.
    touched: Vec<Arc<Inner>>,
    /// Avoids logging the same failure for every round.
    last_round_failed: bool,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let total_bytes = segment_files::volume(shared.files.dir()).map_or(u64::MAX, |volume| volume.total_bytes);
        let half_bytes = journal_file::half_bytes(total_bytes);
        Writer {
            shared,
            file: None,
            half_bytes,
            half: 0,
            position: 0,
            sequence: 0,
            touched: Vec::new(),
            last_round_failed: false,
        }
    }

    /// Waits for the next round and writes it. Returns false once the journal has stopped.
    pub(crate) fn write_next(&mut self) -> bool {
        let writes = self.shared.journal.next_round();
        if writes.is_empty() {
            return false;
        }
        let journaled =
            if self.shared.journal.is_held() { Err(io::ErrorKind::Other.into()) } else { self.write_round(&writes) };
        let had_failed = std::mem::replace(&mut self.last_round_failed, journaled.is_err());
        if let Err(error) = &journaled
            && !had_failed
            && !self.shared.journal.is_held()
        {
            tracing::warn!(%error, "failed to write the journal; fsyncing each batch separately");
        }
        for write in writes {
            // A journaled batch is already durable, so its segment file is fsynced later. If the journal write failed,
            // for example on a full disk or a bad sector, a synced write to the segment file may still succeed.
            let result = if journaled.is_ok() { write.run_unsynced() } else { write.run() };
            self.touch(&write.segment);
            complete(write, result);
        }
        true
    }

    fn write_round(&mut self, writes: &[Write]) -> io::Result<()> {
        let parts: Vec<[u8; PartHeader::BYTES]> = writes.iter().map(|write| part_header(write).encode()).collect();
        let body = || {
            parts.iter().zip(writes).flat_map(|(part, write)| std::iter::once(&part[..]).chain(write.batch.pieces()))
        };
        let length: usize = body().map(<[u8]>::len).sum();
        let header = RoundHeader {
            crc: 0,
            sequence: self.sequence,
            length: length as u32,
            parts: parts.len() as u32,
            journal_id: self.shared.journal.id,
        }
        .seal(body());
        let unpadded = (RoundHeader::BYTES + length) as u64;
        let padding = [0; PAGE as usize];
        let padding = &padding[..(unpadded.next_multiple_of(PAGE) - unpadded) as usize];
        let mut pieces: Vec<IoSlice<'_>> = Vec::with_capacity(writes.len() * 4);
        pieces.push(IoSlice::new(&header));
        pieces.extend(body().map(IoSlice::new));
        pieces.push(IoSlice::new(padding));
        let position = self.next_position(unpadded.next_multiple_of(PAGE))?;
        let end = position + unpadded.next_multiple_of(PAGE);
        let file = match &mut self.file {
            Some(file) => file,
            unopened => unopened.insert(JournalFile::open(&self.shared.journal.path)?),
        };
        let file = file.filled_to(&self.shared, end)?;
        self.shared.health.synced_writes.time(|| self.shared.disk.write(file, position, &mut pieces, FLUSHED))?;
        self.position = end;
        self.sequence += 1;
        Ok(())
    }

    /// Returns the position for a round of `bytes`: after the previous round, or at the start of the other half.
    fn next_position(&mut self, bytes: u64) -> io::Result<u64> {
        let half = self.half;
        let half_end = (half as u64 + 1) * self.half_bytes;
        if self.position + bytes <= half_end {
            return Ok(self.position);
        }
        let journal = &self.shared.journal;
        for segment in &self.touched {
            segment.state().set_journaled(false);
        }
        journal.fill(half, std::mem::take(&mut self.touched));
        self.shared.background.send(Task::ReleaseJournal { half });
        let other = 1 - half;
        // The background thread may be blocked on a write that is queued here, so relying on it could deadlock.
        journal.release(other);
        journal.wait_for_half(other)?;
        self.half = other;
        self.position = other as u64 * self.half_bytes;
        Ok(self.position)
    }

    fn touch(&mut self, segment: &Arc<Inner>) {
        if segment.state().set_journaled(true) {
            self.touched.push(Arc::clone(segment));
        }
    }
}

fn part_header(write: &Write) -> PartHeader {
    PartHeader { uid: write.segment.spec.uid, position: write.position, length: write.batch.total_bytes() as u32 }
}

/// Writes an empty round with `id` to the start of the file, so that the next startup can tell it from a stale file.
/// Returns false if the file does not exist yet.
pub(crate) fn mark(path: &Path, id: u64, disk: &dyn Disk) -> io::Result<bool> {
    let file = match OpenOptions::new().write(true).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    let header = RoundHeader { crc: 0, sequence: 0, length: 0, parts: 0, journal_id: id }.seal(std::iter::empty());
    // Write a full page, so that the kernel need not first read a sector that may be unreadable.
    let mut page = [0; PAGE as usize];
    page[..header.len()].copy_from_slice(&header);
    disk.write(&file, 0, &mut [IoSlice::new(&page)], true)?;
    Ok(true)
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

/// A journaled batch with its position in the segment file.
type Part<'a> = (u64, &'a [u8]);

/// The result of a replay.
#[derive(Debug, Default)]
pub(crate) struct Replayed {
    /// The segments that were written to. All of them have been fsynced.
    pub(crate) segments: HashSet<SegmentUid>,
    /// Part of the journal was unreadable.
    pub(crate) is_torn: bool,
}

/// Writes the batches of all valid rounds of journal `id` to their segments, in order, and fsyncs each segment once.
pub(crate) fn replay(path: &Path, id: u64, files: &Files, disk: &dyn Disk) -> Result<Replayed, StoreError> {
    let (bytes, is_complete) = read(path, disk)?;
    Ok(Replayed { segments: restore(parts_by_segment(&bytes, id), files, disk)?, is_torn: !is_complete })
}

/// Returns the contents of a file of rounds, which may be missing, and whether all of its pages were readable.
pub(crate) fn read(path: &Path, disk: &dyn Disk) -> Result<(Vec<u8>, bool), StoreError> {
    match File::open(path).and_then(|file| salvage::read_with_holes(&file, disk)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok((Vec::new(), true)),
        read => read.map_err(|error| StoreError::io(format!("reading {}", path.display()), error)),
    }
}

/// Writes parts to their segments and fsyncs those. Returns the segments that needed them.
pub(crate) fn restore(
    segments: BTreeMap<SegmentUid, Vec<Part<'_>>>,
    files: &Files,
    disk: &dyn Disk,
) -> Result<HashSet<SegmentUid>, StoreError> {
    let segments: Vec<(SegmentUid, Vec<Part<'_>>)> = segments.into_iter().collect();
    let results = Mutex::new(Vec::with_capacity(segments.len()));
    background::each(&segments, |(uid, parts)| {
        // Fail the startup: the error may be transient, and only the journal has these batches.
        let failed =
            |error| StoreError::io(format!("replaying the journal into {}", files.path(*uid).display()), error);
        let result = replay_segment(*uid, parts, files, disk).map_err(failed);
        results.lock().push(result.map(|written| written.then_some(*uid)));
    });
    results.into_inner().into_iter().filter_map(Result::transpose).collect()
}

pub(crate) fn parts_by_segment(bytes: &[u8], id: u64) -> BTreeMap<SegmentUid, Vec<Part<'_>>> {
    let mut rounds = complete_rounds(bytes, id);
    rounds.sort_unstable_by_key(|(header, _)| header.sequence);
    let mut segments: BTreeMap<SegmentUid, Vec<Part<'_>>> = BTreeMap::new();
    for (header, mut rest) in rounds {
        for _ in 0..header.parts {
            let Ok(part) = PartHeader::decode(rest) else { break };
            let (batch, after) = rest[PartHeader::BYTES..].split_at(part.length as usize);
            segments.entry(part.uid).or_default().push((part.position, batch));
            rest = after;
        }
    }
    segments
}

/// Replays the batches of one segment. Returns false if the segment did not need them.
fn replay_segment(uid: SegmentUid, parts: &[Part<'_>], files: &Files, disk: &dyn Disk) -> io::Result<bool> {
    let file = match files.get(uid) {
        Ok(file) => file,
        // The segment was deleted.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    match write_parts(uid, parts, &file, disk) {
        Err(error) if salvage::is_unreadable(&error) => {
            salvage::zero_unreadable(&file, disk)?;
            write_parts(uid, parts, &file, disk)
        }
        written => written,
    }
}

fn write_parts(uid: SegmentUid, parts: &[Part<'_>], file: &File, disk: &dyn Disk) -> io::Result<bool> {
    // A file is fsynced before it gets its footer, so nothing is missing.
    if recovery::read_footer(file, disk, uid)?.is_some() {
        return Ok(false);
    }
    for (position, batch) in parts {
        disk.write(file, *position, &mut [IoSlice::new(batch)], false)?;
    }
    disk.flush(file)?;
    Ok(true)
}

/// Returns the header and body of every round of journal `id` that has a valid checksum.
fn complete_rounds(bytes: &[u8], id: u64) -> Vec<(RoundHeader, &[u8])> {
    let mut rounds = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let round = RoundHeader::decode(&bytes[at..]).ok().filter(|header| header.journal_id == id);
        match round {
            Some(header) if header.verify(&bytes[at..]).is_ok() => {
                let body = at + RoundHeader::BYTES;
                let end = body + header.length as usize;
                rounds.push((header, &bytes[body..end]));
                at = end.next_multiple_of(PAGE as usize);
            }
            _ => at += PAGE as usize,
        }
    }
    rounds
}

#[cfg(all(test, not(feature = "sim")))]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_common::types::{Durability, Epoch, PartitionId};

    use super::*;
    use crate::{SegmentSpec, Store, StoreConfig};

    #[test]
    fn the_writer_switches_halves_when_one_is_exactly_full() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path().join("data"))).unwrap();
        let segment = store.create(spec(1));
        let mut writer = Writer::new(Arc::clone(&store.running.shared));
        let half_bytes = writer.half_bytes;
        for start in [half_bytes, 0, half_bytes] {
            writer.touch(segment.inner());
            let first = writer.next_position(PAGE).unwrap();
            for page in 0..half_bytes / PAGE {
                assert_eq!(writer.next_position(PAGE).unwrap(), first + page * PAGE);
                writer.position += PAGE;
            }
            assert_eq!(writer.touched.len(), 1);
            assert_eq!(writer.next_position(PAGE).unwrap(), start);
            assert!(writer.touched.is_empty(), "the segments of the full half were handed over for fsync");
        }
    }

    /// The background thread waits for a segment's last write before it writes the footer. That write may be queued in
    /// the journal, so the journal must not wait for the background thread.
    #[test]
    fn switching_halves_does_not_wait_for_a_pending_footer() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path().join("data"))).unwrap();
        let (segment, sealed) = (store.create(spec(1)), store.create(spec(2)));
        let inner = Arc::clone(sealed.inner());
        inner.state().seal(1);
        inner.state().take_write_slot();
        let shared = Arc::clone(&store.running.shared);
        shared.background.send(Task::Seal(Arc::clone(&inner)));
        let (done, filled) = std::sync::mpsc::channel();
        thread::spawn(move || {
            let mut writer = Writer::new(shared);
            for _ in 0..4 {
                writer.touch(segment.inner());
                writer.next_position(writer.half_bytes).unwrap();
                writer.position += writer.half_bytes;
            }
            done.send(()).unwrap();
        });
        let waited = filled.recv_timeout(std::time::Duration::from_mins(1));
        inner.release_write_slot();
        waited.expect("the halves are fsynced and reused");
    }

    fn spec(number: u64) -> SegmentSpec {
        SegmentSpec {
            uid: SegmentUid { partition_id: PartitionId(1), number },
            epoch: Epoch(1),
            durability: Durability::Synced,
            segment_entries: 10,
            segment_bytes: 1 << 20,
        }
    }
}
