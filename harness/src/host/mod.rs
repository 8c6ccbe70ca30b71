//! Puts the machine in the same state before every run: memory pre-faulted and dirty pages written back.

pub mod bench_dir;
pub mod cores;
pub mod jit;
pub mod machine;
pub mod memory;
pub mod meter;
pub mod mount;
pub mod page_cache;
pub mod proc;
pub mod query;
mod sockets;
pub mod testbed;
pub mod usage;

use std::fs;
use std::time::{Duration, Instant};

use walrus_ssh::check::Survey;
use walrus_worker::meminfo;

use crate::error::{RunError, check_stop};

/// The device counts as idle below this many dirty bytes.
const QUIET_BYTES: u64 = 64 << 20;
/// Timeout for the device to become idle.
const QUIET_TIMEOUT: Duration = Duration::from_mins(1);
/// Size of a burst as a percentage of the throttling point. The margin covers write amplification.
const BURST_SHARE_PCT: u64 = 70;

/// The thresholds at which the kernel throttles writers, from `/proc/sys/vm/dirty_*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Throttle {
    /// `dirty_background_*` in bytes. Above it, the kernel starts background writeback.
    pub background_bytes: u64,
    /// `dirty_*` in bytes. Above it, writers block.
    pub dirty_bytes: u64,
    /// The midpoint of the two, where the kernel starts to slow writers down.
    pub point_bytes: u64,
}

impl Throttle {
    /// Reads the kernel's settings. The harness never changes them.
    pub fn read() -> Throttle {
        let number = |name: &str| -> u64 {
            let text = fs::read_to_string(format!("/proc/sys/vm/{name}")).unwrap_or_default();
            text.trim().parse().unwrap_or(0)
        };
        Throttle::of(number, meminfo::bytes("MemAvailable"))
    }

    /// Returns thresholds that are safe for all brokers' hosts: a burst fits the smallest, and a retention that exceeds
    /// `dirty_bytes` outgrows all page caches together.
    pub fn of_brokers(survey: &Survey) -> Throttle {
        let each = survey
            .brokers()
            .map(|(_, facts)| Throttle::of(|name| facts.number(name), 1024 * facts.number("MemAvailable")));
        let each: Vec<Throttle> = each.collect();
        let smallest = each.iter().min_by_key(|throttle| throttle.point_bytes).expect("there is a broker");
        Throttle { dirty_bytes: each.iter().map(|throttle| throttle.dirty_bytes).sum(), ..*smallest }
    }

    fn of(number: impl Fn(&str) -> u64, available: u64) -> Throttle {
        let bytes = |absolute: &str, ratio: &str| match number(absolute) {
            0 => available / 100 * number(ratio),
            bytes => bytes,
        };
        Throttle::new(bytes("dirty_background_bytes", "dirty_background_ratio"), bytes("dirty_bytes", "dirty_ratio"))
    }

    fn new(background_bytes: u64, dirty_bytes: u64) -> Throttle {
        Throttle { background_bytes, dirty_bytes, point_bytes: background_bytes.midpoint(dirty_bytes) }
    }

    /// Returns the payload size of a burst: safely below the throttling point, at most `max`, and a multiple of 16 MiB.
    pub fn burst_bytes(self, max: u64) -> u64 {
        let safe = self.point_bytes / 100 * BURST_SHARE_PCT;
        (safe.min(max) >> 24 << 24).max(16 << 20)
    }
}

/// Syncs all file systems of this machine and waits until the device is idle.
fn quiesce() -> Result<(), RunError> {
    // SAFETY: takes no arguments and cannot fail.
    unsafe { libc::sync() };
    let deadline = Instant::now() + QUIET_TIMEOUT;
    while meminfo::dirty_bytes() > QUIET_BYTES && Instant::now() < deadline {
        check_stop()?;
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_stays_below_the_throttling_point() {
        let throttle = Throttle::new(2_000_000_000, 4_000_000_000);
        assert_eq!(throttle.point_bytes, 3_000_000_000);
        assert!(throttle.burst_bytes(u64::MAX) < 2_200_000_000);
        assert_eq!(throttle.burst_bytes(1 << 30), 1 << 30);
        assert_eq!(Throttle::new(0, 0).burst_bytes(1 << 30), 16 << 20);
    }
}
