//! What a leader knows about the speed of its own disk and links. The watchdog keeps it up to date.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::types::Durability;
use walrus_store::Store;

/// The pause after a test of the links. On equal links, the tests then take at most a thirtieth of one of them.
const PAUSE: Duration = Duration::from_secs(30);

/// How long the balancer gives a node no partitions after its links were outpaced. Without work, it is not tested again.
const SLOW_TIME: Duration = Duration::from_mins(10);

/// The latest comparison of this node's links with others.
#[derive(Default)]
pub(crate) struct LinkTest(Mutex<Option<Latest>>);

struct Latest {
    began: Instant,
    is_outpaced: bool,
}

impl LinkTest {
    /// Returns true if other links have recently been much faster.
    pub(crate) fn is_outpaced(&self) -> bool {
        self.was_outpaced_within(PAUSE)
    }

    /// Returns true if this node should not be given more partitions to lead.
    pub(crate) fn has_slow_links(&self) -> bool {
        self.was_outpaced_within(SLOW_TIME)
    }

    fn was_outpaced_within(&self, time: Duration) -> bool {
        self.0.lock().as_ref().is_some_and(|latest| latest.is_outpaced && latest.began.elapsed() < time)
    }

    pub(crate) fn record_outpaced(&self) {
        self.0.lock().as_mut().expect("a test has begun").is_outpaced = true;
    }

    /// Returns true if a test may begin now, and records that it does.
    pub(crate) fn begin(&self) -> bool {
        let mut latest = self.0.lock();
        let is_due = latest.as_ref().is_none_or(|latest| latest.began.elapsed() >= PAUSE);
        if is_due {
            *latest = Some(Latest { began: Instant::now(), is_outpaced: false });
        }
        is_due
    }
}

/// For each durability: the local disk's count of completed work, and when that value was first seen.
#[derive(Default)]
pub(crate) struct DiskProgress(Mutex<[Option<(u64, Instant)>; 2]>);

impl DiskProgress {
    /// Returns when the disk last got work done. If that was since the previous call, it counts as now.
    pub(crate) fn last(&self, store: &Store, durability: Durability) -> Instant {
        let count = store.health().progress(durability);
        let seen = &mut self.0.lock()[usize::from(durability == Durability::Synced)];
        seen.take_if(|(seen_count, _)| *seen_count != count);
        seen.get_or_insert_with(|| (count, Instant::now())).1
    }
}
