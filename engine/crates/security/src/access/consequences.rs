//! What must end together with a password or a user.
//!
//! The node that proposes a change adds these to it as further changes. They therefore work at every feature level, and
//! each has its line in the audit log.

use super::{Access, Change};
use crate::acl::Permission;
use crate::principal::PREFIX;
use crate::quota::Entity;
use crate::{Credential, Scram};

impl Access {
    /// Returns `change` and what follows from it, in the order in which to apply them.
    pub fn with_consequences(&self, change: Change) -> Vec<Change> {
        match &change {
            Change::SetCredentials { user, credentials } => {
                let outdated = self.outdated_by(user, credentials);
                [change].into_iter().chain(outdated).collect()
            }
            // The rights go first, so that no failure in between leaves them without their user.
            Change::DeleteCredentials { user, scrams } if self.ends_user(user, scrams) => {
                self.removal_of_rights(user).into_iter().chain([change]).collect()
            }
            _ => vec![change],
        }
    }

    /// Returns the deletion of the credential that would keep the old password valid.
    ///
    /// A request carries only a salted hash, so nothing tells whether two credentials have the same password. Replacing
    /// a credential counts as a new password, and adding a mechanism does not. Kafka's tools set one mechanism per
    /// request, so their first request deletes the other credential, and their second adds it again.
    fn outdated_by(&self, user: &str, new: &[Credential]) -> Option<Change> {
        let old = &self.users.get(user)?.credentials;
        let is_named = |credential: &Credential| new.iter().any(|it| it.scram() == credential.scram());
        // A request that is sent again replaces nothing.
        let replaces = old.iter().any(|credential| is_named(credential) && !new.contains(credential));
        let scrams: Vec<Scram> = old.iter().filter(|it| !is_named(it)).map(Credential::scram).collect();
        (replaces && !scrams.is_empty()).then(|| Change::DeleteCredentials { user: user.to_owned(), scrams })
    }

    /// Returns true if deleting these credentials would succeed, and leave none.
    fn ends_user(&self, user: &str, scrams: &[Scram]) -> bool {
        self.users.get(user).is_some_and(|user| {
            user.credentials.len() == scrams.len() && user.credentials.iter().all(|it| scrams.contains(&it.scram()))
        })
    }

    /// Returns the changes that remove the quotas of `user` and the ACLs that allow it something. Its denials stay:
    /// without them, the ACLs for all users would give more to the next user of that name.
    pub fn removal_of_rights(&self, user: &str) -> Vec<Change> {
        let is_own = |principal: &str| principal.strip_prefix(PREFIX) == Some(user);
        let acls = self.acls.iter().filter(|acl| acl.permission == Permission::Allow && is_own(&acl.principal));
        let mut changes: Vec<_> = acls.cloned().map(Change::DeleteAcl).collect();

        for (parts, quota) in self.quotas.entries().filter(|(parts, _)| parts.contains(&(Entity::USER, Some(user)))) {
            let entity = Entity::from_parts(parts).expect("they are the parts of an entity");
            changes.extend(quota.keys().map(|&kind| Change::SetQuota { entity: entity.clone(), kind, rate: None }));
        }
        changes
    }
}
