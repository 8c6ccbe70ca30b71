//! The transactions of one partition on this node: which ones are open, and which ones its leader knows to be over.
//!
//! A partition is *transactional* from the rollover that sets [`Chain::transactions`]. Only later segments hold
//! transactional batches and markers, so a node that knows a segment also knows whether it has to look for them. Other
//! partitions never allocate this state.
//!
//! *Invariant:* a verified batch of transaction `n` is never appended after the marker of `n` in the same segment, and
//! a marker of `n` never after a batch of a later transaction. Verifications and marker requests each name one segment,
//! so [`Writes`] needs to remember only that segment.
//!
//! *Invariant:* a batch joins a transaction only if the coordinator has confirmed, for this segment, that its producer
//! id belongs to the transactional id of its request. Otherwise a user could add records to another user's transaction:
//! ACLs protect only transactional ids, and every reader of a topic can see the producer ids.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::records::kafka::{Decision, Producer};
use walrus_common::types::Offset;
use walrus_context::budget::{Budget, Reservation};
use walrus_store::TransactionIndex;

use super::name_hash::NameHash;
use super::{Chain, Partition};

/// Memory for an entry of an open segment's transaction index, with its part of [`Writes`].
pub(crate) const ENTRY_BYTES: usize = 100;
/// Number of entries that a segment borrows at once.
const ENTRIES_PER_LOAN: usize = 256;

/// Counts the transactions of one transactional id. A later transaction has a higher number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TransactionNumber(pub u64);

/// The epoch and the first offset of each open transaction, by producer id.
pub(crate) type OpenTransactions = BTreeMap<i64, (i16, Offset)>;

/// The state of a partition that is transactional, or is about to become so.
#[derive(Default)]
pub struct TransactionState {
    writes: Mutex<Writes>,
    inherited: Mutex<Option<(ChainId, Arc<OpenTransactions>)>>,
    /// Held while the inherited transactions are loaded.
    pub loading: AsyncMutex<()>,
    /// The latest argument of [`TransactionState::stalled_for`], and when it was first given.
    stalled: Mutex<Option<(Offset, Instant)>>,
}

/// Identifies the sealed records that may belong to open transactions. A rollover adds to them, a deletion takes from
/// them, and a loss changes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChainId {
    /// See [`Chain::unsettled_start`]. Without it, a node that has loaded the indexes before a deletion would report a
    /// lower last stable offset than one that loads them afterwards.
    start: Option<Offset>,
    open_segment: u64,
    losses: u64,
}

/// What the leader has appended to its open segment, including the records that are not committed.
#[derive(Default)]
pub struct Writes {
    segment: u64,
    /// The open transactions by producer id, or `None` until the inherited ones are known.
    open: Option<BTreeMap<i64, Open>>,
    /// The chain from which `open` has its inherited transactions.
    inherited_from: Option<ChainId>,
    /// For each producer id, all transactions with a lower number are over.
    ended_below: BTreeMap<i64, TransactionNumber>,
    /// Number of aborted transactions, each of which stays in the segment's index.
    aborts: usize,
    /// The memory for the entries beyond the partition's share.
    loans: Vec<Reservation>,
}

/// An open transaction in [`Writes`].
#[derive(PartialEq, Eq)]
struct Open {
    epoch: i16,
    /// The transactional id for which the coordinator has verified this transaction. `None` for a transaction that was
    /// inherited from an earlier segment and has no batch in this one yet, because stored batches do not include the
    /// id.
    transactional_id: Option<NameHash>,
}

