//! Passes requests on to the node that leads the topic.
//!
//! A node that receives a forwarded request carries it out itself or not at all: if it does not lead the topic, it
//! answers `NotLeader`, and only the node that the client is connected to sends the request again, elsewhere. So
//! nothing is stored twice, and records of one connection keep their order: that node sends nothing newer for a topic
//! before everything older is settled.
//!
//! "Settled" includes abandoned, and an abandoned write may still arrive at any time. It names the segment, with its
//! epoch, that its sender acts on, and is stored there or nowhere: once anything newer lies in a later segment, it
//! comes too late. Within one segment its *generation* says so, see [`crate::broker::forward::generations`].

pub mod generations;
pub mod messages;

use std::io;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::AsyncWriteExt;
use walrus_common::platform::net::TcpStream;
use walrus_common::records::{PREFIX_BYTES, put_prefix};
use walrus_metadata::Metadata;
use walrus_peer::pool::IdleConnections;
use walrus_peer::{DataConnection, Peers};

use self::generations::Generations;
use self::messages::{ASK, BrokerRequest, Remainder, STOPPING, WRITE, Written, read_frame, take_answer, take_written};
use super::BrokerResponse;
use crate::error::BrokerError;
use crate::log::partition::{Partition, Route};
use crate::log::replication::messages::Purpose;

/// Idle connections kept for each node.
const IDLE_MAX: usize = 64;
/// Longest wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait for a reply, beyond what the request itself asks for.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a leader that was replaced may take to answer.
const DEPOSED_TIMEOUT: Duration = Duration::from_millis(500);

/// Why there is no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardError {
    /// The request did not leave this node, or nobody has looked at it.
    NotSent,
    /// It may have been carried out.
    Unknown,
}

/// Connections to the nodes that lead topics, and the generations of the writes to them.
pub struct Forwards {
    peers: Peers,
    metadata: Metadata,
    idle: IdleConnections,
    generations: Generations,
}

impl Forwards {
    /// No connection yet.
    pub fn new(peers: Peers, metadata: Metadata) -> Self {
        Forwards { peers, metadata, idle: IdleConnections::new(IDLE_MAX), generations: Generations::default() }
    }

    /// Has a node store groups of records ([`crate::broker::forward::messages::put_group`]); returns one outcome for each.
    pub async fn write(&self, node_id: u64, groups: &[u8]) -> Result<Vec<Written>, ForwardError> {
        let mut connection = self.connect(node_id).await?;
        // Abandoned if this ends in any other way than with a reply, also if the caller stops waiting.
        let pending = self.generations.begin(node_id);
        let request = self.request(WRITE, &[&pending.generation.to_le_bytes(), groups]);
        let body = self.exchange(&mut connection.stream, &request, REPLY_TIMEOUT).await?;
        pending.answered();
        let written = take_written(body).ok_or(ForwardError::Unknown)?;
        self.keep(connection, written.iter().all(|written| written.rest != Remainder::NotLeader));
        Ok(written)
    }

    /// Has a node carry out a request that may take `wait`. The reply holds at most `reply_bytes_max` of records.
    pub async fn ask(
        &self,
        node_id: u64,
        ask: &BrokerRequest<'_>,
        reply_bytes_max: usize,
        wait: Duration,
    ) -> Result<Result<BrokerResponse, BrokerError>, ForwardError> {
        // Names and numbers always have a form in JSON.
        let encoded = serde_json::to_vec(ask).unwrap_or_default();
        let mut connection = self.connect(node_id).await?;
        let reply_bytes_max = u32::try_from(reply_bytes_max).unwrap_or(u32::MAX).to_le_bytes();
        let request = self.request(ASK, &[&reply_bytes_max, &encoded]);
        let body = self.exchange(&mut connection.stream, &request, REPLY_TIMEOUT + wait).await?;
        let answer = take_answer(body).ok_or(ForwardError::Unknown)?;
        self.keep(connection, !matches!(answer, Ok(BrokerResponse::NotLeader)));
        Ok(answer)
    }

    /// Keeps a connection for the next request. One to a node that does not lead may end at a process whose place was taken,
    /// and which will never lead again: the next request finds out who is there.
    fn keep(&self, connection: DataConnection, leads: bool) {
        if leads {
            self.idle.keep(connection);
        }
    }

    fn request(&self, kind: u8, parts: &[&[u8]]) -> Vec<u8> {
        let body_bytes = 9 + parts.iter().map(|part| part.len()).sum::<usize>();
        let mut request = Vec::with_capacity(PREFIX_BYTES + body_bytes);
        put_prefix(&mut request, body_bytes);
        request.put_u8(kind);
        // Not the index that all topics have reached: some are further.
        request.put_u64_le(*self.metadata.applied().borrow());
        parts.iter().for_each(|part| request.put_slice(part));
        request
    }

    async fn connect(&self, node_id: u64) -> Result<DataConnection, ForwardError> {
        if let Some(connection) = self.idle.take(node_id) {
            return Ok(connection);
        }
        self.connect_anew(node_id).await.map_err(|error| {
            tracing::debug!(node = node_id, %error, "a request cannot be passed on");
            ForwardError::NotSent
        })
    }

    async fn connect_anew(&self, node_id: u64) -> io::Result<DataConnection> {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, self.peers.connect_data(node_id));
        let mut connection = connecting.await?.map_err(io::Error::other)?;
        connection.stream.set_nodelay(true)?;
        connection.stream.write_u8(Purpose::Forward as u8).await?;
        Ok(connection)
    }

    /// Sends a request and reads the reply. Gives up early if this node is isolated, so that its client can move on.
    async fn exchange(&self, stream: &mut TcpStream, request: &[u8], timeout: Duration) -> Result<Bytes, ForwardError> {
        let answered = async {
            // Of a request that is not there whole, nothing is carried out.
            stream.write_all(request).await.map_err(|_| ForwardError::NotSent)?;
            match read_frame(stream, &mut BytesMut::new()).await {
                Ok(Some((STOPPING, _))) => Err(ForwardError::NotSent),
                Ok(Some((_, reply))) => Ok(reply),
                Ok(None) | Err(_) => Err(ForwardError::Unknown),
            }
        };
        let lease = self.metadata.lease();
        tokio::select! {
            biased;
            answered = tokio::time::timeout(timeout, answered) => answered.unwrap_or(Err(ForwardError::Unknown)),
            () = lease.isolation_deadline() => Err(ForwardError::Unknown),
        }
    }
}

/// Completes once a node has lost a topic for so long that its answer would have come.
pub async fn deposed(topic: &Partition, node_id: u64) {
    let led_elsewhere = |route: Route| !matches!(route, Route::Wait) && route != Route::Node(node_id);
    topic.wait_for(|chain| led_elsewhere(chain.route()).then_some(())).await;
    tokio::time::sleep(DEPOSED_TIMEOUT).await;
}
