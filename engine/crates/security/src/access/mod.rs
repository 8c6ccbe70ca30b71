//! The users, ACLs and quotas of a cluster. They are part of the replicated metadata, so [`Access::apply`] must give
//! the same result in every release, and that includes its limits.

mod consequences;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::ops::Deref;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};
use walrus_common::collections::SortCold;

use crate::acl::{Acl, Index, Rules};
use crate::quota::{Entity, QuotaKind, Quotas};
use crate::{Credential, Principal, Scram, Secret, SecurityError, check_user_name, require};

/// A user who logs in with a password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// The number of the metadata command that created the user. It tells a user from an earlier one of the same name.
    pub id: u64,
    /// One or two credentials, in the order of [`Scram::ALL`].
    pub credentials: Vec<Credential>,
    /// The variant whose credential was not part of the last change of the password. It may belong to a password that
    /// has leaked, so only logins that name this variant use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) superseded: Option<Scram>,
}

/// One atomic change. Applying it twice has the same effect as applying it once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Change {
    /// Adds or replaces credentials, and creates the user if necessary. A credential of another variant stays valid
    /// for logins that name that variant. See [`Access::with_consequences`].
    SetCredentials { user: String, credentials: Vec<Credential> },
    /// Deletes credentials, all of which must exist. The user is deleted with the last one.
    DeleteCredentials { user: String, scrams: Vec<Scram> },
    /// Adds an ACL unless it exists.
    CreateAcl(Acl),
    /// Deletes an ACL, which must exist.
    DeleteAcl(Acl),
    /// Sets a limit in the unit of its kind, or removes it.
    SetQuota { entity: Entity, kind: QuotaKind, rate: Option<NonZeroU64> },
}

/// Why a [`Change`] had no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Invalid(#[from] SecurityError),
    #[error("the {0} does not exist")]
    NotFound(&'static str),
    #[error("the cluster already has the maximum of {limit} {what}; delete some first")]
    Full { what: &'static str, limit: usize },
}

impl Change {
    /// Checks what does not depend on the current state.
    pub fn validate(&self) -> Result<(), SecurityError> {
        let check_count = |count| require((1..=Scram::ALL.len()).contains(&count), "name one or two SCRAM mechanisms");
        match self {
            Change::SetCredentials { user, credentials } => check_user_name(user).and(check_count(credentials.len())),
            Change::DeleteCredentials { user, scrams } => check_user_name(user).and(check_count(scrams.len())),
            Change::CreateAcl(acl) | Change::DeleteAcl(acl) => acl.validate(),
            Change::SetQuota { entity, kind, rate } => {
                entity.validate(*kind)?;
                let is_admin = matches!(entity, Entity::User(Some(user)) if user == Principal::ADMIN);
                require(
                    !is_admin || rate.is_none() || QuotaKind::RATES.contains(kind),
                    "admin is exempt from the limits on what a user holds; give the application a user of its own",
                )
            }
        }
    }

    /// Returns the one reason for which [`Access::apply`] can skip this change.
    pub fn skip_reason(&self) -> ChangeError {
        match self {
            Change::SetCredentials { .. } => ChangeError::Full { what: "users", limit: Access::USERS_MAX },
            Change::DeleteCredentials { .. } => ChangeError::NotFound("credential"),
            Change::CreateAcl(_) => ChangeError::Full { what: "ACLs", limit: Access::ACLS_MAX },
            Change::DeleteAcl(_) => ChangeError::NotFound("ACL"),
            Change::SetQuota { .. } => ChangeError::Full { what: "quotas", limit: Quotas::USERS_MAX },
        }
    }
}

/// Users, ACLs and quotas.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Access {
    /// The number of the last metadata command that was applied here, or 0.
    pub version: u64,
    /// Users by name. The superuser is not among them.
    pub users: BTreeMap<String, User>,
    pub acls: BTreeSet<Acl>,
    pub quotas: Quotas,
    /// Determines the salts of unknown users, which must agree on all nodes. The first command sets it.
    pub(crate) seed: Option<Secret>,
}

