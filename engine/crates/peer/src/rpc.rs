//! Requests and responses over pooled data connections. A connection carries one request at a time.
//!
//! **Invariant:** this module never sends a request twice. Retries and timeouts are up to the caller, which knows
//! whether its request is idempotent. A connection returns to the pool only through [`RpcPool::keep`], so a failed or
//! cancelled exchange closes it.

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use walrus_common::types::NodeId;

use crate::frame::read_frame;
use crate::service::Purpose;
use crate::{DataConnection, Peers};

/// A node is [suspected](Peers::suspect) if a response takes this long. Waiting for the caller's timeout would leave a
/// broken link unnoticed for many seconds.
const SUSPECT_AFTER: Duration = Duration::from_millis(500);

/// Why a request has no response.
#[derive(Debug)]
pub enum RpcError {
    /// The request was not written completely, so the receiver cannot have processed it.
    NotSent(io::Error),
    /// The request may have taken effect.
    Unknown(io::Error),
}

impl From<RpcError> for io::Error {
    fn from(error: RpcError) -> Self {
        let (RpcError::NotSent(error) | RpcError::Unknown(error)) = error;
        error
    }
}

/// Opens connections for one purpose, and keeps the idle ones.
pub struct RpcPool {
    peers: Peers,
    pub(crate) purpose: Purpose,
    by_node: Mutex<HashMap<NodeId, Vec<DataConnection>>>,
}

impl RpcPool {
    /// Creates an empty pool that keeps up to [`Purpose::idle_max`] connections per node.
    pub fn new(peers: Peers, purpose: Purpose) -> Self {
        RpcPool { peers, purpose, by_node: Mutex::default() }
    }

    /// Opens a new connection to a node.
    pub async fn connect(&self, node_id: NodeId) -> io::Result<DataConnection> {
        let mut connection = self.peers.connect_data(node_id).await.map_err(io::Error::other)?;
        connection.stream.set_nodelay(true)?;
        connection.stream.send(&[self.purpose as u8]).await?;
        Ok(connection)
    }

    /// Sends `request`, which is one encoded [frame](crate::frame), and returns the kind and body of the response.
    pub async fn exchange(&self, connection: &mut DataConnection, request: &[u8]) -> Result<(u8, Bytes), RpcError> {
        let DataConnection { node_id, stream, .. } = connection;
        let mut exchanged = pin!(async {
            stream.send(request).await.map_err(RpcError::NotSent)?;
            let response = read_frame(stream, &mut BytesMut::new()).await.map_err(RpcError::Unknown)?;
            response.ok_or_else(|| RpcError::Unknown(io::ErrorKind::UnexpectedEof.into()))
        });
        if let Ok(response) = tokio::time::timeout(SUSPECT_AFTER, &mut exchanged).await {
            return response;
        }
        self.peers.suspect(*node_id);
        exchanged.await
    }

    /// Takes an open connection to a node, if there is one. Connections with unsolicited bytes are dropped, because
    /// those would be mistaken for the next reply.
    pub fn take(&self, node_id: NodeId) -> Option<DataConnection> {
        loop {
            let connection = self.by_node.lock().get_mut(&node_id)?.pop()?;
            if connection.stream.try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                return Some(connection);
            }
        }
    }

    /// Like [`RpcPool::take`], but drops a connection of an older generation, whose process may have been replaced.
    pub(crate) fn take_current(&self, node_id: NodeId) -> Option<DataConnection> {
        let generation = self.peers.generation(node_id);
        self.take(node_id).filter(|connection| connection.generation >= generation)
    }

    /// Returns a connection to the pool. Its last reply must have been read completely.
    pub fn keep(&self, connection: DataConnection) {
        let mut by_node = self.by_node.lock();
        let kept = by_node.entry(connection.node_id).or_default();
        if kept.len() < self.purpose.idle_max() {
            kept.push(connection);
        }
    }
}
