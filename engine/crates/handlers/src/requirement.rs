//! The permission that a client needs before the handler of its request runs. A handler cannot be listed in the
//! [table](super::table) without one, so a new API cannot go unchecked by omission.

use walrus_context::access::{Operation, Resource};
use walrus_server::kafka::authorize::require;
use walrus_server::kafka::errors::{ApiError, Code};
use walrus_server::kafka::handler::RequestContext;

/// What a client needs before the handler of its `Request` runs.
pub(crate) trait Requirement<Request, Response> {
    /// Returns the function that responds in place of the handler, or `None` if the client meets the requirement.
    fn denial(self, context: &RequestContext<'_>) -> Option<impl FnOnce(Request) -> Response>;
}

/// A request that can fail as a whole.
pub(crate) trait Reject<Response> {
    /// Builds a response with the error in the fields that the API has for that.
    fn reject(self, error: ApiError) -> Response;
}

/// The requirement of an API whose handler always runs.
pub(crate) enum NoClusterPermission {
    /// Every client that has logged in may use it.
    Login,
    /// The handler checks each resource that the request names, and omits from lists what the client may not describe.
    PerResource,
}

impl<Request, Response> Requirement<Request, Response> for NoClusterPermission {
    fn denial(self, _: &RequestContext<'_>) -> Option<impl FnOnce(Request) -> Response> {
        None::<fn(Request) -> Response>
    }
}

/// The requirement of an API that needs an operation on the cluster.
pub(crate) enum ClusterPermission {
    OnCluster(Operation),
    /// Also needs secure mode. In open mode, users, ACLs and quotas would not be enforced.
    OnSecureCluster(Operation),
}

impl<Request: Reject<Response>, Response> Requirement<Request, Response> for ClusterPermission {
    fn denial(self, context: &RequestContext<'_>) -> Option<impl FnOnce(Request) -> Response> {
        let error = match self {
            Self::OnSecureCluster(_) if context.broker.security.is_none() => {
                // This is the error of a Kafka broker without an authorizer, which tools that mirror ACLs do not retry.
                let text =
                    "this cluster has no users, ACLs or quotas; start its nodes with --security-dir to enable them";
                (Code::SecurityDisabled, text.to_owned())
            }
            Self::OnCluster(operation) | Self::OnSecureCluster(operation) => {
                require(&context.session, operation, Resource::Cluster).err()?
            }
        };
        Some(|request: Request| request.reject(error))
    }
}
