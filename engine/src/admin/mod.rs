//! The admin port: an HTTP server for operators and monitoring.
//!
//! | Path | Response |
//! |---|---|
//! | `/` | The console, whose files are below `/console/` and whose data is below `/api/` |
//! | `/status.json` | The cluster's health, its nodes and its first partitions |
//! | `/metrics` | Metrics in the Prometheus text format |
//! | `/healthz` | 200 while the process is running, unless its metadata log has failed |
//! | `/readyz` | 200 if the node serves requests and its replicas have caught up, otherwise 503 and the reason |
//!
//! The port is read-only, and listens on loopback unless `--admin-host` is set. In secure mode it uses TLS, and all but
//! the health checks need a login and Describe on the cluster. Responses omit what the user may not describe. In open
//! mode, all but the health checks and the metrics are only for the node's [`LocalUsers`].

mod api;
mod assets;
mod connection;
mod login;
mod prometheus;
mod routes;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response, StatusCode};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use walrus_broker::Broker;
use walrus_broker::status::Status;
use walrus_broker::status::node::readiness_problem;
use walrus_client::protocol::status::{DAMAGE_NOTICE, TIERING_NOTICE};
use walrus_common::platform::local_users::LocalUsers;
use walrus_common::platform::net;
use walrus_common::platform::net::TcpListener;
use walrus_context::access::{Operation, Resource, Session, audit, topic_of};
use walrus_context::budget::turns;
use walrus_schemas::Registry;
use walrus_security::PasswordCache;

use self::api::Api;
use self::connection::Client;
pub use self::connection::Https;
use self::login::AuditedTokens;
use self::routes::{Failure, Route};

type Reply = Response<Full<Bytes>>;

/// The owner of the seats that other users of the machine take for the metrics. As one owner, they cannot take all.
const OTHER_USERS: &str = "other users";

/// Opens the admin port at `host:port`.
pub async fn listen(address: &str) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = net::bind(address).await?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

/// Serves `/healthz` during start-up, which may take long, and returns 503 for all other paths.
pub async fn serve_while_starting(listener: &TcpListener, https: Option<&Https>, login_runtime: &Handle) -> ! {
    connection::accept(listener, https, login_runtime, None).await
}

fn respond_while_starting(request: &Request<Incoming>) -> Reply {
    match request.uri().path() {
        "/healthz" => text(StatusCode::OK, "ok\n"),
        _ => text(StatusCode::SERVICE_UNAVAILABLE, "not ready: the node is starting; see its log for details\n"),
    }
}

/// Serves the admin port until the last shutdown stage, so that operators can watch the node drain its clients.
/// Requests in flight at that point are dropped.
pub async fn run(
    listener: TcpListener,
    status: Arc<Status>,
    registry: Option<Registry>,
    users: LocalUsers,
    login_runtime: Handle,
) {
    let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
    let api = Api::new(Arc::clone(&status), registry);
    let passwords = PasswordCache::default();
    let broker = Arc::clone(status.broker());
    let tokens = AuditedTokens::default();
    let admin = Arc::new(Admin {
        broker,
        status,
        api,
        passwords,
        tokens,
        users,
        is_loopback,
        request_runtime: Handle::current(),
    });

    let https = Https::of(admin.broker.security.as_ref(), &admin.broker.context.config);
    tokio::select! {
        never = connection::accept(&listener, https.as_ref(), &login_runtime, Some(&admin)) => match never {},
        never = admin.api.watch_nodes() => match never {},
        () = admin.broker.context.shutdown.stopped() => {}
    }
}

struct Admin {
    broker: Arc<Broker>,
    status: Arc<Status>,
    api: Api,
    passwords: PasswordCache,
    tokens: AuditedTokens,
    users: LocalUsers,
    /// True if only this machine can connect.
    is_loopback: bool,
    /// The runtime on which responses are built. That can take long, and would delay logins if it ran on the login
    /// thread with the rest of the connection.
    request_runtime: Handle,
}

