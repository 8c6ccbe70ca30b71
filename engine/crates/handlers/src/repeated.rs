//! Finds what a request names more than once. Such entries may contradict each other, so none of them is carried out.

use std::collections::HashSet;
use std::hash::Hash;

use walrus_server::kafka::errors::{ApiError, Code};

/// The keys that occur in several entries of a request.
pub(crate) struct Repeated<K>(HashSet<K>);

impl<K: Hash + Eq> Repeated<K> {
    pub(crate) fn among(keys: impl IntoIterator<Item = K>) -> Self {
        let mut seen = HashSet::new();
        Repeated(keys.into_iter().filter_map(|key| seen.replace(key)).collect())
    }

    /// Fails with `INVALID_REQUEST` if `key` is repeated.
    pub(crate) fn check(&self, key: &K) -> Result<(), ApiError> {
        if self.0.contains(key) {
            return Err((Code::InvalidRequest, "the request names this more than once; give it one entry".into()));
        }
        Ok(())
    }
}
