//! Remembers the passwords that were right, for a protocol that repeats the password in every request.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::access::{Access, User};
use crate::crypto::Hash;
use crate::{Password, Principal, Scram, Secret};

/// Holds one keyed hash per user, which is valid for as long as the user's credentials stay the same.
#[derive(Debug, Default)]
pub struct PasswordCache(Mutex<BTreeMap<String, Entry>>);

#[derive(Debug)]
struct Entry {
    principal: Principal,
    /// What the password was checked against. `None` for the superuser, whose password changes only with a restart.
    user: Option<User>,
    key: Secret,
    hash: Secret,
}

impl Entry {
    fn is_current(&self, access: &Access) -> bool {
        access.users.get(self.principal.name()) == self.user.as_ref()
    }
}

impl PasswordCache {
    /// Returns the principal if the password is known to be right. `None` does not mean that it is wrong.
    pub fn find(&self, user: &str, password: &Password, access: &Access) -> Option<Principal> {
        let entries = self.0.lock();
        let entry = entries.get(user).filter(|entry| entry.is_current(access))?;
        Hash::is_equal(&hash(&entry.key, password)?, &entry.hash).then(|| entry.principal.clone())
    }

    /// Remembers a password that was checked against `access`, and forgets those of changed and deleted users.
    pub fn insert(&self, principal: &Principal, password: &Password, access: &Access) {
        let Ok(key) = Secret::random() else { return };
        let Some(hash) = hash(&key, password) else { return };
        let user = access.users.get(principal.name()).cloned();
        let mut entries = self.0.lock();
        entries.retain(|_, entry| entry.is_current(access));
        entries.insert(principal.name().to_owned(), Entry { principal: principal.clone(), user, key, hash });
    }
}

fn hash(key: &Secret, password: &Password) -> Option<Secret> {
    Hash::of(Scram::Sha256).ok().map(|hash| hash.hmac(key.expose(), password.expose()))
}
