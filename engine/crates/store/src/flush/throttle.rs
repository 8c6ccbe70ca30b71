//! The writeback backlog, and the back-pressure that keeps it near its limit.
//!
//! The backlog is the page-cache data that has not been written to the device. If it reached the kernel's threshold,
//! the kernel would submit all of it at once, and every fsync on the device would wait behind it for seconds.
//!
//! Below the limit, no writer is delayed. Above it, all segments get the same allowance, and a writer that has used up
//! its segment's allowance waits for the next one. Allowances are renewed whenever writeback gets below the limit, so
//! the heavy writers share the device equally and a quiet partition never reaches the end of its allowance.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::platform::{clock, page_cache};
use walrus_common::types::Pressure;

use crate::disk::stall_detector::{IoGuard, StallDetector};
use crate::segment::Inner;
use crate::waiters::Waiters;

/// What a leader may append to a segment per allowance. The last append may exceed it.
pub(crate) const ALLOWANCE_BYTES: u64 = if cfg!(feature = "sim") { 256 } else { 128 << 10 };
/// A follower's allowance is this many times larger. Its leader is already throttled, and a delay also holds up the
/// other partitions of the replication stream.
const FOLLOWER_FACTOR: u64 = 8;
/// A segment also earns one allowance per this period, so that a pause of the device slows writers but does not stop
/// them. An append that exceeded its allowance must be paid off first, or large appends would outrun the device.
/// This ends when the backlog exceeds the configured limit by a sixteenth, which is below the kernel's threshold.
const RENEWAL: Duration = Duration::from_millis(50);
/// The disk counts as stalled if the backlog is at its limit and writeback has made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Bounds of the default limit, and its value if the kernel's threshold is unknown.
const DEFAULT_BYTES_MIN: u64 = 32 << 20;
const DEFAULT_BYTES_MAX: u64 = 8 << 30;
const DEFAULT_BYTES_UNKNOWN: u64 = 1 << 30;
/// Sustained load and the dirty data of other processes lower the default limit to at most this fraction.
const SHARE_MIN: u64 = 16;
/// A lowered limit is restored once the backlog has been small for this long. When the kernel has written all dirty
/// data at once, the backlog is briefly empty although the load continues.
const RESTORE_AFTER: Duration = Duration::from_secs(3);

/// The role in which this node writes to a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
}

/// Counts the backlog of one store, and throttles its writers.
#[derive(Debug, Default)]
pub(crate) struct WritebackThrottle {
    /// The sum of `State::backlog_bytes` over all segments.
    bytes: AtomicU64,
    limit: AtomicU64,
    limit_max: u64,
    /// The dirty data that the whole machine should stay below. `None` if the limit is fixed.
    machine_bytes_max: Option<u64>,
    /// Bytes that have left the backlog since the limit was last adjusted.
    released: AtomicU64,
    /// When the limit was last adjusted to a backlog that was not small.
    last_large: Mutex<Option<Instant>>,
    /// Counts the times that writeback found the backlog within the limit.
    renewals: AtomicU64,
    waiters: Waiters,
    writeback: Arc<StallDetector>,
}

/// A segment's current allowance.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Allowance {
    renewal: u64,
    granted: Instant,
    /// The file position from which appends count against it.
    position: u64,
}

impl WritebackThrottle {
    /// Creates an empty backlog. Without a `limit`, it stays a tenth below the kernel's threshold.
    pub(crate) fn new(limit: Option<u64>) -> Self {
        let with_margin = |threshold: u64| (threshold / 10 * 9).clamp(DEFAULT_BYTES_MIN, DEFAULT_BYTES_MAX);
        let thresholds = limit.is_none().then(page_cache::writeback_thresholds).flatten();
        let limit_max = limit.or(thresholds.map(|found| with_margin(found.process))).unwrap_or(DEFAULT_BYTES_UNKNOWN);
        let machine_bytes_max = thresholds.map(|found| with_margin(found.machine));
        WritebackThrottle {
            limit: AtomicU64::new(limit_max),
            limit_max,
            machine_bytes_max,
            ..WritebackThrottle::default()
        }
    }

    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn pressure(&self) -> Pressure {
        Pressure::of(self.backlog_bytes(), self.limit.load(Ordering::Relaxed))
    }

    fn is_full(&self) -> bool {
        self.backlog_bytes() > self.limit.load(Ordering::Relaxed)
    }

    /// Returns true if writeback must not wait for the next round.
    pub(crate) fn is_urgent(&self) -> bool {
        self.backlog_bytes() > self.urgent_bytes()
    }

    fn urgent_bytes(&self) -> u64 {
        self.limit.load(Ordering::Relaxed) / 4 * 3
    }

    /// Adds written bytes. Returns true if they made writeback urgent.
    pub(crate) fn add(&self, bytes: u64) -> bool {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        (before..before + bytes).contains(&self.urgent_bytes())
    }

    /// Removes the segment's bytes below `position`, because they are on the device or will never get there.
    pub(crate) fn release(&self, segment: &Inner, position: u64) {
        let mut state = segment.state();
        let released = state.release_backlog(position);
        let before = self.bytes.fetch_sub(released, Ordering::Relaxed);
        drop(state);
        self.released.fetch_add(released, Ordering::Relaxed);
        assert!(before >= released, "invariant 7: segment {} released more than the backlog", segment.spec.uid);
        if !self.is_full() {
            self.renewals.fetch_add(1, Ordering::Relaxed);
            self.waiters.wake_all();
        }
    }

