//! Tests of `walrus-partitions`.

mod compaction;
mod follower;
mod producer_replay;
mod rollover;
mod rpc;
mod schedule;
mod time_search;
mod transactions;
mod watchdog;
