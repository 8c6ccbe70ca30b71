//! Serializes multi-node tests. Leases last one second, so concurrent clusters on a small machine would lose them.

use parking_lot::{Mutex, MutexGuard};

/// Held while a test runs a cluster. Acquiring a second one in the same test deadlocks.
pub type SerialGuard = MutexGuard<'static, ()>;

/// Waits until no other test in this binary is running a cluster.
pub fn lock() -> SerialGuard {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    ONE_AT_A_TIME.lock()
}
