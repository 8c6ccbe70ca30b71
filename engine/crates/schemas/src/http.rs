//! Makes requests to a registry. Redirects are not followed, so the login goes nowhere else.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use walrus_common::platform::net;
use walrus_security::Password;
use walrus_security::tls::ClientTls;

use crate::Address;

/// Timeout for one request, from the lookup of the host to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for each address of the host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 2 << 20;

pub(crate) enum Failure {
    /// A request for any other schema would fail too.
    Unavailable(String),
    /// Only this schema is affected.
    Schema(String),
}

pub(crate) struct Client {
    url: Uri,
    tls: Option<ClientTls>,
    authorization: Option<HeaderValue>,
}

impl Client {
    /// Reads the files that `address` names. Does not connect.
    pub(crate) fn new(address: &Address) -> Result<Self, String> {
        let mut client = Client { url: address.url.clone(), tls: None, authorization: None };
        if address.url.scheme_str() == Some("https") {
            let ca = address.ca.clone().or_else(|| openssl_probe::probe().cert_file);
            let ca = ca.ok_or("this system has no file of trusted CAs; append ,ca=FILE")?;
            client.tls = Some(ClientTls::load(&ca, None).map_err(|error| error.to_string())?);
        }
        if let Some((user, path)) = &address.login {
            let password = Password::read(path).map_err(|error| error.to_string())?;
            let login = STANDARD.encode([user.as_bytes(), b":", password.expose()].concat());
            let mut value = HeaderValue::try_from(format!("Basic {login}")).expect("Base64 is valid in a header");
            value.set_sensitive(true);
            client.authorization = Some(value);
        }
        Ok(client)
    }

    /// Returns the JSON at `path`, which begins with a slash. Errors do not quote the response, which could echo the
    /// login.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let exchange = tokio::time::timeout(REQUEST_TIMEOUT, self.exchange(path)).await;
        let response = exchange.map_err(|_| Failure::Unavailable("the request timed out".into()))??;
        match response.status() {
            StatusCode::OK => serde_json::from_slice(response.body()).map_err(|_| {
                Failure::Schema("the response is not that of a schema registry; check the registry's URL".into())
            }),
            StatusCode::NOT_FOUND => Err(Failure::Schema(NOT_FOUND.into())),
            StatusCode::UNAUTHORIZED => Err(Failure::Unavailable(
                "it rejected the login; check user= and password-file= of --schema-registry".into(),
            )),
            // A registry can deny single subjects.
            StatusCode::FORBIDDEN => Err(Failure::Schema(
                "the registry denied access; check the login of --schema-registry and its permissions".into(),
            )),
            status @ (StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT) => Err(Failure::Unavailable(format!("it answered {status}"))),
            status => Err(Failure::Schema(format!("the registry answered {status}"))),
        }
    }

    async fn exchange(&self, path: &str) -> Result<Response<Bytes>, Failure> {
        let mut request = Request::get(format!("{}{path}", self.url.path().trim_end_matches('/')))
            .header(header::HOST, self.url.authority().map_or("", Authority::as_str))
            .header(header::ACCEPT, "application/vnd.schemaregistry.v1+json, application/json")
            .header(header::USER_AGENT, "walrus");
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(Empty::<Bytes>::new()).map_err(|error| Failure::Schema(error.to_string()))?;
        let host = self.url.host().unwrap_or_default();
        let port = self.url.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let socket = net::connect(&format!("{host}:{port}"), CONNECT_TIMEOUT).await.map_err(unavailable)?;
        let stream = match &self.tls {
            Some(tls) => tls.connect_async(host.trim_matches(['[', ']']), socket).await.map_err(unavailable)?,
            None => socket.into(),
        };
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(unavailable)?;
        // A set, because dropping it ends the task.
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        let (head, body) = sender.send_request(request).await.map_err(unavailable)?.into_parts();
        match Limited::new(body, RESPONSE_BYTES_MAX).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) if error.is::<hyper::Error>() => Err(unavailable(error)),
            Err(_) => Err(Failure::Schema("the registry's response is larger than 2 MiB".into())),
        }
    }
}

#[allow(clippy::needless_pass_by_value, reason = "it is an argument of `map_err`")]
fn unavailable(error: impl ToString) -> Failure {
    Failure::Unavailable(error.to_string())
}

const NOT_FOUND: &str = "the registry does not have it";

impl Failure {
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Failure::Schema(problem) if problem == NOT_FOUND)
    }
}

/// Percent-encodes one segment of a path.
pub(crate) fn segment(text: &str) -> String {
    // A server would resolve `..`, but many subjects have a dot.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte) || byte == b'.' && text.len() > 2;
    text.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
