//! The memory budget shared by the [producer tables](super::producer_state) of all partitions on a node.
//!
//! *Invariant:* when [`ProducerBudget::charge`] returns, the producers charged so far fit the budget.
//!
//! A global LRU list would put a node-wide lock on every batch. Instead, a new producer only increments a counter. The
//! caller that exceeds the budget scans all tables and evicts the least recently used quarter, so the cost per new
//! producer is constant when amortized.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::platform::allocator::release_free_pages;

use super::producer_state::{PRODUCER_BYTES, RETRY_WINDOW};
use super::registry::PartitionRegistry;

/// Smaller tables free too little memory to justify [`release_free_pages`] after each eviction.
const RELEASE_PRODUCERS_MIN: usize = 10_000;

/// Limits the number of producers in all tables together.
pub struct ProducerBudget {
    producers_max: usize,
    /// An upper bound of the number of producers. Dropped tables are only subtracted by the next scan.
    charged: AtomicUsize,
    /// Held during a scan.
    evicting: Mutex<()>,
    evicted: AtomicU64,
}

impl ProducerBudget {
    /// Creates a budget of `bytes`.
    pub fn new(bytes: usize) -> Self {
        let (charged, evicted) = (AtomicUsize::new(0), AtomicU64::new(0));
        ProducerBudget { producers_max: bytes / PRODUCER_BYTES, charged, evicting: Mutex::default(), evicted }
    }

    /// Accounts for producers that were added to a table, and evicts if needed. The caller must not hold a table's
    /// lock.
    pub fn charge(&self, added: usize, partitions: &PartitionRegistry) {
        if added > 0 && self.charged.fetch_add(added, Ordering::Relaxed) + added > self.producers_max {
            self.evict(partitions);
        }
    }

    /// Returns how many producers were evicted while they could still retry a batch.
    pub fn evicted(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    #[cold]
    fn evict(&self, partitions: &PartitionRegistry) {
        let _evicting = self.evicting.lock();
        let charged = self.charged.load(Ordering::Relaxed);
        if charged <= self.producers_max {
            return;
        }
        let partitions = partitions.all();
        let mut used = Vec::with_capacity(charged);
        partitions.iter().for_each(|partition| used.extend(partition.producers().last_used()));
        if let Some(last_evicted) = used.len().checked_sub(self.producers_max / 4 * 3 + 1) {
            let (cutoff, now) = (*used.select_nth_unstable(last_evicted).1, Instant::now());
            partitions.iter().for_each(|partition| partition.producers().evict(cutoff));
            let recent = used.iter().filter(|used| **used <= cutoff && now < **used + RETRY_WINDOW);
            self.evicted.fetch_add(recent.count() as u64, Ordering::Relaxed);
        }
        drop(used);
        if charged >= RELEASE_PRODUCERS_MIN {
            // The allocator has an arena per thread, and each would otherwise grow to the size of all tables.
            release_free_pages();
        }
        // Producers added during the scan may be counted twice, but are never missed.
        self.charged
            .fetch_add(partitions.iter().map(|partition| partition.producers().count()).sum(), Ordering::Relaxed);
        self.charged.fetch_sub(charged, Ordering::Relaxed);
    }
}

/// Returns the memory that the producer tables of all partitions use.
pub fn used_bytes(partitions: &PartitionRegistry) -> usize {
    partitions.all().iter().map(|partition| partition.producers().count()).sum::<usize>() * PRODUCER_BYTES
}
