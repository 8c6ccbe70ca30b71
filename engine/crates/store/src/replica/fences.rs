//! What this node has promised about its copies of replicated segments: the file `fences`.
//!
//! A promise must never be forgotten: a replica that had promised to refuse an old leader, and
//! then takes a record of it after a restart, could make that leader acknowledge what the seal cuts
//! off. So each change is written and flushed (`O_DSYNC`) before [`Fences::record`] returns, and
//! nobody is told of it before. The file is preallocated and zero-filled, so that this is one write
//! without a commit of the file system's journal; changes of many segments share one.
//!
//! The same entry says whether the copy is *in doubt*, that is, whether records that this node once
//! acknowledged may be missing. In the page-cache tier every crash of the machine puts every copy
//! in doubt that was not known to be whole after it, also one whose file has vanished: that is why
//! an entry is made before a node acknowledges the first record of a segment. Only a copy that was
//! *settled* is as good as before (see [`crate::replica::clean_marker`]).

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::atomic_file;
#[cfg(feature = "sim")]
use walrus_common::platform::disk;
use walrus_common::platform::disk::Disk;
use walrus_common::platform::lock::lock;
#[cfg(feature = "sim")]
use walrus_common::sim::steps;
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::{Durability, SegmentUid};

use crate::StoreError;
use crate::disk::stall_detector::StallDetector;
use crate::format::FenceEntry;

/// Least size of the file: 16,384 entries. (The simulation copies it at each crash.)
const CAPACITY_BYTES_MIN: u64 = if cfg!(feature = "sim") { 32 << 10 } else { 1 << 20 };

/// What else is known of a segment that gets an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Known {
    /// Nothing.
    Only,
    /// It was opened just now, so that an empty copy is whole.
    Fresh,
    /// The same, and nothing is being appended yet.
    Settled,
}

/// The promises, in memory and on disk.
#[derive(Debug)]
pub(crate) struct Fences {
    /// Crashes of the machine that this disk has seen.
    crashes: u64,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    /// Of the run: see [`crate::recovery::consistency`].
    mark: u64,
    writes: Arc<StallDetector>,
    file: Option<File>,
    end: u64,
    capacity: u64,
    entries: HashMap<SegmentUid, FenceEntry>,
    /// This run may have taken records of them without another write here.
    relied_on: HashSet<SegmentUid>,
    /// A failed write: what is on disk is unknown until all is written anew.
    failed: bool,
}

impl Fences {
    /// Goes on with the file at `path`, in which `found` was read, or makes it; it bears `mark` from now on.
    /// `crashes`: crashes of the machine so far. `writes`: where to count what is under way.
    pub(crate) fn open(
        path: PathBuf,
        found: Found,
        mark: u64,
        crashes: u64,
        disk: Arc<dyn Disk>,
        writes: Arc<StallDetector>,
    ) -> Result<Self, StoreError> {
        let what = format!("opening {}", path.display());
        let failed = |error| StoreError::io(what.clone(), error);
        let Found { mut entries, end, capacity, .. } = found;
        for entry in entries.values_mut().filter(|entry| entry.settled.is_some()) {
            // No crash so far has taken anything of it; those from now on count again once it is written to.
            entry.whole_since = crashes;
        }
        let relied_on = HashSet::new();
        let mut inner =
            Inner { path, disk, mark, writes, file: None, end, capacity, entries, relied_on, failed: false };
        if capacity > end {
            // In place: a start needs no space.
            inner.file = Some(OpenOptions::new().read(true).write(true).open(&inner.path).map_err(failed)?);
            inner.append(&mark_entry(mark).encode()).map_err(failed)?;
            if let Err(error) = atomic_file::make_room(&inner.path, capacity) {
                tracing::debug!(%error, "no space can be taken for the next file of promises");
            }
        } else {
            inner.write_anew().map_err(failed)?;
        }
        Ok(Fences { crashes, inner: Mutex::new(inner) })
    }

