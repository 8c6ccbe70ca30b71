//! Clients that use any node while leadership rotates.

mod acks_zero;
mod any_node;
mod fetch;
mod kafka_admin;
mod old_routes;
mod original_clients;
mod partition_limit;
mod racks;
mod reassignments;
mod rotation;
mod text_reads;
