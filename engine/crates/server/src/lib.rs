//! The network front end: the client ports, which speak two protocols, and the data connections from other nodes.
//!
//! This crate owns the sockets and their buffers, logins, and both wire formats. It serves the requests that carry
//! records itself. The other Kafka APIs go to the handlers that the caller of [`run`] provides.
//!
//! ```text
//! client ──▶ accept ──▶ login ─┬─▶ text::Connection ───┬─▶ broker, log
//!                              └─▶ kafka::Connection ──┘
//! node ────▶ peers ─┬─▶ forwarded client requests ──▶ broker
//!                   └─▶ replication, recovery, repair ──▶ log
//! ```
//!
//! Both protocols share the socket handling in `connection`, which builds on `input`, `output`, `reply_memory` and
//! `stored_reply`.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use self::kafka::handler::Handlers;

pub mod connection;
mod detect_protocol;
pub mod gate;
mod input;
pub mod kafka;
mod login;
mod output;
pub mod peers;
pub mod reply_memory;
mod stored_reply;
pub mod text;
mod throttle;

use walrus_broker::status::Status;
use walrus_common::platform::local_users::LocalUsers;
use walrus_common::platform::net::{TcpListener, TcpStream};
use walrus_config::Auth;
use walrus_context::access::quotas;
use walrus_context::budget::turns;
use walrus_context::connection_number::ConnectionNumber;
use walrus_security::login_slots::LoginSlot;

use self::connection::Channel;
use self::detect_protocol::Protocol;
pub use self::login::LoginThread;
use self::login::Port;

/// How long connections may take to send their pending replies during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors, so an immediate retry would fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A bound client port.
pub struct Listener {
    pub name: Arc<str>,
    pub socket: TcpListener,
    pub bound: SocketAddr,
    /// The `host:port` that the clients of this listener connect to.
    pub advertised: String,
    /// The listener's options in secure mode.
    pub plaintext: bool,
    pub auth: Option<Auth>,
    /// Whom it serves in open mode.
    pub users: LocalUsers,
}

/// Accepts connections until shutdown, then gives them `DRAIN_TIMEOUT` to send their pending replies.
pub fn run(
    listeners: Vec<Listener>,
    status: Arc<Status>,
    handlers: &'static dyn Handlers,
    login_runtime: Handle,
) -> BoxFuture<'static, ()> {
    // Boxed, so that the connections are compiled and optimised in this crate, and not in the caller's.
    Box::pin(serve_all(listeners, status, handlers, login_runtime))
}

async fn serve_all(
    listeners: Vec<Listener>,
    status: Arc<Status>,
    handlers: &'static dyn Handlers,
    login_runtime: Handle,
) {
    let broker = status.broker();
    // The channel needs one place per listener, because each acceptor reserves a place before it waits for a
    // connection.
    let (accepted, mut incoming) = mpsc::channel(listeners.len());
    let ports = Port::of_all(&listeners, &status, handlers, &login_runtime).into_iter().zip(listeners);
    let mut acceptors: JoinSet<()> =
        ports.map(|(port, listener)| accept(listener.socket, port, accepted.clone())).collect();
    let mut connections = JoinSet::new();
    let stopping = broker.context.shutdown.stopping();
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            Some((socket, slot, port)) = incoming.recv() => {
                // Number the connection here, in the order of arrival, because tasks start in any order. If each task
                // took its own number, an abandoned connection could seem newer than its replacement, and an `EndTxn`
                // that was delayed on it would end the producer's next transaction.
                let number = broker.context.connections.accept();
                connections.spawn(serve(socket, number, slot, port));
            }
            // Reap finished tasks.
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

/// Hands the connections of one listener to [`run`]. Those that get no slot are closed.
async fn accept(listener: TcpListener, port: Arc<Port>, accepted: mpsc::Sender<(TcpStream, LoginSlot, Arc<Port>)>) {
    while let Ok(place) = accepted.reserve().await {
        match listener.accept().await {
            Ok((socket, from)) => {
                if let Some(slot) = port.take_slot(from.ip().to_canonical()).await {
                    place.send((socket, slot, Arc::clone(&port)));
                }
            }
            Err(error) => {
                tracing::warn!(%error, listener = %port.name, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(socket: TcpStream, number: ConnectionNumber, slot: LoginSlot, port: Arc<Port>) {
    let stopping = port.broker.context.shutdown.stopping();
    let admitted = tokio::select! {
        biased;
        () = stopping => None,
        // Boxed, so that the connection does not keep the memory of this phase.
        admitted = Box::pin(login::admit(socket, slot, Arc::clone(&port))) => admitted,
    };
    let Some(admitted) = admitted else { return };
    let user_turns = admitted.session.owner().map(|user| port.broker.turns_of(user));
    let session = admitted.session.clone();
    let connection = pin!(async move {
        match admitted.protocol {
            protocol @ (Protocol::Text | Protocol::Lines) => {
                text::Connection::new(Channel::new(admitted)).with_lines(protocol == Protocol::Lines).run().await
            }
            Protocol::Kafka => {
                let abilities = admitted.abilities;
                Box::pin(kafka::Connection::new(Channel::new(admitted), number, abilities).run()).await
            }
        }
    });
    // Errors that matter were logged where they occurred.
    let _ = turns::scope(user_turns, quotas::metered(session, connection)).await;
}
