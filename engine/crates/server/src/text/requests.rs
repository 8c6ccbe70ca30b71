//! Handles all requests except `PUT`, `APPEND`, `TAKE`, `ACK` and `PING`: calls the broker and encodes the reply.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_broker::forward::messages::BrokerRequest;
use walrus_broker::status::Status;
use walrus_broker::{Broker, BrokerResponse, FetchReport, Origin, RequestOptions, topics};
use walrus_client::protocol::command::DEFAULT_FETCH_BYTES;
use walrus_client::protocol::{Request, reply};
use walrus_common::records::{PREFIX_BYTES, RecordFormat, put_prefix};
use walrus_common::types::{Offset, SeekTo, partition_name, split_partition};
use walrus_context::access::quotas::QuotaKind;
use walrus_context::access::{Operation, Resource, Session, audit, topic_of};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_partitions::partition::cursors::SHARED_GROUP;
use walrus_partitions::read::Records;

use super::authorize::authorize;
use super::connection::Connection;
use super::errors::put_error;
use super::lines::frames_to_lines;
use super::metrics::{count_errors, count_requests};
use crate::connection::Close;
use crate::gate;
use crate::reply_memory::{ReplyMemory, SMALL_BYTES};
use crate::stored_reply::{Part, Source};

/// Dispatches a request, behind the lease gate if its response depends on cluster metadata. See [`gate`].
async fn dispatch_gated(
    status: &Status,
    session: &mut Session,
    request: Request<'_>,
    options: RequestOptions,
    report: &mut FetchReport,
) -> Result<BrokerResponse, BrokerError> {
    let broker = status.broker();
    if matches!(request, Request::Metrics | Request::Topics) {
        return dispatch_authorized(status, session, request, options, report).await;
    }
    if !broker.context.lease.is_valid() {
        wait_at_gate(broker, request).await?;
    }
    if matches!(request, Request::Fetch { .. }) {
        // It changes nothing, and ends by itself when the node becomes isolated.
        return dispatch_authorized(status, session, request, options, report).await;
    }
    tokio::select! {
        biased;
        response = dispatch_authorized(status, session, request, options, report) => response,
        () = broker.context.lease.isolated() => {
            let text = "this node lost contact with the majority of the cluster; the request may have been carried out";
            Err(BrokerError::new(ErrorKind::Timeout, text))
        }
    }
}

/// Waits for the lease. Fails if this node is isolated. A `LEAVE` also fails if the node that it names has left or
/// joined during the wait, because a repeated request could otherwise remove a new node with the same id.
#[cfg_attr(feature = "testing", visibility::make(pub))]
async fn wait_at_gate(broker: &Broker, request: Request<'_>) -> Result<(), BrokerError> {
    let generation = || if let Request::Leave { node_id, .. } = request { broker.generation(node_id) } else { None };
    let on_arrival = generation();
    if !gate::wait_for_lease(&broker.context).await {
        return Err(BrokerError::isolated());
    }
    if generation() != on_arrival {
        return Err(BrokerError::not_ready("the node has left or joined while the request was waiting"));
    }
    Ok(())
}

/// Checks a request against the current ACLs, dispatches it, and audits what it has changed.
async fn dispatch_authorized(
    status: &Status,
    session: &mut Session,
    request: Request<'_>,
    options: RequestOptions,
    report: &mut FetchReport,
) -> Result<BrokerResponse, BrokerError> {
    session.refresh();
    authorize(session, request)?;
    let response = dispatch(status, session, request, options, report).await;

    match request {
        Request::Fetch { .. } => {
            // The permission may have been revoked while the request waited for records.
            session.refresh();
            authorize(session, request)?;
        }
        Request::Delete { topic } => audit::outcome(session, "deleted a topic", topic, &response),
        Request::Seek { .. } => audit::outcome(session, "set a group's offset", request, &response),
        Request::DeleteGroup { .. } => audit::outcome(session, "deleted a group's offsets", request, &response),
        Request::Leave { .. } => audit::outcome(session, "decommissioned a node", request, &response),
        Request::ClusterAcceptLoss => audit::outcome(session, "accepted the loss of records", request, &response),
        Request::ClusterRepair { accepts_loss: true, .. } => {
            audit::outcome(session, "accepted the loss of evicted records", request, &response);
        }
        Request::ClusterAcceptTransactionLoss => {
            audit::outcome(session, "accepted the loss of transaction state", request, &response);
        }
        Request::ClusterUpgrade { .. } => {
            audit::outcome(session, "set the feature level", status.broker().context.metadata.level(), &response);
        }
        _ => {}
    }
    response
}

