//! What the cluster reports about its nodes and replicas.

mod causes;
mod console;
mod dead_node;
mod lag;
mod monitoring;
mod problems;
mod replica_health;
