//! What nodes ask each other on behalf of share groups. Any change to these messages needs a new feature level.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};
use walrus_common::types::{NodeId, PartitionId};
use walrus_context::Context;
use walrus_coordinators::batcher::Call;
use walrus_coordinators::groups::GroupError;
use walrus_coordinators::groups::share::{
    Bounds, Configure, DeadRecords, ShareDescription, ShareHeartbeat, Step, StepReply, StoredSettings,
};
use walrus_partitions::partition::{Partition, Route};
use walrus_peer::service::{self, Purpose, Service};
use walrus_security::Stream;

use super::letter::Copied;
use super::{bounds, letter};
use crate::forward::deposed;
use crate::{Broker, RETRY_INTERVAL};

/// Timeout for a response.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a copy, which may read from the bucket and wait for the leader of its target.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Request {
    Steps(Vec<Step>),
    /// A heartbeat that a node sends on behalf of a text client, which does not connect to the coordinator itself.
    Heartbeat(ShareHeartbeat),
    Configure(Configure),
    Describe(String),
    /// See [`bounds::from_leaders`].
    Bounds {
        ids: Vec<PartitionId>,
        since_ms: Option<i64>,
    },
    /// Asks the leader of the records to write their dead letters.
    Copy(DeadRecords),
    /// Appends the attached batch of dead letters.
    Append(PartitionId),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Response {
    /// `None` for a step that may or may not have been applied.
    Steps(Vec<Option<StepReply>>),
    /// The time until the next heartbeat.
    Heartbeat(Duration),
    Settings(StoredSettings),
    Described(ShareDescription),
    Rejected(GroupError),
    Bounds(Vec<(PartitionId, Bounds)>),
    Copied(Copied),
    /// The batch is committed, or else was rejected for this reason.
    Appended(Option<String>),
    /// The request should be sent again, possibly to another node.
    NotLeader,
}

impl Service for Request {
    const PURPOSE: Purpose = Purpose::ShareGroups;
    type Response = Response;

    fn timeout(&self) -> Duration {
        if matches!(self, Request::Copy(_) | Request::Append(_)) { COPY_TIMEOUT } else { TIMEOUT }
    }
}

/// Sends steps to the coordinators on another node.
pub(super) struct Steps(pub(super) Arc<Context>);

impl Call for Steps {
    type Request = Step;
    type Response = Option<StepReply>;

    const BATCH_MAX: usize = 64;

    async fn call(&self, node_id: NodeId, steps: Vec<Step>) -> Vec<Option<StepReply>> {
        match self.0.services.call(node_id, &Request::Steps(steps)).await {
            Ok(Response::Steps(replies)) => replies,
            _ => Vec::new(),
        }
    }
}

/// Returns the time until which a request that starts now is retried. It allows for a failover and a replay.
pub(super) fn retry_deadline(broker: &Broker) -> Instant {
    Instant::now() + 2 * broker.context.request_timeout()
}

/// Pauses before a retry. Returns false if the caller must give up instead.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) async fn may_retry(broker: &Broker, deadline: Instant) -> bool {
    sleep(RETRY_INTERVAL).await;
    Instant::now() < deadline && !broker.context.lease.is_isolated() && !broker.context.shutdown.is_stopping()
}

/// Sends a step to the group's coordinator once. Returns `None` if there is no reply, in which case the step may have
/// been applied, or may still be.
pub(super) async fn send_step(broker: &Broker, step: &Step, deadline: Instant) -> Option<StepReply> {
    let partition = broker.groups.partition_of(&step.group).ok()?;
    let sending = async {
        match partition.route() {
            Route::Node(node_id) => {
                let reply = broker.share_groups.steps.submit(node_id, vec![step.clone()]).pop()?;
                unless_deposed(reply, &partition, node_id).await?.ok()?
            }
            _ => broker.groups.for_partition(&partition).share_step(step).await.ok(),
        }
    };
    timeout_at(deadline, sending).await.ok()?
}

/// Like [`ask_leader`], for a group's coordinator.
pub(super) async fn ask_coordinator(broker: &Broker, group: &str, request: &Request) -> Result<Response, GroupError> {
    let partition = broker.groups.partition_of(group)?;
    match ask_leader(broker, &partition, request, &[]).await {
        Response::Rejected(error) => Err(error),
        Response::NotLeader => Err(GroupError::NoCoordinator),
        response => Ok(response),
    }
}

/// Executes a request on a partition's leader, possibly more than once. Returns `NotLeader` if none answers in time.
pub(super) async fn ask_leader(broker: &Broker, partition: &Partition, request: &Request, batch: &[u8]) -> Response {
    let deadline = retry_deadline(broker);
    loop {
        let response = match partition.route() {
            Route::Node(node_id) => {
                let calling = broker.context.services.call_idempotent(node_id, request, batch, || ());
                let called = unless_deposed(calling, partition, node_id).await;
                called.and_then(Result::ok).map_or(Response::NotLeader, |(response, _)| response)
            }
            Route::Here => answer(broker, request, batch).await,
            Route::Wait => Response::NotLeader,
            Route::Deleted => return Response::NotLeader,
        };
        if !matches!(response, Response::NotLeader) || !may_retry(broker, deadline).await {
            return response;
        }
    }
}

async fn unless_deposed<T>(response: impl Future<Output = T>, partition: &Partition, node_id: NodeId) -> Option<T> {
    tokio::select! {
        biased;
        response = response => Some(response),
        () = deposed(partition, node_id) => None,
    }
}

/// Responds to another node until it closes the connection.
pub fn serve(broker: &Broker, stream: Stream) -> BoxFuture<'_, io::Result<()>> {
    Box::pin(async move {
        let respond =
            |request, batch: Bytes| async move { Some((answer(broker, &request, &batch).await, Bytes::new())) };
        service::serve(stream, respond).await
    })
}

/// Executes a request on this node. The future is boxed because a copy leads to another request.
fn answer<'a>(broker: &'a Broker, request: &'a Request, batch: &'a [u8]) -> BoxFuture<'a, Response> {
    let answering = async move {
        let groups = &broker.groups;
        Ok(match request {
            Request::Steps(steps) => {
                // They run concurrently, so that they share an fsync.
                let apply = |step: &'a Step| async { groups.of(&step.group).ok()?.share_step(step).await.ok() };
                let applying: Vec<_> = steps.iter().map(apply).collect();
                Response::Steps(join_all(applying).await)
            }
            Request::Heartbeat(heartbeat) => Response::Heartbeat(broker.share_heartbeat(heartbeat).await?.interval),
            Request::Configure(change) => Response::Settings(groups.of(&change.group)?.configure_share(change).await?),
            Request::Describe(group) => Response::Described(groups.of(group)?.describe_share(group).await?),
            Request::Bounds { ids, since_ms } => Response::Bounds(bounds::all_here(&broker.log, ids, *since_ms).await),
            Request::Copy(dead) => letter::copy(broker, dead).await,
            Request::Append(id) => letter::append(&broker.log, *id, batch).await,
        })
    };
    Box::pin(answering.map(|answered| match answered {
        Ok(response) => response,
        Err(GroupError::NotCoordinator | GroupError::NoCoordinator) => Response::NotLeader,
        Err(error) => Response::Rejected(error),
    }))
}