impl TransactionState {
    /// Locks the leader's table. The lock is held from each check until its batch or marker has an offset.
    pub fn writes(&self) -> MutexGuard<'_, Writes> {
        self.writes.lock()
    }

    /// Returns the transactions that are open at the start of the last segment, or `None` if they must be loaded.
    pub(crate) fn inherited(&self, chain: &Chain) -> Option<Arc<OpenTransactions>> {
        let id = chain.id();
        let mut inherited = self.inherited.lock();
        if inherited.as_ref().is_none_or(|(known, _)| *known != id) {
            let is_stable = id.start? >= chain.last().base_offset;
            *inherited = is_stable.then(|| (id, Arc::default()));
        }
        inherited.as_ref().map(|(_, open)| Arc::clone(open))
    }

    /// Stores the transactions that are open at the end of the sealed records of the chain `id`.
    pub(crate) fn inherit(&self, id: ChainId, open: OpenTransactions) {
        *self.inherited.lock() = Some((id, Arc::new(open)));
    }

    /// Notes that an open transaction holds the last stable offset at `stable`. Returns the time since the first such
    /// call for this offset.
    pub(crate) fn stalled_for(&self, stable: Offset) -> Duration {
        let mut stalled = self.stalled.lock();
        if stalled.is_some_and(|(offset, _)| offset != stable) {
            *stalled = None;
        }
        stalled.get_or_insert_with(|| (stable, Instant::now())).1.elapsed()
    }
}

impl Writes {
    /// Drops what is known about the segments before this one.
    pub fn advance_to(&mut self, segment: u64) {
        if self.segment < segment {
            *self = Writes { segment, ..Writes::default() };
        }
    }

    /// Returns true if the table is valid for the chain's last segment, after starting it from `inherited` if needed.
    pub(crate) fn follow(&mut self, chain: &Chain, state: &TransactionState) -> bool {
        self.advance_to(chain.last().number);
        if self.inherited_from != Some(chain.id())
            && let Some(inherited) = state.inherited(chain)
        {
            self.inherited_from = Some(chain.id());
            let unverified = inherited.iter().map(|(&id, &(epoch, _))| (id, Open { epoch, transactional_id: None }));
            let open = self.open.get_or_insert_with(|| unverified.collect_ordered());
            // Forget the transactions whose records are all gone. Otherwise an orphan would keep blocking its producer,
            // although an operator can no longer find it.
            open.retain(|id, open| open.transactional_id.is_some() || inherited.contains_key(id));
        }
        self.open.is_some()
    }

    /// Returns the number of the segment that the table describes.
    pub(crate) fn segment(&self) -> u64 {
        self.segment
    }

    /// Returns the epoch of the producer's open transaction.
    pub(crate) fn open_epoch(&self, producer_id: i64) -> Option<i16> {
        self.open.as_ref()?.get(&producer_id).map(|open| open.epoch)
    }

    /// Returns true if the producer's open transaction has been verified for this transactional id.
    pub(crate) fn is_verified(&self, producer: Producer, transactional_id: NameHash) -> bool {
        let verified = Open { epoch: producer.epoch, transactional_id: Some(transactional_id) };
        self.open.as_ref().and_then(|open| open.get(&producer.id)) == Some(&verified)
    }

    /// Returns the number of open transactions.
    pub(crate) fn open_count(&self) -> usize {
        self.open.as_ref().map_or(0, BTreeMap::len)
    }

    /// Returns about how many entries the segment's transaction index has. Commits add none.
    pub(crate) fn entries(&self) -> usize {
        2 * self.ended_below.len() + self.aborts
    }

    /// Returns true if there is memory for more entries. Borrows from `spare` once `share` entries are used.
    pub(crate) fn has_room(&mut self, share: usize, spare: &Arc<Budget>) -> bool {
        let is_within = |writes: &Writes| writes.entries() < share + writes.loans.len() * ENTRIES_PER_LOAN;
        if !is_within(self) {
            self.loans.extend(spare.try_reserve(ENTRIES_PER_LOAN * ENTRY_BYTES));
        }
        is_within(self)
    }

    /// Returns true if the transaction's marker, or a batch of a later transaction, is in the segment.
    pub(crate) fn has_ended(&self, producer_id: i64, number: TransactionNumber) -> bool {
        self.ended_below.get(&producer_id).is_some_and(|ended_below| number < *ended_below)
    }

    /// Records the first batch that a transaction has in the segment.
    pub(crate) fn record_first_batch(
        &mut self,
        producer: Producer,
        transactional_id: NameHash,
        number: TransactionNumber,
    ) {
        let open = Open { epoch: producer.epoch, transactional_id: Some(transactional_id) };
        self.open.as_mut().expect("the table was checked before the append").insert(producer.id, open);
        self.ended_below.insert(producer.id, number);
    }

