//! Reads an issuer's key set from a file or over HTTP. Redirects are not followed.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use hyper::header::HeaderValue;
use hyper::{StatusCode, Uri};
use serde_json::Value;
use walrus_common::platform::exec;
use walrus_config::{KeySource, OauthIssuer, parse_provider_url};
use walrus_schemas::http::{self, Get};
use walrus_security::tls::ClientTls;
use walrus_security::token::KeySet;

/// Timeout for one request, from the lookup of the host to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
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
    let authorization = authorization(settings).await?;
    let tls = if url.scheme_str() == Some("https") { Some(load_tls(settings).await?) } else { None };
    let request = Get {
        server: url,
        tls: tls.as_ref(),
        target: &url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())),
        // Kubernetes answers `Accept: application/json` with 406.
        accept: "*/*",
        authorization: authorization.as_ref(),
        response_bytes_max: RESPONSE_BYTES_MAX,
    };

    let body = request.send().await.map_err(explain)?;
    serde_json::from_slice(&body).map_err(|error| format!("the response is not valid JSON: {error}").into())
}

/// Reads the token for each request, because Kubernetes replaces the file.
async fn authorization(settings: &OauthIssuer) -> Result<Option<HeaderValue>, Failure> {
    let Some(path) = &settings.token_file else { return Ok(None) };
    let token = read(path).await?;
    Ok(Some(HeaderValue::try_from([b"Bearer ", token.trim_ascii()].concat())?))
}

async fn load_tls(settings: &OauthIssuer) -> Result<ClientTls, Failure> {
    let ca = settings.ca.clone();
    let load = move || -> Result<ClientTls, String> {
        let ca = ca.or_else(|| openssl_probe::probe().cert_file);
        let ca = ca.ok_or("this system has no file of trusted CAs; add ca= to --oauth-issuer")?;
        ClientTls::load(&ca, None).map_err(|error| error.to_string())
    };
    Ok(exec::spawn_blocking(load).await??)
}

fn explain(error: http::Error) -> Failure {
    match error {
        http::Error::Status(status) => {
            let is_denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
            let setting = if is_denied { "token-file=" } else { "the URL" };
            format!("the provider answered {status}; check {setting} of --oauth-issuer").into()
        }
        http::Error::TooLarge => "the response is larger than 1 MiB; check the URL of --oauth-issuer".into(),
        other => other.into(),
    }
}
