//! The APIs of Kafka's admin client for the cluster, its topics and their partitions.

pub(crate) mod cluster;
pub(crate) mod configs;
pub(crate) mod features;
mod mutation_quota;
pub(crate) mod partitions;
pub(crate) mod producers;
pub(crate) mod reassignments;
pub(crate) mod topic_partitions;
pub(crate) mod topics;
