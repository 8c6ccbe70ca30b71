//! `ExportAccess` and `ImportAccess`, with which `walrus-cli` backs up and restores the users, ACLs and quotas.
//!
//! Kafka's APIs cannot do that: they never reveal a credential, and set one only from its salted password. An attacker
//! with a credential can guess its password offline, so only a client with all rights gets it, over TLS or loopback.

use walrus_context::access::{Resource, audit};
use walrus_security::Credential;
use walrus_security::access::Change;
use walrus_security::acl::ResourceType;
use walrus_server::connection::Close;
use walrus_server::kafka::authorize::require;
use walrus_server::kafka::errors::{ApiError, Code};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::backups::{AccessResponse, ExportAccessRequest, ImportAccessRequest};

use super::{Entry, apply, current_access, invalid};
use crate::requirement::Reject;

pub(crate) async fn export(context: &RequestContext<'_>, request: ExportAccessRequest) -> AccessResponse {
    if let Err(error) = authorize(context) {
        return request.reject(error);
    }
    let changes = match current_access(context).await {
        Ok(access) => access.to_changes(),
        Err(error) => return request.reject(error),
    };
    audit::changed(&context.session, "exported the users' credentials, the ACLs and the quotas", "the cluster");
    AccessResponse { changes: serde_json::to_vec(&changes).expect("changes are JSON"), ..Default::default() }
}

pub(crate) async fn import(
    context: &RequestContext<'_>,
    request: ImportAccessRequest<'_>,
) -> Result<AccessResponse, Close> {
    let changes = match authorize(context).and_then(|()| parse(request.changes)) {
        Ok(changes) => changes,
        Err(error) => return Ok(request.reject(error)),
    };
    let error = apply(context, vec![Ok(changes)]).await?.into_iter().find_map(Result::err);
    Ok(error.map_or_default(failure))
}

fn authorize(context: &RequestContext<'_>) -> Result<(), ApiError> {
    for operation in ResourceType::Cluster.operations() {
        require(&context.session, *operation, Resource::Cluster)?;
    }
    if !context.port.is_confidential {
        let text = "credentials are not sent without encryption; connect over TLS or to a loopback listener";
        return Err((Code::UnacceptableCredential, text.to_owned()));
    }
    Ok(())
}

fn parse(json: &[u8]) -> Entry {
    // The parser's error could quote a key.
    let changes: Vec<Change> = serde_json::from_slice(json)
        .map_err(|_| invalid("the changes cannot be parsed; use a walrus-cli of the broker's release"))?;
    for change in &changes {
        change.validate().map_err(|error| invalid(&error))?;
        match change {
            Change::SetCredentials { credentials, .. } => {
                credentials.iter().try_for_each(Credential::validate).map_err(|error| invalid(&error))?;
            }
            Change::CreateAcl(_) | Change::SetQuota { rate: Some(_), .. } => {}
            _ => return Err(invalid("an import cannot delete anything")),
        }
    }
    Ok(changes)
}

fn failure((error_code, error_message): ApiError) -> AccessResponse {
    AccessResponse { error_code, error_message, changes: Vec::new() }
}

impl Reject<AccessResponse> for ExportAccessRequest {
    fn reject(self, error: ApiError) -> AccessResponse {
        failure(error)
    }
}

impl Reject<AccessResponse> for ImportAccessRequest<'_> {
    fn reject(self, error: ApiError) -> AccessResponse {
        failure(error)
    }
}