impl Access {
    pub const USERS_MAX: usize = 10_000;
    pub const ACLS_MAX: usize = 20_000;

    /// Applies the metadata command with this `number`. Returns one flag per change, which is false
    /// if it was skipped.
    pub fn apply(&mut self, number: u64, seed: &Secret, changes: &[Change]) -> Vec<bool> {
        self.version = number;
        self.seed.get_or_insert_with(|| seed.clone());
        changes.iter().map(|change| self.apply_one(change)).collect()
    }

    fn apply_one(&mut self, change: &Change) -> bool {
        match change {
            Change::SetCredentials { user, credentials } => self.set_credentials(user, credentials),
            Change::DeleteCredentials { user, scrams } => self.delete_credentials(user, scrams),
            Change::CreateAcl(acl) => {
                self.acls.contains(acl) || self.acls.len() < Self::ACLS_MAX && self.acls.insert(acl.clone())
            }
            Change::DeleteAcl(acl) => self.acls.remove(acl),
            Change::SetQuota { entity, kind, rate } => self.quotas.set(entity, *kind, *rate),
        }
    }

    fn set_credentials(&mut self, name: &str, credentials: &[Credential]) -> bool {
        if self.users.len() >= Self::USERS_MAX && !self.users.contains_key(name) {
            return false;
        }
        let new = User { id: self.version, credentials: Vec::new(), superseded: None };
        let user = self.users.entry(name.to_owned()).or_insert(new);
        for credential in credentials {
            user.credentials.retain(|old| old.scram() != credential.scram());
            user.credentials.push(credential.clone());
        }
        user.credentials.sort_cold_by_key(Credential::scram);
        user.superseded = user.credentials.iter().find(|old| !credentials.contains(old)).map(Credential::scram);
        true
    }

    fn delete_credentials(&mut self, name: &str, scrams: &[Scram]) -> bool {
        let Some(User { credentials, .. }) = self.users.get_mut(name) else { return false };
        if !scrams.iter().all(|scram| credentials.iter().any(|credential| credential.scram() == *scram)) {
            return false;
        }
        credentials.retain(|credential| !scrams.contains(&credential.scram()));
        if credentials.is_empty() {
            self.users.remove(name);
        }
        true
    }

    /// Returns true if the principal's user, or the credential with which it has logged in, no longer exists. Its
    /// connections must then be closed.
    pub fn has_revoked(&self, principal: &Principal) -> bool {
        let Some(id) = principal.user_id else { return false };
        let Some(user) = self.users.get(principal.name()) else { return true };
        user.id != id || principal.credential.as_deref().is_some_and(|used| !user.credentials.contains(used))
    }
}

/// An unchanging copy of [`Access`] that all connections of a node share.
#[derive(Debug, Default)]
pub struct AccessSnapshot {
    access: Access,
    /// Compiled on first use, which keeps that work off the Raft thread.
    index: OnceLock<Index>,
    is_half_open: bool,
}

impl AccessSnapshot {
    pub fn new(access: Access) -> Self {
        AccessSnapshot { access, index: OnceLock::new(), is_half_open: false }
    }

    /// Sets [`AccessSnapshot::is_half_open`].
    #[must_use]
    pub fn with_half_open(self, is_half_open: bool) -> Self {
        AccessSnapshot { is_half_open, ..self }
    }

    /// Returns true if this node still serves the clients of open mode. The ACLs of `ANONYMOUS` are then a dry run.
    pub fn is_half_open(&self) -> bool {
        self.is_half_open
    }

    /// Returns what `principal` may do from `host`.
    pub fn rules(&self, principal: &Principal, host: IpAddr) -> Rules {
        if principal.is_admin() {
            Rules::ALLOW_ALL
        } else if self.has_revoked(principal) {
            Rules::DENY_ALL
        } else {
            let is_dry_run = self.is_half_open && principal.name() == Principal::ANONYMOUS;
            self.index.get_or_init(|| Index::new(&self.acls)).rules(principal, host).with_dry_run(is_dry_run)
        }
    }
}

impl Deref for AccessSnapshot {
    type Target = Access;

    fn deref(&self) -> &Access {
        &self.access
    }
}
