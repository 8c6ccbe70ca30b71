//! Maps each key to the offset of its newest record.
//!
//! The map holds a 128-bit hash in place of a key, so two keys with the same hash would count as one. The hash is keyed
//! at random for every pass, so a producer cannot construct such keys.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hash, Hasher};

use siphasher::sip128::{Hasher128, SipHasher13};
use walrus_common::types::Offset;

/// Maximum number of keys per pass. The simulation has few keys, and should fill the map too.
pub(super) const KEYS_MAX: usize = if cfg!(feature = "sim") { 12 } else { 2_400_000 };
/// The map grows one shard at a time, because a table needs half as much again while it doubles.
const SHARDS: usize = 44;
/// A table of this size holds 57,344 keys, which is 12 standard deviations above its share of [`KEYS_MAX`].
const SHARD_SLOTS: usize = 1 << 16;

// A slot also has a control byte, and each key has an entry in the sorted offsets.
const _: () = assert!(SHARDS * SHARD_SLOTS * (size_of::<(Digest, u32)>() + 1) + KEYS_MAX * 4 <= 68 << 20);

/// The hash of a key. Its words are small so that an entry of the map has no padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Digest([u32; 4]);

impl Digest {
    /// Finishes a hasher that has been given a key.
    #[inline]
    pub(super) fn of(hasher: &SipHasher13) -> Self {
        let (low, high) = hasher.finish128().as_u64();
        Digest([low as u32, (low >> 32) as u32, high as u32, (high >> 32) as u32])
    }

    fn shard(self) -> usize {
        ((u64::from(self.0[3]) * SHARDS as u64) >> 32) as usize
    }
}

impl Hash for Digest {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(u64::from(self.0[0]) | u64::from(self.0[1]) << 32);
    }
}

/// Passes a [`Digest`] on, which needs no further hashing.
#[derive(Default)]
struct Identity(u64);

impl Hasher for Identity {
    fn write(&mut self, _: &[u8]) {
        unreachable!("a digest is written as one number");
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = number;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// The map. Its memory follows the number of keys.
pub(super) struct KeyMap {
    /// Offsets are relative to `base`.
    shards: Vec<HashMap<Digest, u32, BuildHasherDefault<Identity>>>,
    /// The first offset that was inserted.
    base: Offset,
    len: usize,
    keys_max: usize,
}

impl KeyMap {
    pub(super) fn new(keys_max: usize) -> Self {
        assert!(keys_max > 0, "a pass must make progress");
        KeyMap { shards: vec![HashMap::default(); SHARDS], base: Offset(0), len: 0, keys_max }
    }

    /// Returns the number of keys.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Records a key at an offset above all earlier ones. Returns false if the map has no capacity for it.
    #[inline]
    pub(super) fn insert(&mut self, key: Digest, offset: Offset) -> bool {
        if self.len == 0 {
            self.base = offset;
        }
        let Ok(relative) = u32::try_from(offset - self.base) else { return false };
        let shard = &mut self.shards[key.shard()];
        if let Some(newest) = shard.get_mut(&key) {
            *newest = relative;
        } else if self.len < self.keys_max {
            shard.insert(key, relative);
            self.len += 1;
        } else {
            return false;
        }
        true
    }

    /// Returns true if the key has a record after `offset`.
    #[inline]
    pub(super) fn supersedes(&self, key: Digest, offset: Offset) -> bool {
        self.shards[key.shard()].get(&key).is_some_and(|newest| self.base + u64::from(*newest) > offset)
    }

    /// Returns the offsets of all keys.
    pub(super) fn newest_offsets(&self) -> NewestOffsets {
        let mut sorted = Vec::with_capacity(self.len);
        self.shards.iter().for_each(|shard| sorted.extend(shard.values()));
        sorted.sort_unstable();
        NewestOffsets { base: self.base, sorted }
    }
}

/// The offsets in a [`KeyMap`], in order. They tell which of the mapped records remain, without a look at the records.
pub(super) struct NewestOffsets {
    base: Offset,
    sorted: Vec<u32>,
}

impl NewestOffsets {
    /// Iterates over the offsets from `start` on.
    pub(super) fn starting_at(&self, start: Offset) -> impl Iterator<Item = Offset> {
        let offset = |relative: &u32| self.base + u64::from(*relative);
        self.sorted[self.sorted.partition_point(|relative| offset(relative) < start)..].iter().map(offset)
    }
}