    /// The entry of a segment, if this node has had anything to do with it.
    pub(crate) fn get(&self, uid: SegmentUid) -> Option<FenceEntry> {
        lock(&self.inner).entries.get(&uid).copied()
    }

    /// May records be missing that this node once acknowledged?
    pub(crate) fn suspect(&self, uid: SegmentUid, durability: Durability) -> bool {
        self.get(uid).is_some_and(|entry| {
            let lost_by_crash = durability == Durability::PageCache && entry.whole_since < self.crashes;
            entry.damaged || (lost_by_crash && !injected_bugs::is_on(Bug::CrashForgotten))
        })
    }

    /// Has the machine crashed since the copy was last known to be whole? So it is without an entry, too.
    pub(crate) fn may_be_torn(&self, uid: SegmentUid) -> bool {
        self.get(uid).is_none_or(|entry| entry.whole_since < self.crashes)
    }

    /// Changes the entries of `segments` and makes them durable with one flush. A new entry starts
    /// with no promise, and whole. Entries that `change` leaves as they were cost nothing.
    pub(crate) fn record(
        &self,
        segments: impl IntoIterator<Item = SegmentUid>,
        change: impl Fn(&mut FenceEntry),
    ) -> Result<(), StoreError> {
        let mut inner = lock(&self.inner);
        let mut changed = Vec::new();
        for uid in segments {
            let known = inner.entries.get(&uid).copied();
            let mut entry = known.unwrap_or(FenceEntry {
                uid,
                promised: 0,
                whole_since: self.crashes,
                damaged: false,
                settled: None,
                forgotten: false,
            });
            change(&mut entry);
            if known != Some(entry) {
                changed.push(entry);
            }
        }
        inner.put(changed)
    }

    /// These copies have so many records each, all of them on the device, and nothing is being appended.
    /// A copy that is in doubt stays so, and one without an entry gets none.
    pub(crate) fn settle(&self, lengths: &[(SegmentUid, u64)]) -> Result<(), StoreError> {
        let mut inner = lock(&self.inner);
        let settled = lengths.iter().filter_map(|(uid, length)| {
            let entry = inner.entries.get(uid).copied().filter(|entry| self.is_whole(entry))?;
            Some(FenceEntry { settled: Some(*length), ..entry })
        });
        let settled = settled.collect();
        inner.put(settled)
    }

    /// Something is about to be appended to these copies. After an error nothing may be.
    pub(crate) fn unsettle(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        let mut inner = lock(&self.inner);
        // Also if memory says so already: the last write may have failed after it had reached the device.
        inner.check()?;
        let known = segments.iter().filter_map(|uid| inner.entries.get(uid).copied());
        let changed = known.filter(|entry| entry.settled.is_some()).map(|entry| FenceEntry { settled: None, ..entry });
        let changed = changed.collect();
        inner.put(changed)
    }

    /// Is there an entry, and, for a segment that was opened just now, one that does not doubt it?
    pub(crate) fn is_known(&self, uid: SegmentUid, fresh: bool) -> bool {
        self.get(uid).is_some_and(|entry| !fresh || self.is_whole(&entry))
    }

    /// As [`Fences::is_known`], for a segment of which records may be taken from now on.
    pub(crate) fn rely_on(&self, uid: SegmentUid, fresh: bool) -> bool {
        lock(&self.inner).relied_on.insert(uid);
        self.is_known(uid, fresh)
    }

    /// Takes segments off the record that did not exist when this run began, unless it has had to do with them
    /// since: without an entry no crash of the machine puts them in doubt.
    pub(crate) fn withdraw(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        let mut inner = lock(&self.inner);
        let is_unused = |entry: &FenceEntry| entry.promised == 0 && !inner.relied_on.contains(&entry.uid);
        let entries = segments.iter().filter_map(|uid| inner.entries.get(uid).copied());
        let unused = entries.filter(is_unused).map(|entry| FenceEntry { forgotten: true, ..entry }).collect();
        inner.put(unused)?;
        #[cfg(feature = "sim")]
        for uid in segments.iter().filter(|uid| !inner.entries.contains_key(uid)) {
            steps::copy(disk::address(&inner.disk), *uid, Step::Noted { settled: true });
        }
        Ok(())
    }

