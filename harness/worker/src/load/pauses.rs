//! Measures how long a topic accepts no writes, in a failover or under sustained load.

use std::time::{Duration, Instant};

use crate::assignment::Route;

/// Tracks the longest gap between acknowledgements on any of a producer's topics.
#[derive(Debug)]
pub(super) struct Pauses {
    /// Pauses that end earlier do not count.
    after: Instant,
    route: Route,
    acked_at: Vec<Instant>,
    pub(super) longest: Duration,
}

impl Pauses {
    pub(super) fn new(start: Instant, after: Duration, route: Route) -> Pauses {
        Pauses { after: start + after, acked_at: vec![start; route.slots()], route, longest: Duration::ZERO }
    }

    /// Records that the sequence numbers `first..end` were acknowledged.
    pub(super) fn acked(&mut self, first: u64, end: u64, now: Instant) {
        for sequence_number in first..end.min(first + self.route.period()) {
            self.ended(self.route.locate(sequence_number).0, now);
        }
    }

    fn ended(&mut self, slot: usize, now: Instant) {
        let pause = now.saturating_duration_since(self.acked_at[slot]);
        if now > self.after {
            self.longest = self.longest.max(pause);
        }
        self.acked_at[slot] = self.acked_at[slot].max(now);
    }

    /// Returns the longest pause. A pause that is still open counts until `end`.
    pub(super) fn finish(mut self, end: Instant) -> Duration {
        self.acked(0, self.route.period(), end);
        self.longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assignment::Assignment;

    #[test]
    fn a_stalled_topic_is_detected_while_others_progress() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut pauses = Pauses::new(start, Duration::from_millis(100), Assignment::new(1, 2, 1, None).route(0));
        pauses.acked(0, 2, at(90));
        // Topic 1 stalls from 90 ms to 400 ms while topic 0 progresses.
        (100..400).step_by(10).for_each(|ms| pauses.acked(2, 3, at(ms)));
        assert!(pauses.longest <= Duration::from_millis(10));
        pauses.acked(3, 4, at(400));
        assert_eq!(pauses.longest, Duration::from_millis(310));
        // Topic 0 never comes back.
        assert_eq!(pauses.finish(at(900)), Duration::from_millis(510));
    }
}
