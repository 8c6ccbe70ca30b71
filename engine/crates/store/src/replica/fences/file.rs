//! Reads the `fences` file, appends entries to it, and rewrites it when it is full.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use walrus_common::platform::atomic_file;
use walrus_common::platform::disk::Disk;
use walrus_common::types::{Epoch, PartitionId, SegmentUid};
#[cfg(feature = "sim")]
use walrus_common::{platform::disk, sim::steps, sim::steps::Step};

use super::Entries;
use super::index_limits::Windows;
use crate::format::FenceEntry;
use crate::{StallDetector, StoreError};

/// Minimum file size: 16,384 entries. It is smaller in the simulation, which copies the file at every crash.
pub(super) const CAPACITY_BYTES_MIN: u64 = if cfg!(feature = "sim") { 32 << 10 } else { 1 << 20 };

#[derive(Debug)]
pub(super) struct FencesFile {
    path: PathBuf,
    pub(super) disk: Arc<dyn Disk>,
    /// The directory stamp of this incarnation. See [`crate::recovery::consistency`].
    stamp: u64,
    writes: Arc<StallDetector>,
    pub(super) file: Option<File>,
    end: u64,
    pub(super) capacity: u64,
    pub(super) entries: Entries,
    pub(super) windows: Arc<Mutex<Windows>>,
    /// Segments that this incarnation may have accepted records for on the strength of an existing entry.
    pub(super) relied_on: HashSet<SegmentUid>,
    /// A write failed, so the file's contents are unknown until it is rewritten.
    failed: bool,
}

impl FencesFile {
    pub(super) fn open(
        path: PathBuf,
        found: StoredFences,
        stamp: u64,
        disk: Arc<dyn Disk>,
        writes: Arc<StallDetector>,
    ) -> Result<Self, StoreError> {
        let what = format!("opening {}", path.display());
        let failed = |error| StoreError::io(what.clone(), error);
        let StoredFences { entries, mut bytes, capacity, .. } = found;
        let entries = Arc::new(Mutex::new(entries));
        let windows = Arc::default();
        let relied_on = HashSet::new();
        let mut opened = Self {
            path,
            disk,
            stamp,
            writes,
            file: None,
            end: 0,
            capacity,
            entries,
            windows,
            relied_on,
            failed: false,
        };
        bytes.extend(stamp_entry(stamp).encode());
        if capacity >= bytes.len() as u64 {
            // Write in place, so that the node can start on a full disk. Include the entries that were read: one whose
            // write has failed may be only in the page cache, marked clean, and would now pass for durable.
            opened.file = Some(OpenOptions::new().read(true).write(true).open(&opened.path).map_err(failed)?);
            opened.append(&bytes).map_err(failed)?;
            if let Err(error) = atomic_file::reserve_spare(&opened.path, capacity) {
                tracing::debug!(%error, "failed to reserve space for the next fences file");
            }
        } else {
            opened.rewrite().map_err(failed)?;
        }
        Ok(opened)
    }

    /// Persists the entries with one write, and applies them in memory only if that succeeds.
    pub(super) fn put(&mut self, changed: Vec<FenceEntry>) -> Result<(), StoreError> {
        if changed.is_empty() {
            return Ok(());
        }
        let mut io_guard = self.writes.begin();
        io_guard.declare_write(changed.len() * FenceEntry::BYTES);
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
    pub(super) fn check(&mut self) -> Result<(), StoreError> {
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
        let file = atomic_file::write(&self.path, &bytes, || self.writes.record_progress())?;
        self.file = Some(file);
        self.end = end;
        self.capacity = capacity;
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
        length_min: 0,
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
    /// The file without the zeros at its end.
    bytes: Vec<u8>,
    capacity: u64,
}

/// Reads the file and returns the last entry of each segment.
///
/// An invalid entry is treated as torn by a power failure and skipped, because its write was never confirmed to a
/// caller. Valid entries after it are kept: a fence epoch that is higher than reported is safe.
pub(crate) fn read(path: &Path) -> io::Result<StoredFences> {
    let mut bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(StoredFences::default()),
        Err(error) => return Err(error),
    };
    let mut entries = HashMap::new();
    let mut end = 0;
    for (index, slot) in bytes.as_chunks::<{ FenceEntry::BYTES }>().0.iter().enumerate() {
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
    // The file is created with room to spare. One that is cut off has forgotten promises, like one of another start.
    let capacity = bytes.len() as u64;
    let is_truncated = capacity < CAPACITY_BYTES_MIN && end + FenceEntry::BYTES as u64 > capacity;
    let stamp = entries.remove(&STAMP_UID).map(|entry| entry.fence_epoch.0).filter(|_| !is_truncated);
    bytes.truncate(end as usize);
    Ok(StoredFences { entries, stamp, bytes, capacity })
}