    fn is_whole(&self, entry: &FenceEntry) -> bool {
        entry.whole_since == self.crashes && !entry.damaged
    }

    /// An entry for each of the segments, before the first acknowledgement.
    pub(crate) fn know(&self, segments: &[(SegmentUid, Known)]) -> Result<(), StoreError> {
        let known: HashMap<SegmentUid, Known> = segments.iter().copied().collect();
        self.record(segments.iter().map(|(uid, _)| *uid), |entry| {
            let known = known[&entry.uid];
            // A copy that has settled meanwhile stays so: its first append has it taken off the record.
            let whole = self.is_whole(entry);
            if known == Known::Settled || (known == Known::Fresh && !whole) {
                entry.whole_since = self.crashes;
                entry.damaged = false;
                entry.settled = (known == Known::Settled).then_some(0);
            }
        })
    }

    /// Segments that have an entry.
    pub(crate) fn all(&self) -> Vec<SegmentUid> {
        lock(&self.inner).entries.keys().copied().collect()
    }

    /// The copies hold everything again that they ever acknowledged.
    pub(crate) fn clear_suspect(&self, uids: impl IntoIterator<Item = SegmentUid>) -> Result<(), StoreError> {
        let crashes = self.crashes;
        self.record(uids, |entry| {
            entry.whole_since = crashes;
            entry.damaged = false;
        })
    }

    /// Any copy that was not at rest may lack records that were acknowledged.
    pub(crate) fn mark_all_suspect(&self) -> Result<(), StoreError> {
        self.record(self.all(), |entry| entry.damaged |= entry.settled.is_none())
    }

    /// The segments are sealed and whole here, or gone.
    pub(crate) fn forget(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        let known: Vec<SegmentUid> = {
            let inner = lock(&self.inner);
            segments.iter().copied().filter(|uid| inner.entries.contains_key(uid)).collect()
        };
        #[cfg(feature = "sim")]
        for uid in &known {
            walrus_common::sim::fence_check::forgotten(disk::address(&lock(&self.inner).disk), *uid);
        }
        self.record(known, |entry| entry.forgotten = true)
    }
}

impl Inner {
    /// Makes the entries durable with one write, and only then counts them.
    fn put(&mut self, changed: Vec<FenceEntry>) -> Result<(), StoreError> {
        if changed.is_empty() {
            return Ok(());
        }
        let _beat = self.writes.begin();
        self.check()?;
        let bytes: Vec<u8> = changed.iter().flat_map(FenceEntry::encode).collect();
        self.append(&bytes).map_err(|error| StoreError::io(format!("writing {}", self.path.display()), error))?;
        for entry in changed {
            #[cfg(feature = "sim")]
            steps::copy(disk::address(&self.disk), entry.uid, Step::Noted { settled: entry.settled.is_some() });
            if entry.forgotten {
                self.entries.remove(&entry.uid);
                self.relied_on.remove(&entry.uid);
            } else {
                self.entries.insert(entry.uid, entry);
            }
        }
        Ok(())
    }

    /// After a failed write: makes the file what memory says, before anything else counts.
    fn check(&mut self) -> Result<(), StoreError> {
        if self.failed {
            self.write_anew().map_err(|error| StoreError::io(format!("writing {}", self.path.display()), error))?;
        }
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        while self.end + bytes.len() as u64 > self.capacity {
            self.write_anew()?;
            self.capacity = self.capacity.max(self.end + bytes.len() as u64);
        }
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        self.disk.write(file, self.end, &mut [IoSlice::new(bytes)], true).inspect_err(|_| self.failed = true)?;
        self.end += bytes.len() as u64;
        Ok(())
    }

