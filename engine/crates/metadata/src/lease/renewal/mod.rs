//! Schedules the requests that renew a node's lease.
//!
//! ```text
//!   t_send 1     2     3                     a request every [`RENEWAL`], whether or not the last one
//!     ├──────┬─────┬──────┬───▶ time         was answered
//!     └───────────▶ grant 1                  counts from t_send 1, however late it comes
//!            └───────────▶ grant 2
//! ```
//! A slow request is not cancelled when the next one is sent, because its grant is still good for the remainder of its
//! lease. Otherwise a node whose grants take longer than the renewal interval would never get a lease. No grant ever
//! shortens the lease.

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

use super::{Lease, RENEWAL};
use crate::lease;
use crate::rpc::Rejection;

/// Delay before retrying a rejected request.
const RETRY: Duration = Duration::from_millis(20);
/// Maximum number of requests in flight; beyond it the oldest is cancelled. Normally there are at most four per lease
/// length, plus one for each change of Raft leader.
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
    granted: bool,
}

impl Renewal {
    /// Creates a schedule whose first request is due immediately.
    pub(crate) fn new(clock: Arc<dyn Clock>, lease: Lease) -> Self {
        let now = Instant::now();
        Renewal { clock, lease, requests: JoinSet::new(), handles: VecDeque::new(), newest: 0, asked: now, due: now }
    }

    /// Sends a request. `ask` must send nothing until it is polled, and complete only when the grant may take effect.
    pub(crate) fn send(&mut self, ask: impl Future<Output = Result<(), Rejection>> + Send + 'static) {
        self.handles.retain(|request| !request.is_finished());
        if self.handles.len() >= IN_FLIGHT_MAX
            && let Some(oldest) = self.handles.pop_front()
        {
            oldest.abort();
        }
        self.newest += 1;
        let (number, sent) = (self.newest, self.clock.now());
        self.handles.push_back(self.requests.spawn(async move {
            // A grant that arrives after its lease would have ended is useless.
            let granted = matches!(timeout(lease::LENGTH, ask).await, Ok(Ok(())));
            RenewalResult { number, sent, granted }
        }));
        self.asked = Instant::now();
        self.due = self.asked + RENEWAL;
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
            if granted {
                let sent = if injected_bugs::is_on(Bug::LeaseFromReply) { self.clock.now() } else { sent };
                self.lease.extend(lease::valid_until(sent));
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
