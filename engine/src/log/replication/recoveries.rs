//! Which segments this node recovers.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::lock::lock;
use walrus_metadata::state::SegmentAt;

/// The segments that this node recovers now. In an epoch there is one recovery: a second one may hear other copies, decide on
/// another end, and have the old leader acknowledge what the first one cuts off.
#[derive(Debug, Default)]
pub struct Recoveries(Arc<Mutex<HashSet<SegmentAt>>>);

impl Recoveries {
    /// Claims a segment in an epoch. `None`: its recovery has begun already.
    pub fn begin(&self, at: SegmentAt) -> Option<UnderWay> {
        let is_new = lock(&self.0).insert(at) || injected_bugs::is_on(Bug::RecoveredTwice);
        is_new.then(|| UnderWay { at, all: Arc::clone(&self.0) })
    }
}

/// One of them, until it is dropped.
#[derive(Debug)]
pub struct UnderWay {
    at: SegmentAt,
    all: Arc<Mutex<HashSet<SegmentAt>>>,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        lock(&self.all).remove(&self.at);
    }
}
