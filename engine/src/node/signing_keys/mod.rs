//! Keeps the public keys of each `--oauth-issuer` current.
//!
//! Only a successful fetch replaces the keys, and they are saved in the data directory. Logins with a known key
//! therefore never depend on the provider, even after a restart.

mod fetch;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use walrus_broker::Broker;
use walrus_common::platform::{atomic_file, clock, exec};
use walrus_config::{KeySource, OauthIssuer};
use walrus_context::jobs::{BoxFuture, Job, JobKind, JobResult, Outcome, Pace, Subject};
use walrus_security::token::KeySet;

/// Interval between regular fetches. A key that the provider has withdrawn may still be accepted for this long.
const REFRESH_INTERVAL: Duration = Duration::from_mins(5);
/// Minimum time between two fetches. A token with an unknown key triggers a fetch, and its login waits for that. The
/// pause is shorter than that wait, so even if a forged token has just caused a fetch, a login with a newly rotated key
/// still gets the next one in time.
const FETCH_PAUSE: Duration = Duration::from_secs(1);

/// The contents of `oauth-NAME.json`. It is only a cache: a node ignores a file that it cannot use.
#[derive(Serialize, Deserialize)]
struct Saved {
    /// The issuer and the location of its keys. If the operator points the same name at another provider, this no
    /// longer matches, and the saved keys are not trusted.
    origin: String,
    fetched_at_ms: u64,
    document: Value,
}

pub(super) struct SigningKeysJob {
    broker: Arc<Broker>,
    /// One for each issuer.
    states: Vec<Arc<Mutex<IssuerState>>>,
}

#[derive(Default)]
struct IssuerState {
    /// The contents of the file, or `None` before it is first read or written.
    saved: Option<Saved>,
    has_started: bool,
    /// When the last attempt ended, if it succeeded.
    refreshed_at: Option<Instant>,
}

impl SigningKeysJob {
    pub(super) fn new(broker: Arc<Broker>) -> Self {
        let states = broker.context.config.oauth_issuers.iter().map(|_| Arc::default()).collect();
        SigningKeysJob { broker, states }
    }
}

impl Job for SigningKeysJob {
    fn pace(&self) -> Pace {
        Pace::every(FETCH_PAUSE, usize::MAX).without_delay()
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            for (index, state) in self.states.iter().enumerate() {
                let input = (Arc::clone(&self.broker), index, Arc::clone(state));
                self.broker.context.jobs.submit(JobKind::SigningKeys, Subject::Issuer(index), input, refresh);
            }
            Ok(Outcome::Done)
        })
    }
}

/// Waits until the keys of the issuer at `index` are due, and fetches them.
async fn refresh((broker, index, state): (Arc<Broker>, usize, Arc<Mutex<IssuerState>>)) -> JobResult {
    let Some(security) = &broker.security else { return Ok(Outcome::Done) };
    let issuer = &security.logins.issuers()[index];
    let settings = &broker.context.config.oauth_issuers[index];
    let name = settings.name.as_str();
    let path = broker.context.config.data_dir.join(format!("oauth-{name}.json"));

    let mut state = state.lock().await;
    if !std::mem::replace(&mut state.has_started, true) {
        state.saved = load(&path).await.filter(|saved| saved.origin == origin(settings));
        if let Some(saved) = &state.saved
            && let Ok(keys) = KeySet::parse(&saved.document)
        {
            issuer.install(keys, saved.fetched_at_ms, None);
        }
    }

    if let Some(refreshed_at) = state.refreshed_at.take() {
        sleep_until(refreshed_at + FETCH_PAUSE).await;
        // Fetch again when a token names an unknown key, or at the latest after the refresh interval.
        let _ = timeout(REFRESH_INTERVAL, issuer.key_missed()).await;
    }

    let requested_at = Instant::now();
    let fetched = fetch::keys(settings).await;
    let (keys, document) = fetched.map_err(|error| format!("{name}: {error}; the known keys stay in use"))?;
    let fetched_at_ms = clock::now_ms();
    let same = state.saved.as_ref().filter(|saved| saved.document == document);
    if same.is_none() {
        tracing::info!(issuer = name, ?keys, "fetched an issuer's keys");
    }
    issuer.install(keys, fetched_at_ms, Some(requested_at));

    // Save only if the keys have changed or the saved copy is old. Unauthenticated clients can trigger fetches, and
    // must not be able to cause an fsync with each one.
    if same.is_none_or(|saved| Duration::from_millis(fetched_at_ms.abs_diff(saved.fetched_at_ms)) >= REFRESH_INTERVAL) {
        let saved = Saved { origin: origin(settings), fetched_at_ms, document };
        // A task of its own, because the backoff after a full disk must not delay the next fetch.
        let json = serde_json::to_vec(&saved).expect("JSON values serialize");
        broker.context.jobs.submit(JobKind::SigningKeys, Subject::IssuerFile(index), (path, json), save);
        state.saved = Some(saved);
    }

    state.refreshed_at = Some(Instant::now());
    Ok(Outcome::Done)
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

async fn save((path, json): (PathBuf, Vec<u8>)) -> JobResult {
    let target = path.clone();
    let written = exec::spawn_blocking(move || atomic_file::replace_text(&target, json)).await?;
    written.map_err(|error| format!("failed to save {} for the next start: {error}", path.display()))?;
    Ok(Outcome::Done)
}
