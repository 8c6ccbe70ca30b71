//! A trusted issuer, and the keys that the node currently has from it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use super::Defect;
use crate::SecurityError;
use crate::crypto::PublicKey;

/// How long a login that no known key has signed waits for the node to fetch the keys again.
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
pub struct KeySet(Vec<(Option<String>, PublicKey)>);

impl KeySet {
    /// Skips the keys that cannot verify a signature. Fails if the document has no list of keys.
    pub fn parse(document: &Value) -> Result<Self, SecurityError> {
        let problem = "the document is not a JSON Web Key Set; check jwks= of --oauth-issuer";
        let listed = document["keys"].as_array().ok_or_else(|| SecurityError::new(problem))?;
        let parse = |jwk: &Value| PublicKey::parse(jwk).map(|key| (id_of(jwk), key));
        Ok(KeySet(listed.iter().filter_map(parse).collect()))
    }

    /// Returns the claims of a token that names the key `wanted`. Several keys may have that id during a rotation.
    fn verify(&self, wanted: Option<&str>, token: &[u8], rules: &TokenRules) -> Result<Value, Defect> {
        // An issuer with a single key need not name it in its tokens.
        let is_implied = wanted.is_none() && self.0.len() == 1;
        let mut verdict = Err(Defect::UnknownKey);
        for (_, key) in self.0.iter().filter(|(id, _)| is_implied || id.as_deref() == wanted) {
            verdict = key.verify(token, rules);
            if verdict != Err(Defect::WrongSignature) {
                break;
            }
        }
        verdict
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

#[derive(Debug, Default, Clone)]
struct Keys {
    set: Arc<KeySet>,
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
        self.keys.send_replace(Keys { set: Arc::new(set), fetched_at_ms: Some(fetched_at_ms), requested_at });
    }

    /// Returns when the keys were fetched, in milliseconds since the Unix epoch.
    pub fn fetched_at_ms(&self) -> Option<u64> {
        self.keys.borrow().fetched_at_ms
    }

    /// Completes when a token has arrived since the last call that no known key has signed. Anyone can cause that, so
    /// the caller must limit its fetches.
    pub async fn key_missed(&self) {
        self.missed.notified().await;
    }

    /// Returns the claims of a token that names the key `key_id`. If no known key has signed it, waits for a fetch:
    /// the provider may have added that key, or replaced it and kept its id.
    ///
    /// Fails with [`Defect::KeysUnavailable`] if no fetch has decided within [`KEY_TIMEOUT`].
    pub(super) async fn verify(&self, key_id: Option<&str>, token: &[u8]) -> Result<Value, Defect> {
        let arrived_at = Instant::now();
        let mut keys = self.keys.subscribe();
        loop {
            // Checking a signature takes too long to hold the lock.
            let Keys { set, requested_at, .. } = keys.borrow_and_update().clone();
            let verdict = set.verify(key_id, token, &self.rules);
            let lacks_key = matches!(verdict, Err(Defect::UnknownKey | Defect::WrongSignature));
            // Only a fetch that began after the token arrived shows that the key does not exist. An earlier one may
            // have just missed a rotation, and many clients take a rejected token for a fatal error.
            if !lacks_key || requested_at >= Some(arrived_at) {
                return verdict;
            }
            self.missed.notify_one();
            if !matches!(timeout_at(arrived_at + KEY_TIMEOUT, keys.changed()).await, Ok(Ok(()))) {
                return Err(Defect::KeysUnavailable);
            }
        }
    }
}
