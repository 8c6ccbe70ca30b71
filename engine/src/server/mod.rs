//! The ports: for clients, in the protocols that they speak, and for requests of other nodes.
//!
//! ```text
//! client ──▶ mod (accepts) ──▶ language ─┬─▶ text::Connection ───┬─▶ broker, log
//!                                        └─▶ kafka::Connection ──┘
//!                     channel: what every connection does (with input · output · reply_memory · stored_reply)
//! node ────▶ peers ─┬─▶ forwarded requests of clients ──▶ broker
//!                   └─▶ replication, recovery, repair ──▶ log
//! ```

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

use self::connection::{Channel, hang_up};
use self::detect_protocol::Protocol;
use crate::broker::Broker;

/// How long connections may take to send what they owe when the broker stops.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// Pause after a failed `accept` (out of descriptors): the next one would fail as well.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Clients for which there is no room and who have not said yet what they speak.
const TURNED_AWAY_MAX: usize = 8;
/// Who has said nothing for so long waits for the broker to speak, which no Kafka client does.
const SILENCE_TIME: Duration = Duration::from_secs(1);

/// Accepts until the broker stops; then lets every connection settle and send what it owes.
pub async fn run(listener: TcpListener, broker: Arc<Broker>) {
    let (mut connections, mut turned_away) = (JoinSet::new(), VecDeque::new());
    let stopping = broker.log.shutdown.stopping();
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) if connections.len() < broker.connections_max => {
                    connections.spawn(serve(stream, Arc::clone(&broker)));
                }
                Ok((stream, _)) => turn_away(&mut turned_away, stream, &broker),
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            // Finished tasks are taken out as they finish, so that the set stays as small as it is.
            Some(_) = connections.join_next() => {}
            () = &mut stopping => break,
        }
    }
    drop(listener);
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIME, drained).await.is_err() {
        tracing::warn!("some clients did not take their last replies in time");
    }
}

async fn serve(stream: TcpStream, broker: Arc<Broker>) {
    broker.counters.connections.fetch_add(1, Ordering::Relaxed);
    // Without it replies come late, and that is all.
    let _ = stream.set_nodelay(true);
    if let Some((protocol, opening)) = detect_protocol::hear(&stream, &broker).await {
        let broker = Arc::clone(&broker);
        // How it ended is the client's business; errors of note were logged where they arose.
        let _ = match protocol {
            Protocol::Text => text::Connection::new(Channel::new(stream, broker, opening)).run().await,
            Protocol::Kafka => Box::pin(kafka::Connection::new(Channel::new(stream, broker, opening)).run()).await,
        };
    }
    broker.counters.connections.fetch_sub(1, Ordering::Relaxed);
}

/// There is no room for this client. It is told so in its language, or, if others come meanwhile, not at all: a client
/// of Kafka takes the length of a text for a length of its own, and may ask its system for as much memory.
fn turn_away(turned_away: &mut VecDeque<AbortHandle>, mut stream: TcpStream, broker: &Arc<Broker>) {
    broker.counters.connections_refused.fetch_add(1, Ordering::Relaxed);
    if turned_away.len() == TURNED_AWAY_MAX
        && let Some(oldest) = turned_away.pop_front()
    {
        oldest.abort();
    }
    let broker = Arc::clone(broker);
    let told = tokio::spawn(async move {
        let heard = tokio::time::timeout(SILENCE_TIME, detect_protocol::hear(&stream, &broker)).await;
        if matches!(heard, Err(_) | Ok(Some((Protocol::Text, _)))) {
            let mut frame = Vec::new();
            reply::put_err(&mut frame, ErrorCode::Overloaded, "too many connections");
            // Best effort: the new socket's buffer is empty, so this fits unless the client is gone.
            let _ = stream.try_write(&frame);
            let _ = hang_up(&mut stream).await;
        }
    });
    turned_away.push_back(told.abort_handle());
}
