//! The coordinators of Kafka's consumer groups, share groups and transactions.
//!
//! This crate owns the members, assignments and committed offsets of [`groups`], and the state of [`transactions`]. A
//! coordinator is the leader of one partition of an [internal topic](internal_topic). It appends each change to that
//! partition as an event, and replies once the event is committed. A new leader replays the partition, so a failover
//! loses nothing that a client has seen. Decoding requests and checking permissions is left to the crates above.

pub mod batcher;
pub mod groups;
pub mod internal_topic;
pub mod state_log;
pub mod transactions;
