//! Ensures that this node runs at most one recovery per segment and epoch.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_metadata::state::SegmentAt;

/// The recoveries in progress on this node.
///
/// A second recovery in the same epoch could hear from a longer replica than the first did, and write its extra records
/// back to a quorum. The old leader could then acknowledge records that the first recovery's seal truncates.
#[derive(Debug, Clone, Default)]
pub struct Recoveries(Arc<Mutex<HashSet<SegmentAt>>>);

impl Recoveries {
    /// Claims a segment in an epoch. Returns `None` if its recovery is already running.
    pub fn begin(&self, at: SegmentAt) -> Option<RecoveryGuard> {
        let is_new = self.0.lock().insert(at) || injected_bugs::is_on(Bug::RecoveredTwice);
        is_new.then(|| RecoveryGuard { at, all: Arc::clone(&self.0) })
    }
}

/// The claim on one recovery, released on drop.
#[derive(Debug)]
pub struct RecoveryGuard {
    at: SegmentAt,
    all: Arc<Mutex<HashSet<SegmentAt>>>,
}

impl Drop for RecoveryGuard {
    fn drop(&mut self) {
        self.all.lock().remove(&self.at);
    }
}
