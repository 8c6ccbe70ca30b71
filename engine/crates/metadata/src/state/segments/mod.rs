//! A partition's chain of segments, with the summaries that keep the cost of using it independent of its length.
//!
//! A chain can have 100,000 segments, and changes at every rollover. Code that runs per change, per request or
//! periodically must therefore not iterate over it:
//!
//! | question | method |
//! |---|---|
//! | the segment with this number | [`Segments::by_number`] |
//! | what changed since the last visit | [`Segments::changed_since`] |
//! | where the replicas are | [`Segments::replica_sets`] |
//! | the size of the partition | [`Segments::sealed_bytes`] |
//!
//! Only the segments are stored and compared. Everything else is derived from them, or is local to this process.

use std::collections::{VecDeque, vec_deque};
use std::fmt;
use std::iter::Map;
use std::ops::{Index, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize, Serializer};
use walrus_common::collections::SortCold;
use walrus_common::types::{NodeId, SegmentUid};

use super::segment_spec::record_bytes;
use super::{Phase, Replica, SegmentInfo};

/// Number of edits that a chain remembers. A reader that is further behind visits all segments.
const EDITS_MAX: usize = 1024;

/// The segments of a partition, in the order of their numbers.
#[derive(Clone, Deserialize)]
#[serde(from = "Vec<SegmentInfo>")]
pub struct Segments {
    /// Shared with clones, so that a snapshot holds the metadata lock only briefly.
    list: VecDeque<Arc<SegmentInfo>>,
    /// See [`Segments::replica_sets`]. Sorted by [`replica_set`].
    replica_sets: Vec<(Arc<SegmentInfo>, usize)>,
    sealed_bytes: u64,
    /// Identifies the history that `edits` counts. A chain that is loaded from a snapshot starts a new one.
    history: u64,
    /// Number of edits so far, and the segment numbers of the latest ones.
    edits: usize,
    edited: VecDeque<u64>,
}

/// A point in the history of a chain, within this process. The default precedes everything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChainVersion {
    history: u64,
    edits: usize,
    /// Number of the last segment.
    last: u64,
}

type Iter<'a> = Map<vec_deque::Iter<'a, Arc<SegmentInfo>>, fn(&Arc<SegmentInfo>) -> &SegmentInfo>;

pub(super) fn new_history() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn sealed_bytes(segment: &SegmentInfo) -> Option<u64> {
    if let Phase::Sealed { bytes, .. } = segment.phase { Some(record_bytes(bytes)) } else { None }
}

fn replica_set(segment: &SegmentInfo) -> (bool, u32, &[Replica], &[NodeId]) {
    (segment.is_sealed(), segment.write_quorum, &segment.replicas, &segment.incomplete)
}

