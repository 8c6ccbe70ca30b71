//! Loopback addresses for clusters that run concurrently.

use std::sync::atomic::{AtomicU32, Ordering};

/// Returns a prefix `127.x.y` derived from the process id and a counter. All of 127/8 is loopback on Linux, so every
/// cluster can use the same fixed ports, also across restarts.
pub fn prefix() -> String {
    static STARTED: AtomicU32 = AtomicU32::new(0);
    let number = std::process::id().wrapping_mul(61).wrapping_add(STARTED.fetch_add(1, Ordering::Relaxed)) % 60_000;
    format!("127.{}.{}", 10 + number / 256, number % 256)
}
