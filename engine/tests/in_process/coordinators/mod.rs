//! Tests of `walrus-coordinators`.

mod state_log;
mod transactions;
