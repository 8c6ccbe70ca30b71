//! Runs client programs against a real broker.

#[cfg(feature = "cli")]
mod cli;
mod examples;
#[cfg(feature = "cli")]
mod records;
mod rust_examples;
