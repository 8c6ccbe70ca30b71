//! Counts text requests and their errors.

use walrus_client::protocol::Verb;
use walrus_context::error::BrokerError;
use walrus_context::metrics::Counters;

use super::errors::code;

/// Counts answered requests. `verb` is `None` for a request that could not be parsed.
pub(super) fn count_requests(counters: &Counters, verb: Option<Verb>, count: u64) {
    counters.text.apis.get(verb).add_requests(count);
}

/// Counts requests that were answered with an error.
pub(super) fn count_errors(counters: &Counters, verb: Option<Verb>, rejection: &BrokerError, count: u64) {
    counters.text.apis.get(verb).add_errors(code(rejection.kind), count);
}