    /// Adapts the default limit to the load and to other processes, such as other nodes on this machine.
    pub(crate) fn adjust_limit(&self) {
        let Some(machine_bytes_max) = self.machine_bytes_max else { return };
        let own = self.backlog_bytes();
        let released = self.released.swap(0, Ordering::Relaxed);
        let now = Instant::now();
        let floor = self.limit_max / SHARE_MIN;
        let mut last_large = self.last_large.lock();

        // A small backlog is within any limit, which saves the system calls at everyday rates.
        if own >= floor / 4 {
            *last_large = Some(now);
            let others = page_cache::dirty_bytes().map_or(0, |dirty| dirty.saturating_sub(own));
            let limit =
                lowered(self.limit.load(Ordering::Relaxed), own, machine_bytes_max.saturating_sub(others), released);
            self.limit.store(limit.max(floor), Ordering::Relaxed);
        } else if last_large.take_if(|last| now >= *last + RESTORE_AFTER).is_some() {
            self.limit.store(self.limit_max, Ordering::Relaxed);
        }
    }

    /// Restores the limit if a partition that has moved to other nodes had `bytes` of the backlog, and so made much of
    /// it. A partition that moves on is a burst for each of its nodes, and needs the backlog that sustained load forfeits.
    pub(crate) fn record_departure(&self, bytes: u64) {
        if bytes >= self.limit.load(Ordering::Relaxed) / 4 {
            self.limit.store(self.limit_max, Ordering::Relaxed);
        }
    }

    /// Returns true if the segment has used up its allowance. Takes no lock while the backlog is within its limit.
    pub(crate) fn throttles(&self, segment: &Inner, role: Role) -> bool {
        if !self.is_full() {
            return false;
        }
        let renewal = self.renewals.load(Ordering::Relaxed);
        let now = Instant::now();
        let expires = self.backlog_bytes().saturating_sub(self.limit_max) <= self.limit_max / 16;
        let bytes = if role == Role::Follower { FOLLOWER_FACTOR * ALLOWANCE_BYTES } else { ALLOWANCE_BYTES };
        let mut state = segment.state();
        let position = state.file_end();
        let allowance = state.renew_allowance(|previous| {
            let fresh = Allowance { renewal, granted: now, position };
            let current = previous.filter(|allowance| allowance.renewal == renewal).unwrap_or(fresh);
            let periods = (now.duration_since(current.granted).as_nanos() / RENEWAL.as_nanos()) as u64;
            let earned = Allowance { position: position.min(current.position + periods * bytes), ..fresh };
            if expires && periods > 0 { earned } else { current }
        });
        position.saturating_sub(allowance.position) >= bytes
    }

    /// Waits until allowances may have been renewed.
    pub(crate) async fn renewed(&self) {
        let seen = self.renewals.load(Ordering::Relaxed);
        let is_renewed = || (!self.is_full() || self.renewals.load(Ordering::Relaxed) != seen).then_some(());
        // Either way, the caller checks its allowance again.
        let _ = tokio::time::timeout(RENEWAL, self.waiters.until(is_renewed)).await;
    }

    /// Counts a writeback operation as in flight until the guard is dropped.
    pub(crate) fn begin_writeback(&self) -> IoGuard {
        self.writeback.begin()
    }

    /// Records that an fsync has completed, so that writeback does not count as stalled.
    pub(crate) fn record_progress(&self) {
        self.writeback.record_progress();
    }

    /// Returns true if writers wait for writeback that does not progress. They have no write in flight, so the other
    /// stall detectors cannot notice. Call it several times per second.
    pub(crate) fn is_stalled(&self, now: clock::Instant) -> bool {
        self.writeback.time_without_progress(now) >= STALL_TIMEOUT && self.is_full()
    }

    /// Returns how long writeback has made no progress, or zero unless writers wait for it.
    pub(crate) fn longest_wait(&self, now: clock::Instant) -> Duration {
        if self.is_full() { self.writeback.longest_wait(now) } else { Duration::ZERO }
    }
}

/// Returns the next `limit` for a backlog of `own` bytes, when other processes leave `available` bytes of the kernel's
/// threshold and writeback has `released` that many since the previous call.
///
/// A large backlog helps only bursts. Under sustained load it is a hazard, because the kernel also writes all dirty
/// data when it reclaims memory. The limit therefore falls at half the speed of writeback, and writers get the rest.
/// Other processes stop the backlog from growing, but do not make it shrink faster. The limit does not rise when they
/// have less dirty data, because nodes on one machine would take over each other's share.
fn lowered(limit: u64, own: u64, available: u64, released: u64) -> u64 {
    limit.min(available.max(own + released)).saturating_sub(released / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_limit_falls_under_sustained_load_and_beside_other_writers() {
        assert_eq!([0, 200].map(|released| lowered(1_600, 300, 5_000, released)), [1_600, 1_500]);
        assert_eq!([1_000, 0].map(|available| lowered(1_600, 300, available, 0)), [1_000, 300]);
    }

    #[test]
    fn a_lowered_limit_returns_when_a_hot_partition_leaves() {
        let throttle = WritebackThrottle::new(Some(1_600));
        throttle.limit.store(400, Ordering::Relaxed);
        throttle.add(400);
        for (bytes, percent) in [(99, 100), (100, 25)] {
            throttle.record_departure(bytes);
            assert_eq!(throttle.pressure().percent(), percent);
        }
    }

    #[test]
    fn nodes_that_share_a_machine_shrink_their_backlogs_at_half_the_speed_of_writeback() {
        let (mut limits, mut backlogs) = ([2_100; 3], [700; 3]);
        for node in (0..3).cycle().take(3 * 100) {
            let others = backlogs.iter().sum::<u64>() - backlogs[node];
            limits[node] = lowered(limits[node], backlogs[node] - 10, 2_100 - others, 10);
            backlogs[node] = limits[node];
        }
        assert!(backlogs.iter().all(|backlog| (200..=220).contains(backlog)), "{backlogs:?}");
    }
}
