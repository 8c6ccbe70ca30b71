//! Pre-faults memory, and measures how much that matters on this machine.
//!
//! On a virtual machine the first use of a page costs a fault in the host. A guest with `page_reporting` returns freed
//! pages to its host within seconds, and each of them then faults again. That cost is the same for every broker, and
//! can exceed the broker's own, so it hides the differences between them.

use std::io::Read;
use std::path::Path;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use walrus_worker::meminfo;

use crate::error::{RunError, check_stop};
use crate::results::stats::Spread;
use crate::results::units::thousands;

/// The unit in which memory is touched and timed.
const STEP_BYTES: u64 = 32 << 20;
/// Only this much counts as idle memory. Beyond it, more and more pages have never been used since the machine started,
/// and those are slow only once.
const IDLE_BYTES_MAX: u64 = 4 << 30;
/// Memory that is touched again right after it was freed.
const REUSED_BYTES: u64 = 256 << 20;
/// The most memory that is pre-faulted beyond what a run needs.
const MARGIN_BYTES_MAX: u64 = 2 << 30;
/// Idle memory counts as slow if reused memory is at least this many times as fast.
const SLOW_FACTOR: f64 = 2.0;

/// The median rates at which the page cache takes free memory into use. Recorded in `env.json`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct FreedMemory {
    /// For memory that has been free for a while.
    idle_mb_per_s: f64,
    /// For memory that was freed just before.
    reused_mb_per_s: f64,
    pub is_slow: bool,
}

impl FreedMemory {
    fn of(idle: &[f64], reused: &[f64]) -> Option<FreedMemory> {
        let idle_mb_per_s = Spread::of(idle)?.median.round();
        let reused_mb_per_s = Spread::of(reused)?.median.round();
        Some(FreedMemory { idle_mb_per_s, reused_mb_per_s, is_slow: reused_mb_per_s >= SLOW_FACTOR * idle_mb_per_s })
    }

    /// Returns a warning if idle memory is slow.
    pub fn warning(self) -> Option<String> {
        self.is_slow.then(|| {
            format!(
                "freed memory is slow on this machine: {} MB/s after a while, against {} MB/s at once. Bursts, synced \
                 writes and reads from the disk get pre-faulted memory, but in longer rows this cost can hide \
                 differences between the systems. Turn off the hypervisor's free page reporting, or use a physical \
                 machine",
                thousands(self.idle_mb_per_s),
                thousands(self.reused_mb_per_s)
            )
        })
    }
}

/// Touches `bytes` of memory before the first run, which would otherwise pay for its first use. Returns how fast that
/// was, or `None` if `bytes` is 0.
pub fn warm_and_measure(dir: &Path, bytes: u64) -> Result<Option<FreedMemory>, RunError> {
    let mut idle = touch(dir, bytes.min(meminfo::bytes("MemAvailable") * 7 / 10))?;
    idle.truncate((IDLE_BYTES_MAX / STEP_BYTES) as usize);
    let reused = touch(dir, bytes.min(REUSED_BYTES))?;
    Ok(FreedMemory::of(&idle, &reused))
}

/// Pre-faults page-cache memory for `bytes` of files. Call this right before a run. `is_slow` is
/// [`FreedMemory::is_slow`], if that was measured.
pub fn warm_page_cache(dir: &Path, bytes: u64, is_slow: bool) -> Result<(), RunError> {
    // A guest reports a sixteenth of its free pages every two seconds, which can be all that a short burst needs. With a
    // margin of only the burst's size, 8 of 11 bursts of 435 MiB lost over 5% of their CPU time to the host, and none
    // did with the whole sixteenth.
    let margin_max = if is_slow && bytes > 0 { MARGIN_BYTES_MAX } else { bytes };
    let bytes = bytes + margin_max.min(meminfo::bytes("MemFree") / 16);
    touch(dir, bytes.min(meminfo::bytes("MemAvailable") / 100 * 90)).map(drop)
}

/// Fills `bytes` of page cache by reading a sparse file, and frees them. Returns the MB/s of each step.
///
/// This dirties no pages and causes no device I/O. Touching anonymous memory would not work, because the page cache
/// allocates different pages.
fn touch(dir: &Path, bytes: u64) -> Result<Vec<f64>, RunError> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let steps = bytes.div_ceil(STEP_BYTES);
    let mut file = tempfile::tempfile_in(dir)?;
    file.set_len(steps * STEP_BYTES)?;
    let mut chunk = vec![0; CHUNK_BYTES as usize];
    let step = |_| {
        check_stop()?;
        let started = Instant::now();
        (0..STEP_BYTES / CHUNK_BYTES).try_for_each(|_| file.read_exact(&mut chunk))?;
        Ok(STEP_BYTES as f64 / 1e6 / started.elapsed().as_secs_f64())
    };
    (0..steps).map(step).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_memory_that_is_mostly_slow_gets_a_warning() {
        let warning = |idle: &[f64]| FreedMemory::of(idle, &[9e3, 10e3, 11e3]).unwrap().warning();
        assert!(warning(&[10e3, 800.0, 700.0]).unwrap().contains("800 MB/s after a while, against 10,000 MB/s"));
        assert_eq!(warning(&[8e3, 7e3, 700.0]), None);
    }

    #[test]
    fn nothing_is_recorded_without_a_measurement() {
        let dir = tempfile::tempdir().unwrap();
        assert!(warm_and_measure(dir.path(), 0).unwrap().is_none());
        assert!(warm_and_measure(dir.path(), STEP_BYTES).unwrap().is_some_and(|found| found.idle_mb_per_s > 0.0));
    }
}
