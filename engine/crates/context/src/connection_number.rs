//! Numbers client connections, so that a coordinator can recognize a request that was delayed on an abandoned one.

use std::sync::atomic::{AtomicU64, Ordering};

/// The position of a client connection in the order in which this node accepted them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionNumber(pub u64);

/// Counts the client connections that this node has accepted.
#[derive(Debug, Default)]
pub struct ConnectionCounter(AtomicU64);

impl ConnectionCounter {
    /// Numbers a client connection. Call this in the order of arrival, and before any of its requests is read.
    pub fn accept(&self) -> ConnectionNumber {
        ConnectionNumber(self.0.fetch_add(1, Ordering::SeqCst))
    }

    /// Returns the number that the next connection will get.
    pub fn upcoming(&self) -> ConnectionNumber {
        ConnectionNumber(self.0.load(Ordering::SeqCst))
    }
}
