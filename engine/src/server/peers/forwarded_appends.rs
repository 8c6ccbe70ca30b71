//! Requests that other nodes pass on, because this one leads the topic.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use walrus_common::platform::net::TcpStream;
use walrus_common::records::{PREFIX_BYTES, put_prefix};
use walrus_common::types::Offset;

use crate::broker::forward::REPLY_TIMEOUT;
use crate::broker::forward::generations::Sender;
use crate::broker::forward::messages::{
    BrokerRequest, Group, Remainder, STOPPING, WRITE, Written, put_answer, put_written, read_frame, take_group,
};
use crate::broker::{Broker, Origin, RequestContext};
use crate::error::{BrokerError, ErrorKind};
use crate::log::append::{Accepted, Blocked, try_append_in};
use crate::log::partition::Partition;

/// How long this node may take to catch up with the metadata that a sender acts on.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const _: () = assert!(CATCH_UP_TIMEOUT.as_millis() < REPLY_TIMEOUT.as_millis());

/// A connection keeps its buffer for the next request, unless the last one was larger than this. Writes that are passed on
/// together are smaller; only long lists are not, and the connection may be idle for days after one.
const KEPT_BYTES: usize = 1 << 20;

/// Serves the requests of one connection, until the node stops.
pub(super) async fn serve(broker: &Arc<Broker>, sender: &Sender, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut input = BytesMut::new();
    let mut stopped = std::pin::pin!(broker.log.shutdown.stopped());
    loop {
        let frame = tokio::select! {
            biased;
            () = &mut stopped => return say_stopping(stream).await,
            frame = read_frame(&mut stream, &mut input) => frame?,
        };
        let Some((kind, mut body)) = frame else { return Ok(()) };
        let was_large = body.len() > KEPT_BYTES;
        let index = body.try_get_u64_le().map_err(io::Error::other)?;
        // After a timeout this node simply acts on what it knows: the epochs are what counts.
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, broker.log.wait_applied(index)).await;
        let mut reply = vec![0; PREFIX_BYTES];
        reply.put_u8(kind);
        match kind {
            WRITE => store(broker, sender, &body, &mut reply).await.ok_or(io::ErrorKind::InvalidData)?,
            _ => answer(broker, body, &mut reply).await.ok_or(io::ErrorKind::InvalidData)?,
        }
        let length = (reply.len() - PREFIX_BYTES) as u32;
        reply[..PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
        stream.write_all(&reply).await?;
        if was_large && input.is_empty() {
            input = BytesMut::new();
        }
    }
}

/// Says that nothing more is looked at, so that a request which is on its way can be sent to another node.
async fn say_stopping(mut stream: TcpStream) -> io::Result<()> {
    let mut frame = Vec::with_capacity(PREFIX_BYTES + 1);
    put_prefix(&mut frame, 1);
    frame.put_u8(STOPPING);
    stream.write_all(&frame).await?;
    stream.shutdown().await?;
    // Closing a socket with unread data in it could take the frame away.
    while stream.read(&mut [0; 4096]).await? > 0 {}
    Ok(())
}

/// Carries out an [`BrokerRequest`]. `None`: the request is malformed.
async fn answer(broker: &Arc<Broker>, mut body: Bytes, reply: &mut Vec<u8>) -> Option<()> {
    let context =
        RequestContext { origin: Origin::Node, reply_bytes_max: body.try_get_u32_le().ok()? as usize, patience: None };
    let answer = match serde_json::from_slice::<BrokerRequest<'_>>(&body) {
        Ok(ask) => broker.ask(ask, context).await,
        Err(error) => Err(BrokerError::new(ErrorKind::BadRequest, error.to_string())),
    };
    put_answer(reply, &answer);
    Some(())
}

/// One group of a write that this node has taken as far as it could.
struct Appended {
    accepted: Vec<(Arc<Partition>, Accepted)>,
    rest: Remainder,
}

/// Stores the groups of a write, waits until they are committed, and writes their outcomes. `None`: the request is
/// malformed.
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
        put_written(reply, &settle(broker, group).await);
    }
    Some(())
}

/// Appends as much as this node takes now; it never waits for another leader.
async fn append(broker: &Arc<Broker>, sender: &Sender, generation: u64, group: &Group<'_>) -> Appended {
    let mut appended = Appended { accepted: Vec::new(), rest: Remainder::Nothing };
    let mut left = &group.records[..];
    while !left.is_empty() {
        let Some(topic) = broker.log.partitions.get(group.topic) else {
            // This node may not have heard of it yet, or the sender not of its end: that one looks again.
            appended.rest = Remainder::NotLeader;
            break;
        };
        let taken = {
            // Held meanwhile: nothing newer of the sender comes in between.
            let current = sender.enter(generation);
            current
                .ok_or(Blocked::OtherSegment)
                .and_then(|_current| try_append_in(&broker.log, &topic, group.at, left, group.take))
        };
        match taken {
            Ok(accepted) => {
                left = &left[accepted.count as usize..];
                appended.accepted.push((topic, accepted));
            }
            Err(Blocked::Pool) => broker.log.store.pool_available().await,
            Err(Blocked::Refused(rejection)) => {
                appended.rest = Remainder::Refused(rejection);
                break;
            }
            Err(_) => {
                appended.rest = Remainder::NotLeader;
                break;
            }
        }
    }
    broker.counters.add_records((group.records.len() - left.len()) as u64);
    appended
}

/// Waits until everything that was appended is committed, or will never be.
async fn settle(broker: &Arc<Broker>, group: Appended) -> Written {
    let first_offset = group.accepted.first().map_or(Offset::default(), |(_, accepted)| accepted.first_offset());
    let mut written = Written { first_offset, stored: 0, rest: group.rest };
    let mut accepted = group.accepted.into_iter();
    while let Some((topic, part)) = accepted.next() {
        let settled = part.settled(&broker.log, &topic).await;
        written.stored += settled.stored as u32;
        if let Some(rejection) = settled.rejection {
            // About records in a later segment the failure says nothing.
            let is_last = accepted.len() == 0;
            written.rest = Remainder::Refused(if is_last { rejection } else { BrokerError::append_outcome_unknown() });
            break;
        }
    }
    written
}
