//! Connections to other nodes that wait for their next request.

use std::collections::HashMap;
use std::io;
use std::sync::Mutex;

use walrus_common::platform::lock::lock;

use crate::DataConnection;

/// Idle connections by node; a connection carries one request at a time.
pub struct IdleConnections {
    /// How many are kept for each node.
    kept_max: usize,
    by_node: Mutex<HashMap<u64, Vec<DataConnection>>>,
}

impl IdleConnections {
    /// None yet; up to `kept_max` are kept for each node.
    pub fn new(kept_max: usize) -> Self {
        IdleConnections { kept_max, by_node: Mutex::default() }
    }

    /// A connection to a node, if there is one that is still open. One that has received bytes which nobody asked for
    /// is dropped: its next reply could not be told from them.
    pub fn take(&self, node_id: u64) -> Option<DataConnection> {
        loop {
            let connection = lock(&self.by_node).get_mut(&node_id)?.pop()?;
            if connection.stream.try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                return Some(connection);
            }
        }
    }

    /// Keeps a connection whose last reply was read whole.
    pub fn keep(&self, connection: DataConnection) {
        let mut by_node = lock(&self.by_node);
        let kept = by_node.entry(connection.node_id).or_default();
        if kept.len() < self.kept_max {
            kept.push(connection);
        }
    }
}
