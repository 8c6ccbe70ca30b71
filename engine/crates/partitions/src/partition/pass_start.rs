//! Counts the passes of compaction and offloading that still need this node to lead a partition.

use std::sync::atomic::Ordering;

use super::Partition;

/// Postpones a partition's rollover by age or for pressure, until it is dropped.
///
/// A pass claims the partition and then lists its producers, which only the leader can do. If the age limit is shorter
/// than that takes, leadership would move on before every listing, and no pass would ever get further. Safety does not
/// depend on this guard, so rollovers for other reasons ignore it.
#[must_use]
pub struct PassStart<'a>(&'a Partition);

impl Drop for PassStart<'_> {
    fn drop(&mut self) {
        self.0.starting_passes.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Partition {
    /// Marks the start of a pass. Drop the guard once the pass has listed the producers.
    pub fn start_pass(&self) -> PassStart<'_> {
        self.starting_passes.fetch_add(1, Ordering::AcqRel);
        PassStart(self)
    }

    /// Returns true while a [`PassStart`] of this partition exists.
    pub fn is_pass_starting(&self) -> bool {
        self.starting_passes.load(Ordering::Acquire) > 0
    }
}
