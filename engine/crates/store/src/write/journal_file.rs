//! The journal's file, which is filled with zeros just ahead of the rounds.
//!
//! Overwriting allocated blocks changes no file system metadata, so each round costs one write and one device cache
//! flush. The zeros are written in steps. All at once, they would hold up the first round for so long that a slow disk
//! would count as stalled, and on all replicas together.
//!
//! The zeros are evicted from the page cache, which would hold them in large folios. The kernel writes a folio only once
//! at a time, so rounds that shared one would wait for each other.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::path::Path;

use walrus_common::platform::atomic_file::sync_parent;
use walrus_common::platform::disk::Disk;

use super::journal::{PAGE, ROUND_BYTES_MAX};
use crate::Shared;

/// Size of each half of the file, unless the file system is small.
const HALF_BYTES: u64 = if cfg!(feature = "sim") { 256 << 10 } else { 32 << 20 };
/// Each half takes at most this fraction of the file system.
const HALF_SHARE: u64 = 64;
/// The file grows by multiples of this.
const STEP_BYTES: u64 = ROUND_BYTES_MAX as u64;

/// Returns the size of each half on a file system of `total_bytes`. Replay does not depend on it.
pub(super) fn half_bytes(total_bytes: u64) -> u64 {
    // The largest round exceeds one step by its headers.
    (total_bytes / HALF_SHARE / STEP_BYTES * STEP_BYTES).clamp(2 * STEP_BYTES, HALF_BYTES)
}

/// The open file.
pub(super) struct JournalFile {
    file: File,
    /// The blocks below this position are allocated.
    filled_end: u64,
}

impl JournalFile {
    /// Opens or creates the file.
    pub(super) fn open(path: &Path, disk: &dyn Disk) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        sync_parent(path)?;
        // Keep the first page: if a crash left the file empty, `mark` has since written the journal id there.
        let filled_end = file.metadata()?.len().next_multiple_of(PAGE);
        disk.evict(&file, 0, filled_end);
        Ok(JournalFile { file, filled_end })
    }

    /// Fills the file up to `end`.
    pub(super) fn fill_to(&mut self, shared: &Shared, end: u64) -> io::Result<()> {
        if end > self.filled_end {
            let length = end.next_multiple_of(STEP_BYTES) - self.filled_end;
            // The last free space of a disk is better spent on records.
            if length > shared.space.available(shared) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            shared.disk.reserve(&self.file, self.filled_end, length)?;
            shared.disk.write(&self.file, self.filled_end, &mut [IoSlice::new(&vec![0; length as usize])], true)?;
            shared.disk.evict(&self.file, self.filled_end, length);
            self.filled_end += length;
        }
        Ok(())
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use walrus_common::platform::disk::RealDisk;

    use super::*;
    use crate::write::journal::{is_marked, mark};
    use crate::{Store, StoreConfig};

    #[test]
    fn the_journal_takes_a_small_share_of_a_small_disk() {
        assert_eq!([48 << 20, 500 << 20, 2 << 30, u64::MAX].map(half_bytes), [2 << 20, 7 << 20, 32 << 20, 32 << 20]);
    }

    /// Simulates a power cut right after the file was created. Without the id, the next startup would reject the file.
    #[test]
    fn the_file_grows_in_steps_and_keeps_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path().join("data"))).unwrap();
        let path = dir.path().join("journal");
        File::create(&path).unwrap();
        assert!(mark(&path, 7, &RealDisk).unwrap());
        let mut file = JournalFile::open(&path, &RealDisk).unwrap();
        let lengths = [2 * PAGE, STEP_BYTES, STEP_BYTES + PAGE, PAGE]
            .map(|end| file.fill_to(&store.running.shared, end).and_then(|()| path.metadata()).unwrap().len());
        assert_eq!(lengths, [STEP_BYTES, STEP_BYTES, 2 * STEP_BYTES, 2 * STEP_BYTES]);
        assert!(is_marked(&path, 7, &RealDisk));
    }
}
