//! Maps record indices to file positions: a sparse index with an entry about every 64 KiB, and bookmarks for the exact
//! positions at which consumers continue.

use std::collections::VecDeque;

/// Minimum distance between two entries, in bytes of file.
const STRIDE_BYTES: u64 = 64 * 1024;
/// Maximum number of bookmarks per segment. Consumers at the same position share one.
const BOOKMARKS_MAX: usize = 64;

/// Pairs of a batch's first record index and its file position, in increasing order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SparseIndex {
    entries: Vec<(u64, u64)>,
}

impl SparseIndex {
    /// Creates an index from the entries in a footer.
    pub fn from_entries(entries: Vec<(u64, u64)>) -> Self {
        SparseIndex { entries }
    }

    /// Returns the entries in order.
    pub fn entries(&self) -> &[(u64, u64)] {
        &self.entries
    }

    /// Adds the batch that starts with record `index` at `position`, if it is far enough from the last entry.
    pub fn record(&mut self, index: u64, position: u64) {
        if self.entries.last().is_none_or(|(_, last)| position >= last + STRIDE_BYTES) {
            self.entries.push((index, position));
        }
    }

    /// Adds a batch regardless of the stride. The first batch after a corrupt range needs an entry, because a reader
    /// cannot reach it by following headers.
    pub fn record_always(&mut self, index: u64, position: u64) {
        self.entries.push((index, position));
    }

    /// Adds a batch that follows damage in the middle of the file. Removes the entries that contradict it.
    pub fn insert(&mut self, index: u64, position: u64) {
        self.entries.retain(|(first, at)| (*first < index && *at < position) || (*first > index && *at > position));
        self.entries.insert(self.entries.partition_point(|(first, _)| *first < index), (index, position));
    }

    /// Returns the position of a batch at or before the one that holds record `index`.
    pub fn position_before(&self, index: u64) -> Option<u64> {
        let after = self.entries.partition_point(|(first, _)| *first <= index);
        after.checked_sub(1).map(|at| self.entries[at].1)
    }

    /// Returns the position of the batch that starts with record `index`, if it has an entry.
    pub fn position_of(&self, index: u64) -> Option<u64> {
        let at = self.entries.binary_search_by_key(&index, |(first, _)| *first).ok()?;
        Some(self.entries[at].1)
    }

    /// Returns the batch boundary at which a read of about `bytes` from `position` should end. The range covers at
    /// least one batch. `None` means that the read should continue to the end of the data.
    pub fn end_of_read(&self, position: u64, bytes: u64) -> Option<u64> {
        let next = self.entries.partition_point(|(_, at)| *at <= position);
        let beyond = self.entries.partition_point(|(_, at)| *at <= position.saturating_add(bytes));
        if beyond == self.entries.len() && beyond > next {
            // All remaining entries fit, and only the caller knows where the data ends.
            return None;
        }
        self.entries.get(beyond.saturating_sub(1).max(next)).map(|(_, at)| *at)
    }

    /// Returns the record index of the first entry after `index`.
    pub fn next_index(&self, index: u64) -> Option<u64> {
        self.entries.get(self.entries.partition_point(|(first, _)| *first <= index)).map(|(first, _)| *first)
    }

    /// Returns the position of the first entry after `position`.
    pub fn next_position(&self, position: u64) -> Option<u64> {
        self.entries.get(self.entries.partition_point(|(_, at)| *at <= position)).map(|(_, at)| *at)
    }

    /// Removes the entries at or past `position`.
    pub fn cut(&mut self, position: u64) {
        self.entries.truncate(self.entries.partition_point(|(_, at)| *at < position));
    }
}

/// The batch boundaries at which the latest reads ended, as pairs of record index and file position. Consumers read
/// sequentially, so their next read starts at one. A segment without consumers has none, and writes do not touch them.
#[derive(Debug, Default)]
pub struct Bookmarks(VecDeque<(u64, u64)>);

impl Bookmarks {
    /// Remembers that the batch at `position` starts with record `index`. Replaces the oldest bookmark if necessary.
    pub fn record(&mut self, index: u64, position: u64) {
        if !self.0.contains(&(index, position)) {
            self.0.truncate(BOOKMARKS_MAX - 1);
            self.0.push_front((index, position));
        }
    }

    /// Returns true if there is a bookmark at `position`.
    pub fn contains(&self, position: u64) -> bool {
        self.0.iter().any(|(_, at)| *at == position)
    }

    /// Returns the position of the closest bookmark at or before record `index`.
    pub fn position_before(&self, index: u64) -> Option<u64> {
        self.0.iter().filter(|(first, _)| *first <= index).map(|(_, position)| *position).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_distinct_bookmarks_are_kept() {
        let mut bookmarks = Bookmarks::default();
        for batch in (0..=BOOKMARKS_MAX as u64).flat_map(|batch| [batch, batch]) {
            bookmarks.record(batch * 10, batch * 1000);
        }
        assert_eq!([9, 10, 29].map(|index| bookmarks.position_before(index)), [None, Some(1000), Some(2000)]);
    }

    #[test]
    fn finds_the_batch_at_or_before_a_record() {
        let mut index = SparseIndex::default();
        for batch in 0..10 {
            index.record(batch * 100, 4096 + batch * 40_000);
        }
        assert_eq!(index.entries(), [(0, 4096), (200, 84_096), (400, 164_096), (600, 244_096), (800, 324_096)]);
        assert_eq!(index.position_before(0), Some(4096));
        assert_eq!(index.position_before(199), Some(4096));
        assert_eq!(index.position_before(200), Some(84_096));
        assert_eq!(index.position_before(5000), Some(324_096));
        assert_eq!(index.next_index(200), Some(400));
        assert_eq!(index.next_index(800), None);
    }

    #[test]
    fn a_read_ends_on_a_boundary_and_makes_progress() {
        let index = SparseIndex::from_entries(vec![(0, 4096), (10, 104_096), (20, 204_096)]);
        assert_eq!(index.end_of_read(4096, 10), Some(104_096), "at least one batch");
        assert_eq!(index.end_of_read(4096, 250_000), None, "the rest of the file fits");
        assert_eq!(index.end_of_read(4096, 150_000), Some(104_096));
        assert_eq!(index.end_of_read(204_096, 10), None);
    }
}
