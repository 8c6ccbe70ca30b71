//! The `fences` file, which stores the fence epoch, suspect flag, clean marker, minimum length and index limit of each
//! local replica.
//!
//! A fence epoch must survive a restart. A replica that forgot it could accept a record from a stale leader, which
//! would then acknowledge a record that the seal truncates. [`Fences::record`] therefore returns only after the change
//! is durable (`O_DSYNC`). The file is preallocated and zero-filled, so a change costs one write and no file system
//! journal commit. Changes to many segments share that write.
//!
//! A replica is *suspect* if it may have lost records that it acknowledged. A power failure makes every page-cache
//! replica suspect, even one whose file has disappeared. For that reason the entry is written before the replica's
//! first acknowledgement. Only replicas with a clean marker are exempt (see [`crate::flush::clean_marker`]).

mod file;
pub(crate) mod index_limits;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
#[cfg(feature = "sim")]
use walrus_common::platform::disk;
use walrus_common::platform::disk::Disk;
#[cfg(feature = "sim")]
use walrus_common::sim::steps;
#[cfg(feature = "sim")]
use walrus_common::sim::steps::Step;
use walrus_common::types::{Durability, Epoch, SegmentUid};

use self::file::FencesFile;
pub(crate) use self::file::{StoredFences, read};
use self::index_limits::{HEADROOM_MIN, Windows};
use crate::StoreError;
use crate::disk::stall_detector::StallDetector;
use crate::format::FenceEntry;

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
    inner: Mutex<FencesFile>,
    /// Locked after `inner` and before `entries`, and never during I/O.
    windows: Arc<Mutex<Windows>>,
}

impl Fences {
    /// Opens or creates the file at `path` and writes `stamp` to it. `found` is the result of [`read`], `crashes` is
    /// the number of power failures so far, and `writes` tracks the file's writes for stall detection.
    pub(crate) fn open(
        path: PathBuf,
        mut found: StoredFences,
        stamp: u64,
        crashes: u64,
        disk: Arc<dyn Disk>,
        writes: Arc<StallDetector>,
    ) -> Result<Self, StoreError> {
        for entry in found.entries.values_mut().filter(|entry| entry.clean_length.is_some()) {
            // The clean marker protected the replica from all power failures so far.
            entry.complete_since = crashes;
        }
        let inner = FencesFile::open(path, found, stamp, disk, writes)?;
        Ok(Fences {
            crashes,
            entries: Arc::clone(&inner.entries),
            windows: Arc::clone(&inner.windows),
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
                length_min: 0,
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
            Some(FenceEntry { clean_length: Some(*length), length_min: *length, ..entry })
        });
        let clean = clean.collect();
        inner.put(clean)
    }

    /// Records that replicas have reached these lengths. Skips those that are unregistered or have a clean marker, and
    /// those whose recorded length is more than `1 / growth` of the new one.
    ///
    /// A segment's own file cannot show that it is missing, empty or outdated.
    pub(crate) fn record_lengths(&self, lengths: &[(SegmentUid, u64)], growth: u64) -> Result<(), StoreError> {
        let raised = |(uid, length): &(SegmentUid, u64)| {
            let entry = self.get(*uid).filter(|entry| entry.clean_length.is_none())?;
            let is_due = *length > entry.length_min.saturating_mul(growth);
            is_due.then_some(FenceEntry { length_min: *length, ..entry })
        };
        // Most calls change nothing, and need not wait for a write in progress.
        if lengths.iter().all(|length| raised(length).is_none()) {
            return Ok(());
        }
        let mut inner = self.inner.lock();
        inner.put(lengths.iter().filter_map(raised).collect())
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
                entry.index_limit = Some(HEADROOM_MIN);
            }
            // `Fresh` keeps a clean marker that was written in the meantime. The first append removes it.
            let complete = self.is_complete(entry);
            if kind == EntryKind::Clean || (kind == EntryKind::Fresh && !complete) {
                entry.complete_since = self.crashes;
                entry.suspect = false;
                entry.clean_length = (kind == EntryKind::Clean).then_some(0);
                entry.length_min = 0;
            }
        })
    }

    /// Ensures that each of these segments, whose predecessors have just been opened, has an entry.
    pub(crate) fn register_ahead(&self, segments: &[SegmentUid]) -> Result<(), StoreError> {
        self.record(segments.iter().copied(), |entry| {
            if self.get(entry.uid).is_none() {
                entry.index_limit = Some(self.inherited_limit(entry.uid));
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

#[cfg(test)]
mod tests;
