//! Tests of the metadata layer, with several nodes in one process that use real TCP and real directories.

mod support;

mod consensus;
mod full_disk;
mod identity;
mod leases;
mod levels;
mod log;
mod voters;
