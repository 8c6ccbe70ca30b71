//! Tests of `walrus-lifecycle`.

mod balancer;
mod offload;
mod reconciler;
mod reconfigure;
mod recovery;
mod removal;
mod repair;
mod retention;
mod verification;
