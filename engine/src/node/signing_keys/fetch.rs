//! Reads an issuer's key set from a file or over HTTP. Redirects are not followed.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper::http::uri::Authority;
use hyper::{Request, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::task::JoinSet;
use walrus_common::platform::{exec, net};
use walrus_config::{KeySource, OauthIssuer, parse_provider_url};
use walrus_security::Stream;
use walrus_security::tls::ClientTls;
use walrus_security::token::KeySet;

/// Timeout for one request, from the lookup of the host to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each address of the host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

type Failure = Box<dyn Error + Send + Sync>;

/// Returns the issuer's keys, and the document that lists them.
pub(super) async fn keys(settings: &OauthIssuer) -> Result<(KeySet, Value), String> {
    let document: Value = match &settings.keys {
        KeySource::File(path) => serde_json::from_slice(&read(path).await?)
            .map_err(|error| format!("{} is not valid JSON: {error}", path.display()))?,
        KeySource::Url(url) => get(url, settings).await?,
        KeySource::Discovery(url) => {
            let url = discover(url, settings).await?;
            get(&url, settings).await?
        }
    };
    Ok((KeySet::parse(&document).map_err(|error| error.to_string())?, document))
}

pub(super) async fn read(path: &Path) -> Result<Vec<u8>, String> {
    let owned = path.to_owned();
    let read = exec::spawn_blocking(move || std::fs::read(owned)).await.unwrap_or_else(|error| Err(error.into()));
    read.map_err(|error| format!("failed to read {}: {error}", path.display()))
}

/// Returns the URL of the keys.
async fn discover(url: &Uri, settings: &OauthIssuer) -> Result<Uri, String> {
    let document = get(url, settings).await?;
    if document["issuer"].as_str() != Some(settings.rules.issuer.as_str()) {
        return Err(format!("{url} names the issuer {}; give exactly that URL to --oauth-issuer", document["issuer"]));
    }
    // Require the same scheme as the discovery URL. Plain HTTP is allowed for loopback addresses, so a remote provider
    // could otherwise direct the node to a service on the node's own machine.
    let found = document["jwks_uri"].as_str().map(parse_provider_url).transpose()?;
    let found = found.filter(|found| found.scheme() == url.scheme());
    found.ok_or_else(|| format!("{url} has no jwks_uri with the same scheme; add jwks= to --oauth-issuer"))
}

async fn get(url: &Uri, settings: &OauthIssuer) -> Result<Value, String> {
    match tokio::time::timeout(REQUEST_TIMEOUT, exchange(url, settings)).await {
        Ok(result) => result.map_err(|error| format!("{url}: {error}")),
        Err(_) => Err(format!("{url}: timed out; check that this node can reach it")),
    }
}

async fn exchange(url: &Uri, settings: &OauthIssuer) -> Result<Value, Failure> {
    let target = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    // Accept any content type, because Kubernetes answers `Accept: application/json` with 406.
    let mut request = Request::get(target)
        .header(header::HOST, url.authority().map_or("", Authority::as_str))
        .header(header::ACCEPT, "*/*")
        .header(header::USER_AGENT, "walrus");
    if let Some(path) = &settings.token_file {
        // Read every time, because Kubernetes replaces the file.
        let token = read(path).await?;
        request = request.header(header::AUTHORIZATION, [b"Bearer ", token.trim_ascii()].concat());
    }
    let request = request.body(Empty::<Bytes>::new())?;
    let stream = connect(url, settings).await?;
    let (mut sender, connection) = http1::handshake::<_, Empty<Bytes>>(TokioIo::new(stream)).await?;
    // Unlike a `JoinHandle`, a `JoinSet` aborts its task when it is dropped, so the connection ends with this call.
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    let response = sender.send_request(request).await?;
    let status = response.status();
    if status != StatusCode::OK {
        let setting = if matches!(status.as_u16(), 401 | 403) { "token-file=" } else { "the URL" };
        return Err(format!("the provider answered {status}; check {setting} of --oauth-issuer").into());
    }
    let mut body = response.into_body();
    let mut json = Vec::new();
    while let Some(frame) = body.frame().await {
        json.extend_from_slice(&frame?.into_data().unwrap_or_default());
        if json.len() > RESPONSE_BYTES_MAX {
            return Err("the response is larger than 1 MiB; check the URL of --oauth-issuer".into());
        }
    }
    serde_json::from_slice(&json).map_err(|error| format!("the response is not valid JSON: {error}").into())
}

async fn connect(url: &Uri, settings: &OauthIssuer) -> Result<Stream, Failure> {
    let host = url.host().unwrap_or_default();
    let is_plaintext = url.scheme_str() == Some("http");
    let address = format!("{host}:{}", url.port_u16().unwrap_or(if is_plaintext { 80 } else { 443 }));
    let socket = net::connect(&address, CONNECT_TIMEOUT).await?;
    if is_plaintext {
        return Ok(socket.into());
    }
    let ca = settings.ca.clone();
    let load = move || -> Result<ClientTls, String> {
        let ca = ca.or_else(|| openssl_probe::probe().cert_file);
        let ca = ca.ok_or("this system has no file of trusted CAs; add ca= to --oauth-issuer")?;
        ClientTls::load(&ca, None).map_err(|error| error.to_string())
    };
    let tls = exec::spawn_blocking(load).await??;
    Ok(tls.connect_async(host.trim_matches(['[', ']']), socket).await?)
}
