//! Decides what a client may do. `docs/reference/acls.md` lists what each request needs.
//!
//! Every connection has a [`Session`]. Requests are checked on the node that the client is connected to, so a request
//! that another node has forwarded carries no principal.

pub mod audit;
mod dry_run;
mod failed_login;
mod line_limit;
pub mod quotas;

use std::net::IpAddr;
use std::num::NonZeroU64;
use std::sync::Arc;

use tokio::sync::watch;
use walrus_raft::Metadata;
use walrus_security::Principal;
use walrus_security::access::AccessSnapshot;
use walrus_security::acl::Rules;
pub use walrus_security::acl::{Operation, Resource, ResourceType};
use walrus_security::quota::ClientMatch;

pub use self::failed_login::reject_login;
use self::quotas::QuotaKind;
use crate::error::{BrokerError, ErrorKind};

/// A client's identity and its current rules. A check that succeeds neither allocates nor locks.
#[derive(Debug, Clone)]
pub struct Session {
    /// `None` in open mode.
    login: Option<Login>,
    rules: Rules,
}

#[derive(Debug, Clone)]
struct Login {
    principal: Principal,
    host: IpAddr,
    access: watch::Receiver<Arc<AccessSnapshot>>,
    /// The version of the ACLs from which the rules were loaded.
    version: u64,
}

impl Login {
    fn load_rules(&mut self) -> Rules {
        // Clone the snapshot to release the channel's lock first. The first call of `rules` compiles the ACLs, and
        // holding the lock meanwhile would block the Raft thread when it publishes a change.
        let access = Arc::clone(&self.access.borrow_and_update());
        self.version = access.version;
        access.rules(&self.principal, self.host)
    }
}

impl Session {
    /// Returns the session of a client in open mode, which is allowed everything.
    pub fn open() -> Self {
        Session { login: None, rules: Rules::ALLOW_ALL }
    }

    /// Returns a session from which all topics and groups are hidden.
    pub fn without_permissions() -> Self {
        Session { rules: Rules::DENY_ALL, ..Session::open() }
    }

    /// Returns the session of a client that has logged in from `host`.
    pub fn new(metadata: &Metadata, principal: Principal, host: IpAddr) -> Self {
        let mut login = Login { principal, host: host.to_canonical(), access: metadata.access(), version: 0 };
        Session { rules: login.load_rules(), login: Some(login) }
    }

    /// Returns the client's principal, or `None` in open mode.
    pub fn principal(&self) -> Option<&Principal> {
        self.login.as_ref().map(|login| &login.principal)
    }

    /// Returns the user that shared budgets are charged to, or `None` in open mode. See [`Principal::owner`].
    pub fn owner(&self) -> Option<&str> {
        self.principal()?.owner()
    }

    /// Returns the client's address, or `None` in open mode.
    pub fn host(&self) -> Option<IpAddr> {
        self.login.as_ref().map(|login| login.host)
    }

    /// Reloads the rules if the cluster's users or ACLs have changed. Otherwise it costs one atomic load.
    #[inline]
    pub fn refresh(&mut self) {
        if let Some(login) = &mut self.login
            && login.access.has_changed().unwrap_or(false)
        {
            self.rules = login.load_rules();
        }
    }

    /// Returns a number that changes whenever [`Session::refresh`] loads other rules.
    pub fn version(&self) -> u64 {
        self.login.as_ref().map_or(0, |login| login.version)
    }

    /// Completes when [`Session::refresh`] has something to load.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let access = self.login.as_ref().map(|login| login.access.clone());
        async move {
            if let Some(mut access) = access
                && access.changed().await.is_ok()
            {
                return;
            }
            std::future::pending::<()>().await;
        }
    }

    /// Returns the current limit of the user's connections with this client id, in the unit of its kind.
    fn quota(&self, client_id: &str, kind: QuotaKind) -> Option<(NonZeroU64, ClientMatch)> {
        let login = self.login.as_ref()?;
        login.access.borrow().quotas.client_limit(login.principal.name(), client_id, kind)
    }

    /// Returns true if the client's user has been deleted, or the password of its login has been replaced.
    pub fn is_revoked(&self) -> bool {
        self.login.as_ref().is_some_and(|login| login.access.borrow().has_revoked(&login.principal))
    }

    /// Completes when the session [is revoked](Session::is_revoked). The caller must then close the connection.
    pub fn revoked(&self) -> impl Future<Output = ()> + use<> {
        let watched = self.login.clone().map(|Login { principal, mut access, .. }| {
            Box::pin(async move { access.wait_for(|access| access.has_revoked(&principal)).await.is_ok() })
        });
        async move {
            if let Some(is_revoked) = watched
                && is_revoked.await
            {
                return;
            }
            std::future::pending::<()>().await;
        }
    }

    /// Returns true if the operation is allowed. Use it to filter a list: a denial is not audited.
    #[inline]
    pub fn allows(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.rules.allows(operation, resource)
    }

    /// Fails with `Forbidden` and audits the denial unless the operation is allowed.
    #[inline]
    pub fn require(&self, operation: Operation, resource: Resource<'_>) -> Result<(), BrokerError> {
        if !self.allows(operation, resource) {
            return Err(self.deny(operation, resource));
        }
        if self.rules.would_deny(operation, resource) {
            dry_run::log_denial(self, operation, resource);
        }
        Ok(())
    }

    /// Returns true if the operation is allowed on at least one possible resource of the type.
    pub fn allows_any(&self, operation: Operation, resource_type: ResourceType) -> bool {
        self.rules.allows_any(operation, resource_type)
    }

    /// Returns the allowed operations as Kafka's `authorized_operations` bit field.
    pub fn authorized_operations(&self, resource: Resource<'_>) -> i32 {
        self.rules.authorized_operations(resource)
    }

    /// Returns true if Create is allowed on the topic or on the cluster.
    pub fn may_create(&self, topic: &str) -> bool {
        self.allows(Operation::Create, Resource::Cluster) || self.allows(Operation::Create, Resource::Topic(topic))
    }

    /// Like [`Session::require`], for [`Session::may_create`].
    pub fn require_create(&self, topic: &str) -> Result<(), BrokerError> {
        if self.allows(Operation::Create, Resource::Cluster) {
            return Ok(());
        }
        self.require(Operation::Create, Resource::Topic(topic))
    }

    #[cold]
    fn deny(&self, operation: Operation, resource: Resource<'_>) -> BrokerError {
        audit::denied(self, operation, resource);
        let user = self.principal().map_or(Principal::ANONYMOUS, Principal::name);
        // The text omits the resource's name, which a client that sent a topic id must not learn.
        let what = match resource {
            Resource::Topic(_) => "this topic",
            Resource::Group(_) => "this group",
            Resource::Cluster => "the cluster",
            Resource::TransactionalId(_) => "this transactional id",
        };
        let text = format!("User:{user} lacks the permission {operation} on {what}; ask an administrator for an ACL");
        BrokerError::new(ErrorKind::Forbidden(resource.resource_type()), text)
    }
}

/// Returns the resource whose ACLs protect a topic or partition of the text protocol: `orders/3` belongs to `orders`.
#[inline]
pub fn topic_of(name: &str) -> Resource<'_> {
    Resource::Topic(name.split_once('/').map_or(name, |(topic, _)| topic))
}
