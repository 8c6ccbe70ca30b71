//! The traffic between nodes, and nodes that cannot reach each other.

mod idle_traffic;
mod isolated_node;
mod network_partitions;
