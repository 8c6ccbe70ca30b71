//! Tests of `walrus-coordinators`.

mod deferred_fsync;
mod state_log;
mod transactions;
