//! Keeps the public keys of each `--oauth-issuer` current.
//!
//! Only a successful fetch replaces the keys, and they are saved in the data directory. Logins with a known key
//! therefore never depend on the provider, even after a restart.

mod fetch;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};
use walrus_broker::Broker;
use walrus_common::platform::{atomic_file, clock, exec};
use walrus_config::{KeySource, OauthIssuer};
use walrus_security::token::{Issuer, KeySet};

/// Interval between regular fetches. A key that the provider has withdrawn may still be accepted for this long.
const REFRESH_INTERVAL: Duration = Duration::from_mins(5);
/// Minimum time between two fetches. A token with an unknown key triggers a fetch, and its login waits for that. The
/// pause is shorter than that wait, so even if a forged token has just caused a fetch, a login with a newly rotated key
/// still gets the next one in time.
const FETCH_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The contents of `oauth-NAME.json`. It is only a cache: a node ignores a file that it cannot use.
#[derive(Serialize, Deserialize)]
struct Saved {
    /// The issuer and the location of its keys. If the operator points the same name at another provider, this no
    /// longer matches, and the saved keys are not trusted.
    origin: String,
    fetched_at_ms: u64,
    document: Value,
}

/// Runs until the node stops. Returns at once if there is no issuer.
pub(super) async fn run(broker: Arc<Broker>) {
    let Some(security) = &broker.security else { return };
    let config = &broker.context.config;
    let mut watchers = Vec::new();
    for (settings, issuer) in config.oauth_issuers.iter().zip(security.logins.issuers()) {
        watchers.push(watch(settings, issuer, config.data_dir.join(format!("oauth-{}.json", settings.name))));
    }
    tokio::select! {
        () = broker.context.shutdown.stopped() => {}
        _ = join_all(watchers) => {}
    }
}

async fn watch(settings: &OauthIssuer, issuer: &Issuer, path: PathBuf) {
    let name = settings.name.as_str();
    let mut saved = load(&path).await.filter(|saved| saved.origin == origin(settings));
    if let Some(saved) = &saved
        && let Ok(keys) = KeySet::parse(&saved.document)
    {
        issuer.install(keys, saved.fetched_at_ms, None);
    }
    let mut reported: Option<String> = None;
    loop {
        let requested_at = Instant::now();
        let (keys, document) = match fetch::keys(settings).await {
            Ok(fetched) => fetched,
            Err(error) => {
                if reported.as_ref() != Some(&error) {
                    tracing::warn!(
                        issuer = name, %error,
                        "failed to fetch an issuer's keys; the known ones stay in use"
                    );
                    reported = Some(error);
                }
                sleep(RETRY_PAUSE).await;
                continue;
            }
        };
        let fetched_at_ms = clock::now_ms();
        let same_since_ms = saved.as_ref().filter(|saved| saved.document == document).map(|saved| saved.fetched_at_ms);
        if reported.take().is_some() || same_since_ms.is_none() {
            tracing::info!(issuer = name, ?keys, "fetched an issuer's keys");
        }
        issuer.install(keys, fetched_at_ms, Some(requested_at));
        // Save only if the keys have changed or the saved copy is old. Unauthenticated clients can trigger fetches, and
        // must not be able to cause an fsync with each one.
        if same_since_ms.is_none_or(|ms| Duration::from_millis(fetched_at_ms.abs_diff(ms)) >= REFRESH_INTERVAL) {
            save(&path, saved.insert(Saved { origin: origin(settings), fetched_at_ms, document })).await;
        }
        sleep(FETCH_PAUSE).await;
        // Fetch again when a token names an unknown key, or at the latest after the refresh interval.
        let _ = timeout(REFRESH_INTERVAL, issuer.key_missed()).await;
    }
}

fn origin(settings: &OauthIssuer) -> String {
    let issuer = &settings.rules.issuer;
    match &settings.keys {
        KeySource::Discovery(url) | KeySource::Url(url) => format!("{issuer} {url}"),
        KeySource::File(path) => format!("{issuer} {}", path.display()),
    }
}

async fn load(path: &Path) -> Option<Saved> {
    serde_json::from_slice(&fetch::read(path).await.ok()?).ok()
}

async fn save(path: &Path, saved: &Saved) {
    let json = serde_json::to_vec(saved).expect("JSON values serialize");
    let target = path.to_owned();
    if let Ok(Err(error)) = exec::spawn_blocking(move || atomic_file::replace_text(&target, json)).await {
        tracing::warn!(path = %path.display(), %error, "failed to save an issuer's keys for the next start");
    }
}
