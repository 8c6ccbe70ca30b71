//! Rejects the topics of a request whose client is over its `controller_mutation_rate` (KIP-599).
//!
//! The client retries them after `throttle_time_ms`. Older request versions have no error code for this, so their
//! changes are delayed until the quota allows them.

use walrus_context::access::quotas::QuotaUsage;
use walrus_server::kafka::errors::{ApiError, Code};
use walrus_server::kafka::handler::RequestContext;

/// The first versions that know `THROTTLING_QUOTA_EXCEEDED`.
pub(super) const CREATE_TOPICS_VERSION: i16 = 6;
pub(super) const DELETE_TOPICS_VERSION: i16 = 5;
pub(super) const CREATE_PARTITIONS_VERSION: i16 = 3;

/// Checks the topics of one request against the quota, and remembers the throttle time for the response.
pub(super) struct MutationQuota<'a> {
    /// `None` if no topic may be rejected, because the request only validates or its version lacks the error code.
    quota_usage: Option<&'a QuotaUsage>,
    throttle_time_ms: i32,
}

impl<'a> MutationQuota<'a> {
    pub(super) fn new(context: &'a RequestContext<'_>, first_version: i16, validate_only: bool) -> Self {
        let may_reject = context.version >= first_version && !validate_only;
        MutationQuota { quota_usage: may_reject.then_some(&context.broker.quota_usage), throttle_time_ms: 0 }
    }

    /// Runs the change for one topic. If the client is over its quota, fails with `THROTTLING_QUOTA_EXCEEDED` instead.
    pub(super) async fn run<T>(&mut self, change: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
        let Some(debt) = self.quota_usage.and_then(QuotaUsage::mutation_debt) else { return change.await };
        self.throttle_time_ms = i32::try_from(debt.as_millis() + 1).unwrap_or(i32::MAX);
        let text = format!("controller_mutation_rate is exceeded; retry in {} ms", self.throttle_time_ms);
        Err((Code::ThrottlingQuotaExceeded, text))
    }

    /// Returns the milliseconds after which the client may retry, or 0 if nothing was rejected.
    pub(super) fn throttle_time_ms(&self) -> i32 {
        self.throttle_time_ms
    }
}
