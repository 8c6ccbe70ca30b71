//! What the cluster reports about its nodes and replicas.

mod console;
mod dead_node;
mod monitoring;
mod replica_health;
