//! Nodes that answer no more, and for how long.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::lock::lock;

use super::local_replicas::LOST_AFTER;

/// A node whose last call failed so recently is better asked last.
const RECENT: Duration = Duration::from_secs(5);

/// Since when and until when every call to a node has failed.
#[derive(Debug, Clone, Copy)]
struct Span {
    first: Instant,
    last: Instant,
}

/// The nodes whose last call has failed.
#[derive(Debug, Default)]
pub struct Silence(Mutex<BTreeMap<u64, Span>>);

impl Silence {
    /// A call to a node has ended now.
    pub fn note(&self, node_id: u64, answered: bool) {
        self.note_at(node_id, answered, Instant::now());
    }

    fn note_at(&self, node_id: u64, answered: bool, now: Instant) {
        let mut silent = lock(&self.0);
        if answered {
            silent.remove(&node_id);
            return;
        }
        let span = silent.entry(node_id).or_insert(Span { first: now, last: now });
        if now - span.last >= LOST_AFTER / 2 {
            // Nobody knows what a call would have found in between.
            span.first = now;
        }
        span.last = now;
    }

    /// Has a node not answered a moment ago?
    pub fn is_recent(&self, node_id: u64) -> bool {
        lock(&self.0).get(&node_id).is_some_and(|span| span.last.elapsed() < RECENT)
    }

    /// Nodes that were called again and again for [`LOST_AFTER`], and never answered.
    pub fn long(&self) -> Vec<u64> {
        let silent = lock(&self.0);
        silent.iter().filter(|(_, span)| span.last - span.first >= LOST_AFTER).map(|(node_id, _)| *node_id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_failures_that_are_far_apart_are_no_long_silence() {
        let (silence, start) = (Silence::default(), Instant::now());
        let step = LOST_AFTER / 3;
        (0..3).for_each(|steps| silence.note_at(7, false, start + steps * step));
        assert!(silence.long().is_empty(), "it is not long yet");
        silence.note_at(7, false, start + 3 * step);
        assert_eq!(silence.long(), [7]);
        silence.note_at(7, true, start + 3 * step);
        assert!(silence.long().is_empty(), "it has answered");
        silence.note_at(7, false, start);
        silence.note_at(7, false, start + 10 * LOST_AFTER);
        assert!(silence.long().is_empty());
    }
}
