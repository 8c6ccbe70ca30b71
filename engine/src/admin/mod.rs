//! The admin port: an HTTP server for operators and monitoring.
//!
//! | Path | Response |
//! |---|---|
//! | `/` | The console, whose files are below `/console/` and whose data is below `/api/` |
//! | `/status.json` | The cluster's health, its nodes and its first partitions |
//! | `/metrics` | Metrics in the Prometheus text format |
//! | `/healthz` | 200 while the process is running |
//! | `/readyz` | 200 if the node serves requests and its replicas have caught up, otherwise 503 and the reason |
//!
//! The port is read-only and has no authentication. It listens on loopback unless `--admin-host` is set.

mod api;
mod assets;
pub mod peers;
mod prometheus;
mod routes;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::Semaphore;
use walrus_common::platform::net;
use walrus_common::platform::net::{TcpListener, TcpStream};

use self::api::Api;
use self::routes::{Failure, Route};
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
    let admin = Arc::new(Admin { api: Api::new(Arc::clone(&broker)), broker });
    let stopped = admin.broker.log.shutdown.stopped();
    tokio::select! {
        () = accept(listener, &admin) => {}
        never = admin.api.watch_nodes() => match never {},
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
    api: Api,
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
        let response = async {
            let route = Route::parse(request.uri())?;
            self.authorize(request, &route)?;
            self.respond(route).await
        };
        response.await.unwrap_or_else(|Failure(status, reason)| text(status, reason + "\n"))
    }

    /// Checks that the sender of `request` may use `route`.
    fn authorize(&self, request: &Request<Incoming>, route: &Route) -> Result<(), Failure> {
        // A web page can point its own host name at any address that the browser reaches (DNS rebinding). The bound
        // address does not matter: a container listens on 0.0.0.0 even if its port is published on loopback.
        if route.reads_records() && !names_this_machine(request) {
            let reason = "records are not served under this host name; open the console as localhost or by its IP \
                          address, and make a proxy send `Host: localhost`";
            return Err(Failure(StatusCode::FORBIDDEN, reason.to_owned()));
        }
        Ok(())
    }

    async fn respond(&self, route: Route) -> Result<Reply, Failure> {
        let api = &self.api;
        Ok(match route {
            Route::Asset(asset) => reply(StatusCode::OK, asset.content_type(), asset.content.into()),
            Route::Health => text(StatusCode::OK, "ok\n"),
            Route::Ready => match status::readiness_problem(&self.broker).await {
                None => text(StatusCode::OK, "ready\n"),
                Some(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
            },
            Route::Metrics => prometheus::scrape(&self.broker)
                .await
                .map_or_else(no_metrics, |text| reply(StatusCode::OK, prometheus::CONTENT_TYPE, text.into())),
            Route::Status => json(&api.status().await),
            Route::Cluster => json(&api.cluster().await),
            Route::History => json(&api.history().await),
            Route::Topics { list, internal } => json(&api.topics(&list, internal).await),
            Route::Topic { topic, page, unhealthy } => json(&api.topic(&topic, page, unhealthy).await?),
            Route::Records { topic, partitions, start } => json(&api.records(&topic, partitions, &start).await?),
            Route::Record { topic, partition, offset } => json(&api.record(&topic, partition, offset).await?),
            Route::Groups { list } => json(&api.groups(&list).await),
            Route::Group { group, is_cursor, page } => json(&api.group(&group, is_cursor, page).await?),
            Route::Events => json(&api.events()),
        })
    }
}

/// Returns true if the request's host is `localhost` or an IP address, neither of which another site can take over.
fn names_this_machine(request: &Request<Incoming>) -> bool {
    let authority = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    authority.is_some_and(|authority| {
        let host = authority.host();
        host.eq_ignore_ascii_case("localhost") || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    })
}

fn no_metrics() -> Reply {
    text(StatusCode::INTERNAL_SERVER_ERROR, "failed to collect the node's metrics\n")
}

fn json(value: &serde_json::Value) -> Reply {
    reply(StatusCode::OK, "application/json", value.to_string().into())
}

fn text(status: StatusCode, text: impl Into<Bytes>) -> Reply {
    reply(status, "text/plain; charset=utf-8", text.into())
}

fn reply(status: StatusCode, content_type: &'static str, body: Bytes) -> Reply {
    let mut reply = Response::new(Full::new(body));
    *reply.status_mut() = status;
    let reply = with_header(reply, header::CONTENT_TYPE, content_type);
    let reply = with_header(reply, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    let reply = with_header(reply, header::CONTENT_SECURITY_POLICY, assets::POLICY);
    with_header(reply, header::CACHE_CONTROL, "no-store")
}

fn with_header(mut reply: Reply, name: header::HeaderName, value: &'static str) -> Reply {
    reply.headers_mut().insert(name, HeaderValue::from_static(value));
    reply
}