impl Segments {
    /// Returns the number of segments.
    #[allow(clippy::len_without_is_empty, reason = "a chain is never empty")]
    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Iterates over the segments, oldest first.
    pub fn iter(&self) -> Iter<'_> {
        let borrow: fn(&Arc<SegmentInfo>) -> &SegmentInfo = |segment| segment;
        self.list.iter().map(borrow)
    }

    /// Returns the index of the first segment that fails `is_before`, which must hold for a prefix of the chain.
    pub fn partition_point(&self, is_before: impl Fn(&SegmentInfo) -> bool) -> usize {
        self.list.partition_point(|segment| is_before(segment))
    }

    /// Returns the index of the segment with this number.
    pub fn index_of(&self, number: u64) -> Option<usize> {
        self.list.binary_search_by_key(&number, |segment| segment.number).ok()
    }

    /// Returns the segment with this number.
    pub fn by_number(&self, number: u64) -> Option<&SegmentInfo> {
        self.index_of(number).map(|index| &self[index])
    }

    /// Returns the index of the segment that has this file, unless compaction has replaced it.
    pub fn index_of_file(&self, uid: SegmentUid) -> Option<usize> {
        self.index_of(uid.position()).filter(|index| self[*index].rewrite == uid.rewrite())
    }

    /// Like [`Segments::index_of_file`], but returns the segment.
    pub fn by_file(&self, uid: SegmentUid) -> Option<&SegmentInfo> {
        self.index_of_file(uid).map(|index| &self[index])
    }

    /// Groups the segments by `replicas`, `incomplete`, `write_quorum` and whether they are sealed. Returns an
    /// example and the size of each group. The example's other fields may be outdated.
    pub fn replica_sets(&self) -> impl Iterator<Item = (&SegmentInfo, usize)> {
        self.replica_sets.iter().map(|(example, count)| (&**example, *count))
    }

    /// Counts the segments that pass a `test`, which may use only the fields that define [`Segments::replica_sets`].
    pub fn count_by_replicas(&self, test: impl Fn(&SegmentInfo) -> bool) -> usize {
        self.replica_sets().filter(|(example, _)| test(example)).map(|(_, count)| count).sum()
    }

    /// Returns the size of the sealed segments, without their file headers.
    pub fn sealed_bytes(&self) -> u64 {
        self.sealed_bytes
    }

    /// Returns the current point in the chain's history.
    pub fn version(&self) -> ChainVersion {
        ChainVersion { history: self.history, edits: self.edits, last: self.list.back().map_or(0, |last| last.number) }
    }

    /// Returns an excerpt for a reader that knows the chain as of `seen`, and a segment number from which on the
    /// excerpt is complete. Below that number it has the first segment and every segment that has changed, and the
    /// chain has lost only segments before its first.
    pub fn changed_since(&self, seen: ChainVersion) -> (Segments, u64) {
        let missed = self.edits.checked_sub(seen.edits).filter(|missed| *missed <= self.edited.len());
        let Some(missed) = missed.filter(|_| seen.history == self.history) else { return (self.clone(), 0) };
        let edited = self.edited.iter().rev().take(missed).filter_map(|number| self.index_of(*number));
        let appended = self.partition_point(|segment| segment.number < seen.last)..self.len();
        let mut indices: Vec<usize> = edited.chain([0]).chain(appended).collect();
        indices.sort_cold();
        indices.dedup();
        (Segments::of(indices.into_iter().map(|index| Arc::clone(&self.list[index]))), seen.last)
    }

    /// Changes the segment at `index`, which must keep its number.
    pub fn edit<R>(&mut self, index: usize, change: impl FnOnce(&mut SegmentInfo) -> R) -> R {
        let before = Arc::clone(&self.list[index]);
        let mut after = self[index].clone();
        let result = change(&mut after);
        assert_eq!(after.number, before.number, "an edit keeps the order of the chain");

        let after = Arc::new(after);
        self.subtract(&before);
        self.add(&after);
        self.list[index] = after;

        // Every excerpt includes what was the last segment.
        if index + 1 < self.len() {
            if self.edited.len() == EDITS_MAX {
                self.edited.pop_front();
            }
            self.edited.push_back(before.number);
            self.edits += 1;
        }
        result
    }

    /// Appends a segment.
    pub fn push(&mut self, segment: SegmentInfo) {
        self.push_shared(Arc::new(segment));
    }

    /// Removes the last segment. The caller must push it again, or its successor.
    pub(super) fn pop(&mut self) -> Option<SegmentInfo> {
        let last = self.list.pop_back()?;
        self.subtract(&last);
        Some(Arc::unwrap_or_clone(last))
    }

    /// Removes the first `count` segments.
    pub(super) fn trim(&mut self, count: usize) {
        assert!(count < self.len(), "the last segment is never removed");
        for segment in self.list.drain(..count).collect::<Vec<_>>() {
            self.subtract(&segment);
        }
    }

    /// Removes sealed segments, after a loss or a merge. This is rare, so readers simply visit the whole chain again.
    pub(super) fn remove(&mut self, indices: Range<usize>) {
        for segment in self.list.drain(indices).collect::<Vec<_>>() {
            self.subtract(&segment);
        }
        self.history = new_history();
    }

    fn of(segments: impl ExactSizeIterator<Item = Arc<SegmentInfo>>) -> Self {
        let mut chain = Segments {
            list: VecDeque::with_capacity(segments.len()),
            replica_sets: Vec::with_capacity(1),
            sealed_bytes: 0,
            history: new_history(),
            edits: 0,
            edited: VecDeque::new(),
        };
        segments.for_each(|segment| chain.push_shared(segment));
        chain
    }

    fn push_shared(&mut self, segment: Arc<SegmentInfo>) {
        self.add(&segment);
        self.list.push_back(segment);
    }

    fn find_replica_set(&self, segment: &SegmentInfo) -> Result<usize, usize> {
        self.replica_sets.binary_search_by(|(example, _)| replica_set(example).cmp(&replica_set(segment)))
    }

    fn add(&mut self, segment: &Arc<SegmentInfo>) {
        self.sealed_bytes += sealed_bytes(segment).unwrap_or(0);
        match self.find_replica_set(segment) {
            Ok(at) => self.replica_sets[at].1 += 1,
            Err(at) => self.replica_sets.insert(at, (Arc::clone(segment), 1)),
        }
    }

    fn subtract(&mut self, segment: &SegmentInfo) {
        self.sealed_bytes -= sealed_bytes(segment).unwrap_or(0);
        let at = self.find_replica_set(segment).expect("every segment of the chain is counted");
        self.replica_sets[at].1 -= 1;
        if self.replica_sets[at].1 == 0 {
            self.replica_sets.remove(at);
        }
    }
}

impl From<Vec<SegmentInfo>> for Segments {
    fn from(segments: Vec<SegmentInfo>) -> Self {
        Segments::of(segments.into_iter().map(Arc::new))
    }
}

impl<'a> IntoIterator for &'a Segments {
    type Item = &'a SegmentInfo;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl Index<usize> for Segments {
    type Output = SegmentInfo;

    fn index(&self, index: usize) -> &SegmentInfo {
        &self.list[index]
    }
}

impl PartialEq for Segments {
    fn eq(&self, other: &Self) -> bool {
        self.list == other.list
    }
}

impl Eq for Segments {}

impl fmt::Debug for Segments {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}

impl Serialize for Segments {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

#[cfg(test)]
mod tests;
