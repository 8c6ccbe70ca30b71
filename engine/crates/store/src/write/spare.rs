//! Spare files: disk space for a busy segment's successor, allocated before that segment exists.
//!
//! Allocating space can make the file system read its free-space maps, which takes hundreds of milliseconds on a
//! saturated device. The file is locked meanwhile, so its partition would stall whichever thread made the call. A spare
//! file is allocated while it is unused, and later renamed. It holds no records, so a crash loses nothing with it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::types::SegmentUid;

use super::preallocate::FAST_SHARE;
use super::reuse::HOLD_TIME;
use crate::segment::Inner;
use crate::{SegmentSpec, Shared};

/// A half-full segment must be at least this large for its successor to get a spare file.
pub(crate) const HALF_BYTES_MIN: u64 = if cfg!(feature = "sim") { 4 << 10 } else { 8 << 20 };
/// It must also have become half full within this time. That is half of [`HOLD_TIME`].
const HALF_FULL_WITHIN: Duration = Duration::from_secs(30);

/// The spare files, by the segment that they are meant for.
#[derive(Debug, Default)]
pub(crate) struct Spares(Mutex<BTreeMap<SegmentUid, Spare>>);

#[derive(Debug)]
struct Spare {
    bytes: u64,
    /// It is an expired file, whose blocks are written already. See [`super::reuse`].
    is_reused: bool,
    made: Instant,
}

/// Returns true if a write calls for a spare file. `before` and `after` are the file size and the number of records.
pub(crate) fn is_due(spec: &SegmentSpec, before: (u64, u64), after: (u64, u64)) -> bool {
    let is_half_full = |(bytes, records)| bytes >= spec.segment_bytes / 2 || records >= spec.segment_entries / 2;
    is_half_full(after) && !is_half_full(before) && after.0 >= HALF_BYTES_MIN && spec.uid.rewrite() == 0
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
    pub(crate) fn has(&self, uid: SegmentUid) -> bool {
        self.0.lock().contains_key(&uid)
    }

    /// Provides a file of `bytes` for the successor of `segment`, if that segment fills fast. It is an expired file if
    /// possible, and otherwise a new one if space is plentiful.
    pub(crate) fn make(&self, segment: &Inner, bytes: u64) {
        let shared = &segment.shared;
        let uid = segment.spec.uid.next();
        let is_busy = segment.state().file_age().is_some_and(|age| age < HALF_FULL_WITHIN);
        // On a saturated disk, this task can run after the rollover. Nothing would take the file then.
        let is_late = segment.state().sealed_count().is_some();
        if !is_busy || is_late || self.has(uid) {
            return;
        }
        let plenty = shared.space.available(shared) / FAST_SHARE;
        let may_reuse = shared.reused.allows(uid, segment.spec.durability);
        let expired = may_reuse.then(|| shared.expired.take(shared, uid, bytes)).flatten();
        let spare = if let Some((file, length)) = expired {
            let rest = bytes - length;
            let has_rest = (1..=plenty).contains(&rest) && shared.disk.reserve(&file, length, rest).is_ok();
            Spare { bytes: if has_rest { bytes } else { length }, is_reused: true, made: Instant::now() }
        } else if bytes <= plenty {
            let path = shared.files.spare_path(uid);
            if let Err(error) = File::create(&path).and_then(|file| shared.disk.reserve(&file, 0, bytes)) {
                tracing::debug!(segment = %uid, %error, "failed to allocate a spare file");
                return shared.files.discard(&path);
            }
            Spare { bytes, is_reused: false, made: Instant::now() }
        } else {
            return;
        };
        self.0.lock().insert(uid, spare);
    }

    /// Makes the segment's spare file its segment file, and returns its allocated size. The caller has the write slot.
    pub(crate) fn take(&self, segment: &Arc<Inner>) -> Option<u64> {
        let shared = &segment.shared;
        let SegmentSpec { uid, durability, .. } = segment.spec;
        let spare = self.0.lock().remove(&uid)?;
        if !spare.is_reused && shared.files.use_spare(uid) {
            return Some(spare.bytes);
        }
        // The topic's durability may have changed since the previous segment.
        if spare.is_reused && shared.reused.allows(uid, durability) && shared.files.use_reused(uid) {
            shared.reused.add(segment);
            return Some(spare.bytes);
        }
        shared.files.discard(&spare.path(shared, uid));
        None
    }

    /// Deletes the spare file of a segment, if it has one.
    pub(crate) fn release(&self, shared: &Shared, uid: SegmentUid) {
        let spare = self.0.lock().remove(&uid);
        if let Some(spare) = spare {
            shared.files.discard(&spare.path(shared, uid));
        }
    }

    /// Deletes the spare and expired files that were not needed within [`HOLD_TIME`], for example because the writes
    /// have ended, and trims the reused files of that age. Returns false if the caller should try again soon.
    pub(crate) fn release_unused(&self, shared: &Shared, now: Instant) -> bool {
        let is_due = |since| since + HOLD_TIME <= now;
        self.release_if(shared, is_due).iter().for_each(|path| shared.files.discard(path));
        shared.reused.trim_if(is_due)
    }

    /// Like [`Spares::release_unused`], for files of any age. Returns once their space is free.
    ///
    /// This must not read the clock. The simulation drops a store outside its runtime, where that is the real one.
    pub(crate) fn release_all(&self, shared: &Shared) {
        // The next startup deletes what is left.
        self.release_if(shared, |_| true).iter().for_each(|path| _ = fs::remove_file(path));
        shared.reused.trim_if(|_| true);
    }

    /// Postpones the expiry of a spare file, so that only another cause can delete it during a test.
    #[cfg(test)]
    pub(crate) fn keep_for_an_hour(&self, uid: SegmentUid) {
        self.0.lock().entry(uid).and_modify(|spare| spare.made += Duration::from_hours(1));
    }

    /// Gives up the spare and expired files whose wait began at a time that `is_due`, and returns their paths.
    fn release_if(&self, shared: &Shared, is_due: impl Fn(Instant) -> bool) -> Vec<PathBuf> {
        let old: Vec<_> = self.0.lock().extract_if(.., |_, spare| is_due(spare.made)).collect();
        old.into_iter().map(|(uid, spare)| spare.path(shared, uid)).chain(shared.expired.release_if(is_due)).collect()
    }
}

impl Spare {
    fn path(&self, shared: &Shared, uid: SegmentUid) -> PathBuf {
        if self.is_reused { shared.files.reused_path(uid) } else { shared.files.spare_path(uid) }
    }
}
