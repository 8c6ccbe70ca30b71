//! What other nodes ask a transaction coordinator, over the peer port. Any change to these messages needs a new feature
//! level.

use futures_util::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use walrus_common::types::{NodeId, PartitionId};
use walrus_context::Context;
use walrus_partitions::transactions::{TransactionKey, TransactionNumber, Verification, VerifyError};
use walrus_peer::service::{self, Purpose, Service};
use walrus_security::Stream;

use super::Coordinators;
use crate::batcher::Call;

/// Timeout for a response.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The result of a [`Verification`], for each of its partitions.
pub(super) type Verified = Vec<Result<TransactionNumber, VerifyError>>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) enum Request {
    Verify(Vec<Verification>),
    /// Accepts the loss of records in this partition of the internal topic.
    AcceptLoss {
        partition: u32,
    },
    /// Lists the transactions that are ongoing or wait for markers in this partition of the internal topic.
    Unfinished {
        partition: u32,
    },
    /// Lists the transactions that have pending offsets in this partition of `__consumer_offsets`.
    PendingOffsets {
        partition_id: PartitionId,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) enum Response {
    Verified(Vec<Verified>),
    /// Whether there was a loss to accept, or `None` if the node is not the coordinator.
    LossAccepted(Option<bool>),
    /// The transactions that were asked for, or `None` if the node cannot act as the coordinator.
    Transactions(Option<Vec<TransactionKey>>),
}

impl Response {
    /// Returns the list in a successful [`Response::Transactions`].
    pub(super) fn into_transactions(self) -> Option<Vec<TransactionKey>> {
        if let Response::Transactions(listed) = self { listed } else { None }
    }
}

impl Service for Request {
    const PURPOSE: Purpose = Purpose::Transactions;
    type Response = Response;

    fn timeout(&self) -> Duration {
        TIMEOUT
    }
}

/// Asks the coordinators on another node to verify writes.
pub(super) struct Verify(pub(super) Arc<Context>);

impl Call for Verify {
    type Request = Verification;
    type Response = Verified;

    const BATCH_MAX: usize = 64;

    async fn call(&self, node_id: NodeId, requests: Vec<Verification>) -> Vec<Verified> {
        match self.0.services.call(node_id, &Request::Verify(requests)).await {
            Ok(Response::Verified(verified)) => verified,
            _ => Vec::new(),
        }
    }
}

impl Coordinators {
    /// Responds to another node until it closes the connection.
    pub fn serve(&self, stream: Stream) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            service::serve(stream, |request, _| async move { Some((self.answer(request).await, Bytes::new())) }).await
        })
    }

    /// Executes a request on this node.
    pub(super) async fn answer(&self, request: Request) -> Response {
        match request {
            Request::Verify(requests) => {
                // They run concurrently, so that those that add participants share an fsync.
                Response::Verified(join_all(requests.iter().map(|request| self.verify_here(request))).await)
            }
            Request::AcceptLoss { partition } => Response::LossAccepted(self.accept_loss_here(partition).await),
            Request::Unfinished { partition } => Response::Transactions(self.unfinished_here(partition).await),
            Request::PendingOffsets { partition_id } => {
                Response::Transactions(self.pending_offsets_here(partition_id).await)
            }
        }
    }
}
