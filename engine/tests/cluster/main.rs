//! Real clusters: several `walrus` processes, one scenario a file, each reading like its description.
//!
//! While faults happen, producers and readers work on all nodes and write down every request and
//! reply ([`support::history`]). Afterwards [`support::checker`] decides from that alone whether the
//! cluster kept its promises.
//!
//! Scenarios that take long are ignored by `cargo test`; `make cluster-test` runs all.
#![cfg(target_os = "linux")]

#[path = "../kafka/frames.rs"]
#[allow(dead_code, reason = "the tests of the protocol use more of it")]
mod frames;
#[path = "../support/loopback.rs"]
mod loopback;
#[path = "../support/signal.rs"]
mod signal;
#[path = "../support/skipped.rs"]
mod skipped;
mod support;
#[path = "../support/turn.rs"]
mod turn;

mod any_node;
mod dead_node;
mod disk_full;
mod empty_disk;
mod fetch;
mod followers_killed;
mod full_stop;
mod hanging_disk;
mod idle;
mod isolated_node;
mod leader_killed;
mod one_node;
mod original_clients;
mod partitions;
mod paused_leader;
mod power_cuts;
mod power_loss;
mod raft_entries;
mod replace_nodes;
mod replica_health;
mod rolling_restart;
mod rollover_pause;
mod rotation;
mod soak;
mod status_page;
mod wrong_clock;
