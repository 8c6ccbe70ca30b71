//! Whether a store can do its work: its disk answers, and takes records.
//!
//! A node that talks but cannot store must not keep its topics from others. So it asks for no lease
//! while its disk hangs, and says with each request for one whether it takes records
//! (`metadata/self_check.rs`).

use std::fs::OpenOptions;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::clock;
use walrus_common::platform::disk::Disk;
use walrus_common::platform::lock::lock;
use walrus_common::types::Durability;

use super::segment_files;
use super::segment_files::Files;
use super::stall_detector::{IoGuard, StallDetector};
use crate::StoreError;

/// Between a failed write and the next trial; doubles each time that a trial has promised too much.
const TRIAL_PAUSE_MIN: Duration = Duration::from_millis(200);
const TRIAL_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Space that a disk must have before it takes records again.
const TRIAL_BYTES: u64 = 4 << 20;
/// After so many pauses without a failure the next one begins with the shortest pause again.
const PAUSES_OF_TRUST: u32 = 10;

/// What the disk of a store is able to do now.
#[derive(Debug, Default)]
pub struct Health {
    /// Writes that end in the page cache.
    cached: Arc<StallDetector>,
    /// Writes that are flushed.
    synced: Arc<StallDetector>,
    refuses: AtomicBool,
    refusal: Mutex<Refusal>,
}

#[derive(Debug, Default)]
struct Refusal {
    /// Why nothing is taken.
    error: Option<StoreError>,
    /// When it is tried again, or was tried with success.
    trial: Option<Instant>,
    pause: Duration,
}

impl Health {
    /// A write begins.
    pub(crate) fn begin(&self, durability: Durability) -> IoGuard {
        self.stall_detector(durability).begin()
    }

    pub(crate) fn stall_detector(&self, durability: Durability) -> &Arc<StallDetector> {
        match durability {
            Durability::PageCache => &self.cached,
            Durability::Synced => &self.synced,
        }
    }

    /// Has no write ended for a second, though one was under way? To be asked several times a second.
    pub fn hangs(&self, now: clock::Instant) -> bool {
        // Both, since each counts from its last look.
        let (cached, synced) = (self.cached.hangs(now), self.synced.hangs(now));
        cached || synced
    }

    /// Why the disk takes no records: it is full, or every write fails. Cheap while it does.
    pub fn refusal(&self) -> Option<StoreError> {
        if self.refuses.load(Ordering::Acquire) { lock(&self.refusal).error.clone() } else { None }
    }

    /// A write has failed: nothing is taken until a trial has shown that another one may succeed.
    pub(crate) fn note_failure(&self, error: &StoreError) {
        let mut refusal = lock(&self.refusal);
        if refusal.error.is_some() {
            return;
        }
        let trusted = refusal.trial.is_none_or(|tried| tried.elapsed() > refusal.pause * PAUSES_OF_TRUST);
        refusal.pause = if trusted { TRIAL_PAUSE_MIN } else { (2 * refusal.pause).min(TRIAL_PAUSE_MAX) };
        // The first trial of all may come at once: most failures are of one segment.
        refusal.trial = Some(if trusted { Instant::now() } else { Instant::now() + refusal.pause });
        refusal.error = Some(error.clone());
        self.refuses.store(true, Ordering::Release);
    }

    /// Is it time for a trial?
    pub(crate) fn is_trial_due(&self) -> bool {
        let refusal = lock(&self.refusal);
        refusal.error.is_some() && refusal.trial.is_none_or(|trial| Instant::now() >= trial)
    }

    /// What a trial has found. True: records are taken from now on.
    pub(crate) fn note_trial(&self, outcome: Result<(), StoreError>) -> bool {
        let mut refusal = lock(&self.refusal);
        let pause = if outcome.is_ok() { Duration::ZERO } else { refusal.pause };
        refusal.trial = Some(Instant::now() + pause);
        refusal.error = outcome.err();
        self.refuses.store(refusal.error.is_some(), Ordering::Release);
        refusal.error.is_none()
    }
}

/// Does what the first write of a segment does: makes a file, takes space, and writes. So whatever was
/// used up (bytes, names, a quota, descriptors) is asked for where it is needed.
pub(crate) fn try_out(files: &Files, disk: &dyn Disk) -> io::Result<()> {
    let path = files.dir().join("trial");
    let tried = OpenOptions::new().write(true).create(true).truncate(true).open(&path).and_then(|file| {
        disk.reserve(&file, 0, TRIAL_BYTES)?;
        disk.write(&file, 0, &mut [IoSlice::new(&[0; 4096])], false)
    });
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    tried?;
    // Not every file system can reserve space.
    let has_space = segment_files::free_bytes(files.dir()) >= TRIAL_BYTES;
    if has_space { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ENOSPC)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn trials_that_promise_too_much_become_rarer() {
        let health = Health::default();
        let mut pauses = Vec::new();
        for failure in 0..10 {
            if failure == 9 {
                tokio::time::advance(TRIAL_PAUSE_MAX * (PAUSES_OF_TRUST + 1)).await;
            }
            health.note_failure(&StoreError::DiskFull);
            let failed = Instant::now();
            while !health.is_trial_due() {
                assert!(health.refusal().is_some());
                tokio::time::advance(TRIAL_PAUSE_MIN).await;
            }
            pauses.push(failed.elapsed().as_millis());
            assert!(health.note_trial(Ok(())) && health.refusal().is_none());
        }
        assert_eq!(pauses, [0, 400, 800, 1600, 3200, 6400, 10_000, 10_000, 10_000, 0]);
    }
}
