//! Fault-injection tests on clusters of real `walrus` processes, one scenario per file.
//!
//! While faults are injected, producers and readers use all nodes and record every request and response in a
//! [`walrus_testkit::history`]. Afterwards, [`walrus_testkit::checker`] verifies the guarantees against that history.
//!
//! `cargo test` ignores the slow scenarios; `make check SUITE=cluster-test` runs them too.
#![cfg(target_os = "linux")]

mod support;

mod clients;
mod disks;
mod measurements;
mod network;
mod nodes;
mod power_cuts;
mod replication;
mod security;
mod soak;
mod status;
mod tiering;