/// Translates a text request into the corresponding broker call. Descriptions omit the topics and groups that
/// `session` may not describe.
async fn dispatch(
    status: &Status,
    session: &Session,
    request: Request<'_>,
    options: RequestOptions,
    report: &mut FetchReport,
) -> Result<BrokerResponse, BrokerError> {
    let broker = status.broker();
    let shows = |resource: Resource<'_>| session.allows(Operation::Describe, resource);

    let broker_request = match request {
        Request::Register { topic, settings } => {
            return topics::register_for(broker, session, topic, settings).await.map(|()| BrokerResponse::Done);
        }
        Request::Delete { topic } => {
            topics::delete(broker, topic).await?;
            topics::wait_until_unreadable(broker).await;
            return Ok(BrokerResponse::Done);
        }
        Request::Leave { node_id, lost } => {
            return broker.decommission(node_id, lost).await.map(|()| BrokerResponse::Done);
        }
        Request::ClusterStatus => return Ok(BrokerResponse::json(&status.verdict(session).await?)),
        Request::ClusterAcceptLoss => {
            let mut accepted = Box::pin(broker.accept_losses()).await?;
            accepted.retain(|partition| shows(topic_of(partition)));
            return Ok(BrokerResponse::json(&accepted));
        }
        Request::ClusterRepair { topic, offset, accepts_loss } => {
            let verified = Box::pin(broker.repair_object(topic, offset, accepts_loss)).await?;
            return Ok(verified.map_or(BrokerResponse::NoRecord, |object| BrokerResponse::json(&object)));
        }
        Request::ClusterAcceptTransactionLoss => {
            return Box::pin(broker.transactions.accept_loss()).await.map(|resumed| BrokerResponse::json(&resumed));
        }
        Request::ClusterUpgrade { level } => {
            return broker.raise_level(level).await.map(|json| BrokerResponse::json(&json));
        }
        Request::Metrics => return Ok(BrokerResponse::json(&status.metrics_for(session).await)),
        Request::Topics => {
            // Serialize the rows directly, because a `serde_json::Value` for 100,000 rows would take hundreds of
            // megabytes.
            let json = serde_json::to_vec(&Box::pin(status.partitions(session)).await).unwrap_or_default();
            return Ok(BrokerResponse::Json(json.into()));
        }
        Request::AllGroups => return Ok(BrokerResponse::json(&status.all_consumer_lags(session).await?)),
        Request::Get { topic, group } => BrokerRequest::Next { topic, group: group.unwrap_or(SHARED_GROUP) },
        Request::Seek { topic, group, to } => BrokerRequest::Seek { topic, group, to },
        Request::DeleteGroup { topic, group } => BrokerRequest::DeleteGroup { topic, group },
        Request::FetchLast { topic } => {
            broker.require_one_partition(topic).await?;
            let offset = broker.offset_of(&broker.log.partition(topic).await?, SeekTo::Last).await?;
            return Ok(BrokerResponse::Records(Records::none(offset)));
        }
        Request::Fetch { topic, offset, max_records, max_bytes, wait_ms } => {
            broker.require_one_partition(topic).await?;
            let max_bytes = fetch_bytes(broker, max_bytes);
            BrokerRequest::Fetch {
                topic,
                offset: Offset(offset),
                max_records,
                max_bytes,
                wait_ms,
                format: RecordFormat::Plain,
            }
        }
        Request::State { topic } => {
            let mut state = broker.state_of(topic, Origin::Client).await?;
            state.cursors.retain(|group, _| shows(Resource::Group(group)));
            return Ok(BrokerResponse::json(&state));
        }
        Request::Groups { topic } => {
            let mut rows = Box::pin(status.groups_of(topic, options)).await?;
            rows.retain(|row| shows(Resource::Group(&row.group)));
            return Ok(BrokerResponse::json(&rows));
        }
        Request::ShareGroup { group } => {
            let report = Box::pin(broker.report_share_group(session, group)).await?;
            return Ok(report.map_or(BrokerResponse::NoRecord, |report| BrokerResponse::json(&report)));
        }
        // The connection handles these itself.
        Request::Put { .. } | Request::Append { .. } | Request::Take { .. } | Request::Ack { .. } | Request::Ping => {
            return Ok(BrokerResponse::Done);
        }
    };

    if let BrokerRequest::Seek { topic, .. } | BrokerRequest::DeleteGroup { topic, .. } = broker_request {
        // Apply the client's quota on metadata changes here. The partition's leader proposes the change, but it may be
        // another node, which does not know the client.
        broker.admit_mutations_of(topic).await;
    }
    broker.handle_with_report(broker_request, options, report).await
}

