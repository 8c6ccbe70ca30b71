//! The network front end: the client port, which speaks two protocols, and the data connections from other nodes.
//!
//! ```text
//! client ──▶ accept ──▶ detect_protocol ─┬─▶ text::Connection ───┬─▶ broker, log
//!                                        └─▶ kafka::Connection ──┘
//! node ────▶ peers ─┬─▶ forwarded client requests ──▶ broker
//!                   └─▶ replication, recovery, repair ──▶ log
//! ```
//!
//! Both protocols share the socket handling in `connection`, which builds on `input`, `output`, `reply_memory` and
//! `stored_reply`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};

mod connection;
mod detect_protocol;
mod gate;
mod input;
mod kafka;
mod output;
pub mod peers;
mod reply_memory;
mod stored_reply;
mod text;

use walrus_client::protocol::{ErrorCode, reply};
use walrus_common::platform::net::{TcpListener, TcpStream};

use self::connection::{Channel, close_gracefully};
use self::detect_protocol::Protocol;
use crate::broker::Broker;

/// How long connections may take to send their pending replies during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors, so an immediate retry would fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of rejected connections that are kept open to detect their protocol.
const REJECTING_MAX: usize = 8;
/// A rejected client that sends nothing for this long is not a Kafka client, because those always send first.
const DETECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Accepts connections until shutdown, then gives them `DRAIN_TIMEOUT` to send their pending replies.
pub async fn run(listener: TcpListener, broker: Arc<Broker>) {
    let (mut connections, mut rejecting) = (JoinSet::new(), VecDeque::new());
    let stopping = broker.log.shutdown.stopping();
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) if connections.len() < broker.connections_max => {
                    connections.spawn(serve(stream, Arc::clone(&broker)));
                }
                Ok((stream, _)) => reject_connection(&mut rejecting, stream, &broker),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            // Reap finished tasks, so that the size of the set is the number of open connections.
            Some(_) = connections.join_next() => {}
            () = &mut stopping => break,
        }
    }
    drop(listener);
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::warn!("timed out sending the last replies to some clients");
    }
}

async fn serve(stream: TcpStream, broker: Arc<Broker>) {
    broker.counters.connections.fetch_add(1, Ordering::Relaxed);
    // A failure only adds latency.
    let _ = stream.set_nodelay(true);
    if let Some((protocol, initial)) = detect_protocol::detect(&stream, &broker).await {
        let broker = Arc::clone(&broker);
        // Errors that matter were logged where they occurred.
        let _ = match protocol {
            Protocol::Text => text::Connection::new(Channel::new(stream, broker, initial)).run().await,
            Protocol::Kafka => Box::pin(kafka::Connection::new(Channel::new(stream, broker, initial)).run()).await,
        };
    }
    broker.counters.connections.fetch_sub(1, Ordering::Relaxed);
}

/// Rejects a connection that exceeds the connection limit.
///
/// Only a text client gets an error reply. A Kafka client would misread the reply's little-endian length and might
/// allocate that much memory. If too many rejections are in progress, the oldest connection is closed without a reply.
fn reject_connection(rejecting: &mut VecDeque<AbortHandle>, mut stream: TcpStream, broker: &Arc<Broker>) {
    broker.counters.connections_rejected.fetch_add(1, Ordering::Relaxed);
    if rejecting.len() == REJECTING_MAX
        && let Some(oldest) = rejecting.pop_front()
    {
        oldest.abort();
    }
    let broker = Arc::clone(broker);
    let task = tokio::spawn(async move {
        let detected = tokio::time::timeout(DETECT_TIMEOUT, detect_protocol::detect(&stream, &broker)).await;
        if matches!(detected, Err(_) | Ok(Some((Protocol::Text, _)))) {
            let mut frame = Vec::new();
            reply::put_err(&mut frame, ErrorCode::Overloaded, "too many connections");
            // Best effort: the send buffer of a new socket is empty, so the reply fits.
            let _ = stream.try_write(&frame);
            let _ = close_gracefully(&mut stream).await;
        }
    });
    rejecting.push_back(task.abort_handle());
}
