//! Tells the background tasks which partitions were used, so that they need not visit the idle ones.
//!
//! Each partition has one bit per task. The thread that sets a bit also adds the partition to that task's list, so an
//! append to a busy partition costs one atomic load.
//!
//! **Invariant:** no event is missed: a task either sees its effect during the current visit, or gets the partition
//! again from its next `take`. For that, an event is recorded *after* it has happened, and [`Activities::take`] clears
//! the bit *before* the task inspects the partition. If the task cleared the bit afterwards, an append between the
//! inspection and the clearing would find the bit still set, and would not list the partition again.
//!
//! The bit needs no memory ordering of its own, because both sides also take the lock of the segment or cursor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use parking_lot::Mutex;
use walrus_common::types::PartitionId;

/// A task that follows the activity.
#[derive(Debug, Clone, Copy)]
pub enum Watcher {
    Commits,
    HangingWrites,
    FailedReplicas,
    Retention,
    Compaction,
    Offload,
    Load,
    CursorExpiry,
}

impl Watcher {
    const COUNT: usize = Watcher::CursorExpiry as usize + 1;
    const WRITES: u8 = Self::Commits.bit()
        | Self::HangingWrites.bit()
        | Self::Retention.bit()
        | Self::Compaction.bit()
        | Self::Offload.bit()
        | Self::Load.bit();

    const fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// The partitions that a watcher has not taken yet, with their bits.
type List = BTreeMap<PartitionId, Arc<AtomicU8>>;

/// The recent activity of all partitions on a node.
#[derive(Clone, Default)]
pub struct Activities(Arc<Mutex<[List; Watcher::COUNT]>>);

/// Records the activity of one partition.
#[derive(Clone)]
pub struct Activity {
    id: PartitionId,
    /// The watchers that have the partition in their lists. Changed only under the lock of `all`.
    listed: Arc<AtomicU8>,
    all: Activities,
}

impl Activities {
    /// Creates the handle of a new partition. There must be only one, and its clones, per partition.
    pub(crate) fn register(&self, id: PartitionId) -> Activity {
        Activity { id, listed: Arc::default(), all: self.clone() }
    }

    /// Returns the sorted ids of the partitions that were active since the watcher's last call.
    pub(crate) fn take(&self, watcher: Watcher) -> Vec<PartitionId> {
        let mut lists = self.0.lock();
        let list = std::mem::take(&mut lists[watcher as usize]);
        for listed in list.values() {
            listed.fetch_and(!watcher.bit(), Ordering::Relaxed);
        }
        drop(lists);
        list.into_keys().collect()
    }
}

impl Activity {
    /// Records that records were appended.
    pub(crate) fn record_write(&self) {
        self.record(Watcher::WRITES);
    }

    /// Records an event that concerns one watcher.
    pub(crate) fn notify(&self, watcher: Watcher) {
        self.record(watcher.bit());
    }

    /// Removes a deleted partition from all lists, and sets all its bits so that it is never listed again. Otherwise it
    /// could stay in a list forever: in a cluster without pressure, no task takes the list of [`Watcher::Load`].
    pub(super) fn close(&self) {
        let mut lists = self.all.0.lock();
        self.listed.store(u8::MAX, Ordering::Relaxed);
        for list in lists.iter_mut() {
            list.remove(&self.id);
        }
    }

    fn record(&self, watchers: u8) {
        if self.listed.load(Ordering::Relaxed) & watchers == watchers {
            return;
        }
        let mut lists = self.all.0.lock();
        let missing = watchers & !self.listed.fetch_or(watchers, Ordering::Relaxed);
        for (_, list) in lists.iter_mut().enumerate().filter(|(watcher, _)| missing & (1 << watcher) != 0) {
            list.insert(self.id, Arc::clone(&self.listed));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_watcher_gets_a_partition_once_after_any_number_of_writes_unless_it_is_deleted() {
        let all = Activities::default();
        let activity = all.register(PartitionId(7));
        for _ in 0..2 {
            assert_eq!(all.take(Watcher::Commits), []);
            (0..3).for_each(|_| activity.record_write());
            assert_eq!(all.take(Watcher::Commits), [PartitionId(7)]);
        }
        assert_eq!(all.take(Watcher::Retention), [PartitionId(7)]);
        assert_eq!(all.take(Watcher::CursorExpiry), []);
        activity.close();
        activity.record_write();
        assert_eq!(all.take(Watcher::Load), []);
    }
}
