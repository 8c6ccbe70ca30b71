//! The login phase, which turns an accepted socket into an [`Admitted`] client. Until then the client is a
//! [`PendingClient`]. It does not count against `--max-connections`, and holds only a small buffer and a login slot,
//! which a newer connection can take from it when the port is full.
//!
//! ```text
//!              │ on the login thread, within 10 s │ on the request threads
//! ─────────────┼──────────────────────────────────┼───────────────────────────────────────
//!  open mode   │                                  │ socket's user ──▶ first request ──▶ admission
//!  auth=none   │ TLS                              │ first request ──▶ admission
//!  auth=cert   │ TLS                              │ admission ──▶ first request
//!  auth=sasl   │ TLS ──▶ SASL or AUTH ──▶ admission
//! ```
//! The wait for a first request has the usual idle and frame timeouts, because clients may connect long before they
//! send. A request that exceeds the buffer counts as arrived once it has filled it.

mod lifetime;
mod pending_client;
mod port;
mod text;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_broker::Security;
use walrus_common::platform::local_users::Refusal;
use walrus_common::platform::net::{self, TcpStream};
use walrus_config::Auth;
use walrus_context::access::{Session, audit};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_security::login_slots::{LoginSlot, SlotLost};
use walrus_security::tls::DetachedStream;
use walrus_security::{Principal, Stream};

pub(crate) use self::lifetime::Lifetime;
pub(crate) use self::pending_client::{Attempt, PendingClient};
pub(crate) use self::port::{Admission, Seat};
pub use self::port::{LoginThread, Port};
pub(crate) use self::text::Credentials;
use super::detect_protocol::Protocol;
use super::kafka;
use super::kafka::clients::Abilities;

/// A client that may send requests. Only the login phase creates one, and a connection cannot be built without it.
pub(crate) struct Admitted {
    pub stream: Stream,
    pub session: Session,
    pub seat: Seat,
    pub port: Arc<Port>,
    pub protocol: Protocol,
    /// Input that has been read but not handled.
    pub bytes: Vec<u8>,
    /// When the first of `bytes` arrived.
    pub since: Instant,
    pub abilities: Abilities,
}

/// What the login thread has found out about a client.
#[expect(clippy::large_enum_variant, reason = "it is returned once per connection, and never stored")]
enum Identity {
    /// The listener takes no passwords, so only the TLS handshake has been read.
    Given(Principal),
    /// The client has proved its password, and may have sent `bytes` behind it.
    Proven { admission: Admission, protocol: Protocol, bytes: Vec<u8>, abilities: Abilities },
}

/// Runs the login phase. Returns `None` if the connection has ended in it.
pub(crate) async fn admit(socket: TcpStream, slot: LoginSlot, port: Arc<Port>) -> Option<Admitted> {
    let host = socket.peer_addr().ok()?.ip().to_canonical();
    // The error is ignored, because the connection still works without `TCP_NODELAY`, only with more latency.
    let _ = socket.set_nodelay(true);
    let Some(thread) = &port.thread else {
        let checked = port.users.check(&socket).await;
        let client = PendingClient::new(socket.into(), host, &port);
        return match checked {
            Ok(()) => admit_without_password(client, None, slot).await,
            Err(refusal) => slot.run(refuse(client, &refusal)).await.ok()?,
        };
    };
    // Unlike a `JoinHandle`, a `JoinSet` aborts its task when it is dropped, so the login ends with this future.
    let mut task = JoinSet::new();
    task.spawn_on(identify(net::detach(socket).ok()?, host, slot, Arc::clone(&port)), thread);
    let (stream, identity, slot) = task.join_next().await?.ok()??;
    let stream = stream.attach().ok()?;
    match identity {
        Identity::Given(principal) => {
            admit_without_password(PendingClient::new(stream, host, &port), Some(principal), slot).await
        }
        Identity::Proven { admission: Admission { session, mut seat }, protocol, bytes, abilities } => {
            seat.keep(slot);
            Some(Admitted { stream, session, seat, port, protocol, bytes, since: Instant::now(), abilities })
        }
    }
}

/// Ends the connection of a user whom this node does not serve. It waits for the first bytes, which tell the protocol
/// of the reply, and which a TCP health check never sends.
async fn refuse(mut client: PendingClient<'_>, refusal: &Refusal) -> Option<Admitted> {
    let protocol = client.detect().await?;
    audit::refused(client.host, refusal);
    client.reject(protocol, &BrokerError::new(ErrorKind::Unauthenticated, refusal.to_string())).await
}

