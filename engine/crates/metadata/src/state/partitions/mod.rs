//! The partitions of all topics, with the summaries that keep the cost of a change independent of their number.
//!
//! A cluster can have 100,000 partitions, most of them idle. Code that runs per change or periodically must therefore
//! not iterate over them:
//!
//! | question | answer |
//! |---|---|
//! | what changed since the last visit | [`Partitions::changed_since`] |
//! | which partitions have some property | a [`PartitionIndex`] |
//! | how many leaders, segments or cursors there are | [`Partitions::totals`] |
//!
//! **Invariant:** between commands, each of these agrees with a full scan. A partition can be changed only through
//! [`Partitions::get_mut`], so no command can forget to update them. Only the partitions are stored and compared.

mod index;
mod totals;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Index;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};
use walrus_common::collections::CollectOrdered;
use walrus_common::types::PartitionId;

pub use self::index::PartitionIndex;
pub use self::totals::Totals;
use super::PartitionInfo;
use super::segments::new_history;

/// The change log holds one change per partition, but at least this many. A reader that is further behind visits all
/// partitions, which costs no more than the changes that it has missed. The simulation must reach that case too.
const CHANGES_MIN: usize = if cfg!(feature = "sim") { 16 } else { 1024 };
/// Up to this number of partitions, debug builds compare what is derived with a full scan.
const CHECKED_MAX: usize = 100;

/// The partitions, in the order of their ids.
#[derive(Clone, Deserialize)]
#[serde(from = "BTreeMap<PartitionId, Box<PartitionInfo>>")]
pub struct Partitions {
    /// Shared with clones, so that a snapshot holds the metadata lock only briefly.
    by_id: BTreeMap<PartitionId, Arc<PartitionInfo>>,
    /// Covers all partitions but `editing`.
    totals: Totals,
    /// The partition that the current command has borrowed last.
    editing: Option<PartitionId>,
    version: PartitionsVersion,
    /// The partitions of the latest changes, oldest first.
    change_log: VecDeque<PartitionId>,
}

/// A point in the history of the partitions, within this process. The default precedes everything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PartitionsVersion {
    /// Identifies the history that `changes` counts. A state that is loaded from a snapshot starts a new one.
    history: u64,
    changes: usize,
}

impl Partitions {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub fn get(&self, id: &PartitionId) -> Option<&PartitionInfo> {
        self.by_id.get(id).map(Arc::as_ref)
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &PartitionId> {
        self.by_id.keys()
    }

    pub fn values(&self) -> impl Iterator<Item = &PartitionInfo> + Clone {
        self.by_id.values().map(Arc::as_ref)
    }

    /// Iterates over the partitions whose ids are at least `first`.
    pub fn starting_at(&self, first: PartitionId) -> impl Iterator<Item = &PartitionInfo> {
        self.by_id.range(first..).map(|(_, partition)| partition.as_ref())
    }

    /// Iterates over the partitions whose ids are at most `last`, from the highest to the lowest.
    pub fn down_from(&self, last: PartitionId) -> impl Iterator<Item = &PartitionInfo> {
        self.by_id.range(..=last).rev().map(|(_, partition)| partition.as_ref())
    }

    /// Returns the sums over all partitions.
    pub fn totals(&self) -> &Totals {
        assert!(self.editing.is_none(), "the totals are read only between edits");
        &self.totals
    }

    /// Returns the current point in the history.
    pub fn version(&self) -> PartitionsVersion {
        self.version
    }

