//! Replication tests with real broker processes that are killed and restarted. Every acknowledged record must be
//! readable through every node.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::missing_panics_doc, missing_docs, reason = "tests")]

mod decommission;
mod deposed_leader;
mod failover;
mod followers;
mod forwarded;
mod handover;
#[path = "../support/loopback.rs"]
mod loopback;
mod no_quorum;
mod paused_node;
mod peer;
mod repair;
mod rotation;
#[path = "../support/serial.rs"]
mod serial;
#[path = "../support/signal.rs"]
mod signal;
mod support;
mod suspect_replicas;
mod transient_errors;
