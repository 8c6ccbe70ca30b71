//! The `fences` file, which stores the fence epoch, suspect flag, clean marker and index limit of each local replica.
//!
//! A fence epoch must survive a restart. A replica that forgot it could accept a record from a stale leader, which
//! would then acknowledge a record that the seal truncates. [`Fences::record`] therefore returns only after the change
//! is durable (`O_DSYNC`). The file is preallocated and zero-filled, so a change costs one write and no file system
//! journal commit. Changes to many segments share that write.
//!
//! A replica is *suspect* if it may have lost records that it acknowledged. A power failure makes every page-cache
//! replica suspect, even one whose file has disappeared. For that reason the entry is written before the replica's
//! first acknowledgement. Only replicas with a clean marker are exempt (see [`crate::replica::clean_marker`]).

pub(crate) mod index_limits;

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::atomic_file;
#[cfg(feature = "sim")]
use walrus_common::platform::disk;
use walrus_common::platform::disk::Disk;
#[cfg(feature = "sim")]
use walrus_common::sim::steps;
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};

use self::index_limits::Windows;
use crate::StoreError;
use crate::disk::stall_detector::StallDetector;
use crate::format::FenceEntry;

/// Minimum file size: 16,384 entries. It is smaller in the simulation, which copies the file at every crash.
const CAPACITY_BYTES_MIN: u64 = if cfg!(feature = "sim") { 32 << 10 } else { 1 << 20 };

/// What is known about a replica when it is registered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// Nothing, so an existing entry is left unchanged.
    Plain,
    /// The segment was just opened, so an empty replica is complete.
    Fresh,
    /// Like `Fresh`, and no append has started, so the replica gets a clean marker.
    Clean,
}

type Entries = Arc<Mutex<HashMap<SegmentUid, FenceEntry>>>;

/// The fence entries, in memory and on disk.
#[derive(Debug)]
pub(crate) struct Fences {
    /// Number of power failures that this data directory has been through.
    crashes: u64,
    /// The durable entries. They have a lock of their own, so that a reader never waits for a write to the file.
    entries: Entries,
    /// Held from reading an entry until its change is durable.
    inner: Mutex<Inner>,
    /// Locked after `inner` and before `entries`, and never during I/O.
    windows: Arc<Mutex<Windows>>,
    /// New replicas get an index limit.
    has_limits: AtomicBool,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    /// The directory stamp of this incarnation. See [`crate::recovery::consistency`].
    stamp: u64,
    writes: Arc<StallDetector>,
    file: Option<File>,
    end: u64,
    capacity: u64,
    entries: Entries,
    windows: Arc<Mutex<Windows>>,
    /// Segments that this incarnation may have accepted records for on the strength of an existing entry.
    relied_on: HashSet<SegmentUid>,
    /// A write failed, so the file's contents are unknown until it is rewritten.
    failed: bool,
}

impl Fences {
    /// Opens or creates the file at `path` and writes `stamp` to it. `found` is the result of [`read`], `crashes` is
    /// the number of power failures so far, and `writes` tracks the file's writes for stall detection.
    pub(crate) fn open(
        path: PathBuf,
        found: StoredFences,
        stamp: u64,
        crashes: u64,
        disk: Arc<dyn Disk>,
        writes: Arc<StallDetector>,
    ) -> Result<Self, StoreError> {
        let what = format!("opening {}", path.display());
        let failed = |error| StoreError::io(what.clone(), error);
        let StoredFences { mut entries, end, capacity, .. } = found;
        for entry in entries.values_mut().filter(|entry| entry.clean_length.is_some()) {
            // The clean marker protected the replica from all power failures so far.
            entry.complete_since = crashes;
        }
        let (entries, relied_on) = (Arc::new(Mutex::new(entries)), HashSet::new());
        let windows = Arc::default();
        let mut inner =
            Inner { path, disk, stamp, writes, file: None, end, capacity, entries, windows, relied_on, failed: false };
        if capacity > end {
            // Append in place, so that the node can start on a full disk.
            inner.file = Some(OpenOptions::new().read(true).write(true).open(&inner.path).map_err(failed)?);
            inner.append(&stamp_entry(stamp).encode()).map_err(failed)?;
            if let Err(error) = atomic_file::reserve_spare(&inner.path, capacity) {
                tracing::debug!(%error, "failed to reserve space for the next fences file");
            }
        } else {
            inner.rewrite().map_err(failed)?;
        }
        Ok(Fences {
            crashes,
            entries: Arc::clone(&inner.entries),
            windows: Arc::clone(&inner.windows),
            has_limits: AtomicBool::new(false),
            inner: Mutex::new(inner),
        })
    }