/// Returns the size limit of a `FETCH`, capped so that the reply fits in a frame. A single record always fits.
pub(super) fn fetch_bytes(broker: &Broker, max_bytes: Option<u64>) -> usize {
    (max_bytes.unwrap_or(DEFAULT_FETCH_BYTES) as usize).min(broker.context.config.max_frame_bytes / 2)
}

impl Connection {
    /// Executes a request and queues its reply. All earlier requests must have completed.
    pub(super) async fn execute(&mut self, request: Request<'_>) -> Result<(), Close> {
        let mut memory = ReplyMemory::default();
        let started = Instant::now();
        let mut report = FetchReport::default();
        let response = self.dispatch_with_memory(request, &mut memory, &mut report).await?;

        if let (Request::Get { topic, group }, Ok(response)) = (request, &response) {
            if self.channel.stream.has_unread_input() {
                self.deliveries.note_pipelining();
            }
            self.deliveries.add_response(&self.channel.broker, topic, group.unwrap_or(SHARED_GROUP), response);
        }

        let delivered_bytes = match &response {
            Ok(BrokerResponse::Records(read)) => read.bytes(),
            Ok(BrokerResponse::Record { payload, .. }) => payload.len(),
            _ => 0,
        };
        if delivered_bytes > 0 {
            self.channel.charge(QuotaKind::Consume, delivered_bytes);
        }

        let counters = &self.channel.broker.counters;
        let verb = Some(request.verb());
        count_requests(counters, verb, 1);
        match (&response, &report.partition) {
            (Ok(BrokerResponse::Records(read)), Some(partition)) => {
                partition.consumed.add(read.count, read.bytes().saturating_sub(PREFIX_BYTES * read.count as usize));
            }
            (Err(rejection), _) => count_errors(counters, verb, rejection, 1),
            _ => {}
        }
        if matches!(request, Request::Fetch { .. }) {
            counters.text.observe_fetch(started.elapsed(), report.waited);
        }

        if self.uses_lines() {
            let short = match response {
                Ok(response) => self.send_data_lines(response).await?.map(Ok),
                error => Some(error),
            };
            if let Some(response) = short {
                let start = self.channel.output.small.len();
                self.put_response(request, response);
                frames_to_lines(&mut self.channel.output.small, start);
            }
        } else if let Some(records) = self.put_response(request, response) {
            return self.channel.send_parts(vec![records], memory).await;
        }

        if self.channel.output.is_full() {
            self.channel.output.hold(memory.into_reservation());
            self.channel.drain_and_send().await?;
        }
        Ok(())
    }

