//! The transaction index of a segment, which is part of its [summary](super::Summary).
//!
//! The index is derived from the segment's batches alone, and positions in it are record indices. A batch that
//! it does not list as aborted or open is committed. Its size therefore follows the number of producers and aborts, not
//! that of commits, and the leader bounds it by rolling the segment over.
//!
//! *Invariant:* cutting an index at `count` gives the outcomes of the segment's first `count` records, except that a
//! commit stays a commit once its producer has written again. The coordinator allows that write only after a write
//! quorum has the marker, so only a loss of data can cut there.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use walrus_common::collections::CollectOrdered;
use walrus_common::records::kafka::{Decision, Header, Producer};

/// The part of a transaction that ends in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndedTransaction {
    /// The producer, with the epoch of its batches if the segment has any.
    pub producer: Producer,
    /// Index of its first record in the segment, or `end` if it has none there.
    pub first: u64,
    /// Index of the marker.
    pub end: u64,
    pub decision: Decision,
}

/// The transactions that have batches or markers in a segment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TransactionIndex {
    /// The aborts, each producer's first marker, and its last commit unless a batch follows. In the markers' order.
    ended: Vec<EndedTransaction>,
    /// Each producer's first marker, which decides its batches in earlier segments.
    first_ended: BTreeMap<i64, (u64, Decision)>,
    /// The epoch and the first index of the batches after each producer's last marker.
    open: BTreeMap<i64, (i16, u64)>,
    /// The first index that [`TransactionIndex::add_gap`] was given. Stored indexes have none.
    gap: Option<u64>,
}

impl TransactionIndex {
    /// The index of a segment without transactions.
    pub const EMPTY: &TransactionIndex =
        &TransactionIndex { ended: Vec::new(), first_ended: BTreeMap::new(), open: BTreeMap::new(), gap: None };

    /// Adds the batch at `index`, if it is transactional. For a marker, `records` are the bytes after its header.
    pub fn add(&mut self, index: u64, header: &Header, records: &[u8]) {
        if header.is_control() {
            self.add_marker(header.producer(), index, Decision::of_marker(records));
        } else if header.is_transactional() {
            self.add_batch(header.producer(), index);
        }
    }

    pub(super) fn add_batch(&mut self, producer: Producer, index: u64) {
        let Entry::Vacant(open) = self.open.entry(producer.id) else { return };
        open.insert((producer.epoch, index));
        if let Some((first_end, _)) = self.first_ended.get(&producer.id)
            && let Some(last) = self.ended.iter().rposition(|ended| ended.producer.id == producer.id)
            && self.ended[last].decision == Decision::Commit
            && self.ended[last].end != *first_end
        {
            self.ended.remove(last);
        }
    }

    fn add_marker(&mut self, Producer { id, epoch }: Producer, end: u64, decision: Decision) {
        let (epoch, first) = self.open.remove(&id).unwrap_or((epoch, end));
        // Any other marker decides no batch.
        if first < end || !self.first_ended.contains_key(&id) {
            self.add_ended(EndedTransaction { producer: Producer { id, epoch }, first, end, decision });
        }
    }

    pub(super) fn add_ended(&mut self, transaction: EndedTransaction) {
        self.first_ended.entry(transaction.producer.id).or_insert((transaction.end, transaction.decision));
        self.ended.push(transaction);
    }

    /// Records that the batches at `index` are unreadable. They may include markers, so this aborts the earlier batches
    /// of every open transaction, also those in earlier segments.
    pub fn add_gap(&mut self, index: u64) {
        self.gap.get_or_insert(index);
        for (producer, _) in self.open_at(index).collect::<Vec<_>>() {
            self.add_marker(producer, index, Decision::Abort);
        }
    }

    /// Returns the transactions whose markers are at index `from` or later, in that order. Omits most commits.
    pub fn ended_from(&self, from: u64) -> &[EndedTransaction] {
        &self.ended[self.ended.partition_point(|transaction| transaction.end < from)..]
    }

    /// Returns the transactions that have records below index `count` and no marker there, with their first indices.
    pub fn open_at(&self, count: u64) -> impl Iterator<Item = (Producer, u64)> {
        let open = self.open.iter().map(|(&id, &(epoch, first))| (Producer { id, epoch }, first));
        let ended_later = self.ended_from(count).iter().map(|transaction| (transaction.producer, transaction.first));
        open.chain(ended_later).filter(move |(_, first)| *first < count)
    }

    /// Returns where and how a transaction from an earlier segment ends, if it does so below index `count`.
    pub fn first_end(&self, producer_id: i64, count: u64) -> Option<(u64, Decision)> {
        let marker = self.first_ended.get(&producer_id).copied();
        let ends = marker.into_iter().chain(self.gap.map(|gap| (gap, Decision::Abort)));
        ends.filter(|(end, _)| *end < count).min_by_key(|(end, _)| *end)
    }

    /// Returns the number of listed transactions.
    pub fn len(&self) -> usize {
        self.ended.len() + self.open.len()
    }

    /// Returns true if the index lists no transaction.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Forgets the records from index `count` on.
    pub(super) fn cut(&mut self, count: u64) {
        self.open =
            self.open_at(count).map(|(producer, first)| (producer.id, (producer.epoch, first))).collect_ordered();
        let kept = self.ended.len() - self.ended_from(count).len();
        self.ended.truncate(kept);
        self.first_ended.retain(|_, (end, _)| *end < count);
    }
}
