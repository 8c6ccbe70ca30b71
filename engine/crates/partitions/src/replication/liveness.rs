//! Tracks which nodes fail to respond to requests, and for how long.
//!
//! Two other checks send their own pings, because this record does not answer their questions.
//! `Metadata::unreachable_nodes` must leave isolated nodes out of the broker list, but such a node still answers other
//! requests and so looks alive here. The watchdog looks for nodes that can store records, but a node with a full disk
//! looks alive here too.
//!
//! Conversely, a ping that is merely slow must not be recorded here as a failure. [`Liveness::long_unreachable`] allows
//! a recovery to proceed without a node's records, so a false entry could lose data.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::collections::SmallMap;
use walrus_common::types::NodeId;

use super::local_replicas::LOST_AFTER;

/// For this long after a failed request, other nodes are tried first.
const RECENT: Duration = Duration::from_secs(5);

/// The first and the latest of a node's consecutive failed requests.
#[derive(Debug, Clone, Copy)]
struct Span {
    first: Instant,
    last: Instant,
}

/// The nodes whose latest request failed.
#[derive(Debug, Default)]
pub struct Liveness(Mutex<SmallMap<NodeId, Span>>);

impl Liveness {
    /// Records the outcome of a request that has just ended.
    pub(crate) fn record(&self, node_id: NodeId, answered: bool) {
        self.record_at(node_id, answered, Instant::now());
    }

    fn record_at(&self, node_id: NodeId, answered: bool, now: Instant) {
        let mut failing = self.0.lock();
        if answered {
            failing.remove(&node_id);
            return;
        }
        let span = failing.entry(node_id).or_insert(Span { first: now, last: now });
        if now - span.last >= LOST_AFTER / 2 {
            // No request was sent for a long time, and the node may have been reachable meanwhile. The two failures are
            // therefore not evidence of one continuous outage, so start a new span.
            span.first = now;
        }
        span.last = now;
    }

    /// Returns true if the latest request to the node failed within [`RECENT`].
    pub fn failed_recently(&self, node_id: NodeId) -> bool {
        self.0.lock().get(&node_id).is_some_and(|span| span.last.elapsed() < RECENT)
    }

    /// Returns the nodes whose requests have failed continuously for [`LOST_AFTER`].
    pub(crate) fn long_unreachable(&self) -> Vec<NodeId> {
        let failing = self.0.lock();
        failing.iter().filter(|(_, span)| span.last - span.first >= LOST_AFTER).map(|(node_id, _)| *node_id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_failures_far_apart_do_not_count_as_a_long_outage() {
        let (liveness, start) = (Liveness::default(), Instant::now());
        let step = LOST_AFTER / 3;
        (0..3).for_each(|steps| liveness.record_at(NodeId(7), false, start + steps * step));
        assert!(liveness.long_unreachable().is_empty(), "the timeout has not elapsed");
        liveness.record_at(NodeId(7), false, start + 3 * step);
        assert_eq!(liveness.long_unreachable(), [NodeId(7)]);
        liveness.record_at(NodeId(7), true, start + 3 * step);
        assert!(liveness.long_unreachable().is_empty(), "the node has responded");
        liveness.record_at(NodeId(7), false, start);
        liveness.record_at(NodeId(7), false, start + 10 * LOST_AFTER);
        assert!(liveness.long_unreachable().is_empty());
    }
}
