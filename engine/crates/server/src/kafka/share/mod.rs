//! The APIs of share groups (KIP-932). [`walrus_broker::share_groups`] does the work.

mod acks;
mod fetch;
pub mod session;

use walrus_broker::share_groups;
use walrus_context::access::{Operation, Session};
use walrus_coordinators::groups::GroupError;

pub(super) use self::session::KeptSession;
use super::authorize::Guarded;
use super::errors::{ApiError, Code};

pub fn explain(error: &GroupError) -> ApiError {
    (error.into(), share_groups::explain(error).text.to_string())
}

pub fn invalid(text: &str) -> ApiError {
    (Code::InvalidRequest, text.to_owned())
}

/// Returns the name of a group if the operation is allowed on it.
pub fn check_group<'a>(session: &Session, group: Guarded<'a>, operation: Operation) -> Result<&'a str, ApiError> {
    let name = group.group(session, operation).map_err(|error| explain(&error))?;
    if name.is_empty() { Err(invalid("the group id must not be empty")) } else { Ok(name) }
}
