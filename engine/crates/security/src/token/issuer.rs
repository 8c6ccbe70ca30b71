//! A trusted issuer, and the keys that the node currently has from it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::Defect;
use crate::SecurityError;
use crate::crypto::PublicKey;

/// How long a login with an unknown key waits for the node to fetch the keys again.
const KEY_TIMEOUT: Duration = Duration::from_secs(3);

/// Which tokens of an issuer are accepted, and whom they name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRules {
    /// The exact value of the claim `iss`.
    pub issuer: String,
    /// A value that the claim `aud` must contain.
    pub audience: String,
    /// The claim that names the user.
    pub claim: String,
    /// What precedes that claim in the principal's name.
    pub prefix: String,
}

/// The usable keys of a JSON Web Key Set, with their ids. `Debug` prints the ids.
#[derive(Default)]
pub struct KeySet(Vec<(Option<String>, Arc<PublicKey>)>);

impl KeySet {
    /// Skips the keys that cannot verify a signature. Fails if the document has no list of keys.
    pub fn parse(document: &Value) -> Result<Self, SecurityError> {
        let problem = "the document is not a JSON Web Key Set; check jwks= of --oauth-issuer";
        let listed = document["keys"].as_array().ok_or_else(|| SecurityError::new(problem))?;
        let parse = |jwk: &Value| PublicKey::parse(jwk).map(Arc::new).map(|key| (id_of(jwk), key));
        Ok(KeySet(listed.iter().filter_map(parse).collect()))
    }

    fn find(&self, wanted: Option<&str>) -> Option<Arc<PublicKey>> {
        // An issuer with a single key need not name it in its tokens.
        let is_implied = wanted.is_none() && self.0.len() == 1;
        self.0.iter().find(|(id, _)| is_implied || id.as_deref() == wanted).map(|(_, key)| Arc::clone(key))
    }
}

fn id_of(jwk: &Value) -> Option<String> {
    jwk["kid"].as_str().map(str::to_owned)
}

impl fmt::Debug for KeySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(id, _)| id.as_deref().unwrap_or_default())).finish()
    }
}

/// An issuer whose tokens the node accepts. It has no keys until the node installs some.
#[derive(Debug)]
pub struct Issuer {
    rules: TokenRules,
    keys: watch::Sender<Keys>,
    missed: Notify,
}

#[derive(Debug, Default)]
struct Keys {
    set: KeySet,
    fetched_at_ms: Option<u64>,
    requested_at: Option<Instant>,
}

impl Issuer {
    pub fn new(rules: TokenRules) -> Self {
        Issuer { rules, keys: watch::Sender::new(Keys::default()), missed: Notify::new() }
    }

    pub(super) fn rules(&self) -> &TokenRules {
        &self.rules
    }

    /// Replaces the keys. `fetched_at_ms` is in milliseconds since the Unix epoch. `requested_at` is when the fetch
    /// began, or `None` if the keys were saved before a restart.
    pub fn install(&self, set: KeySet, fetched_at_ms: u64, requested_at: Option<Instant>) {
        self.keys.send_replace(Keys { set, fetched_at_ms: Some(fetched_at_ms), requested_at });
    }

    /// Returns when the keys were fetched, in milliseconds since the Unix epoch.
    pub fn fetched_at_ms(&self) -> Option<u64> {
        self.keys.borrow().fetched_at_ms
    }

    /// Completes when a login has named an unknown key since the last call. Anyone can cause that, so the caller must
    /// limit its fetches.
    pub async fn key_missed(&self) {
        self.missed.notified().await;
    }

    pub(super) async fn key(&self, id: Option<&str>) -> Result<Arc<PublicKey>, Defect> {
        let known = self.keys.borrow().set.find(id);
        if let Some(key) = known {
            return Ok(key);
        }
        // Only a fetch that began after the token arrived shows that the key does not exist. An earlier one may have
        // just missed a rotation, and many clients take a rejected token for a fatal error.
        let arrived_at = Instant::now();
        let mut keys = self.keys.subscribe();
        self.missed.notify_one();
        let decided = keys.wait_for(|keys| keys.set.find(id).is_some() || keys.requested_at >= Some(arrived_at));
        match tokio::time::timeout(KEY_TIMEOUT, decided).await {
            Ok(Ok(keys)) => keys.set.find(id).ok_or(Defect::UnknownKey),
            _ => Err(Defect::KeysUnavailable),
        }
    }
}
