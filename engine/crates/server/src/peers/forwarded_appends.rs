//! Serves the client requests that other nodes forward to this one as the partition leader. See
//! [`walrus_broker::forward`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use walrus_broker::forward::REPLY_TIMEOUT;
use walrus_broker::forward::batches::take_produce;
use walrus_broker::forward::generations::Sender;
use walrus_broker::forward::messages::{
    BrokerRequest, ForwardedGroup, PRODUCE, Remainder, STOPPING, WRITE, WriteOutcome, put_response, put_written,
    take_group,
};
use walrus_broker::{Broker, Deliveries, Origin, RequestOptions};
use walrus_common::records::{PREFIX_BYTES, put_prefix};
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_partitions::append::{Accepted, Blocked, NotReady, Payload};
use walrus_partitions::partition::Partition;
use walrus_peer::frame::{WORKING_FRAME, read_frame};
use walrus_security::Stream;

use crate::kafka::store_forwarded;
use crate::text::receipt::is_received;

/// How long this node waits to apply the metadata up to the sender's index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const _: () = assert!(CATCH_UP_TIMEOUT.as_millis() < REPLY_TIMEOUT.as_millis());

/// Interval between the frames that keep the sender of a write waiting.
const WORKING_INTERVAL: Duration = Duration::from_millis(250);

/// A connection frees its buffer after a request larger than this. Only large `APPEND`s exceed it, and the connection
/// may then be idle for days.
const KEPT_BYTES: usize = 1 << 20;

/// Serves the requests of one connection, until the node stops.
pub(super) async fn serve(broker: &Arc<Broker>, sender: &Sender, mut stream: Stream) -> io::Result<()> {
    let mut deliveries = Deliveries::default();
    let ended = serve_requests(broker, sender, &mut stream, &mut deliveries).await;
    // A sender that has given up on a `GET` drops the connection without reading the response.
    if deliveries.may_be_unread() && (ended.is_err() || !is_received(&stream, REPLY_TIMEOUT).await) {
        drop(stream);
        Box::pin(broker.redeliver(deliveries)).await;
    }
    ended
}

async fn serve_requests(
    broker: &Arc<Broker>,
    sender: &Sender,
    stream: &mut Stream,
    deliveries: &mut Deliveries,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut input = BytesMut::new();
    let mut stopped = std::pin::pin!(broker.context.shutdown.stopped());

    loop {
        let frame = tokio::select! {
            biased;
            () = &mut stopped => {
                // This node can no longer give anything back.
                *deliveries = Deliveries::default();
                return send_stopping(stream).await;
            }
            frame = read_frame(stream, &mut input) => frame?,
        };
        let Some((kind, mut body)) = frame else { return Ok(()) };
        deliveries.note_request(false);
        // Kafka batches arrive on many connections. If each kept its buffer, they would exceed the memory limit.
        let frees_buffer = kind == PRODUCE || body.len() > KEPT_BYTES;
        let index = body.try_get_u64_le().map_err(io::Error::other)?;

        // Apply the metadata that the sender had seen, so that both agree on the partition's leader. After a timeout,
        // proceed with the current metadata. That is safe, because an append checks the epoch regardless.
        tokio::select! {
            biased;
            _ = tokio::time::timeout(CATCH_UP_TIMEOUT, broker.log.wait_applied(index)) => {}
            // The node applies no more metadata, so it would exit before it has answered.
            () = &mut stopped => return send_stopping(stream).await,
        }

        let mut reply = vec![0; PREFIX_BYTES];
        reply.put_u8(kind);
        match kind {
            WRITE => {
                let stored = store(broker, sender, &body, &mut reply);
                show_progress(broker, stream, stored).await?.ok_or(io::ErrorKind::InvalidData)?;
            }
            PRODUCE => store_batches(broker, sender, &body, &mut reply).await.ok_or(io::ErrorKind::InvalidData)?,
            _ => handle_request(broker, body, &mut reply, deliveries).await.ok_or(io::ErrorKind::InvalidData)?,
        }
        let length = (reply.len() - PREFIX_BYTES) as u32;
        reply[..PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
        stream.send(&reply).await?;

        if frees_buffer && input.is_empty() {
            input = BytesMut::new();
        }
    }
}

/// Awaits a write, and keeps its sender from timing out meanwhile. On a full link a commit can take any time, and only
/// this node can tell whether it is making progress. If it is not, the watchdog fails the write.
async fn show_progress<T>(broker: &Broker, stream: &mut Stream, write: impl Future<Output = T>) -> io::Result<T> {
    let mut write = std::pin::pin!(write);
    loop {
        if let Ok(outcome) = tokio::time::timeout(WORKING_INTERVAL, &mut write).await {
            return Ok(outcome);
        }
        if broker.context.lease.is_valid() {
            stream.send(&WORKING_FRAME).await?;
        }
    }
}

/// Notifies the sender that no further request will be handled, so that it can retry one in flight on another node.
async fn send_stopping(stream: &mut Stream) -> io::Result<()> {
    let mut frame = Vec::with_capacity(PREFIX_BYTES + 1);
    put_prefix(&mut frame, 1);
    frame.put_u8(STOPPING);
    stream.send(&frame).await?;
    stream.shutdown().await?;
    // Closing a socket with unread input sends a TCP reset, which could destroy the frame.
    while stream.read(&mut [0; 4096]).await? > 0 {}
    Ok(())
}

/// Handles a [`BrokerRequest`] and encodes its response. Returns `None` if the frame is malformed.
async fn handle_request(
    broker: &Arc<Broker>,
    mut body: Bytes,
    reply: &mut Vec<u8>,
    deliveries: &mut Deliveries,
) -> Option<()> {
    let options = RequestOptions {
        origin: Origin::Node,
        reply_bytes_max: body.try_get_u32_le().ok()? as usize,
        leader_deadline: None,
        zero_copy: false,
    };
    let response = match serde_json::from_slice::<BrokerRequest<'_>>(&body) {
        Ok(request) => {
            let response = broker.handle(request, options).await;
            if let (BrokerRequest::Next { topic, group }, Ok(response)) = (request, &response) {
                deliveries.add_response(broker, topic, group, response);
            }
            response
        }
        Err(error) => Err(BrokerError::new(ErrorKind::BadRequest, error.to_string())),
    };
    put_response(reply, &response);
    Some(())
}

