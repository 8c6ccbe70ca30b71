//! Chooses the connection that loses its slot when a port is full.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::{GRACE, Holder, SlotLost};

/// The holders of one source, by the order of their arrival.
type Held = BTreeMap<u64, Arc<Holder>>;
/// Orders sources by their number of slots, and then by the age of their oldest.
type Rank = (usize, Reverse<u64>);

/// The holders that can be evicted. Both maps list exactly the sources that have one.
#[derive(Debug, Default)]
pub(super) struct Holders {
    next_number: u64,
    count: usize,
    by_source: BTreeMap<IpAddr, Held>,
    by_rank: BTreeMap<Rank, IpAddr>,
}

fn rank_of(held: &Held) -> Option<Rank> {
    held.first_key_value().map(|(oldest, _)| (held.len(), Reverse(*oldest)))
}

impl Holders {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Adds a holder, and returns its number.
    pub(super) fn insert(&mut self, source: IpAddr, holder: Arc<Holder>) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.edit(source, |held| held.insert(number, holder));
        number
    }

    pub(super) fn remove(&mut self, source: IpAddr, number: u64) {
        self.edit(source, |held| held.remove(&number));
    }

    /// Evicts a holder, if there is any, for a new connection from `newcomer`. Fails if that must give way instead.
    pub(super) fn evict_for(&mut self, newcomer: IpAddr) -> Result<(), SlotLost> {
        let Some((&(most, _), &largest)) = self.by_rank.last_key_value() else { return Ok(()) };
        let own = self.by_source.get(&newcomer).map_or(0, Held::len);
        let has_its_share = own + 1 >= most;
        let source = if has_its_share && own > 0 { newcomer } else { largest };
        let (&number, oldest) = self.by_source[&source].first_key_value().expect("a listed source has a holder");
        if has_its_share && oldest.began.lock().is_some_and(|began| began.elapsed() < GRACE) {
            return Err(SlotLost::Evicted);
        }
        oldest.evicted.set(()).expect("an evicted holder is not listed");
        self.remove(source, number);
        Ok(())
    }

    fn edit<T>(&mut self, source: IpAddr, change: impl FnOnce(&mut Held) -> T) {
        let mut held = self.by_source.remove(&source).unwrap_or_default();
        if let Some(rank) = rank_of(&held) {
            self.by_rank.remove(&rank);
        }
        self.count -= held.len();
        change(&mut held);
        self.count += held.len();
        if let Some(rank) = rank_of(&held) {
            self.by_rank.insert(rank, source);
            self.by_source.insert(source, held);
        }
        debug_assert_eq!(self.by_rank.len(), self.by_source.len());
    }
}
