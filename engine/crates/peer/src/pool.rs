//! A pool of idle data connections to other nodes.

use std::collections::HashMap;
use std::io;
use std::sync::Mutex;

use walrus_common::platform::lock::lock;

use crate::DataConnection;

/// Idle connections by node. A connection carries one request at a time.
pub struct IdleConnections {
    /// Maximum number of idle connections per node.
    kept_max: usize,
    by_node: Mutex<HashMap<u64, Vec<DataConnection>>>,
}

impl IdleConnections {
    /// Creates an empty pool that keeps up to `kept_max` connections per node.
    pub fn new(kept_max: usize) -> Self {
        IdleConnections { kept_max, by_node: Mutex::default() }
    }

    /// Takes an open connection to a node, if there is one. Connections with unsolicited bytes are dropped, because
    /// those would be mistaken for the next reply.
    pub fn take(&self, node_id: u64) -> Option<DataConnection> {
        loop {
            let connection = lock(&self.by_node).get_mut(&node_id)?.pop()?;
            if connection.stream.try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                return Some(connection);
            }
        }
    }

    /// Returns a connection to the pool. Its last reply must have been read completely.
    pub fn keep(&self, connection: DataConnection) {
        let mut by_node = lock(&self.by_node);
        let kept = by_node.entry(connection.node_id).or_default();
        if kept.len() < self.kept_max {
            kept.push(connection);
        }
    }
}
