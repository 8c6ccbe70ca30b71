//! Disconnects a client that stops in the middle of a frame, stops reading its replies or stays idle.

use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::Duration;

use tokio::time::Instant;
use walrus_context::error::{BrokerError, ErrorKind};

use super::spool::SLOW_AFTER;
use super::{Channel, Close, PendingResponses};

impl<O: PendingResponses> Channel<O> {
    /// Fails if the client has timed out. Otherwise the task is woken in time for the next check.
    pub(super) fn check_deadline(&mut self, cx: &mut Context<'_>) -> Result<(), Close> {
        let Some(deadline) = self.deadline() else { return Ok(()) };
        // A stalled client does not wake the task, which must still notice when its frame has to give up its buffer.
        let may_spool = self.holds_partial_frame();
        let next_check = || if may_spool { deadline.min(Instant::now() + SLOW_AFTER) } else { deadline };
        // Every request moves the deadline to a later time, and resetting the timer each time would be costly. The
        // timer is therefore reset here only for an earlier deadline. If it fires too early, the loop below sets it
        // again.
        if next_check() < self.timer.deadline() {
            self.timer.as_mut().reset(next_check());
        }
        while self.timer.as_mut().poll(cx).is_ready() {
            if deadline <= Instant::now() {
                self.broker.counters.connection_timeouts.fetch_add(1, Ordering::Relaxed);
                return Err(self.timeout_reason());
            }
            self.timer.as_mut().reset(next_check());
        }
        Ok(())
    }

    /// Returns the earliest time at which the client times out.
    fn deadline(&self) -> Option<Instant> {
        let frame = Duration::from_millis(self.broker.context.config.frame_timeout_ms);
        let idle = Duration::from_millis(self.broker.context.config.idle_timeout_ms);
        let unsent = self.output.blocked_since().map(|since| {
            if self.allows_slow_reader && !self.memory.replies.is_scarce() && !self.memory.unread.is_scarce() {
                // Check again after one frame timeout, because memory may have become scarce by then.
                (Instant::now() + frame).min(since + idle)
            } else {
                since + frame
            }
        });
        let unfinished = self.frame.filter(|_| !self.serving).map(|timer| timer.deadline(frame));
        let next_request = self.last_request + self.next_request_timeout.map_or(idle, |timeout| timeout.min(idle));
        let quiet = (!self.serving && self.pending_responses.is_empty()).then_some(next_request + self.longest_lock);
        [unsent, unfinished, quiet].into_iter().flatten().min()
    }

    #[cold]
    fn timeout_reason(&self) -> Close {
        if self.frame.is_some() && self.output.blocked_since().is_none() {
            let text = format!("the frame was not complete within {} ms", self.broker.context.config.frame_timeout_ms);
            return Close::Rejected(BrokerError::new(ErrorKind::BadRequest, text));
        }
        Close::Deadline
    }
}
