//! The memory budget shared by the [producer tables](super::producer_state) of all partitions on a node.
//!
//! *Invariant:* when [`ProducerBudget::charge`] returns, the producers charged so far fit the budget.
//!
//! A global LRU list would put a node-wide lock on every batch. Instead, a new producer only increments a counter. The
//! caller that exceeds the budget scans all tables and evicts a quarter, so the cost per new producer is constant when
//! amortized. It takes the least recently used producers of the users who have the most. Producers whose user is
//! unknown count as those of one user.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::collections::SortCold;
use walrus_common::platform::allocator::release_free_pages;

use super::producer_state::{PRODUCER_BYTES, RETRY_WINDOW};
use super::registry::PartitionRegistry;

/// Smaller tables free too little memory to justify [`release_free_pages`] after each eviction.
const RELEASE_PRODUCERS_MIN: usize = 10_000;

/// Limits the number of producers in all tables together.
pub(crate) struct ProducerBudget {
    producers_max: usize,
    /// An upper bound of the number of producers. Dropped tables are only subtracted by the next scan.
    charged: AtomicUsize,
    /// Held during a scan.
    evicting: Mutex<()>,
    evicted: AtomicU64,
}

impl ProducerBudget {
    /// Creates a budget of `bytes`.
    pub(crate) fn new(bytes: usize) -> Self {
        ProducerBudget {
            producers_max: bytes / PRODUCER_BYTES,
            charged: AtomicUsize::new(0),
            evicting: Mutex::default(),
            evicted: AtomicU64::new(0),
        }
    }

    /// Accounts for producers that were added to a table, and evicts if needed. The caller must not hold a table's
    /// lock.
    pub(crate) fn charge(&self, added: usize, partitions: &PartitionRegistry) {
        if added > 0 && self.charged.fetch_add(added, Ordering::Relaxed) + added > self.producers_max {
            self.evict(partitions);
        }
    }

    /// Returns how many producers were evicted while they could still retry a batch.
    pub(crate) fn evicted(&self) -> u64 {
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
        let mut by_user = BTreeMap::<_, Vec<Instant>>::new();
        for partition in &partitions {
            partition.producers().last_used().for_each(|(user, used)| by_user.entry(user).or_default().push(used));
        }

        let kept = kept_per_user(by_user.values().map(Vec::len).collect(), self.producers_max / 4 * 3);
        let now = Instant::now();
        let mut cutoffs = BTreeMap::new();
        for (user, mut used) in by_user {
            let Some(last_evicted) = used.len().checked_sub(kept + 1) else { continue };
            let cutoff = *used.select_nth_unstable(last_evicted).1;
            cutoffs.insert(user, cutoff);
            let recent = used.iter().filter(|used| **used <= cutoff && now < **used + RETRY_WINDOW);
            self.evicted.fetch_add(recent.count() as u64, Ordering::Relaxed);
        }

        partitions.iter().for_each(|partition| partition.producers().evict(&cutoffs));
        if charged >= RELEASE_PRODUCERS_MIN {
            // Return the freed memory to the operating system. The allocator has one arena per thread, and each arena
            // keeps what was freed in it, so over time each could grow to the size of all tables.
            release_free_pages();
        }

        // Producers added during the scan may be counted twice, but are never missed.
        self.charged
            .fetch_add(partitions.iter().map(|partition| partition.producers().count()).sum(), Ordering::Relaxed);
        self.charged.fetch_sub(charged, Ordering::Relaxed);
    }
}

/// Returns how many producers a user may keep, so that users who have `counts` keep at most `total` together.
fn kept_per_user(mut counts: Vec<usize>, mut total: usize) -> usize {
    counts.sort_cold();
    for (index, count) in counts.iter().enumerate() {
        let equal_share = total / (counts.len() - index);
        if *count > equal_share {
            return equal_share;
        }
        total -= count;
    }
    counts.last().copied().unwrap_or(0)
}

/// Returns the memory that the producer tables of all partitions use.
pub(crate) fn used_bytes(partitions: &PartitionRegistry) -> usize {
    partitions.all().iter().map(|partition| partition.producers().count()).sum::<usize>() * PRODUCER_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_users_with_the_most_producers_lose_any() {
        assert_eq!(kept_per_user(vec![100], 75), 75);
        assert_eq!(kept_per_user(vec![90, 10], 75), 65);
        assert_eq!(kept_per_user(vec![50, 5, 45], 75), 35);
        assert_eq!(kept_per_user(vec![30, 20], 75), 30);
    }
}
