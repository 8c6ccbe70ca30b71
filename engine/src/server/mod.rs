//! The network front end: the client ports, which speak two protocols, and the data connections from other nodes.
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
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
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
use crate::access::Session;
use crate::broker::Broker;

/// How long connections may take to send their pending replies during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors, so an immediate retry would fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of rejected connections that are kept open to detect their protocol.
const REJECTING_MAX: usize = 8;
/// A rejected client that sends nothing for this long is not a Kafka client, because those always send first.
const DETECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A bound client port.
pub struct Listener {
    pub name: Arc<str>,
    pub socket: TcpListener,
    pub bound: SocketAddr,
    /// The `host:port` that the clients of this listener connect to.
    pub advertised: String,
}

/// Accepts connections until shutdown, then gives them `DRAIN_TIMEOUT` to send their pending replies.
pub async fn run(listeners: Vec<Listener>, broker: Arc<Broker>) {
    // One slot per listener, because each holds one while it waits for a connection.
    let (accepted, mut incoming) = mpsc::channel(listeners.len());
    let mut acceptors: JoinSet<()> = listeners.into_iter().map(|listener| accept(listener, accepted.clone())).collect();
    let (mut connections, mut rejecting) = (JoinSet::new(), VecDeque::new());
    let stopping = broker.log.shutdown.stopping();
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            Some((stream, listener)) = incoming.recv() => {
                if connections.len() < broker.connections_max {
                    connections.spawn(serve(stream, listener, Arc::clone(&broker)));
                } else {
                    reject_connection(&mut rejecting, stream, &broker);
                }
            }
            // Reap finished tasks, so that the size of the set is the number of open connections.
            Some(_) = connections.join_next() => {}
            () = &mut stopping => break,
        }
    }
    acceptors.shutdown().await;
    drop(incoming);
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::warn!("timed out sending the last replies to some clients");
    }
}

/// Hands the connections of one listener to [`run`], which applies one connection limit to all listeners.
async fn accept(listener: Listener, accepted: mpsc::Sender<(TcpStream, Arc<str>)>) {
    while let Ok(slot) = accepted.reserve().await {
        match listener.socket.accept().await {
            Ok((stream, _)) => slot.send((stream, Arc::clone(&listener.name))),
            Err(error) => {
                tracing::warn!(%error, listener = %listener.name, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(stream: TcpStream, listener: Arc<str>, broker: Arc<Broker>) {
    broker.counters.connections.fetch_add(1, Ordering::Relaxed);
    // A failure only adds latency.
    let _ = stream.set_nodelay(true);
    if let Some((protocol, initial)) = detect_protocol::detect(&stream, &broker).await {
        let broker = Arc::clone(&broker);
        // Errors that matter were logged where they occurred.
        let _ = match protocol {
            Protocol::Text | Protocol::Lines => {
                let connection =
                    text::Connection::new(Channel::new(stream, listener, broker, Session::open(), initial));
                connection.with_lines(protocol == Protocol::Lines).run().await
            }
            Protocol::Kafka => {
                Box::pin(kafka::Connection::new(Channel::new(stream, listener, broker, Session::open(), initial)).run())
                    .await
            }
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
        if matches!(detected, Err(_) | Ok(Some((Protocol::Text | Protocol::Lines, _)))) {
            let mut frame = Vec::new();
            reply::put_err(&mut frame, ErrorCode::Overloaded, "too many connections");
            if matches!(detected, Ok(Some((Protocol::Lines, _)))) {
                text::frames_to_lines(&mut frame, 0);
            }
            // Best effort: the send buffer of a new socket is empty, so the reply fits.
            let _ = stream.try_write(&frame);
            let _ = close_gracefully(&mut stream).await;
        }
    });
    rejecting.push_back(task.abort_handle());
}
