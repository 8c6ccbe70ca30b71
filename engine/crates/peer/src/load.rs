//! Notices the links that records keep busy, so that the small messages beside them get the time they need.
//!
//! Leases, Raft and probes have connections of their own, but wait in the same queues of the network as the records.

use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::net;
use walrus_common::types::NodeId;
use walrus_security::Stream;

use crate::Peers;

/// The time over which a stream's speed is measured.
const WINDOW: Duration = Duration::from_millis(250);
/// A link is busy from this speed on. One that is much slower could not carry a probe beside its records.
const BUSY_BYTES_PER_S: u128 = 100_000;
/// How long a link counts as busy. It covers the streams' pauses after a lost packet.
const BUSY_TIME: Duration = Duration::from_secs(3);
/// A longer round trip raises the [backoff](crate::backoff). A lease takes two, and is renewed four times per second.
const TOLERATED_ROUND_TRIP: Duration = Duration::from_millis(250);

/// Measures one stream of records, at either end.
pub struct LoadMeter {
    peers: Peers,
    node_id: NodeId,
    since: Instant,
    bytes: u64,
}

impl LoadMeter {
    /// Creates the meter of a stream to or from this node.
    pub fn new(peers: Peers, node_id: NodeId) -> Self {
        LoadMeter { peers, node_id, since: Instant::now(), bytes: 0 }
    }

    /// Records that `stream` has carried `bytes` more. Makes a system call at most four times per second.
    pub fn add(&mut self, stream: &Stream, bytes: u64) {
        self.bytes += bytes;
        let elapsed = self.since.elapsed();
        if elapsed < WINDOW {
            return;
        }

        let bytes_per_s = u128::from(std::mem::take(&mut self.bytes)) * 1000 / elapsed.as_millis();
        self.since += elapsed;
        if bytes_per_s < BUSY_BYTES_PER_S {
            return;
        }

        self.peers.busy_at.lock().insert(self.node_id, self.since);
        // The round trip grows with the queue. Waiting for a late grant instead would be too late for the lease.
        if let Some(socket) = net::send_state(stream.socket()) {
            self.peers.backoff().record_delay(socket.round_trip, TOLERATED_ROUND_TRIP);
        }
    }
}

impl Peers {
    /// Returns true if the link to a node has recently carried many records, in either direction.
    pub fn is_busy(&self, node_id: NodeId) -> bool {
        self.busy_at.lock().get(&node_id).is_some_and(|at| at.elapsed() < BUSY_TIME)
    }
}
