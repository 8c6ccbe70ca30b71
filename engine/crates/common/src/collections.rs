//! Ordered maps and sorts that generate little machine code.
//!
//! The compiler generates a separate copy of the standard library's sort for every closure that is passed to it, and a
//! separate B-tree for every pair of key and value types. Collecting into a B-tree also sorts, with a copy for every
//! type of iterator. Used freely, these copies make up over a third of the code that a build has to compile.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// A map that is a sorted `Vec`, and so iterates in the same order as a `BTreeMap`.
///
/// Inserting and removing take linear time. Use it only if the number of keys is small whatever clients do, for example
/// with one key per node. Build it with [`CollectOrdered::collect_ordered`], because its `collect` and `extend` sort.
pub type SmallMap<K, V> = litemap::LiteMap<K, V>;

/// A map or set that [`CollectOrdered`] can build.
pub trait Ordered<Item>: Default {
    /// Inserts `item`. In a map, it replaces the value of an equal key.
    fn insert_item(&mut self, item: Item);
}

impl<K: Ord, V> Ordered<(K, V)> for BTreeMap<K, V> {
    fn insert_item(&mut self, (key, value): (K, V)) {
        self.insert(key, value);
    }
}

impl<K: Ord, V> Ordered<(K, V)> for SmallMap<K, V> {
    fn insert_item(&mut self, (key, value): (K, V)) {
        self.insert(key, value);
    }
}

impl<T: Ord> Ordered<T> for BTreeSet<T> {
    fn insert_item(&mut self, item: T) {
        self.insert(item);
    }
}

/// Builds an ordered map or set by inserting one item at a time, which needs no sort.
pub trait CollectOrdered: IntoIterator + Sized {
    /// Returns the same map or set as `collect`.
    fn collect_ordered<C: Ordered<Self::Item>>(self) -> C {
        let mut collection = C::default();
        for item in self {
            collection.insert_item(item);
        }
        collection
    }

    /// Returns the same as `collect` into a `Result`: the map or set, or the first error.
    fn try_collect_ordered<C: Ordered<T>, T, E>(self) -> Result<C, E>
    where
        Self: IntoIterator<Item = Result<T, E>>,
    {
        let mut collection = C::default();
        for item in self {
            collection.insert_item(item?);
        }
        Ok(collection)
    }
}

impl<I: IntoIterator> CollectOrdered for I {}

/// Stable sorts that all share one copy of the algorithm.
///
/// They allocate a list of indices and make an indirect call for each comparison. Code that runs for every record or
/// batch should use the standard library's sorts.
pub trait SortCold<T> {
    /// Sorts as `slice::sort` does.
    fn sort_cold(&mut self)
    where
        T: Ord;

    /// Sorts as `slice::sort_by` does.
    fn sort_cold_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts as `slice::sort_by_cached_key` does. It computes each key once, so a key may depend on state that another
    /// thread changes during the sort.
    fn sort_cold_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> SortCold<T> for [T] {
    fn sort_cold(&mut self)
    where
        T: Ord,
    {
        self.sort_cold_by(T::cmp);
    }

    fn sort_cold_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let order = sorted_indices(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        permute(order, &mut |a, b| self.swap(a, b));
    }

    fn sort_cold_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        let mut keys = Vec::with_capacity(self.len());
        for item in &*self {
            keys.push(key(item));
        }
        let order = sorted_indices(self.len(), &mut |a, b| keys[a].cmp(&keys[b]));
        permute(order, &mut |a, b| self.swap(a, b));
    }
}

/// Returns the indices below `len`, sorted stably by `compare`. Inlining would copy the sort into the calling crate.
#[inline(never)]
fn sorted_indices(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order: Vec<usize> = (0..len).collect();
    order.sort_by(|a, b| compare(*a, *b));
    order
}

/// Moves the item at index `order[i]` to index `i`, for every `i`, with at most one swap per item.
///
/// It follows each cycle of the permutation. An index whose item is in place is marked by `order[i] == i`, so that no
/// cycle is followed twice.
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut index = start;
        loop {
            let source = std::mem::replace(&mut order[index], index);
            if source == start {
                break;
            }
            swap(index, source);
            index = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn collecting_by_insertion_gives_the_same_result_as_collect(pairs in vec((0..30u8, any::<u8>()), 0..100)) {
            let expected: BTreeMap<u8, u8> = pairs.iter().copied().collect();
            prop_assert_eq!(&pairs.iter().copied().collect_ordered::<BTreeMap<_, _>>(), &expected);
            prop_assert!(pairs.iter().copied().collect_ordered::<SmallMap<_, _>>().into_iter().eq(expected));
            prop_assert_eq!(pairs.iter().collect_ordered::<BTreeSet<_>>(), pairs.iter().collect::<BTreeSet<_>>());
        }

        #[test]
        fn cold_sorts_give_the_same_order_as_the_stable_sorts(pairs in vec((0..30u8, any::<u8>()), 0..100)) {
            let mut expected = pairs.clone();
            expected.sort_by_key(|pair| pair.0);

            let mut sorted = pairs.clone();
            sorted.sort_cold_by_key(|pair| pair.0);
            prop_assert_eq!(&sorted, &expected);

            let mut sorted = pairs;
            sorted.sort_cold_by(|a, b| a.0.cmp(&b.0));
            prop_assert_eq!(&sorted, &expected);

            sorted.sort_cold();
            expected.sort_unstable();
            prop_assert_eq!(sorted, expected);
        }
    }

    #[test]
    fn collecting_results_stops_at_the_first_error() {
        assert_eq!([Ok::<u8, u8>(2), Ok(1)].try_collect_ordered(), Ok(BTreeSet::from([1, 2])));

        let mut results = [Ok(1), Err(2), Err(3)].into_iter();
        assert_eq!(results.by_ref().try_collect_ordered(), Err::<BTreeSet<u8>, u8>(2));
        assert_eq!(results.next(), Some(Err(3)));
    }

    #[test]
    fn a_cold_sort_computes_each_key_once() {
        let mut calls = 0;
        [3, 1, 4, 1, 5].sort_cold_by_key(|item| {
            calls += 1;
            *item
        });
        assert_eq!(calls, 5);
    }
}
