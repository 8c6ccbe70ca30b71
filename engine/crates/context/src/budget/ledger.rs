//! Tracks how much of one coordinator's state each user owns.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use walrus_common::collections::CollectOrdered;

use super::{Budget, Reservation};

/// The bytes and items of each user in one partition of an internal topic.
///
/// Each such partition has its own memory limit, so each needs its own ledger. Until the ledger is dropped, its sums
/// also count in a node-wide budget, which the quotas and metrics read. State without an owner is not recorded.
pub struct Ledger {
    node: Arc<Budget>,
    by_owner: BTreeMap<String, Reservation>,
}

impl Default for Ledger {
    /// Creates a ledger that is not connected to a node-wide budget.
    fn default() -> Self {
        Ledger::new(Arc::new(Budget::new(0)))
    }
}

impl Ledger {
    pub fn new(node: Arc<Budget>) -> Self {
        Ledger { node, by_owner: BTreeMap::new() }
    }

    /// Returns an empty ledger that counts in the same budget.
    #[must_use]
    pub fn emptied(&self) -> Self {
        Ledger::new(Arc::clone(&self.node))
    }

    /// Returns the bytes that `owner` holds in this ledger.
    pub fn held(&self, owner: &str) -> usize {
        self.by_owner.get(owner).map_or(0, Reservation::amount)
    }

    /// Returns true if `owner` has fewer items than `quota` in all ledgers of the node.
    pub fn is_below(&self, owner: Option<&str>, quota: Option<NonZeroU64>) -> bool {
        quota.is_none_or(|quota| (self.node.share(owner).items() as u64) < quota.get())
    }

    pub fn add(&mut self, owner: Option<&str>, bytes: usize, items: usize) {
        let Some(name) = owner.filter(|_| bytes > 0) else { return };
        let held = self.by_owner.entry(name.to_owned()).or_insert_with(|| self.node.share(owner).force_reserve(0));
        held.add(bytes, items);
    }

    /// Reverses [`Ledger::add`].
    pub fn subtract(&mut self, owner: Option<&str>, bytes: usize, items: usize) {
        let Some(name) = owner.filter(|_| bytes > 0) else { return };
        let held = self.by_owner.get_mut(name).expect("only what was added is subtracted");
        held.subtract(bytes, items);
        if held.amount == 0 {
            self.by_owner.remove(name);
        }
    }

    /// Panics unless the ledger has exactly these items, each given by its owner and its size in bytes.
    pub fn check<'a>(&'a self, items: impl Iterator<Item = (&'a str, usize)>) {
        let mut expected = BTreeMap::<&str, (usize, usize)>::new();
        for (owner, bytes) in items {
            let sums = expected.entry(owner).or_default();
            *sums = (sums.0 + bytes, sums.1 + 1);
        }
        let recorded = self.by_owner.iter().map(|(owner, held)| (owner.as_str(), (held.amount, held.items)));
        assert_eq!(recorded.collect_ordered::<BTreeMap<_, _>>(), expected);
    }
}
