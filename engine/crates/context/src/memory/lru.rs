//! A cache that keeps the most recently used values, up to a total weight.

use std::collections::BTreeMap;

/// The cache uses ordered maps instead of hash maps, so that it is deterministic in the simulation.
pub struct Lru<K, V> {
    /// Each value with its weight, and the value of `uses` when it was last used.
    values: BTreeMap<K, (V, usize, u64)>,
    by_use: BTreeMap<u64, K>,
    uses: u64,
    weight: usize,
    weight_max: usize,
}

impl<K: Ord + Copy, V: Clone> Lru<K, V> {
    pub fn new(weight_max: usize) -> Self {
        Lru { values: BTreeMap::new(), by_use: BTreeMap::new(), uses: 0, weight: 0, weight_max }
    }

    /// Returns a value, and marks it as the most recently used.
    pub fn get(&mut self, key: K) -> Option<V> {
        let (value, weight) = self.remove(key)?;
        self.insert(key, value.clone(), weight);
        Some(value)
    }

    /// Adds or replaces a value, and evicts the least recently used ones if the cache is full. The new value stays even
    /// if it is too heavy by itself, because its caller is about to use it.
    pub fn insert(&mut self, key: K, value: V, weight: usize) {
        self.remove(key);
        while self.weight + weight > self.weight_max
            && let Some(oldest) = self.by_use.values().next()
        {
            self.remove(*oldest);
        }
        self.uses += 1;
        self.weight += weight;
        self.by_use.insert(self.uses, key);
        self.values.insert(key, (value, weight, self.uses));
    }

    fn remove(&mut self, key: K) -> Option<(V, usize)> {
        let (value, weight, used) = self.values.remove(&key)?;
        self.by_use.remove(&used);
        self.weight -= weight;
        Some((value, weight))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_evicts_the_least_recently_used_values() {
        let mut cache = Lru::new(30);
        (0..3).for_each(|key| cache.insert(key, key, 10));
        assert_eq!(cache.get(0), Some(0));
        cache.insert(3, 3, 10);
        assert_eq!([0, 1, 2, 3].map(|key| cache.get(key)), [Some(0), None, Some(2), Some(3)]);
        cache.insert(4, 4, 31);
        assert_eq!([3, 4].map(|key| cache.get(key)), [None, Some(4)]);
    }
}