impl Admin {
    async fn handle(self: &Arc<Self>, request: &Request<Incoming>, client: &Client) -> Reply {
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return with_header(
                text(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD\n"),
                header::ALLOW,
                "GET, HEAD",
            );
        }

        let response = match request.uri().path() {
            "/healthz" if self.broker.context.metadata.has_log_failed() => {
                return text(StatusCode::SERVICE_UNAVAILABLE, "the metadata log cannot be written; check the disk\n");
            }
            "/healthz" => return text(StatusCode::OK, "ok\n"),
            "/readyz" => return self.readiness().await,
            _ => {
                async {
                    let (session, route) = self.authorize(request, client).await?;
                    client.take_seat(if client.refusal.is_some() { Some(OTHER_USERS) } else { session.owner() }).await;
                    // Unlike a `JoinHandle`, a `JoinSet` aborts its task when it is dropped, so the work ends with the
                    // request.
                    let this = Arc::clone(self);
                    let mut task = JoinSet::new();
                    let user_turns = session.owner().map(|user| self.broker.turns_of(user));
                    let responding = async move { this.respond(route, &session).await };
                    task.spawn_on(turns::scope(user_turns, responding), &self.request_runtime);
                    let failed = || Failure(StatusCode::INTERNAL_SERVER_ERROR, "failed to build the response".into());
                    task.join_next().await.and_then(Result::ok).ok_or_else(failed)?
                }
            }
        };

        response.await.unwrap_or_else(|Failure(status, reason)| {
            let reply = text(status, reason + "\n");
            if status == StatusCode::UNAUTHORIZED {
                return with_header(reply, header::WWW_AUTHENTICATE, r#"Basic realm="Walrus", charset="UTF-8""#);
            }
            reply
        })
    }

    async fn readiness(&self) -> Reply {
        let (code, verdict) = match readiness_problem(&self.broker).await {
            None => (StatusCode::OK, "ready\n".to_owned()),
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
        };
        // These problems are only warnings. Failing the check would take a node out of service although it serves
        // everything else, and would make it unreachable for the command that fixes the problem.
        let damage = (self.broker.transactions.damaged() > 0).then(|| format!("warning: this node {DAMAGE_NOTICE}\n"));
        let tiering = self.status.tiering_metrics().problem.map(|problem| {
            // In secure mode, omit the details. They name the bucket, and `/readyz` needs no login.
            let is_public = self.broker.security.is_none();
            let problem = if is_public { problem.as_str() } else { "`walrus-cli cluster status` gives the reason" };
            format!("warning: this node {TIERING_NOTICE}: {problem}\n")
        });
        text(code, [verdict].into_iter().chain(damage).chain(tiering).collect::<String>())
    }

    /// Identifies the sender of `request`, and checks that it may use the route that the request names.
    async fn authorize(&self, request: &Request<Incoming>, client: &Client) -> Result<(Session, Route), Failure> {
        let session =
            if client.is_tls { self.log_in(request.headers(), client.host).await? } else { self.without_login()? };
        let require = |operation: Operation, resource: Resource<'_>| {
            let allowed = session.require(operation, resource);
            allowed.map_err(|denial| Failure(StatusCode::FORBIDDEN, denial.text.to_string()))
        };
        require(Operation::Describe, Resource::Cluster)?;

        let route = Route::parse(request.uri())?;
        if let Some(refusal) = &client.refusal
            && route != Route::Metrics
        {
            audit::refused(client.host, refusal);
            return Err(Failure(StatusCode::FORBIDDEN, refusal.to_string()));
        }
        if !client.is_tls && self.needs_own_name(&route) && !names_this_machine(request) {
            if matches!(route, Route::Metrics) {
                // Prometheus may scrape this machine under any host name, so do not reject the request. Serve only the
                // series that name no topic or group.
                return Ok((Session::without_permissions(), route));
            }
            let reason = "this path is not served under this host name; use localhost or the IP address, and make a \
                          proxy send `Host: localhost`";
            return Err(Failure(StatusCode::FORBIDDEN, reason.to_owned()));
        }

        // Do not add a wildcard arm: a new route must not compile until it names its check.
        match &route {
            Route::Topic { topic, .. } => require(Operation::Describe, topic_of(topic))?,
            Route::Records { topic, .. } | Route::Record { topic, .. } | Route::Search { topic, .. } => {
                require(Operation::Read, topic_of(topic))?;
            }
            Route::Group { group, .. } => require(Operation::Describe, Resource::Group(group))?,
            // These name no topics or groups, or only those that the session may describe.
            Route::Asset(_)
            | Route::Metrics
            | Route::Status
            | Route::Cluster
            | Route::History
            | Route::Topics { .. }
            | Route::Groups { .. }
            | Route::Events => {}
        }
        Ok((session, route))
    }

