//! Spare files: disk space for a busy segment's successor, allocated before that segment exists.
//!
//! Allocating space can make the file system read its free-space maps, which takes hundreds of milliseconds on a
//! saturated device. The file is locked meanwhile, so its partition would stall whichever thread made the call. A spare
//! file is allocated while it is unused, and later renamed. It holds no data, so a crash loses nothing with it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::types::{Durability, SegmentUid};

use super::preallocate::FAST_SHARE;
use crate::segment::Inner;
use crate::{SegmentSpec, Shared};

/// A half-full segment must be at least this large for its successor to get a spare file.
pub(crate) const HALF_BYTES_MIN: u64 = if cfg!(feature = "sim") { 4 << 10 } else { 8 << 20 };
/// It must also have become half full within this time. An unused spare file is deleted after twice as long.
const HALF_FULL_WITHIN: Duration = Duration::from_secs(30);

/// The spare files, by the segment that they are meant for.
#[derive(Debug, Default)]
pub(crate) struct Spares(Mutex<BTreeMap<SegmentUid, Spare>>);

#[derive(Debug)]
struct Spare {
    bytes: u64,
    made: Instant,
}

/// Returns true if a write calls for a spare file. `before` and `after` are the file size and the number of records.
pub(crate) fn is_due(spec: &SegmentSpec, before: (u64, u64), after: (u64, u64)) -> bool {
    let is_half_full = |(bytes, records)| bytes >= spec.segment_bytes / 2 || records >= spec.segment_entries / 2;
    is_half_full(after)
        && !is_half_full(before)
        && after.0 >= HALF_BYTES_MIN
        && spec.durability == Durability::PageCache
        && spec.uid.rewrite() == 0
}

/// Makes a spare file on a thread of its own, so that writeback continues meanwhile.
pub(crate) fn start_making(segment: Arc<Inner>, bytes: u64) {
    let make = move || segment.shared.spares.make(&segment, bytes);
    if cfg!(feature = "sim") {
        return make();
    }
    // Without a spare file, the successor allocates its space itself.
    let _ = std::thread::Builder::new().name("walrus-spare".into()).spawn(make);
}

impl Spares {
    #[cfg(test)]
    pub(crate) fn has(&self, uid: SegmentUid) -> bool {
        self.0.lock().contains_key(&uid)
    }

    /// Allocates a file of `bytes` for the successor of `segment`, if that segment fills fast and space is plentiful.
    fn make(&self, segment: &Inner, bytes: u64) {
        let (shared, uid) = (&segment.shared, segment.spec.uid.next());
        let is_busy = segment.state().file_age().is_some_and(|age| age < HALF_FULL_WITHIN);
        if !is_busy || bytes > shared.space.available(shared) / FAST_SHARE {
            return;
        }
        match File::create(shared.files.spare_path(uid)).and_then(|file| shared.disk.reserve(&file, 0, bytes)) {
            Ok(()) => drop(self.0.lock().insert(uid, Spare { bytes, made: Instant::now() })),
            Err(error) => {
                tracing::debug!(segment = %uid, %error, "failed to allocate a spare file");
                remove(shared, uid);
            }
        }
    }

    /// Makes the segment's spare file its segment file, and returns its allocated size.
    pub(crate) fn take(&self, shared: &Shared, uid: SegmentUid) -> Option<u64> {
        let spare = self.0.lock().remove(&uid)?;
        if shared.files.use_spare(uid) {
            return Some(spare.bytes);
        }
        remove(shared, uid);
        None
    }

    /// Deletes the spare files that were not needed, for example because the segment went to other nodes.
    pub(crate) fn remove_unused(&self, shared: &Shared) {
        self.remove_older_than(shared, 2 * HALF_FULL_WITHIN);
    }

    pub(crate) fn remove_all(&self, shared: &Shared) {
        self.remove_older_than(shared, Duration::ZERO);
    }

    fn remove_older_than(&self, shared: &Shared, age: Duration) {
        let old: Vec<_> = self.0.lock().extract_if(.., |_, spare| spare.made.elapsed() >= age).collect();
        old.into_iter().for_each(|(uid, _)| remove(shared, uid));
    }
}

fn remove(shared: &Shared, uid: SegmentUid) {
    // The next startup deletes what is left.
    let _ = fs::remove_file(shared.files.spare_path(uid));
}
