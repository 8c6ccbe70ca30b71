//! Forwards client requests to the partition's leader.
//!
//! A request is forwarded at most one hop. A receiver that is not the leader responds with `NotLeader`, and only the
//! node that the client is connected to retries. Therefore no record is stored twice. A connection's records also stay
//! in order, because that node sends no newer write for a partition until all older ones have completed or been
//! abandoned.
//!
//! An abandoned write may still arrive at any time, and must not be stored after a newer one. Each write names its
//! target segment and epoch and is stored there or not at all, so it cannot follow a write in a later segment. Within
//! one segment, [`generations`] provide the same guarantee.

pub mod batches;
pub mod generations;
pub mod messages;

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use walrus_common::collections::SmallMap;
use walrus_common::records::{PREFIX_BYTES, put_prefix};
use walrus_common::types::NodeId;
use walrus_context::Context;
use walrus_context::error::BrokerError;
use walrus_partitions::Log;
use walrus_partitions::partition::{Partition, Route};
use walrus_peer::rpc::{RpcError, RpcPool};
use walrus_peer::service::Purpose;
use walrus_peer::{DataConnection, Peers};
use walrus_raft::Metadata;

use self::batches::{BatchOutcome, ForwardedProduce};
use self::generations::Generations;
use self::messages::{
    BrokerRequest, PRODUCE, REQUEST, Remainder, STOPPING, WRITE, WriteOutcome, take_response, take_written,
};
use super::BrokerResponse;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request waits while no bytes move, in addition to any wait that the request itself specifies.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to keep waiting for a response from a leader that has been replaced.
const DEPOSED_TIMEOUT: Duration = Duration::from_millis(500);
/// The Kafka batches in flight to one node may take the request memory divided by this. That bounds both their copies
/// here and the buffers of the receiver, neither of which any budget covers.
const WINDOW_DIVISOR: usize = 8;

/// The reason why a forwarded request has no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardError {
    /// The receiver has not processed the request, so it is safe to retry.
    NotSent,
    /// The request may have taken effect.
    Unknown,
}

/// The forwarding client: a pool of connections to other nodes, and the write generation for each node.
pub struct Forwards {
    pool: RpcPool,
    peers: Peers,
    metadata: Metadata,
    generations: Generations,
    window_bytes: usize,
    /// The unused bytes of each node's window. They are separate, so that a slow leader holds up only its own batches.
    windows: Mutex<SmallMap<NodeId, Arc<Semaphore>>>,
}

impl Forwards {
    pub(crate) fn new(context: &Context) -> Self {
        Forwards {
            pool: RpcPool::new(context.peers.clone(), Purpose::Forward),
            peers: context.peers.clone(),
            metadata: context.metadata.clone(),
            generations: Generations::default(),
            window_bytes: (context.config.budgets.request_memory_bytes / WINDOW_DIVISOR).min(u32::MAX as usize),
            windows: Mutex::default(),
        }
    }

    /// Returns the size in bytes that the batches of one [`Forwards::produce`] should not exceed together.
    pub fn window_bytes(&self) -> usize {
        self.window_bytes
    }

    /// Sends Kafka batches to their leader, and returns one outcome for each.
    ///
    /// It waits for up to `timeout`, but at least [`REPLY_TIMEOUT`], unless the node becomes unreachable. That another
    /// node has taken over one of the partitions is no reason to give up: a leader under pressure hands over some
    /// partitions, and still answers for all, although late.
    pub async fn produce(
        &self,
        log: &Log,
        node_id: NodeId,
        produce: &ForwardedProduce,
        batches: &[&[u8]],
        timeout: Duration,
    ) -> Result<Vec<BatchOutcome>, ForwardError> {
        assert!(produce.batches.iter().map(|batch| batch.bytes).eq(batches.iter().map(|batch| batch.len())));
        let timeout = timeout.max(self.peers.backoff().scale(REPLY_TIMEOUT));

        let prepared = async {
            let bytes = batches.iter().map(|batch| batch.len()).sum();
            let permit = tokio::time::timeout(timeout, self.enter_window(node_id, bytes)).await.ok()?;
            Some((permit, self.connect(node_id).await.ok()?))
        };
        let prepared = log.unless_unreachable(node_id, prepared).await.flatten();
        let (_permit, mut connection) = prepared.ok_or(ForwardError::NotSent)?;

        let pending = self.generations.begin(node_id);
        // Serializing strings and numbers cannot fail.
        let json = serde_json::to_vec(produce).unwrap_or_default();
        let header: [&[u8]; 3] = [&pending.generation.to_le_bytes(), &(json.len() as u32).to_le_bytes(), &json];
        let request = self.request(PRODUCE, &[&header, batches].concat());
        let exchanged = log.unless_unreachable(node_id, self.exchange(&mut connection, &request, timeout)).await;
        let body = exchanged.unwrap_or(Err(ForwardError::Unknown))?;
        pending.answered();

        let outcomes: Vec<BatchOutcome> = serde_json::from_slice(&body).map_err(|_| ForwardError::Unknown)?;
        if outcomes.len() != batches.len() {
            return Err(ForwardError::Unknown);
        }
        self.keep(connection, !outcomes.contains(&BatchOutcome::NotLeader));
        Ok(outcomes)
    }

