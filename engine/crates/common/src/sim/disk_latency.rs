//! What operations take on a simulated disk, and whether they end at all.
//!
//! There is one thread, so no call can wait for a disk. What waits are the tasks that are about to make
//! the calls: the store's and the log's writers, with their writes under way, and whatever else may block.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::random;

/// What a write to a slow disk takes, in milliseconds.
const SLOW_MS: std::ops::Range<u64> = 5..150;

/// The same to a late one: an election needs four, one after the other, and a voter may stand again after 150 ms.
const LATE_MS: std::ops::Range<u64> = 110..130;

/// How a disk works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Pace {
    /// As a disk should.
    #[default]
    Usual,
    /// Every write takes its time.
    Slow,
    /// All take about the same, and long.
    Late,
    /// Nothing that is asked of it ends.
    Hanging,
}

/// The pace of one disk; clones share it.
#[derive(Debug, Clone, Default)]
pub struct DiskTime(Arc<(Mutex<Pace>, Notify)>);

thread_local! {
    /// Each machine has a runtime of its own.
    static DISKS: RefCell<HashMap<Id, DiskTime>> = RefCell::default();
}

impl DiskTime {
    /// From now on this is how the disk works.
    pub fn set(&self, pace: Pace) {
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) = pace;
        self.0.1.notify_waiters();
    }

    /// How it works now.
    pub fn get(&self) -> Pace {
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This disk is in the machine whose runtime this is.
    pub fn plug_in(&self) {
        DISKS.with_borrow_mut(|disks| disks.insert(Handle::current().id(), self.clone()));
    }

    async fn answers(&self) {
        loop {
            let changed = self.0.1.notified();
            if self.get() != Pace::Hanging {
                return;
            }
            changed.await;
        }
    }
}

/// The disk of the machine on which this runs.
fn here() -> DiskTime {
    // What a node does while it is dropped, it does outside of its runtime.
    let id = Handle::try_current().map(|runtime| runtime.id()).ok();
    DISKS.with_borrow(|disks| id.and_then(|id| disks.get(&id).cloned())).unwrap_or_default()
}

/// The time of a write, which is at most `usual_us` microseconds on a disk that works as it should.
pub(crate) async fn write(usual_us: u64) {
    let disk = here();
    let between = |ms: std::ops::Range<u64>| Duration::from_millis(ms.start + random::next() % (ms.end - ms.start));
    sleep(match disk.get() {
        Pace::Slow => between(SLOW_MS),
        Pace::Late => between(LATE_MS),
        Pace::Usual | Pace::Hanging => Duration::from_micros(random::next() % usual_us),
    })
    .await;
    disk.answers().await;
}

/// Waits while the disk hangs.
pub(crate) async fn answer() {
    here().answers().await;
}

/// Does a write into the page cache take long?
pub(crate) fn holds_writers_back() -> bool {
    here().get() != Pace::Usual
}
