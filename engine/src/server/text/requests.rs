//! Requests other than `PUT`, `APPEND` and `PING`: what each one asks of the broker, and its reply.

use std::sync::Arc;

use walrus_client::protocol::command::DEFAULT_FETCH_BYTES;
use walrus_client::protocol::{Request, reply};
use walrus_common::records::{PREFIX_BYTES, RecordFormat, put_prefix};
use walrus_common::types::{Offset, partition_name, split_partition};

use super::connection::Connection;
use super::errors::put_error;
use crate::broker::forward::messages::BrokerRequest;
use crate::broker::{Broker, BrokerResponse, Origin, RequestContext, status, topics};
use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::cursors::SHARED_GROUP;
use crate::server::connection::Close;
use crate::server::gate;
use crate::server::reply_memory::{ReplyMemory, SMALL_BYTES};
use crate::server::stored_reply::{Part, Source};

/// Carries out a request, behind the lease gate if its response depends on cluster metadata. See [`gate`].
async fn carry_out_gated(
    broker: &Arc<Broker>,
    request: Request<'_>,
    context: RequestContext,
) -> Result<BrokerResponse, BrokerError> {
    if matches!(request, Request::Fetch { .. } | Request::Metrics | Request::Topics) {
        return carry_out(broker, request, context).await;
    }
    if !broker.log.lease.is_valid() && !gate::wait_for_lease(&broker.log).await {
        return Err(BrokerError::isolated());
    }
    tokio::select! {
        biased;
        answer = carry_out(broker, request, context) => answer,
        () = broker.log.lease.isolated() => {
            let text = "this node lost contact with the majority of the cluster; the request may have been carried out";
            Err(BrokerError::new(ErrorKind::Timeout, text))
        }
    }
}

/// Has the broker carry out a request.
async fn carry_out(
    broker: &Arc<Broker>,
    request: Request<'_>,
    context: RequestContext,
) -> Result<BrokerResponse, BrokerError> {
    let ask = match request {
        Request::Register { topic, settings } => {
            return topics::register(broker, topic, settings).await.map(|()| BrokerResponse::Done);
        }
        Request::Delete { topic } => return topics::delete(broker, topic).await.map(|()| BrokerResponse::Done),
        Request::Leave { node_id, lost } => {
            return broker.decommission(node_id, lost).await.map(|()| BrokerResponse::Done);
        }
        Request::Metrics => return Ok(BrokerResponse::Json(status::metrics(broker).into())),
        Request::Topics => return Ok(BrokerResponse::Json(Box::pin(status::topics(broker)).await.into())),
        Request::Get { topic, group } => BrokerRequest::Next { topic, group: group.unwrap_or(SHARED_GROUP) },
        Request::Seek { topic, group, to } => BrokerRequest::Seek { topic, group, to },
        Request::DeleteGroup { topic, group } => BrokerRequest::DeleteGroup { topic, group },
        Request::Fetch { topic, offset, max_records, max_bytes, wait_ms } => {
            let max_bytes = fetch_bytes(broker, max_bytes);
            BrokerRequest::Fetch {
                topic,
                offset: Offset(offset),
                max_records,
                max_bytes,
                wait_ms,
                form: RecordFormat::Plain,
            }
        }
        Request::State { topic } => BrokerRequest::State { topic },
        Request::Groups { topic } => BrokerRequest::Groups { topic },
        // The connection answers these itself.
        Request::Put { .. } | Request::Append { .. } | Request::Ping => return Ok(BrokerResponse::Done),
    };
    broker.ask(ask, context).await
}

/// Returns the size limit of a `FETCH`. A reply is a frame, and no larger than a frame may be (a single record always
/// fits).
fn fetch_bytes(broker: &Broker, max_bytes: Option<u64>) -> usize {
    (max_bytes.unwrap_or(DEFAULT_FETCH_BYTES) as usize).min(broker.log.config.max_frame_bytes / 2)
}

impl Connection {
    /// Carries out a request once everything before it is settled, and owes its reply.
    pub(super) async fn execute(&mut self, request: Request<'_>) -> Result<(), Close> {
        let mut memory = ReplyMemory::default();
        let answer = self.answer(request, &mut memory).await?;
        if let Some(records) = self.put_answer(request, answer) {
            return self.channel.send_parts(vec![records], memory).await;
        }
        if self.channel.output.is_full() {
            self.channel.output.hold(memory.into_reservation());
            self.channel.settle_and_send().await?;
        }
        Ok(())
    }