/// Does the part of the phase that needs cryptography. Runs on the login thread.
async fn identify(
    socket: net::DetachedStream,
    host: IpAddr,
    slot: LoginSlot,
    port: Arc<Port>,
) -> Option<(DetachedStream, Identity, LoginSlot)> {
    let security = port.broker.security.as_ref().expect("the login thread exists only in secure mode");
    let identified = async {
        port.check_connection_rate(host).await?;
        let (stream, principal) = secure(net::attach(socket).ok()?, host, &slot, &port, security).await?;
        if let Some(principal) = principal {
            return Some((stream, Identity::Given(principal)));
        }

        let mut client = PendingClient::new(stream, host, &port);
        let protocol = client.detect().await?;
        let logins = security.logins.for_client(host);
        let admission = match protocol {
            Protocol::Kafka => kafka::log_in(&mut client, &logins).await,
            Protocol::Text | Protocol::Lines => text::log_in(&mut client, protocol, &logins).await,
        }?;
        let PendingClient { stream, bytes, abilities, .. } = client;
        Some((stream, Identity::Proven { admission, protocol, bytes, abilities }))
    };

    let (stream, identity) = tokio::select! {
        biased;
        lost = slot.lost() => {
            if lost == SlotLost::TimedOut {
                port.broker.counters.connection_timeouts.fetch_add(1, Ordering::Relaxed);
            }
            audit::login_failed(None, host, lost);
            return None;
        }
        identified = identified => identified?,
    };

    slot.refund();
    Some((stream.detach().ok()?, identity, slot))
}

/// Waits until the port's rate limit allows another login, and does the TLS handshake if the listener uses TLS. Returns
/// the stream and the client's principal, which is `None` if the client still has to log in.
async fn secure(
    socket: TcpStream,
    host: IpAddr,
    slot: &LoginSlot,
    port: &Port,
    security: &Security,
) -> Option<(Stream, Option<Principal>)> {
    let anonymous = (port.auth == Auth::Anonymous).then(|| port.anonymous());
    if !port.is_plaintext || anonymous.is_none() {
        // A TCP health check closes the connection without sending anything. Wait for the first byte, so that such a
        // connection neither queues for a handshake nor logs a failure.
        net::peek_byte(&socket).await?;
        slot.wait_for_turn(|| net::has_peer_closed(&socket)).await?;
    }
    if port.is_plaintext {
        return Some((socket.into(), anonymous));
    }
    let secured: io::Result<_> = if port.auth == Auth::Certificate {
        let part = port.broker.context.config.client_principal.unwrap_or_default();
        security.tls.accept_certified_client(socket, part).await.map(|(stream, principal)| (stream, Some(principal)))
    } else {
        security.tls.accept_client(socket).await.map(|stream| (stream, anonymous))
    };
    if let Err(error) = &secured {
        audit::login_failed(None, host, format_args!("the TLS handshake on listener {} failed: {error}", port.name));
    }
    secured.ok()
}

/// Waits for the first request of a client whose `principal` is known, or is `None` in open mode.
async fn admit_without_password(
    mut client: PendingClient<'_>,
    principal: Option<Principal>,
    slot: LoginSlot,
) -> Option<Admitted> {
    let port = client.port;
    let host = client.host;
    let is_certified = port.auth == Auth::Certificate;
    let admit = || port.admit(principal.clone(), host, if is_certified { "certificate" } else { "none" });

    // A client with a certificate is admitted at once, so that it cannot be evicted before its first request.
    let early =
        principal.as_ref().filter(|_| is_certified).map(|it| port.check_certified(it, host).and_then(|()| admit()));
    if matches!(early, Some(Ok(_))) {
        slot.protect();
    }

    let admitted = async {
        let protocol = client.wait_for_first_request().await?;
        match early.unwrap_or_else(admit) {
            Ok(admission) => Some((protocol, admission)),
            Err(rejection) => client.reject(protocol, &rejection).await,
        }
    };
    let (protocol, Admission { session, mut seat }) = tokio::select! {
        biased;
        admitted = admitted => admitted?,
        () = slot.evicted() => return None,
    };

    seat.keep(slot);
    let PendingClient { stream, bytes, since, abilities, .. } = client;
    Some(Admitted { stream, session, seat, port: Arc::clone(port), protocol, bytes, since, abilities })
}
