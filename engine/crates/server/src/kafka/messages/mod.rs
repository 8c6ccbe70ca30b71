//! The declarations of Kafka's messages: see [`super::wire::message!`]. Fields have the names, order and defaults of
//! Kafka's schemas, which a test checks. A nullable response field need not be an `Option`.

pub mod access;
pub mod backups;
pub mod cluster;
pub mod configs;
pub mod delegation_tokens;
pub mod groups;
pub mod mirrors;
pub mod offsets;
pub mod partitions;
pub mod records;
pub mod sasl;
pub mod share;
pub mod topics;
pub mod transactions;