    /// Records a marker. One that an operator asked for has no number.
    pub(crate) fn record_marker(&mut self, producer_id: i64, number: Option<TransactionNumber>, decision: Decision) {
        let open = self.open.as_mut().expect("the table was checked before the append").remove(&producer_id);
        self.ended_below.extend(number.map(|number| (producer_id, TransactionNumber(number.0 + 1))));
        self.aborts += usize::from(open.is_some() && decision == Decision::Abort);
    }
}

impl Chain {
    /// Identifies the sealed records, so that state derived from them can be validated.
    pub(crate) fn id(&self) -> ChainId {
        ChainId { start: self.unsettled_start(), open_segment: self.last().number, losses: self.losses }
    }

    /// Returns the first offset that may belong to an open transaction, or `None` if the partition is not transactional.
    pub(crate) fn unsettled_start(&self) -> Option<Offset> {
        self.transactions.map(|bounds| bounds.stable_before.max(self.log_start_offset))
    }

    /// Calls `read` with the index of the last segment and the number of its records that are known to be committed.
    /// The index may describe later records too.
    pub(crate) fn with_open_index<R>(&self, read: impl FnOnce(&TransactionIndex, u64) -> R) -> R {
        match &self.last().segment {
            Some(segment) => segment.with_transactions(read),
            None => read(TransactionIndex::EMPTY, 0),
        }
    }
}

impl Partition {
    /// Returns true if the partition may hold transactional batches. Call this *after* reading the records or the high
    /// watermark in question. In the other order, the partition could become transactional in between, and the caller
    /// would treat transactional records as ordinary ones.
    pub fn is_transactional(&self) -> bool {
        self.chain().transactions.is_some()
    }

    /// Returns the transaction state. The first call makes the next rollover on this node mark the partition as
    /// transactional.
    pub(crate) fn transactions(&self) -> &TransactionState {
        self.transactions.get_or_init(Box::default)
    }

    /// Returns the transaction state if this node has used it.
    pub fn used_transactions(&self) -> Option<&TransactionState> {
        self.transactions.get().map(Box::as_ref)
    }
}

/// Returns the last stable offset: the first offset of the oldest transaction without a committed marker, or else the
/// high watermark. It is a lower bound on nodes other than the leader. Returns `None` if indexes must be loaded first.
pub fn try_last_stable_offset(partition: &Partition) -> Option<Offset> {
    let chain = partition.chain();
    let last = chain.last();
    let Some(start) = chain.unsettled_start() else {
        return Some(last.base_offset + last.segment.as_ref().map_or(0, walrus_store::Segment::committed));
    };
    let inherited = partition.transactions().inherited(&chain)?;
    let stable = chain.with_open_index(|index, committed| {
        let earlier = inherited.iter().filter(|(id, _)| index.first_end(**id, committed).is_none());
        let here = index.open_at(committed).map(|(_, first)| last.base_offset + first);
        earlier.map(|(_, (_, first))| *first).chain(here).fold(last.base_offset + committed, Offset::min)
    });
    Some(stable.max(start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::name_hash::NameHasher;

    #[test]
    fn only_producers_and_aborts_use_up_a_segment() {
        let spare = Arc::new(Budget::new(ENTRIES_PER_LOAN * ENTRY_BYTES));
        let mut writes = Writes { open: Some(BTreeMap::new()), ..Writes::default() };
        let id = NameHasher::default().hash("x");
        let mut fits = |decision, number| {
            writes.record_first_batch(Producer { id: 7, epoch: 0 }, id, TransactionNumber(number));
            writes.record_marker(7, Some(TransactionNumber(number)), decision);
            writes.has_room(10, &spare)
        };
        assert!((0..1000).all(|number| fits(Decision::Commit, number)) && spare.used() == 0);
        assert_eq!((1000..2000).take_while(|number| fits(Decision::Abort, *number)).count(), 7 + ENTRIES_PER_LOAN);
        writes.advance_to(1);
        assert_eq!(spare.used(), 0);
    }
}
