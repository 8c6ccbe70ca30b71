//! The metadata of several nodes in one process: real TCP on free ports, real directories.

mod support;
#[path = "../support/turn.rs"]
mod turn;

mod full_disk;
mod group;
mod identity;
mod leases;
mod log;
