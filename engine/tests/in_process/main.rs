//! Tests that start whole nodes in this process, and then inspect, stall or call one of their layers directly.
//!
//! They would be unit tests of the crate after which each folder is named, but starting a node takes all the crates.
//! What they need beyond a crate's public interface is exposed by its feature `testing`.
#![cfg(not(feature = "sim"))]

mod broker;
mod coordinators;
mod damage;
mod jobs;
mod lifecycle;
mod nodes;
mod partitions;
mod server;
mod shutdown;
mod stuck_threads;
