//! Tests of `walrus-lifecycle`.

mod offload;
mod reconfigure;
mod recovery;
mod removal;
mod repair;
