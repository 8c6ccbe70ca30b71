//! The node's cache of the transaction indexes of sealed segments.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use walrus_common::types::SegmentUid;
use walrus_store::TransactionIndex;

/// Maximum number of transactions in all cached indexes. One takes 32 to 80 bytes.
const ENTRIES_MAX: usize = 1 << 19;
/// The fixed cost of an index, in entries.
const ENTRIES_PER_INDEX: usize = 32;
/// Maximum number of indexes that are being loaded.
const LOADS_MAX: usize = 16;

/// A segment and its number of records.
type Key = (SegmentUid, u64);

/// Keeps the most recently used indexes.
pub struct IndexCache {
    cached: Mutex<Cached>,
    /// Bounds the memory of the indexes that are not in the cache yet.
    pub loads: Semaphore,
}

#[derive(Default)]
struct Cached {
    /// Each index with the value of `uses` when it was last used.
    indexes: BTreeMap<Key, (Arc<TransactionIndex>, u64)>,
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    entries: usize,
}

impl Default for IndexCache {
    fn default() -> Self {
        IndexCache { cached: Mutex::default(), loads: Semaphore::new(LOADS_MAX) }
    }
}

impl IndexCache {
    /// Returns an index, and marks it as the most recently used.
    pub fn get(&self, key: Key) -> Option<Arc<TransactionIndex>> {
        let mut cached = self.cached.lock();
        let index = cached.remove(key)?;
        cached.add(key, Arc::clone(&index));
        Some(index)
    }

    /// Adds an index, and evicts the least recently used ones if the cache is full.
    pub fn insert(&self, key: Key, index: Arc<TransactionIndex>) {
        let mut cached = self.cached.lock();
        cached.remove(key);
        cached.add(key, index);
        while cached.entries > ENTRIES_MAX {
            let oldest = *cached.by_use.values().next().expect("entries belong to an index");
            cached.remove(oldest);
        }
    }
}

impl Cached {
    fn add(&mut self, key: Key, index: Arc<TransactionIndex>) {
        self.uses += 1;
        self.entries += index.len() + ENTRIES_PER_INDEX;
        self.by_use.insert(self.uses, key);
        self.indexes.insert(key, (index, self.uses));
    }

    fn remove(&mut self, key: Key) -> Option<Arc<TransactionIndex>> {
        let (index, used) = self.indexes.remove(&key)?;
        self.by_use.remove(&used);
        self.entries -= index.len() + ENTRIES_PER_INDEX;
        Some(index)
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::PartitionId;

    use super::*;

    #[test]
    fn a_full_cache_evicts_the_least_recently_used_index() {
        let (cache, key) = (IndexCache::default(), |number| (SegmentUid { partition_id: PartitionId(1), number }, 1));
        let capacity = (ENTRIES_MAX / ENTRIES_PER_INDEX) as u64;
        (0..capacity).for_each(|number| cache.insert(key(number), Arc::default()));
        assert!(cache.get(key(0)).is_some());
        cache.insert(key(capacity), Arc::default());
        assert_eq!([0, 1, 2].map(|number| cache.get(key(number)).is_some()), [true, false, true]);
    }
}
