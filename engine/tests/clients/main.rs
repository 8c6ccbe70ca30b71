//! Runs client programs against a real broker.
#![cfg_attr(not(target_os = "linux"), allow(unused, reason = "the tests of faults and of /proc need Linux"))]

#[cfg(feature = "cli")]
mod cli;
#[cfg(feature = "cli")]
mod cli_admin;
#[cfg(feature = "cli")]
mod cli_deletions;
#[cfg(feature = "cli")]
mod cli_foreign;
mod examples;
#[cfg(feature = "cli")]
mod kafka_image;
#[cfg(feature = "cli")]
mod records;
mod rust_examples;
#[cfg(feature = "cli")]
mod secure;
