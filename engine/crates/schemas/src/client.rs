//! Makes requests to a registry.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use hyper::{StatusCode, Uri};
use serde::de::DeserializeOwned;
use walrus_security::Password;
use walrus_security::tls::ClientTls;

use crate::Address;
use crate::http::{self, Get};

/// Timeout for one request, from the lookup of the host to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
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
        let request = Get {
            server: &self.url,
            tls: self.tls.as_ref(),
            target: &format!("{}{path}", self.url.path().trim_end_matches('/')),
            accept: "application/vnd.schemaregistry.v1+json, application/json",
            authorization: self.authorization.as_ref(),
            response_bytes_max: RESPONSE_BYTES_MAX,
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, request.send()).await;
        let response = response.map_err(|_| Failure::Unavailable("the request timed out".into()))?;
        let body = response.map_err(Failure::of_exchange)?;

        serde_json::from_slice(&body).map_err(|_| {
            Failure::Schema("the response is not that of a schema registry; check the registry's URL".into())
        })
    }
}

const NOT_FOUND: &str = "the registry does not have it";

impl Failure {
    fn of_exchange(error: http::Error) -> Self {
        match error {
            http::Error::Request(error) => Failure::Schema(error.to_string()),
            http::Error::Connection(error) => Failure::Unavailable(error.to_string()),
            http::Error::Status(status) => Failure::of_status(status),
            http::Error::TooLarge => Failure::Schema("the registry's response is larger than 2 MiB".into()),
        }
    }

    fn of_status(status: StatusCode) -> Self {
        match status {
            StatusCode::NOT_FOUND => Failure::Schema(NOT_FOUND.into()),
            StatusCode::UNAUTHORIZED => Failure::Unavailable(
                "it rejected the login; check user= and password-file= of --schema-registry".into(),
            ),
            // A registry can deny single subjects.
            StatusCode::FORBIDDEN => Failure::Schema(
                "the registry denied access; check the login of --schema-registry and its permissions".into(),
            ),
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => Failure::Unavailable(format!("it answered {status}")),
            _ => Failure::Schema(format!("the registry answered {status}")),
        }
    }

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