    /// Puts a file with the entries, and zeros behind them, in the place of the one that there is. If
    /// that fails before the new one has the name, the old one still counts.
    fn write_anew(&mut self) -> io::Result<()> {
        let mut bytes = mark_entry(self.mark).encode().to_vec();
        bytes.extend(self.entries.values().flat_map(FenceEntry::encode));
        let end = bytes.len() as u64;
        let grown = atomic_file::make_room(&self.path, (2 * end).max(CAPACITY_BYTES_MIN));
        // On a full disk the room that was taken in time has to do.
        let capacity = atomic_file::room(&self.path);
        if capacity < end {
            grown?;
        }
        bytes.resize(capacity as usize, 0);
        let file = atomic_file::write(&self.path, &bytes)?;
        (self.file, self.end, self.capacity) = (Some(file), end, capacity);
        // Which of the two a crash would leave is not known until this is done.
        self.failed = true;
        atomic_file::install(&self.path, capacity)?;
        self.failed = false;
        Ok(())
    }
}

/// The mark lies there as the promise for a segment that cannot be: topic ids begin at 1.
const MARKED: SegmentUid = SegmentUid { partition_id: 0, number: 0 };

fn mark_entry(mark: u64) -> FenceEntry {
    FenceEntry { uid: MARKED, promised: mark, whole_since: 0, damaged: false, settled: None, forgotten: false }
}

/// What a file holds.
#[derive(Debug, Default)]
pub(crate) struct Found {
    entries: HashMap<SegmentUid, FenceEntry>,
    /// Of the last run that used it.
    pub(crate) mark: Option<u64>,
    /// Behind this there are only zeros.
    end: u64,
    capacity: u64,
}