    /// Returns the sorted ids of the partitions that may have been created, changed or deleted since `seen`, and
    /// advances `seen`. A change of a topic counts for its partitions, and one of the nodes or the level for all.
    ///
    /// `known` lists the partitions for which the caller keeps state. It is read only if the change log does not reach
    /// back to `seen`, because any of them may have been deleted then.
    pub fn changed_since<'a>(
        &self,
        seen: &mut PartitionsVersion,
        known: impl IntoIterator<Item = &'a PartitionId>,
    ) -> Vec<PartitionId> {
        let seen = std::mem::replace(seen, self.version);
        let missed = self.version.changes.checked_sub(seen.changes).filter(|_| seen.history == self.version.history);
        let mut ids: Vec<PartitionId> = match missed.and_then(|missed| self.change_log.len().checked_sub(missed)) {
            Some(first) => self.change_log.range(first..).copied().collect(),
            None => self.keys().copied().chain(known.into_iter().copied()).collect(),
        };
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Returns true if code that follows the changes should assert that a full scan has the same result.
    pub fn are_checked(&self) -> bool {
        cfg!(feature = "sim") || cfg!(debug_assertions) && self.len() <= CHECKED_MAX
    }

    /// Borrows a partition for a change. [`Partitions::totals`] is unavailable until the end of the command.
    pub fn get_mut(&mut self, id: &PartitionId) -> Option<&mut PartitionInfo> {
        self.end_edit();
        self.totals.subtract(self.by_id.get(id)?);
        self.editing = Some(*id);
        self.record_change(*id);
        self.by_id.get_mut(id).map(Arc::make_mut)
    }

    pub(super) fn insert(&mut self, partition: PartitionInfo) {
        let id = partition.id;
        self.totals.add(&partition);
        let previous = self.by_id.insert(id, Arc::new(partition));
        assert!(previous.is_none(), "a partition id is never reused");
        self.record_change(id);
    }

    pub(super) fn remove(&mut self, id: PartitionId) -> Option<Arc<PartitionInfo>> {
        self.end_edit();
        let partition = self.by_id.remove(&id)?;
        self.totals.subtract(&partition);
        self.record_change(id);
        Some(partition)
    }

    /// Makes every reader visit all partitions.
    pub(super) fn record_change_of_all(&mut self) {
        self.version.history = new_history();
    }

    /// Restores the invariant after a command.
    pub(super) fn end_command(&mut self) {
        self.end_edit();
        if self.are_checked() {
            assert_eq!(self.totals, Totals::of(self.values()), "the totals differ from a full scan");
        }
    }

    fn end_edit(&mut self) {
        let Some(id) = self.editing.take() else { return };
        let partition = self.by_id.get_mut(&id).expect("an edit ends before its partition is removed");
        // Many commands can remove the last replica that a reassignment waits for, and they all pass through here.
        if partition.has_completed_reassignment() {
            Arc::make_mut(partition).reassignment = None;
        }
        self.totals.add(partition);
    }

    fn record_change(&mut self, id: PartitionId) {
        while self.change_log.len() >= self.len().max(CHANGES_MIN) {
            self.change_log.pop_front();
        }
        self.change_log.push_back(id);
        self.version.changes += 1;
    }
}

impl Default for Partitions {
    fn default() -> Self {
        Partitions {
            by_id: BTreeMap::new(),
            totals: Totals::default(),
            editing: None,
            version: PartitionsVersion { history: new_history(), changes: 0 },
            change_log: VecDeque::new(),
        }
    }
}

impl From<BTreeMap<PartitionId, Box<PartitionInfo>>> for Partitions {
    fn from(stored: BTreeMap<PartitionId, Box<PartitionInfo>>) -> Self {
        let totals = Totals::of(stored.values().map(Box::as_ref));
        let by_id = stored.into_iter().map(|(id, partition)| (id, partition.into())).collect_ordered();
        Partitions { by_id, totals, ..Partitions::default() }
    }
}

impl Index<&PartitionId> for Partitions {
    type Output = PartitionInfo;

    fn index(&self, id: &PartitionId) -> &PartitionInfo {
        &self.by_id[id]
    }
}

impl PartialEq for Partitions {
    fn eq(&self, other: &Self) -> bool {
        self.by_id == other.by_id
    }
}

impl Eq for Partitions {}

impl fmt::Debug for Partitions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.by_id.fmt(formatter)
    }
}

impl Serialize for Partitions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.keys().zip(self.values()))
    }
}

#[cfg(test)]
mod tests;