    /// Returns the segment's entry, if it is registered.
    pub(crate) fn get(&self, uid: SegmentUid) -> Option<FenceEntry> {
        self.entries.lock().get(&uid).copied()
    }

    /// Returns true if the replica may have lost records that it acknowledged.
    pub(crate) fn suspect(&self, uid: SegmentUid, durability: Durability) -> bool {
        self.get(uid).is_some_and(|entry| {
            let lost_by_crash = durability == Durability::PageCache && entry.complete_since < self.crashes;
            entry.suspect || (lost_by_crash && !injected_bugs::is_on(Bug::CrashForgotten))
        })
    }

    /// Returns true if the replica has no entry, or if power has failed since it was last known to be complete.
    pub(crate) fn may_be_torn(&self, uid: SegmentUid) -> bool {
        self.get(uid).is_none_or(|entry| entry.complete_since < self.crashes)
    }

    /// Applies `change` to the entries of `segments` and persists them with one fsync. A missing entry starts as
    /// complete and unfenced. Unchanged entries are not written.
    pub(crate) fn record(
        &self,
        segments: impl IntoIterator<Item = SegmentUid>,
        change: impl Fn(&mut FenceEntry),
    ) -> Result<(), StoreError> {
        let mut inner = self.inner.lock();
        let mut changed = Vec::new();
        for uid in segments {
            let known = self.get(uid);
            let mut entry = known.unwrap_or(FenceEntry {
                uid,
                fence_epoch: Epoch::NONE,
                complete_since: self.crashes,
                suspect: false,
                clean_length: None,
                index_limit: None,
                forgotten: false,
            });
            change(&mut entry);
            if known != Some(entry) {
                changed.push(entry);
            }
        }
        inner.put(changed)
    }

    /// Writes clean markers for idle, fully fsynced replicas with the given lengths. Skips suspect and unregistered
    /// ones.
    pub(crate) fn mark_clean(&self, lengths: &[(SegmentUid, u64)]) -> Result<(), StoreError> {
        let mut inner = self.inner.lock();
        let clean = lengths.iter().filter_map(|(uid, length)| {
            let entry = self.get(*uid).filter(|entry| self.is_complete(entry))?;
            Some(FenceEntry { clean_length: Some(*length), ..entry })
        });
        let clean = clean.collect();
        inner.put(clean)
    }

    /// Removes the clean markers before an append. If this fails, the caller must not write to the replicas.
    pub(crate) fn unmark_clean(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        let mut inner = self.inner.lock();
        // Do this even if no marker is set in memory, because a failed write may still have reached the device.
        inner.check()?;
        let known = segments.iter().filter_map(|uid| self.get(*uid));
        let changed =
            known.filter(|entry| entry.clean_length.is_some()).map(|entry| FenceEntry { clean_length: None, ..entry });
        let changed = changed.collect();
        inner.put(changed)
    }

    /// Returns true if the segment has an entry. With `fresh`, the entry must also show the replica as complete.
    pub(crate) fn is_registered(&self, uid: SegmentUid, fresh: bool) -> bool {
        self.get(uid).is_some_and(|entry| !fresh || self.is_complete(&entry))
    }

