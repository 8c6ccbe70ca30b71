//! Counts text requests and their errors.

use walrus_client::protocol::{ErrorCode, Verb};

use super::errors::code;
use crate::error::BrokerError;
use crate::metrics::{Counters, Label};

/// Counts answered requests. `verb` is `None` for a request that could not be parsed.
pub(super) fn count_requests(counters: &Counters, verb: Option<Verb>, count: u64) {
    counters.text.apis.get(verb).add_requests(count);
}

/// Counts requests that were answered with an error.
pub(super) fn count_errors(counters: &Counters, verb: Option<Verb>, rejection: &BrokerError, count: u64) {
    counters.text.apis.get(verb).add_errors(code(rejection.kind), count);
}

impl Label for Option<Verb> {
    fn index(self) -> u8 {
        self.map_or(u8::MAX, |verb| verb as u8)
    }

    fn text(self) -> String {
        self.map_or("invalid", Verb::name).to_owned()
    }
}

impl Label for ErrorCode {
    fn index(self) -> u8 {
        self as u8
    }

    fn text(self) -> String {
        self.name().to_owned()
    }
}
