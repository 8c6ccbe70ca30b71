//! Helpers that the engine's test programs share. They report failures by panicking.
//!
//! The unit tests of the broker's crates use this crate too, so it must not depend on any of them.
#![warn(clippy::missing_errors_doc)]

pub mod checker;
#[cfg(target_os = "linux")]
pub mod cluster;
pub mod compression;
pub mod environment;
pub mod frames;
pub mod history;
pub mod idempotent;
pub mod keyed;
pub mod oauth;
pub mod process;
pub mod queue;
pub mod registry;
pub mod route;
pub mod runbook;
pub mod secure;
mod skipped;
pub mod text;
pub mod timing;
pub mod transactions;

pub use skipped::skipped;
pub use walrus_wait::{Attempt, WAIT_TIMEOUT, eventually, poll_for, poll_until_timeout};
