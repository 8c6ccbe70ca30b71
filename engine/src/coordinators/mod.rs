//! The coordinators of Kafka's groups and transactions. Each is the leader of one partition of an internal topic, and
//! keeps its state in that partition's log.

pub mod batcher;
pub mod groups;
pub mod internal_topic;
pub mod state_log;
pub mod transactions;
