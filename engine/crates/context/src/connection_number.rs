//! Numbers client connections, so that a node can recognize a request that was delayed on an abandoned one.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use walrus_common::records::kafka::Producer;

/// The position of a client connection in the order in which this node accepted them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionNumber(pub u64);

/// Counts the client connections that this node has accepted.
#[derive(Debug, Default)]
pub struct ConnectionCounter {
    count: AtomicU64,
    writers: Arc<Writers>,
    hasher: RandomState,
}

/// The hash of a transactional id and a partition, with the producer. The id is authorized, and keeps users from claiming
/// each other's producers. The partition lets a client use a connection for each.
type Writer = (u64, Producer);

/// The newest open connection on which each transactional producer has written. A connection has at most one entry.
type Writers = Mutex<BTreeMap<Writer, ConnectionNumber>>;

/// A connection's entry in the node's table of transactional producers. Dropping it removes the entry.
pub struct WriterClaim {
    writers: Arc<Writers>,
    writer: Writer,
    connection: ConnectionNumber,
}

impl Drop for WriterClaim {
    fn drop(&mut self) {
        let mut writers = self.writers.lock();
        if writers.get(&self.writer) == Some(&self.connection) {
            writers.remove(&self.writer);
        }
    }
}

impl ConnectionCounter {
    /// Numbers a client connection. Call this in the order of arrival, and before any of its requests is read.
    pub fn accept(&self) -> ConnectionNumber {
        ConnectionNumber(self.count.fetch_add(1, Ordering::SeqCst))
    }

    /// Returns the number that the next connection will get.
    pub fn upcoming(&self) -> ConnectionNumber {
        ConnectionNumber(self.count.load(Ordering::SeqCst))
    }

    /// Records that a producer writes on `connection`, which keeps its claim in `held`. Returns false if the producer's
    /// last write on a newer connection, which is still open, went to this partition too.
    pub fn claim(
        &self,
        held: &mut Option<Box<WriterClaim>>,
        connection: ConnectionNumber,
        transactional_id: &str,
        producer: Producer,
        partition: &str,
    ) -> bool {
        let writer = (self.hasher.hash_one((transactional_id, partition)), producer);
        if held.as_ref().is_none_or(|claim| claim.writer != writer) {
            *held = Some(Box::new(WriterClaim { writers: Arc::clone(&self.writers), writer, connection }));
        }

        let mut writers = self.writers.lock();
        let newest = writers.entry(writer).or_insert(connection);
        *newest = connection.max(*newest);
        *newest == connection
    }
}