    /// Like [`Fences::is_registered`], and also prevents [`Fences::withdraw`] from removing the entry.
    pub(crate) fn rely_on(&self, uid: SegmentUid, fresh: bool) -> bool {
        self.inner.lock().relied_on.insert(uid);
        self.is_registered(uid, fresh)
    }

    /// Removes the entries of `segments` that are unfenced and unused by this incarnation. See
    /// [`crate::Store::withdraw`].
    pub(crate) fn withdraw(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        let mut inner = self.inner.lock();
        let is_unused = |entry: &FenceEntry| entry.fence_epoch == Epoch::NONE && !inner.relied_on.contains(&entry.uid);
        let entries = segments.iter().filter_map(|uid| self.get(*uid));
        let unused = entries.filter(is_unused).map(|entry| FenceEntry { forgotten: true, ..entry }).collect();
        inner.put(unused)?;
        #[cfg(feature = "sim")]
        for uid in segments.iter().filter(|uid| self.get(**uid).is_none()) {
            steps::replica(disk::address(&inner.disk), *uid, Step::Noted { settled: true });
        }
        Ok(())
    }

    fn is_complete(&self, entry: &FenceEntry) -> bool {
        entry.complete_since == self.crashes && !entry.suspect
    }

    /// Ensures that each segment has an entry. This must precede its first acknowledgement.
    pub(crate) fn register(&self, segments: &[(SegmentUid, EntryKind)]) -> Result<(), StoreError> {
        let kind: HashMap<SegmentUid, EntryKind> = segments.iter().copied().collect();
        self.record(segments.iter().map(|(uid, _)| *uid), |entry| {
            let kind = kind[&entry.uid];
            // Only a new entry can get a limit, because it is unknown how much an older replica has acknowledged.
            if self.get(entry.uid).is_none() {
                entry.index_limit = self.first_limit();
            }
            // `Fresh` keeps a clean marker that was written in the meantime. The first append removes it.
            let complete = self.is_complete(entry);
            if kind == EntryKind::Clean || (kind == EntryKind::Fresh && !complete) {
                entry.complete_since = self.crashes;
                entry.suspect = false;
                entry.clean_length = (kind == EntryKind::Clean).then_some(0);
            }
        })
    }

    /// Ensures that each of these segments, whose predecessors have just been opened, has an entry.
    pub(crate) fn register_ahead(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        self.record(segments.iter().copied(), |entry| {
            if self.get(entry.uid).is_none() {
                entry.index_limit = self.inherited_limit(entry.uid);
            }
        })
    }

    /// Returns all segments that have an entry.
    pub(crate) fn all(&self) -> Vec<SegmentUid> {
        self.entries.lock().keys().copied().collect()
    }

    /// Records that the replicas again hold every record that they acknowledged.
    pub(crate) fn clear_suspect(&self, uids: impl IntoIterator<Item = SegmentUid>) -> Result<(), StoreError> {
        let crashes = self.crashes;
        self.record(uids, |entry| {
            entry.complete_since = crashes;
            entry.suspect = false;
        })
    }

    /// Marks every replica without a clean marker as suspect.
    pub(crate) fn mark_all_suspect(&self) -> Result<(), StoreError> {
        self.record(self.all(), |entry| entry.suspect |= entry.clean_length.is_none())
    }

    /// Removes the entries of segments that are deleted, or sealed and complete on this node.
    pub(crate) fn forget(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        let known: Vec<SegmentUid> = {
            // Wait for a write in progress, which may add one of these entries.
            let _inner = self.inner.lock();
            segments.iter().copied().filter(|uid| self.get(*uid).is_some()).collect()
        };
        #[cfg(feature = "sim")]
        for uid in &known {
            walrus_common::sim::fence_check::forgotten(disk::address(&self.inner.lock().disk), *uid);
        }
        self.record(known, |entry| entry.forgotten = true)
    }
}

