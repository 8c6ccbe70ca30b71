//! Identifies a user or a transactional id in the tables of a partition, whose entries must have a fixed size.

use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU64;

/// Stands for a name on this node. It is never stored or sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NameHash(NonZeroU64);

/// Hashes names with a random key, so that a client cannot find a name that collides with another client's.
#[derive(Default)]
pub(crate) struct NameHasher(RandomState);

impl NameHasher {
    /// Returns the hash that stands for `name`.
    pub(crate) fn hash(&self, name: &str) -> NameHash {
        NameHash(NonZeroU64::new(self.0.hash_one(name)).unwrap_or(NonZeroU64::MIN))
    }
}
