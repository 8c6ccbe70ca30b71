//! `ApiVersions`: lists the supported APIs, and the cluster's feature level.

use super::admin::features;
use super::apis::{Api, SERVED, Served};
use super::errors::Code;
use super::handler::RequestContext;
use super::messages::cluster::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};
use super::wire::broker_id;
use crate::context::Context;

pub async fn api_versions<'a>(
    context: &RequestContext<'_>,
    request: ApiVersionsRequest<'a>,
) -> ApiVersionsResponse<'a> {
    describe(&context.broker.context, context.version, context.client_id, &request)
}

/// Lists the APIs. A request that is too new gets `UNSUPPORTED_VERSION` and the same list, so that the client can retry
/// with a supported version.
pub(super) fn describe(
    node: &Context,
    version: i16,
    client_id: Option<&str>,
    request: &ApiVersionsRequest<'_>,
) -> ApiVersionsResponse<'static> {
    let is_supported = Api::find(Api::Versions as i16, version).is_some();
    let error_code = if is_supported { check_address(node, request) } else { Code::UnsupportedVersion };
    let describe = |served: &Served| ApiVersion {
        api_key: served.api as i16,
        min_version: *served.versions.start(),
        max_version: *served.versions.end(),
    };
    // List Walrus's own APIs only for `walrus-cli`. Other clients guess the Kafka version from this list, and may not
    // cope with keys that Kafka does not have.
    let is_listed = |served: &&Served| !served.api.is_extension() || client_id == Some("walrus-cli");
    let api_keys = SERVED.iter().filter(is_listed).map(describe).collect();
    ApiVersionsResponse { error_code, api_keys, ..features::describe(node) }
}

/// Checks that the client has reached the node that it expects. Another one may have taken over the address.
fn check_address(node: &Context, request: &ApiVersionsRequest<'_>) -> Code {
    let is_other_cluster = request.cluster_id.is_some_and(|id| id != node.metadata.member().cluster_id);
    let is_other_node = request.node_id >= 0 && request.node_id != broker_id(node.config.node_id);
    if is_other_cluster || is_other_node { Code::RebootstrapRequired } else { Code::None }
}
