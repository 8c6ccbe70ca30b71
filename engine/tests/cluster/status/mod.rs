//! What the cluster reports about its nodes and replicas.

mod dead_node;
mod monitoring;
mod replica_health;
mod status_page;
