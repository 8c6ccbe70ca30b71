//! Typed requests and responses between nodes. Any change to their bytes needs a new feature level.
//!
//! The first byte of a data connection gives its [`Purpose`]. Each request and each response is then one frame:
//!
//! ```text
//! │ u32 length of the rest │ 8 │ u32 JSON length │ JSON │ attachment: batches or records ...
//! ```

use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use walrus_common::records::{PREFIX_BYTES, put_prefix};
use walrus_common::types::NodeId;
use walrus_security::Stream;

use crate::frame::{BadMessage, read_frame};
use crate::rpc::RpcPool;
use crate::{DataConnection, Peers};

/// The kind of the frames.
const JSON_WITH_ATTACHMENT: u8 = 8;

/// The purpose of a data connection, sent as its first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Purpose {
    /// A replication stream: batches from the leader, and acknowledgements from the follower. It has its own frames.
    Replicate = b'R',
    /// Client requests that another node forwards. They have their own frames.
    Forward = b'F',
    /// Requests for recovery, repair and remote reads.
    Call = b'C',
    /// Requests for a node's report, its groups and the timestamps of records.
    Status = b'O',
    /// Transaction markers, and questions about the outcomes of transactions.
    Markers = b'M',
    /// Requests to transaction coordinators.
    Transactions = b'T',
    /// Requests on behalf of share groups.
    ShareGroups = b'Q',
    /// Fetches and offset lookups of Kafka clients that have an old route.
    Reads = b'K',
}

impl Purpose {
    const ALL: [Purpose; 8] = [
        Purpose::Replicate,
        Purpose::Forward,
        Purpose::Call,
        Purpose::Status,
        Purpose::Markers,
        Purpose::Transactions,
        Purpose::ShareGroups,
        Purpose::Reads,
    ];

    /// Parses the first byte of a connection.
    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|purpose| *purpose as u8 == byte)
    }

    /// Returns the maximum number of idle connections that are kept per node.
    pub const fn idle_max(self) -> usize {
        match self {
            Purpose::Replicate => 0,
            Purpose::Status => 2,
            Purpose::Call | Purpose::Transactions => 4,
            Purpose::Markers | Purpose::ShareGroups => 16,
            Purpose::Forward | Purpose::Reads => 64,
        }
    }
}

/// The requests that are sent on the connections of one purpose.
pub trait Service: Serialize + DeserializeOwned {
    const PURPOSE: Purpose;
    type Response: Serialize + DeserializeOwned;

    /// Returns how long the caller waits while no bytes move, before the [backoff](crate::backoff) extends it.
    fn timeout(&self) -> Duration;
}

/// Calls the services of other nodes.
pub struct Services {
    pub(crate) peers: Peers,
    pools: [RpcPool; Purpose::ALL.len()],
}

impl Services {
    pub fn new(peers: Peers) -> Self {
        Services { pools: Purpose::ALL.map(|purpose| RpcPool::new(peers.clone(), purpose)), peers }
    }

    /// Sends a request once, and waits for the response. After an error, the request may have taken effect.
    pub async fn call<S: Service>(&self, node_id: NodeId, request: &S) -> io::Result<S::Response> {
        let pool = self.pool(S::PURPOSE);
        let idle_timeout = self.peers.backoff().scale(request.timeout());
        let connection = match pool.take_current(node_id) {
            Some(connection) => connection,
            None => timeout(idle_timeout, pool.connect(node_id)).await??,
        };
        Ok(self.call_on::<S>(connection, &encode(request, &[]), idle_timeout).await?.0)
    }

    /// Like [`Services::call`], with attachments, for a request that may be executed twice. A pooled connection may be
    /// dead, so the request is repeated on a new one if that fails. `connected` runs after a new one's handshake.
    pub async fn call_idempotent<S: Service>(
        &self,
        node_id: NodeId,
        request: &S,
        attachment: &[u8],
        connected: impl FnOnce(),
    ) -> io::Result<(S::Response, Bytes)> {
        let pool = self.pool(S::PURPOSE);
        let idle_timeout = self.peers.backoff().scale(request.timeout());
        let frame = encode(request, attachment);
        if let Some(connection) = pool.take_current(node_id) {
            match self.call_on::<S>(connection, &frame, idle_timeout).await {
                Err(error) if error.kind() != io::ErrorKind::TimedOut => {}
                outcome => return outcome,
            }
        }

        let connection = timeout(idle_timeout, pool.connect(node_id)).await??;
        connected();
        self.call_on::<S>(connection, &frame, idle_timeout).await
    }

    async fn call_on<S: Service>(
        &self,
        mut connection: DataConnection,
        frame: &[u8],
        idle_timeout: Duration,
    ) -> io::Result<(S::Response, Bytes)> {
        let pool = self.pool(S::PURPOSE);
        let response = decode(pool.exchange(&mut connection, frame, idle_timeout).await?).map_err(io::Error::other)?;
        pool.keep(connection);
        Ok(response)
    }

    pub(crate) fn pool(&self, purpose: Purpose) -> &RpcPool {
        self.pools.iter().find(|pool| pool.purpose == purpose).expect("each purpose has a pool")
    }
}

/// Serves the requests of one connection until the caller closes it. `answer` gets a request and its attachment. It
/// returns the response and its attachment, or `None` to close the connection without a response.
pub async fn serve<S: Service, F>(mut stream: Stream, answer: impl Fn(S, Bytes) -> F) -> io::Result<()>
where
    F: Future<Output = Option<(S::Response, Bytes)>>,
{
    stream.set_nodelay(true)?;
    let mut input = BytesMut::new();
    while let Some(frame) = read_frame(&mut stream, &mut input).await? {
        let (request, attachment) = decode(frame).map_err(io::Error::other)?;
        let Some((response, attachment)) = answer(request, attachment).await else { break };
        stream.send(&encode(&response, &attachment)).await?;
    }
    Ok(())
}

pub(crate) fn encode(message: &impl Serialize, attachment: &[u8]) -> Vec<u8> {
    // Serializing plain data with string keys cannot fail.
    let json = serde_json::to_vec(message).unwrap_or_default();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + 5 + json.len() + attachment.len());
    put_prefix(&mut frame, 5 + json.len() + attachment.len());
    frame.put_u8(JSON_WITH_ATTACHMENT);
    frame.put_u32_le(json.len() as u32);
    frame.put_slice(&json);
    frame.put_slice(attachment);
    frame
}

/// Decodes the kind and body of a frame into a request or response, and its attachment.
pub fn decode<T: DeserializeOwned>((kind, mut body): (u8, Bytes)) -> Result<(T, Bytes), BadMessage> {
    if kind != JSON_WITH_ATTACHMENT {
        return Err(BadMessage);
    }
    let json_bytes = body.try_get_u32_le().map_err(|_| BadMessage)? as usize;
    let message = serde_json::from_slice(body.get(..json_bytes).ok_or(BadMessage)?).map_err(|_| BadMessage)?;
    body.advance(json_bytes);
    Ok((message, body))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::next_frame;

    #[test]
    fn frames_keep_their_bytes() {
        let bytes = b"\x0a\0\0\0\x08\x02\0\0\x0042xyz".as_slice();
        assert_eq!(encode(&42, b"xyz"), bytes);
        let frame = next_frame(&mut BytesMut::from(bytes)).expect("is valid").expect("is complete");
        assert_eq!(decode(frame), Ok((42, Bytes::from_static(b"xyz"))));
    }
}