    /// Carries a request out. What the reply takes beyond a connection's own share is in `memory`, and was
    /// found there before a cursor moved or another node sent it.
    async fn answer(
        &mut self,
        request: Request<'_>,
        memory: &mut ReplyMemory,
    ) -> Result<Result<BrokerResponse, BrokerError>, Close> {
        // The size of a `GET`'s record is not known yet.
        let (announced_bytes, waits) = match request {
            Request::Fetch { max_bytes, wait_ms, .. } => (max_bytes.unwrap_or(DEFAULT_FETCH_BYTES), wait_ms.is_some()),
            _ => (0, false),
        };
        let announced_bytes = (announced_bytes as usize).min(self.channel.broker.log.config.max_frame_bytes);
        // Reserving ahead lets another node send a full reply. It is optional, because the request may have to wait for
        // a leader; a request that waits for data reserves nothing.
        if !waits && self.channel.broker.replies.has_spare(announced_bytes) {
            let _ = memory.grow(&self.channel.broker, announced_bytes);
        }
        loop {
            let broker = Arc::clone(&self.channel.broker);
            let context =
                RequestContext { origin: Origin::Client, reply_bytes_max: memory.reply_bytes_max(), patience: None };
            let answer = self.channel.settling(Box::pin(carry_out_gated(&broker, request, context))).await?;
            let bytes = match &answer {
                Ok(BrokerResponse::TooLarge { bytes }) => announced_bytes.max(*bytes),
                // These move nothing, so what was read for them here may be given up, and read again.
                Ok(BrokerResponse::Records(read)) => read.bytes(),
                Ok(BrokerResponse::Json(json)) => json.len(),
                _ => return Ok(answer),
            };
            if !matches!(answer, Ok(BrokerResponse::TooLarge { .. }))
                && memory.grow(&self.channel.broker, bytes).is_ok()
            {
                return Ok(answer);
            }
            drop(answer);
            if let Err(rejection) = self.channel.wait_for_memory(memory, bytes).await? {
                return Ok(Err(rejection));
            }
        }
    }

    /// Writes the reply, except for records from the log, which it returns.
    fn put_answer(&mut self, request: Request<'_>, answer: Result<BrokerResponse, BrokerError>) -> Option<Part> {
        let out = &mut self.channel.output.small;
        match answer {
            Ok(BrokerResponse::Done) => reply::put_ok(out),
            Ok(BrokerResponse::NoRecord) => reply::put_empty(out),
            Ok(BrokerResponse::Record { partition, offset, payload }) if payload.len() > SMALL_BYTES => {
                let Request::Get { topic, .. } = request else { unreachable!("only GET returns one record") };
                reply::put_payload_head(out, payload.len());
                // A read by offset returns the record with its length in front.
                let mut prefix = Vec::new();
                put_prefix(&mut prefix, payload.len());
                let partition = partition_name(split_partition(topic).0, partition).into();
                let source = Source { partition, offset, count: 1, max_bytes: 1, form: RecordFormat::Plain };
                return Some(Part::records(vec![prefix.into(), payload], PREFIX_BYTES, source));
            }
            Ok(BrokerResponse::Record { payload, .. }) => reply::put_payload(out, &payload),
            Ok(BrokerResponse::Json(json)) if json.len() > SMALL_BYTES => {
                put_prefix(out, json.len());
                self.channel.output.push_records(vec![json]);
            }
            Ok(BrokerResponse::Json(json)) => reply::put_json(out, &json),
            Ok(BrokerResponse::Records(read)) => {
                let Request::Fetch { topic, max_bytes, .. } = request else {
                    unreachable!("only FETCH returns records")
                };
                reply::put_fetched_head(out, read.next_offset.0, read.count, read.bytes());
                let (offset, max_bytes) = (read.first_offset(), fetch_bytes(&self.channel.broker, max_bytes));
                let source =
                    Source { partition: topic.into(), offset, count: read.count, max_bytes, form: RecordFormat::Plain };
                return (read.count > 0).then(|| Part::records(read.chunks, 0, source));
            }
            // The broker answers so to other nodes only, or before another attempt.
            Ok(BrokerResponse::NotLeader | BrokerResponse::TooLarge { .. }) => {
                put_error(out, &BrokerError::no_leader())
            }
            Err(rejection) => put_error(out, &rejection),
        }
        None
    }
}
