//! One HTTP `GET` on a connection of its own. A node also fetches the keys of OAuth issuers with it.
//!
//! Redirects are not followed, so the login goes nowhere else.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;
use walrus_common::platform::net;
use walrus_security::Stream;
use walrus_security::tls::ClientTls;

/// Timeout for each address of the host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A request, and how to reach its server.
pub struct Get<'a> {
    /// Only its scheme, host and port are used.
    pub server: &'a Uri,
    /// Required if the scheme is `https`, and not allowed otherwise.
    pub tls: Option<&'a ClientTls>,
    /// The path and the query.
    pub target: &'a str,
    pub accept: &'static str,
    pub authorization: Option<&'a HeaderValue>,
    pub response_bytes_max: usize,
}

/// Why a request has returned no body. The text never quotes the response, which could echo the login.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request could not be encoded.
    #[error(transparent)]
    Request(hyper::http::Error),
    /// The server is unreachable, is not trusted, or does not speak HTTP.
    #[error(transparent)]
    Connection(Box<dyn std::error::Error + Send + Sync>),
    #[error("the server answered {0}")]
    Status(StatusCode),
    #[error("the response is too large")]
    TooLarge,
}

impl Error {
    fn connection(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Error::Connection(Box::new(error))
    }
}

impl Get<'_> {
    /// Returns the body of a response with the status 200. The caller must set a timeout, because a server may stall.
    pub async fn send(self) -> Result<Bytes, Error> {
        let request = self.request().map_err(Error::Request)?;
        let stream = self.connect().await?;

        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(Error::connection)?;
        // Unlike a `JoinHandle`, a `JoinSet` aborts its task when it is dropped, so the connection ends with this call.
        let mut driver = JoinSet::new();
        driver.spawn(connection);

        let response = sender.send_request(request).await.map_err(Error::connection)?;
        if response.status() != StatusCode::OK {
            return Err(Error::Status(response.status()));
        }
        match Limited::new(response.into_body(), self.response_bytes_max).collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) if error.is::<hyper::Error>() => Err(Error::Connection(error)),
            Err(_) => Err(Error::TooLarge),
        }
    }

    fn request(&self) -> hyper::http::Result<Request<Empty<Bytes>>> {
        let mut request = Request::get(self.target)
            .header(header::HOST, self.server.authority().map_or("", Authority::as_str))
            .header(header::ACCEPT, self.accept)
            .header(header::USER_AGENT, "walrus");
        if let Some(authorization) = self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        request.body(Empty::new())
    }

    async fn connect(&self) -> Result<Stream, Error> {
        let is_https = self.server.scheme_str() == Some("https");
        assert_eq!(self.tls.is_some(), is_https, "exactly the https URLs use TLS");
        let host = self.server.host().unwrap_or_default();
        let port = self.server.port_u16().unwrap_or(if is_https { 443 } else { 80 });

        let socket = net::connect(&format!("{host}:{port}"), CONNECT_TIMEOUT).await.map_err(Error::connection)?;
        match self.tls {
            Some(tls) => tls.connect_async(host.trim_matches(['[', ']']), socket).await.map_err(Error::connection),
            None => Ok(socket.into()),
        }
    }
}
