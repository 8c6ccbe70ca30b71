//! Decides what a client may do. `docs/acls.md` lists what each request needs.
//!
//! Every connection has a [`Session`]. Requests are checked on the node that the client is connected to, so a request
//! that another node has forwarded carries no principal.

pub mod audit;

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;
use walrus_security::Principal;
use walrus_security::access::AccessSnapshot;
use walrus_security::acl::Rules;
pub use walrus_security::acl::{Operation, Resource, ResourceType};

use crate::error::{BrokerError, ErrorKind};
use crate::log::Log;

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
}

impl Login {
    fn load_rules(&mut self) -> Rules {
        // The first caller compiles the ACLs, which must not happen under the lock that the Raft thread needs.
        let access = Arc::clone(&self.access.borrow_and_update());
        access.rules(&self.principal, self.host)
    }
}

impl Session {
    /// Returns the session of a client in open mode, which is allowed everything.
    pub fn open() -> Self {
        Session { login: None, rules: Rules::ALLOW_ALL }
    }

    /// Returns the session of a client that has logged in from `host`.
    pub fn new(log: &Log, principal: Principal, host: IpAddr) -> Self {
        let mut login = Login { principal, host: host.to_canonical(), access: log.metadata.access() };
        Session { rules: login.load_rules(), login: Some(login) }
    }

    /// Returns the client's principal, or `None` in open mode.
    pub fn principal(&self) -> Option<&Principal> {
        self.login.as_ref().map(|login| &login.principal)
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

    /// Completes when the client's user has been deleted. The caller must then close the connection.
    pub fn user_deleted(&self) -> impl Future<Output = ()> + use<> {
        let watched = self.login.clone().map(|Login { principal, mut access, .. }| {
            Box::pin(async move { access.wait_for(|access| access.has_deleted(&principal)).await.is_ok() })
        });
        async move {
            if let Some(is_deleted) = watched
                && is_deleted.await
            {
                return;
            }
            std::future::pending().await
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
        if self.allows(operation, resource) { Ok(()) } else { Err(self.deny(operation, resource)) }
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
