//! Black-box tests of the Kafka protocol. They use `kafka-protocol`, which is generated from Kafka's message
//! definitions.

mod admin;
mod bad_requests;
pub mod client;
mod cluster;
mod compression;
mod defaults;
mod fetch;
pub mod fetch_sessions;
mod fuzz;
mod groups;
pub mod holes;
mod large_requests;
pub mod leaders;
mod limits;
mod listeners;
mod many_topics;
pub mod offsets;
mod produce;
mod producers;
mod racks;
mod record_errors;
mod rotation;
mod settings;
mod slow_clients;
mod throttles;
mod topic_partitions;
mod topics;
mod unavailable;
mod versions;
#[cfg(target_os = "linux")]
mod zero_copy;
