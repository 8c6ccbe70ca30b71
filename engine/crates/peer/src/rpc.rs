//! Requests and responses over pooled data connections. A connection carries one request at a time.
//!
//! **Invariant:** this module never sends a request twice. Retries are up to the caller, which knows
//! whether its request is idempotent. A connection returns to the pool only through [`RpcPool::keep`], so a failed or
//! cancelled exchange closes it. One that fails or times out also ends the idle connections to that node, in all pools.

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use walrus_common::platform::net::limit_unsent;
use walrus_common::records::PREFIX_BYTES;
use walrus_common::types::NodeId;

use crate::frame::{FIRST_READ_BYTES, WORKING, next_frame};
use crate::service::Purpose;
use crate::{DataConnection, Peers};

/// A node is [suspected](Peers::suspect) if no bytes move for this long. Waiting for the caller's timeout would leave a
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
    by_node: Mutex<HashMap<NodeId, Idle>>,
}

/// The idle connections to one node.
#[derive(Default)]
struct Idle {
    connections: Vec<DataConnection>,
    /// The value of [`Peers::lost_connections`] when they were kept.
    lost_before: u64,
}

impl Idle {
    /// Returns the connections, after closing them all if another has been lost since.
    fn since(&mut self, lost: u64) -> &mut Vec<DataConnection> {
        if self.lost_before < lost {
            *self = Idle { connections: Vec::new(), lost_before: lost };
        }
        &mut self.connections
    }
}

/// Records a lost connection when it is dropped, after a timeout or when the caller gives up.
struct Unanswered<'a>(&'a Peers, NodeId);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.record_lost_connection(self.1);
    }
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
        limit_unsent(connection.stream.socket());
        connection.stream.send(&[self.purpose as u8]).await?;
        Ok(connection)
    }

    /// Sends `request`, which is one encoded [frame](crate::frame), and returns the kind and body of the response. Fails
    /// with `TimedOut` once no bytes have moved for `idle_timeout`, however long the exchange has taken.
    pub async fn exchange(
        &self,
        connection: &mut DataConnection,
        request: &[u8],
        idle_timeout: Duration,
    ) -> Result<(u8, Bytes), RpcError> {
        self.send(connection, request, idle_timeout).await.map_err(RpcError::NotSent)?;
        self.receive(connection, &mut BytesMut::new(), idle_timeout).await.map_err(RpcError::Unknown)
    }

    pub(crate) async fn send(
        &self,
        connection: &mut DataConnection,
        mut bytes: &[u8],
        idle_timeout: Duration,
    ) -> io::Result<()> {
        let DataConnection { node_id, stream, .. } = connection;
        while !bytes.is_empty() {
            bytes = &bytes[self.transfer(*node_id, idle_timeout, stream.write(bytes)).await?..];
        }
        self.transfer(*node_id, idle_timeout, async { stream.flush().await.map(|()| 1) }).await.map(drop)
    }

    pub(crate) async fn receive(
        &self,
        connection: &mut DataConnection,
        input: &mut BytesMut,
        idle_timeout: Duration,
    ) -> io::Result<(u8, Bytes)> {
        let DataConnection { node_id, stream, .. } = connection;
        loop {
            match next_frame(input).map_err(io::Error::other)? {
                Some((WORKING, _)) => continue,
                Some(response) => return Ok(response),
                None if input.len() < PREFIX_BYTES => input.reserve(FIRST_READ_BYTES),
                None => {}
            }
            self.transfer(*node_id, idle_timeout, stream.read_buf(input)).await?;
        }
    }

    /// Awaits one read or write, and returns its bytes, which are never 0.
    async fn transfer(
        &self,
        node_id: NodeId,
        idle_timeout: Duration,
        transfer: impl Future<Output = io::Result<usize>>,
    ) -> io::Result<usize> {
        let mut transfer = pin!(async {
            match transfer.await? {
                0 => Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
                bytes => Ok(bytes),
            }
        });
        if let Ok(bytes) = timeout(SUSPECT_AFTER.min(idle_timeout), &mut transfer).await {
            return bytes.inspect_err(|_| self.peers.record_lost_connection(node_id));
        }

        self.peers.suspect(node_id);
        let unanswered = Unanswered(&self.peers, node_id);
        let bytes = timeout(idle_timeout.saturating_sub(SUSPECT_AFTER), transfer).await??;
        std::mem::forget(unanswered);
        Ok(bytes)
    }

    /// Takes an open connection to a node, if there is one. Connections with unsolicited bytes are dropped, because
    /// those would be mistaken for the next reply.
    pub fn take(&self, node_id: NodeId) -> Option<DataConnection> {
        let lost = self.peers.lost_connections(node_id);
        loop {
            let connection = self.by_node.lock().get_mut(&node_id)?.since(lost).pop()?;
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
        let lost = self.peers.lost_connections(connection.node_id);
        let mut by_node = self.by_node.lock();
        let kept = by_node.entry(connection.node_id).or_default().since(lost);
        if kept.len() < self.purpose.idle_max() {
            kept.push(connection);
        }
    }
}
