//! Counts the bytes that consumers fetch, by whether they cross racks.

use std::sync::atomic::{AtomicU64, Ordering};

/// Where a client or another node is, as seen from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distance {
    SameRack,
    OtherRack,
    /// One of the two has no rack.
    Unknown,
}

/// The part of a record's way to its consumer.
#[derive(Debug, Clone, Copy)]
pub enum Hop {
    /// From this node to a Kafka consumer.
    Client,
    /// From another node's replica of a sealed segment to this node, for a consumer of either protocol.
    Replica,
}

/// The bytes of records that were fetched, by [`Hop`] and [`Distance`].
#[derive(Debug, Default)]
pub struct FetchedBytes([[AtomicU64; 3]; 2]);

impl FetchedBytes {
    pub fn add(&self, hop: Hop, distance: Distance, bytes: usize) {
        self.0[hop as usize][distance as usize].fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn get(&self, hop: Hop, distance: Distance) -> u64 {
        self.0[hop as usize][distance as usize].load(Ordering::Relaxed)
    }
}
