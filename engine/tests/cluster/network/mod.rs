//! Nodes that cannot reach each other.

mod isolated_node;
mod network_partitions;
