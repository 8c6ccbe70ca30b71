//! What happens to records after their write: writeback and its throttle, fsync, eviction, clean markers and footers.

pub(crate) mod background;
mod backlog_limit;
pub(crate) mod clean_marker;
pub(crate) mod copies;
pub(crate) mod eviction;
pub(crate) mod footer;
pub(crate) mod throttle;
pub(crate) mod writeback;
