//! Latency and stalls of simulated disks.
//!
//! The simulation has one thread, so a disk call cannot block. Instead, a task sleeps before it makes the call. This
//! applies to the writers of the store and the Raft log, and to all work passed to `spawn_blocking`.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::random;

/// Write latency of a [`Pace::Slow`] disk, in milliseconds.
const SLOW_MS: std::ops::Range<u64> = 5..150;

/// Write latency of a [`Pace::Late`] disk, in milliseconds. It is chosen to disrupt elections, which need four
/// sequential writes while a voter may start a new election after 150 ms.
const LATE_MS: std::ops::Range<u64> = 110..130;

/// The latency profile of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Pace {
    /// Normal latency.
    #[default]
    Usual,
    /// High and widely varying latency.
    Slow,
    /// High and nearly constant latency.
    Late,
    /// A write that waits for the device takes about this many milliseconds. The page cache is as fast as usual.
    SlowFsync(u64),
    /// Stalled: no operation completes.
    Hanging,
    /// Normal latency, but the store's background task fsyncs only what a caller is waiting for.
    Lazy,
}

/// The pace of one disk, shared by all clones.
#[derive(Debug, Clone, Default)]
pub struct DiskTime(Arc<Timing>);

#[derive(Debug, Default)]
struct Timing {
    pace: Mutex<Pace>,
    changed: Notify,
}

thread_local! {
    /// Disks by runtime. Each simulated machine has its own runtime.
    static DISKS: RefCell<HashMap<Id, DiskTime>> = RefCell::default();
}

impl DiskTime {
    /// Changes the pace.
    pub fn set(&self, pace: Pace) {
        *self.0.pace.lock() = pace;
        self.0.changed.notify_waiters();
    }

    /// Returns the current pace.
    pub fn get(&self) -> Pace {
        *self.0.pace.lock()
    }

    /// Attaches this disk to the simulated machine that runs the calling task.
    pub fn plug_in(&self) {
        DISKS.with_borrow_mut(|disks| disks.insert(Handle::current().id(), self.clone()));
    }

    async fn answers(&self) {
        loop {
            let changed = self.0.changed.notified();
            if self.get() != Pace::Hanging {
                return;
            }
            changed.await;
        }
    }
}

/// Returns the disk of the current simulated machine.
fn here() -> DiskTime {
    // A crashed node is dropped outside its runtime.
    let id = Handle::try_current().map(|runtime| runtime.id()).ok();
    DISKS.with_borrow(|disks| id.and_then(|id| disks.get(&id).cloned())).unwrap_or_default()
}

/// Sleeps for the duration of one write: at most `usual_us` microseconds at the usual pace.
pub async fn write(usual_us: u64) {
    let disk = here();
    let between = |ms: std::ops::Range<u64>| Duration::from_millis(ms.start + random::next() % (ms.end - ms.start));
    sleep(match disk.get() {
        Pace::Slow => between(SLOW_MS),
        Pace::Late => between(LATE_MS),
        Pace::SlowFsync(ms) => between(ms * 9 / 10..ms),
        Pace::Usual | Pace::Hanging | Pace::Lazy => Duration::from_micros(random::next() % usual_us),
    })
    .await;
    disk.answers().await;
}

/// Waits while the disk is stalled.
pub async fn answer() {
    here().answers().await;
}

/// Returns true if the simulated kernel throttles page-cache writes.
pub fn holds_writers_back() -> bool {
    !matches!(here().get(), Pace::Usual | Pace::Lazy | Pace::SlowFsync(_))
}

/// Returns true if background fsyncs must be put off. See [`Pace::Lazy`].
pub fn is_lazy() -> bool {
    here().get() == Pace::Lazy
}