    /// Dispatches a request and ensures that `memory` covers the response, retrying once enough memory is available.
    /// The memory is reserved before a cursor advances or another node sends the records.
    async fn dispatch_with_memory(
        &mut self,
        request: Request<'_>,
        memory: &mut ReplyMemory,
        report: &mut FetchReport,
    ) -> Result<Result<BrokerResponse, BrokerError>, Close> {
        // The size of a `GET`'s record is not known yet.
        let (announced_bytes, waits) = match request {
            Request::Fetch { max_bytes, wait_ms, .. } => (max_bytes.unwrap_or(DEFAULT_FETCH_BYTES), wait_ms.is_some()),
            _ => (0, false),
        };
        let announced_bytes = (announced_bytes as usize).min(self.channel.broker.context.config.max_frame_bytes);

        // Reserve the memory in advance if it is spare, so that another node that serves the read can send a full reply
        // at the first attempt. Only spare memory is used, because the request may hold it while it waits for a leader.
        // A request that waits for new records reserves nothing.
        if !waits && self.channel.memory.replies.has_spare(announced_bytes) {
            let _ = memory.grow(&self.channel.memory.replies, announced_bytes);
        }

        loop {
            let status = Arc::clone(&self.channel.port.status);
            let mut session = self.channel.session.clone();
            let options = RequestOptions {
                origin: Origin::Client,
                reply_bytes_max: memory.reply_bytes_max(),
                leader_deadline: None,
                zero_copy: self.channel.can_send_files()
                    && matches!(request, Request::Fetch { .. })
                    && !self.uses_lines(),
            };
            let dispatching = Box::pin(dispatch_gated(&status, &mut session, request, options, report));
            let response = self.channel.send_while(dispatching).await?;

            let bytes = match &response {
                Ok(BrokerResponse::TooLarge { bytes }) => announced_bytes.max(*bytes),
                // These requests have no side effects, so the response can be dropped and read again.
                Ok(BrokerResponse::Records(read)) => read.bytes(),
                Ok(BrokerResponse::Json(json)) => json.len(),
                _ => return Ok(response),
            };
            if !matches!(response, Ok(BrokerResponse::TooLarge { .. }))
                && memory.grow(&self.channel.memory.replies, bytes).is_ok()
            {
                return Ok(response);
            }

            drop(response);
            if let Err(rejection) = self.channel.wait_for_memory(memory, bytes).await? {
                return Ok(Err(rejection));
            }
        }
    }

    /// Writes the reply, except for records from the log, which it returns.
    fn put_response(&mut self, request: Request<'_>, response: Result<BrokerResponse, BrokerError>) -> Option<Part> {
        let out = &mut self.channel.output.small;
        match response {
            Ok(BrokerResponse::Done) => reply::put_ok(out),
            Ok(BrokerResponse::NoRecord) => reply::put_empty(out),
            Ok(BrokerResponse::Record { partition, offset, payload }) if payload.len() > SMALL_BYTES => {
                let Request::Get { topic, .. } = request else { unreachable!("only GET returns one record") };
                reply::put_payload_head(out, payload.len());
                // A read by offset returns the record with its length in front.
                let mut prefix = Vec::new();
                put_prefix(&mut prefix, payload.len());
                let partition = partition_name(split_partition(topic).0, partition).into();
                let source = Source { partition, offset, count: 1, max_bytes: 1, format: RecordFormat::Plain };
                return Some(Part::records(vec![Bytes::from(prefix).into(), payload.into()], PREFIX_BYTES, source));
            }
            Ok(BrokerResponse::Record { payload, .. }) => reply::put_payload(out, &payload),
            Ok(BrokerResponse::Json(json)) if json.len() > SMALL_BYTES => {
                put_prefix(out, json.len());
                self.channel.output.push_records(vec![json.into()]);
            }
            Ok(BrokerResponse::Json(json)) => reply::put_json(out, &json),
            Ok(BrokerResponse::Records(read)) => {
                reply::put_fetched_head(out, read.next_offset.0, read.count, read.bytes());
                // `FETCH <topic> last` has no records.
                let Request::Fetch { topic, max_bytes, .. } = request else { return None };
                let offset = read.first_offset();
                let max_bytes = fetch_bytes(&self.channel.broker, max_bytes);
                let source = Source {
                    partition: topic.into(),
                    offset,
                    count: read.count,
                    max_bytes,
                    format: RecordFormat::Plain,
                };
                return (read.count > 0).then(|| Part::records(read.chunks, 0, source));
            }
            // The broker returns `NotLeader` only to other nodes, and `TooLarge` has already been retried.
            Ok(BrokerResponse::NotLeader | BrokerResponse::TooLarge { .. }) => {
                put_error(out, &BrokerError::no_leader());
            }
            Err(rejection) => put_error(out, &rejection),
        }
        None
    }
}
