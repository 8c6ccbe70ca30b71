//! The APIs that manage ACLs, quotas and users. [`super::requirement`] checks the permission before a handler runs.
//!
//! Any node serves them. A description includes every change that was acknowledged before the request, and the node has
//! applied a change before it responds.
//!
//! In open mode nothing would be enforced, so every change is rejected. Requests that list users or quotas still
//! succeed with an empty list, as in a new Kafka cluster, because admin tools send them automatically.

pub(crate) mod acls;
pub(crate) mod backup;
pub(crate) mod delegation_tokens;
pub(crate) mod quotas;
pub(crate) mod users;

use std::num::NonZeroU64;
use std::sync::Arc;

use walrus_broker::Broker;
use walrus_context::access::{Session, audit};
use walrus_context::error::BrokerError;
use walrus_security::access::{AccessSnapshot, Change, ChangeError};
use walrus_security::acl::Acl;
use walrus_security::quota::{Entity, QuotaKind};
use walrus_server::connection::Close;
use walrus_server::kafka::errors::{ApiError, Code, api_error};
use walrus_server::kafka::handler::RequestContext;

/// The changes that one entry of a request asks for, or why the entry is rejected.
type Entry = Result<Vec<Change>, ApiError>;

/// Returns the users, ACLs and quotas, with all changes that were committed before the call.
async fn current_access<'a>(context: &'a RequestContext<'_>) -> Result<&'a AccessSnapshot, ApiError> {
    // A cluster that once ran in secure mode still stores its users, which an anonymous client must not see.
    if context.broker.security.is_none() {
        return Ok(context.access.get_or_init(Arc::default));
    }
    let metadata = &context.broker.context.metadata;
    metadata.catch_up().await.map_err(|error| api_error(&error.into()))?;
    Ok(context.access.get_or_init(|| Arc::clone(&metadata.access().borrow())))
}

/// Applies and audits the changes of the valid entries. Returns one result for each entry.
async fn apply(context: &RequestContext<'_>, entries: Vec<Entry>) -> Result<Vec<Result<(), ApiError>>, Close> {
    // Run the change in a separate task. The handler is dropped if its connection closes, for example when a user
    // deletes itself, and the change would then take effect without a line in the audit log.
    let task = tokio::spawn(change_access(Arc::clone(&context.broker), context.session.clone(), entries));
    task.await.map_err(|_| Close::Io)
}

async fn change_access(broker: Arc<Broker>, session: Session, entries: Vec<Entry>) -> Vec<Result<(), ApiError>> {
    let changes: Vec<Change> = entries.iter().flatten().flatten().cloned().collect();
    let mut outcomes =
        broker.context.metadata.change_access(&changes).await.map(Vec::into_iter).map_err(BrokerError::from);
    let mut conclude = |change: &Change| {
        let (action, subject) = audit_text(change);
        if outcomes.is_err() {
            audit::outcome(&session, action, &subject, &outcomes);
        }
        match outcomes.as_mut().map_err(|rejection| api_error(rejection))?.next().expect("one for each change") {
            Ok(()) => audit::changed(&session, action, subject),
            // Another request has deleted the ACL in the meantime, which counts as success.
            Err(ChangeError::NotFound(_)) if matches!(change, Change::DeleteAcl(_)) => {}
            Err(error @ ChangeError::NotFound(_)) => return Err((Code::ResourceNotFound, error.to_string())),
            Err(error @ ChangeError::Full { .. }) => return Err((Code::PolicyViolation, error.to_string())),
            Err(ChangeError::Invalid(error)) => return Err(invalid(&error)),
        }
        Ok(())
    };
    // `conclude` takes one outcome from the list for each change. Collect all results of an entry before looking for an
    // error: stopping at the first one would match the later changes with the wrong outcomes.
    entries
        .into_iter()
        .map(|entry| entry?.iter().map(&mut conclude).collect::<Vec<_>>().into_iter().collect())
        .collect()
}

/// Returns the action and the subject of a change in the audit log.
fn audit_text(change: &Change) -> (&'static str, String) {
    let rule = |acl: &Acl| {
        let Acl { resource_type, resource_name, pattern_type, principal, host, operation, permission } = acl;
        format!("{permission} {principal} from {host} to {operation} {resource_type} {resource_name} ({pattern_type})")
    };
    match change {
        Change::SetCredentials { user, credentials } => {
            let names: Vec<_> = credentials.iter().map(|credential| credential.scram().name()).collect();
            ("set a user's credentials", format!("{user} ({})", names.join(", ")))
        }
        Change::DeleteCredentials { user, scrams } => {
            let names: Vec<_> = scrams.iter().map(|scram| scram.name()).collect();
            ("deleted a user's credentials", format!("{user} ({})", names.join(", ")))
        }
        Change::CreateAcl(acl) => ("created an ACL", rule(acl)),
        Change::DeleteAcl(acl) => ("deleted an ACL", rule(acl)),
        Change::SetQuota { entity: Entity::User(user), kind, rate } => {
            let owner = user.as_ref().map_or_else(|| "the default".to_owned(), |user| format!("User:{user}"));
            quota_text(&owner, *kind, *rate)
        }
        Change::SetQuota { entity, kind, rate } => quota_text(&entity.to_string(), *kind, *rate),
    }
}

fn quota_text(owner: &str, kind: QuotaKind, rate: Option<NonZeroU64>) -> (&'static str, String) {
    match rate {
        Some(rate) => ("set a quota", format!("{}={} for {owner}", kind.name(), kind.key().unit.encode(rate.get()))),
        None => ("removed a quota", format!("{} for {owner}", kind.name())),
    }
}

fn invalid(problem: &(impl ToString + ?Sized)) -> ApiError {
    (Code::InvalidRequest, problem.to_string())
}
