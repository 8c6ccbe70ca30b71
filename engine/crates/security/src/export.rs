//! Turns the users, ACLs and quotas into the changes that create them, for a backup.

use crate::access::{Access, Change};
use crate::acl::Permission;
use crate::quota::Entity;

impl Access {
    /// Returns the changes that give an empty cluster this state. The ACLs that allow come last, so that no user has more
    /// rights after a part of the changes than after all.
    pub fn to_changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (name, user) in &self.users {
            // In one change with the other credential, a superseded one would pass for the current password.
            let (old, current) = user.credentials.iter().cloned().partition(|it| user.superseded == Some(it.scram()));
            let steps: [Vec<_>; 2] = [old, current];
            let steps = steps.into_iter().filter(|credentials| !credentials.is_empty());
            changes.extend(steps.map(|credentials| Change::SetCredentials { user: name.clone(), credentials }));
        }

        for (parts, quota) in self.quotas.entries() {
            let entity = Entity::from_parts(parts).expect("the parts come from an entity");
            let set = |(&kind, &rate)| Change::SetQuota { entity: entity.clone(), kind, rate: Some(rate) };
            changes.extend(quota.iter().map(set));
        }

        for permission in [Permission::Deny, Permission::Allow] {
            changes.extend(self.acls.iter().filter(|acl| acl.permission == permission).cloned().map(Change::CreateAcl));
        }
        changes
    }
}
