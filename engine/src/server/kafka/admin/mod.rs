//! The APIs of Kafka's admin client for the cluster, its topics and their partitions.

mod cluster;
mod configs;
pub(super) mod features;
mod partitions;
mod producers;
mod reassignments;
pub(super) mod topics;