/// All entries of the file, the last one of each segment. An invalid entry in the midst of valid
/// ones was torn by a crash of the machine: nobody was told of it, and those after it that did
/// reach the disk promise more than was said, which harms nobody.
pub(crate) fn read(path: &Path) -> io::Result<Found> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::default()),
        Err(error) => return Err(error),
    };
    let mut entries = HashMap::new();
    let mut end = 0;
    for (index, slot) in bytes.chunks_exact(FenceEntry::BYTES).enumerate() {
        if slot.iter().any(|byte| *byte != 0) {
            end = ((index + 1) * FenceEntry::BYTES) as u64;
        }
        match FenceEntry::decode(slot) {
            Ok(entry) if entry.forgotten => {
                entries.remove(&entry.uid);
            }
            Ok(entry) => {
                entries.insert(entry.uid, entry);
            }
            Err(_) if slot.iter().all(|byte| *byte == 0) => {}
            Err(error) => tracing::warn!(path = %path.display(), %error, "an entry is torn; nobody was told of it"),
        }
    }
    let mark = entries.remove(&MARKED).map(|entry| entry.promised);
    Ok(Found { entries, mark, end, capacity: bytes.len() as u64 })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_common::platform::disk::RealDisk;

    use super::*;

    fn open(dir: &Path, crashes: u64) -> Fences {
        let path = dir.join("fences");
        let found = read(&path).unwrap();
        Fences::open(path, found, 1, crashes, Arc::new(RealDisk), Arc::default()).unwrap()
    }

    fn uid(number: u64) -> SegmentUid {
        SegmentUid { partition_id: 1, number }
    }

    #[test]
    fn promises_survive_restarts_and_the_file_is_written_anew_when_it_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let fences = open(dir.path(), 0);
        // Twice as many changes as the file has room for, of few segments.
        let rounds = 2 * CAPACITY_BYTES_MIN / FenceEntry::BYTES as u64 / 100;
        for epoch in 1..=rounds {
            fences.record((0..100).map(uid), |entry| entry.promised = epoch).unwrap();
        }
        fences.forget(&[uid(7)]).unwrap();
        drop(fences);
        let fences = open(dir.path(), 0);
        assert_eq!(fences.get(uid(3)).unwrap().promised, rounds);
        assert!(fences.get(uid(7)).is_none());
        assert_eq!(fs::metadata(dir.path().join("fences")).unwrap().len(), CAPACITY_BYTES_MIN);
    }

    #[test]
    fn a_crash_of_the_machine_puts_what_was_known_in_doubt_until_it_is_whole_again() {
        let dir = tempfile::tempdir().unwrap();
        let fences = open(dir.path(), 0);
        fences.know(&[(uid(1), Known::Fresh)]).unwrap();
        assert!(!fences.suspect(uid(1), Durability::PageCache));
        drop(fences);
        let fences = open(dir.path(), 1);
        assert!(fences.suspect(uid(1), Durability::PageCache));
        assert!(!fences.suspect(uid(1), Durability::Synced), "nothing that a synced copy acknowledged can be missing");
        assert!(!fences.suspect(uid(2), Durability::PageCache), "it never acknowledged anything");
        fences.clear_suspect([uid(1)]).unwrap();
        fences.know(&[(uid(2), Known::Fresh)]).unwrap();
        assert!(!fences.suspect(uid(1), Durability::PageCache));
        drop(fences);
        assert!(open(dir.path(), 2).suspect(uid(2), Durability::PageCache));
    }

    #[test]
    fn a_crash_puts_no_settled_copy_in_doubt_until_it_is_appended_to() {
        let dir = tempfile::tempdir().unwrap();
        let fences = open(dir.path(), 0);
        fences.know(&[(uid(1), Known::Fresh), (uid(2), Known::Settled), (uid(3), Known::Settled)]).unwrap();
        fences.settle(&[(uid(1), 7), (uid(9), 7)]).unwrap();
        assert!(fences.get(uid(9)).is_none(), "what nobody has heard of stays unknown");
        fences.unsettle(&[uid(3)]).unwrap();
        drop(fences);
        let fences = open(dir.path(), 1);
        let doubtful = |fences: &Fences| [1, 2, 3].map(|number| fences.suspect(uid(number), Durability::PageCache));
        assert_eq!(doubtful(&fences), [false, false, true]);
        fences.settle(&[(uid(3), 7)]).unwrap();
        fences.unsettle(&[uid(1)]).unwrap();
        assert_eq!(doubtful(&fences), [false, false, true], "what is in doubt does not settle");
        drop(fences);
        assert_eq!(doubtful(&open(dir.path(), 2)), [true, false, true]);
    }

    #[test]
    fn a_torn_entry_is_passed_over() {
        let dir = tempfile::tempdir().unwrap();
        let fences = open(dir.path(), 0);
        fences.record([uid(1)], |entry| entry.promised = 4).unwrap();
        fences.record([uid(1)], |entry| entry.promised = 9).unwrap();
        drop(fences);
        let file = OpenOptions::new().write(true).open(dir.path().join("fences")).unwrap();
        // The first entry is the mark.
        std::os::unix::fs::FileExt::write_all_at(&file, &[0xaa; 10], 2 * 64 + 30).unwrap();
        assert_eq!(open(dir.path(), 0).get(uid(1)).unwrap().promised, 4);
    }

    #[test]
    fn a_file_that_cannot_be_written_anew_is_tried_again() {
        let dir = tempfile::tempdir().unwrap();
        let fences = open(dir.path(), 0);
        fences.record([uid(1)], |entry| entry.promised = 1).unwrap();
        lock(&fences.inner).capacity = 0;
        let in_the_way = dir.path().join("fences.spare");
        fs::remove_file(&in_the_way).unwrap();
        fs::create_dir(&in_the_way).unwrap();
        assert!(fences.record([uid(2)], |entry| entry.promised = 2).is_err());
        assert!(fences.get(uid(2)).is_none(), "what is not on the device is not promised");
        fs::remove_dir(&in_the_way).unwrap();
        fences.record([uid(2)], |entry| entry.promised = 2).unwrap();
        drop(fences);
        let fences = open(dir.path(), 0);
        assert_eq!([1, 2].map(|number| fences.get(uid(number)).unwrap().promised), [1, 2]);
    }
}
