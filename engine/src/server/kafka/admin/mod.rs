//! The APIs of Kafka's admin client for the cluster, its topics and their partitions.

pub(super) mod cluster;
pub(super) mod configs;
pub(super) mod features;
mod mutation_quota;
pub(super) mod partitions;
pub(super) mod producers;
pub(super) mod reassignments;
pub(super) mod topic_partitions;
pub(super) mod topics;
