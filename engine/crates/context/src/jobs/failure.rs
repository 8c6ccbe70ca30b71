//! Tells the errors that a retry overcomes from those that need an operator.

use std::time::Duration;

use tokio::time::Instant;

use super::{JobError, JobResult, Outcome};

/// Work that fails for this long is a problem. A failover takes about two seconds.
pub const LASTING: Duration = Duration::from_secs(5);
/// Maximum number of failures of one kind that a report names.
pub const NAMED_MAX: usize = 10;
/// The longest backoff, in intervals of the job.
const BACKOFF_INTERVALS_MAX: u32 = 32;

/// The errors since the last success. The default has none.
#[derive(Default)]
pub(super) struct Failure {
    since: Option<Instant>,
    /// The last error, once the failure is lasting.
    error: Option<String>,
}

/// A change that is worth a log line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Transition<'a> {
    Began(&'a str),
    Lasts(&'a str),
    /// A lasting failure has ended.
    Ended,
}

impl Failure {
    pub(super) fn record<'a>(&mut self, result: &'a JobResult) -> Option<Transition<'a>> {
        match (result, self.since) {
            (Ok(Outcome::Done | Outcome::Progressed), _) => std::mem::take(self).error.map(|_| Transition::Ended),
            (Err(JobError(error)), None) => {
                self.since = Some(Instant::now());
                Some(Transition::Began(error))
            }
            (Err(JobError(error)), Some(since)) if since.elapsed() >= LASTING => {
                self.error.replace(error.clone()).is_none().then_some(Transition::Lasts(error))
            }
            (Err(_) | Ok(Outcome::Postponed), _) => None,
        }
    }

    pub(super) fn lasting_error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Returns the pause after an error: a quarter of the failure's age, within limits. An attempt may read a whole
    /// partition, so attempts must become rare. But the problem should also end soon after its cause.
    pub(super) fn backoff(&self, interval: Duration) -> Duration {
        let age = self.since.map_or(Duration::ZERO, |since| since.elapsed());
        (age / 4).clamp(interval, interval.saturating_mul(BACKOFF_INTERVALS_MAX))
    }
}