impl Inner {
    /// Persists the entries with one write, and applies them in memory only if that succeeds.
    fn put(&mut self, changed: Vec<FenceEntry>) -> Result<(), StoreError> {
        if changed.is_empty() {
            return Ok(());
        }
        let _io_guard = self.writes.begin();
        self.check()?;
        let bytes: Vec<u8> = changed.iter().flat_map(FenceEntry::encode).collect();
        self.append(&bytes).map_err(|error| StoreError::io(format!("writing {}", self.path.display()), error))?;
        for entry in changed {
            #[cfg(feature = "sim")]
            steps::replica(disk::address(&self.disk), entry.uid, Step::Noted { settled: entry.clean_length.is_some() });
            if entry.forgotten {
                self.entries.lock().remove(&entry.uid);
                self.windows.lock().remove(entry.uid);
                self.relied_on.remove(&entry.uid);
            } else {
                self.entries.lock().insert(entry.uid, entry);
            }
        }
        Ok(())
    }

    /// Rewrites the file from memory if an earlier write failed.
    fn check(&mut self) -> Result<(), StoreError> {
        if self.failed {
            self.rewrite().map_err(|error| StoreError::io(format!("writing {}", self.path.display()), error))?;
        }
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        while self.end + bytes.len() as u64 > self.capacity {
            self.rewrite()?;
            self.capacity = self.capacity.max(self.end + bytes.len() as u64);
        }
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        self.disk.write(file, self.end, &mut [IoSlice::new(bytes)], true).inspect_err(|_| self.failed = true)?;
        self.end += bytes.len() as u64;
        Ok(())
    }

    /// Atomically replaces the file with the current entries, followed by zeros. If this fails before the rename, the
    /// old file remains valid.
    fn rewrite(&mut self) -> io::Result<()> {
        let mut bytes = stamp_entry(self.stamp).encode().to_vec();
        bytes.extend(self.entries.lock().values().flat_map(FenceEntry::encode));
        let end = bytes.len() as u64;
        let grown = atomic_file::reserve_spare(&self.path, (2 * end).max(CAPACITY_BYTES_MIN));
        // On a full disk, make do with the space that was reserved earlier.
        let capacity = atomic_file::spare_bytes(&self.path);
        if capacity < end {
            grown?;
        }
        bytes.resize(capacity as usize, 0);
        let file = atomic_file::write(&self.path, &bytes)?;
        (self.file, self.end, self.capacity) = (Some(file), end, capacity);
        // Until the rename is durable, a crash could leave either file.
        self.failed = true;
        atomic_file::install(&self.path, capacity)?;
        self.failed = false;
        Ok(())
    }
}

/// The directory stamp is stored as the fence epoch of this segment, which cannot exist: partition ids start at 1.
const STAMP_UID: SegmentUid = SegmentUid { partition_id: PartitionId(0), number: 0 };

fn stamp_entry(stamp: u64) -> FenceEntry {
    FenceEntry {
        uid: STAMP_UID,
        fence_epoch: Epoch(stamp),
        complete_since: 0,
        suspect: false,
        clean_length: None,
        index_limit: None,
        forgotten: false,
    }
}

/// The contents of the file at startup.
#[derive(Debug, Default)]
pub(crate) struct StoredFences {
    pub(crate) entries: HashMap<SegmentUid, FenceEntry>,
    /// The directory stamp of the last incarnation that used the file.
    pub(crate) stamp: Option<u64>,
    /// File position after which there are only zeros.
    end: u64,
    capacity: u64,
}

/// Reads the file and returns the last entry of each segment.
///
/// An invalid entry is treated as torn by a power failure and skipped, because its write was never confirmed to a
/// caller. Valid entries after it are kept: a fence epoch that is higher than reported is safe.
pub(crate) fn read(path: &Path) -> io::Result<StoredFences> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(StoredFences::default()),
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
            Err(error) => tracing::warn!(path = %path.display(), %error, "skipping a torn fence entry"),
        }
    }
    let stamp = entries.remove(&STAMP_UID).map(|entry| entry.fence_epoch.0);
    Ok(StoredFences { entries, stamp, end, capacity: bytes.len() as u64 })
}

#[cfg(test)]
mod tests;
