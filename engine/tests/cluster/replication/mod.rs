//! Scripted replication scenarios without background load. Every acknowledged record must be readable through every
//! node.
#![allow(clippy::unwrap_used, reason = "tests")]

mod compaction;
mod compaction_and_repair;
mod decommission;
mod deposed_leader;
mod failover;
mod followers;
mod forwarded;
mod handover;
#[cfg(target_os = "linux")]
mod large_batches;
mod no_quorum;
mod paused_node;
mod peer;
mod repair;
mod rotation;
mod settings;
mod support;
mod suspect_replicas;
mod throttles;
mod transient_errors;
