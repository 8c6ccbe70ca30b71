//! Serializes multi-node tests. Leases last one second, so concurrent clusters on a small machine would lose them.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Held while a test runs a cluster. Acquiring a second one in the same test deadlocks.
pub type SerialGuard = MutexGuard<'static, ()>;

/// Waits until no other test in this binary is running a cluster.
pub fn lock() -> SerialGuard {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    // The mutex protects no data, so poisoning by a failed test is harmless.
    ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner)
}
