//! The admin port: an HTTP server for operators and monitoring.
//!
//! | Path | Response |
//! |---|---|
//! | `/` | A live status page for the cluster |
//! | `/status.json` | The data behind that page |
//! | `/metrics` | Metrics in the Prometheus text format |
//! | `/healthz` | 200 while the process is running |
//! | `/readyz` | 200 if the node serves requests and its replicas have caught up, otherwise 503 and the reason |
//!
//! The port is read-only and has no authentication. It listens on loopback unless `--admin-host` is set.

mod cluster;
mod prometheus;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::Semaphore;
use walrus_common::platform::net;
use walrus_common::platform::net::{TcpListener, TcpStream};

use self::cluster::ClusterView;
use crate::broker::{Broker, status};

/// Maximum number of concurrent connections. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 64;
/// Timeout for receiving a request's headers, and therefore also the idle timeout.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum lifetime of a connection while the node is starting.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum lifetime of a connection, which bounds clients that never read their response.
const CONNECTION_TIMEOUT: Duration = Duration::from_mins(10);
/// Maximum size of a request's headers.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors, so an immediate retry would fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

const PAGE: &str = include_str!("page.html");
/// The content security policy: the page may use only its inline style and script, and data from this node.
const PAGE_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; \
                           connect-src 'self'; img-src data:; base-uri 'none'; frame-ancestors 'none'";

type Reply = Response<Full<Bytes>>;

/// Opens the admin port at `host:port`.
pub async fn listen(address: &str) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = net::bind(address).await?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

/// Serves `/healthz` during start-up, which may take long, and returns 503 for all other paths.
pub async fn serve_while_starting(listener: &TcpListener) -> Infallible {
    let handler = |request: Request<Incoming>| async move {
        Ok::<_, Infallible>(match request.uri().path() {
            "/healthz" => text(StatusCode::OK, "ok\n"),
            _ => text(StatusCode::SERVICE_UNAVAILABLE, "not ready: the node is starting; see its log for details\n"),
        })
    };
    loop {
        match listener.accept().await {
            // Connections are served one at a time, so keep-alive would block the others.
            Ok((stream, _)) => {
                let connection = http().keep_alive(false).serve_connection(TokioIo::new(stream), service_fn(handler));
                let _ = tokio::time::timeout(START_TIMEOUT, connection).await;
            }
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Serves the admin port until the last shutdown stage, so that operators can watch the node drain its clients.
/// Requests in flight at that point are dropped.
pub async fn run(listener: TcpListener, broker: Arc<Broker>) {
    let admin = Arc::new(Admin { cluster: ClusterView::new(Arc::clone(&broker)), broker });
    let stopped = admin.broker.log.shutdown.stopped();
    tokio::select! {
        () = accept(listener, &admin) => {}
        () = stopped => {}
    }
}

async fn accept(listener: TcpListener, admin: &Arc<Admin>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, _)) => {
                let admin = Arc::clone(admin);
                tokio::spawn(async move {
                    serve(stream, admin).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept an admin connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn http() -> http1::Builder {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    http
}

async fn serve(stream: TcpStream, admin: Arc<Admin>) {
    let handler = |request: Request<Incoming>| {
        let admin = Arc::clone(&admin);
        async move { Ok::<_, Infallible>(admin.handle(&request).await) }
    };
    let connection = http().serve_connection(TokioIo::new(stream), service_fn(handler));
    tokio::select! {
        // Errors need no handling: hyper has responded to a bad request, or the client is gone.
        _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection) => {}
        () = admin.broker.log.shutdown.stopped() => {}
    }
}

struct Admin {
    broker: Arc<Broker>,
    cluster: ClusterView,
}

impl Admin {
    async fn handle(&self, request: &Request<Incoming>) -> Reply {
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return with_header(
                text(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD\n"),
                header::ALLOW,
                "GET, HEAD",
            );
        }
        match request.uri().path() {
            "/" => page(),
            "/status.json" => self
                .cluster
                .json()
                .await
                .map_or_else(no_metrics, |json| reply(StatusCode::OK, "application/json", json)),
            "/metrics" => prometheus::scrape(&self.broker)
                .await
                .map_or_else(no_metrics, |text| reply(StatusCode::OK, prometheus::CONTENT_TYPE, text.into())),
            "/healthz" => text(StatusCode::OK, "ok\n"),
            "/readyz" => match status::readiness_problem(&self.broker).await {
                None => text(StatusCode::OK, "ready\n"),
                Some(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
            },
            _ => text(StatusCode::NOT_FOUND, "not found; try /, /status.json, /metrics, /healthz or /readyz\n"),
        }
    }
}

fn no_metrics() -> Reply {
    text(StatusCode::INTERNAL_SERVER_ERROR, "failed to collect the node's metrics\n")
}

fn page() -> Reply {
    let page = reply(StatusCode::OK, "text/html; charset=utf-8", Bytes::from_static(PAGE.as_bytes()));
    with_header(page, header::CONTENT_SECURITY_POLICY, PAGE_POLICY)
}

fn text(status: StatusCode, text: impl Into<Bytes>) -> Reply {
    reply(status, "text/plain; charset=utf-8", text.into())
}

fn reply(status: StatusCode, content_type: &'static str, body: Bytes) -> Reply {
    let mut reply = Response::new(Full::new(body));
    *reply.status_mut() = status;
    let reply = with_header(reply, header::CONTENT_TYPE, content_type);
    let reply = with_header(reply, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    with_header(reply, header::CACHE_CONTROL, "no-store")
}

fn with_header(mut reply: Reply, name: header::HeaderName, value: &'static str) -> Reply {
    reply.headers_mut().insert(name, HeaderValue::from_static(value));
    reply
}
