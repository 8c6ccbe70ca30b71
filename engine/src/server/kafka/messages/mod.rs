//! The declarations of Kafka's messages: see [`super::wire::message!`]. Fields have the names, order and defaults of
//! Kafka's schemas, which a test checks. A nullable response field need not be an `Option`.

pub(super) mod access;
pub(super) mod cluster;
pub(super) mod configs;
pub(super) mod delegation_tokens;
pub(super) mod groups;
pub(super) mod mirrors;
pub(super) mod offsets;
pub(super) mod partitions;
pub(super) mod records;
pub(super) mod sasl;
pub(super) mod share;
#[cfg(test)]
mod tests;
pub(super) mod topics;
pub(super) mod transactions;