    /// Waits until `bytes` more may be in flight to a node. A larger message takes the whole window.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    async fn enter_window(&self, node_id: NodeId, bytes: usize) -> OwnedSemaphorePermit {
        let new = || Arc::new(Semaphore::new(self.window_bytes));
        let window = Arc::clone(self.windows.lock().entry(node_id).or_insert_with(new));
        // This admits no more messages than the pool keeps connections. Each further one would open and close its own.
        let share = bytes.clamp(self.window_bytes / Purpose::Forward.idle_max(), self.window_bytes);
        window.acquire_many_owned(share as u32).await.expect("the semaphore is never closed")
    }

    /// Sends groups of records, encoded by [`messages::put_group`], to a node. Returns one outcome per group.
    pub async fn write(&self, node_id: NodeId, groups: &[u8]) -> Result<Vec<WriteOutcome>, ForwardError> {
        let mut connection = self.connect(node_id).await?;
        // The write counts as abandoned unless a response arrives, including when this future is dropped.
        let pending = self.generations.begin(node_id);
        let request = self.request(WRITE, &[&pending.generation.to_le_bytes(), groups]);
        let body = self.exchange(&mut connection, &request, self.peers.backoff().scale(REPLY_TIMEOUT)).await?;
        pending.answered();
        let written = take_written(body).ok_or(ForwardError::Unknown)?;
        self.keep(connection, written.iter().all(|written| written.rest != Remainder::NotLeader));
        Ok(written)
    }

    /// Sends a request that may block for `wait` on the receiver. The response has at most `reply_bytes_max` bytes of
    /// records.
    pub(crate) async fn send_request(
        &self,
        node_id: NodeId,
        broker_request: &BrokerRequest<'_>,
        reply_bytes_max: usize,
        wait: Duration,
    ) -> Result<Result<BrokerResponse, BrokerError>, ForwardError> {
        // Serializing strings and numbers cannot fail.
        let encoded = serde_json::to_vec(broker_request).unwrap_or_default();
        let mut connection = self.connect(node_id).await?;
        let reply_bytes_max = u32::try_from(reply_bytes_max).unwrap_or(u32::MAX).to_le_bytes();
        let request = self.request(REQUEST, &[&reply_bytes_max, &encoded]);
        let body = self.exchange(&mut connection, &request, self.peers.backoff().scale(REPLY_TIMEOUT) + wait).await?;
        let response = take_response(body).ok_or(ForwardError::Unknown)?;
        self.keep(connection, !matches!(response, Ok(BrokerResponse::NotLeader)));
        Ok(response)
    }

    /// Returns a connection to the pool, unless it has answered `NotLeader` and leads to a process that has been
    /// replaced, which will never lead again. Any other must stay, or each retry of each client would open a new one.
    fn keep(&self, connection: DataConnection, leads: bool) {
        if leads || self.metadata.view(|state| state.is_current(connection.node_id, connection.incarnation_id)) {
            self.pool.keep(connection);
        }
    }

    fn request(&self, kind: u8, parts: &[&[u8]]) -> Vec<u8> {
        let body_bytes = 9 + parts.iter().map(|part| part.len()).sum::<usize>();
        let mut request = Vec::with_capacity(PREFIX_BYTES + body_bytes);
        put_prefix(&mut request, body_bytes);
        request.put_u8(kind);
        // Send the index that Raft has applied, not the one that all local partitions have caught up with. The latter
        // may be older than the metadata that routed this request, so the receiver would not catch up far enough.
        request.put_u64_le(*self.metadata.applied().borrow());
        parts.iter().for_each(|part| request.put_slice(part));
        request
    }

    async fn connect(&self, node_id: NodeId) -> Result<DataConnection, ForwardError> {
        if let Some(connection) = self.pool.take(node_id) {
            return Ok(connection);
        }
        let connected =
            tokio::time::timeout(self.peers.backoff().scale(CONNECT_TIMEOUT), self.pool.connect(node_id)).await;
        connected.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
            tracing::debug!(node = %node_id, %error, "failed to connect to forward a request");
            ForwardError::NotSent
        })
    }

    /// Sends a request and reads the reply. Gives up early if this node is isolated, so that its client can move on.
    async fn exchange(
        &self,
        connection: &mut DataConnection,
        request: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, ForwardError> {
        let answered = async {
            match self.pool.exchange(connection, request, timeout).await {
                Ok((STOPPING, _)) | Err(RpcError::NotSent(_)) => Err(ForwardError::NotSent),
                Ok((_, reply)) => Ok(reply),
                Err(RpcError::Unknown(_)) => Err(ForwardError::Unknown),
            }
        };
        let lease = self.metadata.lease();
        tokio::select! {
            biased;
            answered = answered => answered,
            () = lease.isolation_deadline() => Err(ForwardError::Unknown),
        }
    }
}

/// Completes `DEPOSED_TIMEOUT` after `node_id` has been replaced as the partition's leader.
pub(crate) async fn deposed(partition: &Partition, node_id: NodeId) {
    let led_elsewhere = |route: Route| !matches!(route, Route::Wait) && route != Route::Node(node_id);
    partition.wait_for_route(led_elsewhere).await;
    tokio::time::sleep(DEPOSED_TIMEOUT).await;
}
