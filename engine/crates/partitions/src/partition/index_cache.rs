//! The node's cache of the transaction indexes of sealed segments.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use walrus_common::types::SegmentUid;
use walrus_context::memory::lru::Lru;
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
pub(crate) struct IndexCache {
    cached: Mutex<Lru<Key, Arc<TransactionIndex>>>,
    /// Bounds the memory of the indexes that are not in the cache yet.
    pub loads: Semaphore,
}

impl Default for IndexCache {
    fn default() -> Self {
        IndexCache { cached: Mutex::new(Lru::new(ENTRIES_MAX)), loads: Semaphore::new(LOADS_MAX) }
    }
}

impl IndexCache {
    /// Returns an index, and marks it as the most recently used.
    pub(crate) fn get(&self, key: Key) -> Option<Arc<TransactionIndex>> {
        self.cached.lock().get(key)
    }

    /// Adds an index, and evicts the least recently used ones if the cache is full.
    pub(crate) fn insert(&self, key: Key, index: Arc<TransactionIndex>) {
        let entries = index.len() + ENTRIES_PER_INDEX;
        self.cached.lock().insert(key, index, entries);
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::PartitionId;

    use super::*;

    #[test]
    fn empty_indexes_fill_the_cache_too() {
        let cache = IndexCache::default();
        let key = |number| (SegmentUid { partition_id: PartitionId(1), number }, 0);
        let capacity = (ENTRIES_MAX / ENTRIES_PER_INDEX) as u64;
        (0..=capacity).for_each(|number| cache.insert(key(number), Arc::default()));
        assert_eq!([0, 1, capacity].map(|number| cache.get(key(number)).is_some()), [false, true, true]);
    }
}
