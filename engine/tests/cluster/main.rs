//! Fault-injection tests on clusters of real `walrus` processes, one scenario per file.
//!
//! While faults are injected, producers and readers use all nodes and record every request and response in a
//! [`walrus_testkit::history`]. Afterwards, [`walrus_testkit::checker`] verifies the guarantees against that history.
//!
//! `cargo test` ignores the slow scenarios; `make cluster-test` runs them too.
#![cfg(target_os = "linux")]

mod support;

mod any_node;
mod dead_node;
mod disk_full;
mod empty_disk;
mod fetch;
mod followers_killed;
mod full_stop;
mod idle;
mod isolated_node;
mod leader_killed;
mod network_partitions;
mod one_node;
mod original_clients;
mod paused_leader;
mod power_cuts;
mod power_loss;
mod raft_entries;
mod replace_nodes;
mod replica_health;
mod replication;
mod rolling_restart;
mod rollover_pause;
mod rotation;
mod soak;
mod stalled_disk;
mod status_page;
mod wrong_clock;
