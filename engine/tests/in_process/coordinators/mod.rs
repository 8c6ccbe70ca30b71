//! Tests of `walrus-coordinators`.

mod deferred_fsync;
mod expiry;
mod state_log;
mod transactions;
