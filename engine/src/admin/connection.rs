//! Accepts the admin port's connections, and keeps unauthenticated clients from blocking the port.
//!
//! A new connection gets one of the port's [`LoginSlots`]. A slot expires, and a newer connection can take it. A health
//! check or a failed login is answered while the connection has only that slot, and the connection is then closed. With
//! its first request that is allowed to read the cluster's data, the connection exchanges the slot for a seat, one of a
//! fixed number of places for authorized clients. Only a connection with a seat is kept alive.
//!
//! In secure mode, TLS handshakes are rate limited, and the connections run on the login thread. A node with
//! `--migrate-security` also accepts plain HTTP, so that health checks and monitoring can be switched to HTTPS at any
//! time during the migration.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::runtime::Handle;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use walrus_broker::Security;
use walrus_common::platform::fd_limit;
use walrus_common::platform::local_users::Refusal;
use walrus_common::platform::net::{self, DetachedStream, TcpListener, TcpStream};
use walrus_config::Config;
use walrus_context::access::audit;
use walrus_context::budget::{Budget, Reservation};
use walrus_security::Stream;
use walrus_security::login_slots::{LoginSlot, LoginSlots, SLOTS};
use walrus_security::tls::{HANDSHAKE_BYTE, Tls};

use super::{Admin, Reply, respond_while_starting, with_header};

/// Maximum number of connections with a seat. Further connections wait for one until they lose their login slot.
const SEATS: usize = 64;
/// Delay before a connection asks for a seat again.
const SEAT_PAUSE: Duration = Duration::from_millis(50);
/// Timeout for receiving a request's headers, and therefore also the idle timeout.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum lifetime of a connection, which bounds clients that never read their response.
const CONNECTION_TIMEOUT: Duration = Duration::from_mins(10);
/// Maximum size of a request's headers.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors, so an immediate retry would fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How the port uses TLS in secure mode.
#[derive(Clone)]
pub struct Https {
    tls: Tls,
    is_optional: bool,
}

impl Https {
    /// Returns `None` in open mode.
    pub fn of(security: Option<&Security>, config: &Config) -> Option<Self> {
        security.map(|security| Https { tls: security.tls.clone(), is_optional: config.migrate_security })
    }
}

/// The other end of one connection.
pub(super) struct Client {
    pub host: IpAddr,
    pub is_tls: bool,
    /// Set for a user of this machine who may have only the health checks and the metrics.
    pub refusal: Option<Refusal>,
    seats: Arc<Budget>,
    seat: SetOnce<Reservation>,
}

impl Client {
    /// Waits for a seat within the share of `user`, unless the connection has one.
    pub(super) async fn take_seat(&self, user: Option<&str>) {
        while !self.seat.initialized() {
            match self.seats.share(user).try_reserve(1) {
                Some(seat) => assert!(self.seat.set(seat).is_ok(), "a connection handles one request at a time"),
                None => tokio::time::sleep(SEAT_PAUSE).await,
            }
        }
    }
}

/// Serves connections until it is dropped, which ends them. `admin` is `None` while the node is starting.
pub(super) async fn accept(
    listener: &TcpListener,
    https: Option<&Https>,
    login_runtime: &Handle,
    admin: Option<&Arc<Admin>>,
) -> ! {
    let slots = LoginSlots::new(fd_limit::for_port_strangers(fd_limit::limit()).min(SLOTS));
    let seats = Arc::new(Budget::new(SEATS));
    let mut connections = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((socket, address)) => {
                let Ok(socket) = net::detach(socket) else { continue };
                let host = address.ip().to_canonical();
                let acquired = slots.acquire(host).await;
                let Ok(slot) = acquired.inspect_err(|lost| audit::login_failed(None, host, lost)) else { continue };
                while connections.try_join_next().is_some() {}
                let client =
                    Client { host, is_tls: false, refusal: None, seats: Arc::clone(&seats), seat: SetOnce::new() };
                connections.spawn_on(supervise(socket, slot, client, https.cloned(), admin.cloned()), login_runtime);
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept an admin connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn supervise(
    socket: DetachedStream,
    slot: LoginSlot,
    mut client: Client,
    https: Option<Https>,
    admin: Option<Arc<Admin>>,
) {
    let Ok(socket) = net::attach(socket) else { return };
    if let Some(admin) = &admin {
        let Ok(checked) = slot.run(admin.users.check(&socket)).await else { return };
        client.refusal = checked.err();
    }
    let Ok(Some(stream)) = slot.run(secure(socket, client.host, &slot, https.as_ref())).await else { return };
    client.is_tls = stream.is_tls();
    let mut served = pin!(serve(stream, &client, admin.as_ref()));
    tokio::select! {
        biased;
        _ = client.seat.wait() => slot.refund(),
        _ = slot.lost() => return,
        _ = &mut served => return,
    }
    drop(slot);
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, served).await;
}

/// Serves HTTP on one connection. Errors need no handling: either hyper has already responded to a bad request, or the
/// client is gone.
async fn serve(stream: Stream, client: &Client, admin: Option<&Arc<Admin>>) -> Option<()> {
    let handler = service_fn(move |request| async move { Ok::<_, !>(respond(request, client, admin).await) });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    // Keep handling a request after the client has closed its side. Otherwise a client could skip the delay and the
    // audit of a wrong password by closing its connection.
    http.half_close(true);
    http.serve_connection(TokioIo::new(stream), handler).await.ok()
}

async fn secure(socket: TcpStream, host: IpAddr, slot: &LoginSlot, https: Option<&Https>) -> Option<Stream> {
    let Some(https) = https else { return Some(socket.into()) };
    // A TCP health check closes the connection without sending anything. Wait for the first byte, so that such a
    // connection neither queues for a TLS handshake nor logs a failure.
    let first = net::peek_byte(&socket).await?;
    if first != HANDSHAKE_BYTE && https.is_optional {
        return Some(socket.into());
    }
    slot.wait_for_turn(|| net::has_peer_closed(&socket)).await?;
    let secured = https.tls.accept_client(socket).await;
    if let Err(error) = &secured {
        audit::login_failed(None, host, format_args!("the TLS handshake on the admin port failed: {error}"));
    }
    secured.ok()
}

async fn respond(request: Request<Incoming>, client: &Client, admin: Option<&Arc<Admin>>) -> Reply {
    let reply = match admin {
        Some(admin) => admin.handle(&request, client).await,
        None => respond_while_starting(&request),
    };
    if client.seat.initialized() { reply } else { with_header(reply, header::CONNECTION, "close") }
}