    /// Returns the session of a request over plain HTTP, whose credentials are never looked at.
    fn without_login(&self) -> Result<Session, Failure> {
        let metadata = &self.broker.context.metadata;
        // Plain HTTP is allowed in open mode, and while the cluster is still half open. The node must have caught up to
        // rely on the latter, because the cluster may have become secure while it was down.
        if self.broker.security.is_none()
            || (metadata.caught_up().is_some() && metadata.access().borrow().is_half_open())
        {
            return Ok(Session::open());
        }
        let reason = "this node does not know that the cluster is still half open; retry, or use HTTPS";
        Err(Failure(StatusCode::SERVICE_UNAVAILABLE, reason.to_owned()))
    }

    /// Returns true if a request without a login may use this route only under `localhost` or an IP address. That
    /// prevents DNS rebinding, in which a web page points its own host name at this node in order to read from it
    /// through the visitor's browser.
    fn needs_own_name(&self, route: &Route) -> bool {
        match route {
            // Records are protected whatever the listen address is, because a node in a container listens on 0.0.0.0
            // even if its port is published only on loopback.
            Route::Records { .. } | Route::Record { .. } | Route::Search { .. } => true,
            _ => self.is_loopback,
        }
    }

    async fn respond(&self, route: Route, session: &Session) -> Result<Reply, Failure> {
        let api = &self.api;
        Ok(match route {
            Route::Asset(asset) => reply(StatusCode::OK, asset.content_type(), asset.content.into()),
            Route::Metrics => prometheus::scrape(&self.status, session)
                .await
                .map_or_else(no_metrics, |text| reply(StatusCode::OK, prometheus::CONTENT_TYPE, text.into())),
            Route::Status => json(&api.status(session).await),
            Route::Cluster => json(&api.cluster(session).await),
            Route::History => json(&api.history().await),
            Route::Topics { list, internal } => json(&api.topics(session, &list, internal).await),
            Route::Topic { topic, page, unhealthy } => json(&api.topic(session, &topic, page, unhealthy).await?),
            Route::Records { topic, partitions, start } => {
                json(&api.records(session, &topic, partitions, &start).await?)
            }
            Route::Record { topic, partition, offset } => json(&api.record(session, &topic, partition, offset).await?),
            Route::Search { topic, search } => json(&api.search(session, &topic, &search).await?),
            Route::Groups { list } => json(&api.groups(session, &list).await),
            Route::Group { group, is_cursor, page } => json(&api.group(session, &group, is_cursor, page).await?),
            Route::Events => json(&api.events(session)),
        })
    }
}

fn shows_topic(session: &Session, topic: &str) -> bool {
    session.allows(Operation::Describe, Resource::Topic(topic))
}

fn shows_group(session: &Session, group: &str) -> bool {
    session.allows(Operation::Describe, Resource::Group(group))
}

/// Returns true if the request's host is `localhost` or an IP address, neither of which another site can take over.
fn names_this_machine(request: &Request<Incoming>) -> bool {
    // Browsers always send `Host`, so a request without it cannot be a DNS rebinding attack.
    let Some(host) = request.headers().get(header::HOST) else { return true };
    Authority::try_from(host.as_bytes()).is_ok_and(|authority| {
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
