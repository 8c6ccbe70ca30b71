//! Helpers for the long-running tests: options from the environment, messages of caught panics, and the summary.

use std::process::Command;
use std::str::FromStr;
use std::time::Duration;

use walrus_common::types::Durability;

/// Parses an environment variable. Returns `None` if it is unset or empty.
pub fn from_env<T: FromStr<Err: std::fmt::Debug>>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error:?}")))
}

/// Returns the message of a caught panic.
pub fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message").to_owned()
}

/// Prints the summary of a run of `make {target}` as a Markdown table row. A `+` after the revision means that there
/// are uncommitted changes.
pub fn print_summary(target: &str, durability: Option<Durability>, seeds: &str, took: Duration, result: &str) {
    let git = Command::new("git").args(["describe", "--always", "--dirty=+", "--exclude=*"]).output();
    let revision = git.ok().filter(|output| output.status.success()).map_or("unknown".into(), |output| output.stdout);
    let revision = String::from_utf8_lossy(revision.trim_ascii());
    let durability = durability.map_or(String::new(), |durability| format!(" DURABILITY={durability}"));
    let minutes = took.as_secs_f64() / 60.0;
    println!("\n| {revision} | `make {target}{durability}` | {seeds} | {minutes:.1} min | {result} |");
}

/// Returns the binary that `make check SUITE=upgrade` has built. Without one, the current binary plays both releases.
pub fn previous_release() -> std::path::PathBuf {
    let named = std::env::var_os("WALRUS_PREVIOUS_RELEASE").filter(|path| !path.is_empty());
    named.map_or_else(walrus_testkit::process::binary, Into::into)
}
