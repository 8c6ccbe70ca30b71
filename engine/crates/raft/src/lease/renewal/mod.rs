//! Schedules the requests that renew a node's lease.
//!
//! ```text
//!   t_send 1     2     3                     four requests per lease, whether or not the last one
//!     ├──────┬─────┬──────┬───▶ time         was answered
//!     └───────────▶ grant 1                  counts from t_send 1, however late it comes
//!            └───────────▶ grant 2
//! ```
//! A slow request is not cancelled when the next one is sent, because its grant is still good for the remainder of its
//! lease. Otherwise a node whose grants take longer than the renewal interval would never get a lease. No grant ever
//! shortens the lease. If grants keep taking more than half of the lease, the node backs off and asks for longer ones.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock;
use walrus_common::platform::clock::Clock;
use walrus_peer::backoff::Backoff;

use super::Lease;
use crate::rpc::Rejection;

/// Delay before retrying a rejected request.
const RETRY: Duration = Duration::from_millis(20);
/// Number of requests per lease length.
const RENEWALS: u32 = 4;
/// A request is abandoned after this many lease lengths. Its grant is useless after one, but still shows that the
/// leases are too short.
const LENGTHS_AWAITED: u32 = 8;
/// Maximum number of requests in flight. Normally there are at most [`RENEWALS`], plus one for each change of Raft
/// leader.
const IN_FLIGHT_MAX: usize = 8;

/// The result of [`Renewal::next`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    /// A request is due.
    Due,
    /// A grant arrived, and the lease was extended unless it already ended later.
    Granted,
    /// The newest request was rejected or timed out.
    Rejected,
}

/// A node's lease requests in flight.
pub(crate) struct Renewal {
    clock: Arc<dyn Clock>,
    lease: Lease,
    /// The configured lease length.
    length: Duration,
    backoff: Arc<Backoff>,
    requests: JoinSet<RenewalResult>,
    /// Handles of `requests`, oldest first.
    handles: VecDeque<AbortHandle>,
    /// Number of the newest request, and when it was sent.
    newest: u64,
    asked: Instant,
    /// When the next request is due.
    due: Instant,
}

struct RenewalResult {
    number: u64,
    /// Clock reading taken before the request was sent.
    sent: clock::Instant,
    /// The length that was granted.
    granted: Option<Duration>,
}

impl Renewal {
    /// Creates a schedule whose first request is due immediately.
    pub(crate) fn new(clock: Arc<dyn Clock>, lease: Lease, length: Duration, backoff: Arc<Backoff>) -> Self {
        let now = Instant::now();
        Renewal {
            clock,
            lease,
            length,
            backoff,
            requests: JoinSet::new(),
            handles: VecDeque::new(),
            newest: 0,
            asked: now,
            due: now,
        }
    }

    /// Returns the lease length to ask for.
    pub(crate) fn wanted(&self) -> Duration {
        self.length * self.backoff.factor()
    }

    /// Sends a request. `ask` must send nothing until it is polled, and yield the granted length only when the grant
    /// may take effect.
    pub(crate) fn send(&mut self, ask: impl Future<Output = Result<Duration, Rejection>> + Send + 'static) {
        self.handles.retain(|request| !request.is_finished());
        // Spare the oldest request. If grants are very slow, no other one lives long enough to show that.
        if self.handles.len() >= IN_FLIGHT_MAX
            && let Some(old) = self.handles.remove(1)
        {
            old.abort();
        }
        self.newest += 1;
        let number = self.newest;
        let sent = self.clock.now();
        let awaited = LENGTHS_AWAITED * self.wanted();
        self.handles.push_back(self.requests.spawn(async move {
            let granted = timeout(awaited, ask).await.ok().and_then(Result::ok);
            RenewalResult { number, sent, granted }
        }));
        self.asked = Instant::now();
        self.due = self.asked + self.lease.length().min(self.wanted()) / RENEWALS;
    }

    /// Postpones the next request briefly.
    pub(crate) fn postpone(&mut self) {
        self.due = Instant::now() + RETRY;
    }

    /// Makes the next request due immediately.
    pub(crate) fn hurry(&mut self) {
        self.due = Instant::now();
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn next(&mut self) -> Event {
        loop {
            let result = tokio::select! {
                () = sleep_until(self.due) => return Event::Due,
                Some(result) = self.requests.join_next() => result,
            };
            // An error means that the request was cancelled.
            let Ok(RenewalResult { number, sent, granted }) = result else { continue };
            if let Some(length) = granted {
                self.backoff.record_delay(self.clock.now().since(sent), self.length / 2);
                let sent = if injected_bugs::is_on(Bug::LeaseFromReply) { self.clock.now() } else { sent };
                self.lease.extend(sent, length);
                // The lease may be shorter than the previous one, on which the schedule was based.
                self.due = self.due.min(self.asked + length / RENEWALS);
                return Event::Granted;
            }
            if number == self.newest {
                self.due = self.due.min(self.asked + RETRY);
                return Event::Rejected;
            }
        }
    }
}

#[cfg(test)]
mod tests;