/// The accepted prefix of one forwarded group, and the reason why the remainder was not accepted.
#[cfg_attr(feature = "testing", visibility::make(pub))]
struct Appended {
    pub accepted: Vec<(Arc<Partition>, Accepted)>,
    pub rest: Remainder,
}

/// Appends the groups of a write, waits until they are committed and encodes their outcomes. Returns `None` if the
/// frame is malformed.
async fn store(broker: &Arc<Broker>, sender: &Sender, mut body: &[u8], reply: &mut Vec<u8>) -> Option<()> {
    let generation = body.try_get_u64_le().ok()?;
    let mut groups = Vec::new();
    while !body.is_empty() {
        let group = take_group(&mut body)?;
        groups.push(append(broker, sender, generation, &group).await);
    }
    // Start writing all groups before waiting for the first one.
    groups.iter().flat_map(|group| &group.accepted).for_each(|(_, accepted)| accepted.segment.start_writing());
    for group in groups {
        put_written(reply, &wait_for_commit(broker, group).await);
    }
    Some(())
}

/// Stores the batches of a Kafka producer, and encodes their outcomes. Returns `None` if the frame is malformed.
async fn store_batches(broker: &Broker, sender: &Sender, mut body: &[u8], reply: &mut Vec<u8>) -> Option<()> {
    let generation = body.try_get_u64_le().ok()?;
    let (produce, batches) = take_produce(body)?;
    let outcomes = store_forwarded(broker, (sender, generation), &produce, &batches).await?;
    serde_json::to_writer(reply, &outcomes).ok()
}

/// Appends as many records of a group as this node can accept. It never waits for a leader change.
#[cfg_attr(feature = "testing", visibility::make(pub))]
async fn append(broker: &Arc<Broker>, sender: &Sender, generation: u64, group: &ForwardedGroup<'_>) -> Appended {
    let mut appended = Appended { accepted: Vec::new(), rest: Remainder::Nothing };
    let mut left = &group.records[..];
    while !left.is_empty() {
        let Some(partition) = broker.log.partitions().get(group.partition) else {
            // Either this node has not applied the partition's creation or the sender has not applied its deletion. The
            // sender looks it up again.
            appended.rest = Remainder::NotLeader;
            break;
        };

        let taken = {
            let payload = Payload::Forwarded { at: group.at, records: left, take: group.take };
            // While the guard is held, no write of a newer generation from this sender can be appended.
            let current = sender.enter(generation);
            current
                .ok_or(Blocked::NotReady(NotReady::OtherSegment))
                .and_then(|_current| broker.log.append(&partition, payload))
        };

        match taken {
            Ok(accepted) => {
                left = &left[accepted.count as usize..];
                broker.counters.add_records(accepted.count);
                appended.accepted.push((partition, accepted));
            }
            Err(Blocked::BackPressure(lacking)) => broker.log.wait_for_capacity(lacking).await,
            Err(Blocked::Rejected(rejection)) => {
                appended.rest = Remainder::Rejected(rejection);
                break;
            }
            Err(_) => {
                appended.rest = Remainder::NotLeader;
                break;
            }
        }
    }
    appended
}

/// Waits until all accepted records of a group are committed or have failed.
async fn wait_for_commit(broker: &Arc<Broker>, group: Appended) -> WriteOutcome {
    let first_offset = group.accepted.first().map_or(Offset::default(), |(_, accepted)| accepted.first_offset());
    let mut written = WriteOutcome { first_offset, stored: 0, rest: group.rest };
    let mut accepted = group.accepted.into_iter();
    while let Some((partition, part)) = accepted.next() {
        let outcome = part.outcome(&broker.log, &partition).await;
        written.stored += outcome.stored as u32;
        if let Some(rejection) = outcome.rejection {
            // If the group continues in a later segment, this error does not apply to those records, and they may have
            // been stored. Report the outcome as unknown in that case.
            let is_last = accepted.len() == 0;
            written.rest = Remainder::Rejected(if is_last { rejection } else { BrokerError::append_outcome_unknown() });
            break;
        }
    }
    written
}
