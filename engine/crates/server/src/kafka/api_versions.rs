//! `ApiVersions`: lists the supported APIs, and the cluster's feature level.

use walrus_context::Context;

use super::apis::{Api, SERVED, Served};
use super::errors::Code;
use super::handler::RequestContext;
use super::messages::cluster::{
    ApiVersion, ApiVersionsRequest, ApiVersionsResponse, FinalizedFeatureKey, SupportedFeatureKey,
};
use super::wire::broker_id;

/// The Kafka feature whose version is the cluster's feature level.
pub const LEVEL_FEATURE: &str = "metadata.version";
/// The other features, each with its only version. Clients use transaction version 2 (KIP-890) once they see it.
pub const FIXED_FEATURES: [(&str, i16); 2] = [("transaction.version", 2), ("share.version", 1)];

/// The handler for a client that has logged in.
#[expect(clippy::unused_async, reason = "all handlers are async")]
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
    ApiVersionsResponse { error_code, api_keys, ..features(node) }
}

/// Checks that the client has reached the node that it expects. Another one may have taken over the address.
fn check_address(node: &Context, request: &ApiVersionsRequest<'_>) -> Code {
    let is_other_cluster = request.cluster_id.is_some_and(|id| id != node.metadata.member().cluster_id);
    let is_other_node = request.node_id >= 0 && request.node_id != broker_id(node.config.node_id);
    if is_other_cluster || is_other_node { Code::RebootstrapRequired } else { Code::None }
}

/// Returns the feature fields of an `ApiVersions` response.
fn features(node: &Context) -> ApiVersionsResponse<'static> {
    let supported = node.config.levels;
    // A node that has just joined has not applied the cluster's level yet. Report at least its own minimum, because it
    // could not have joined a cluster with a lower level.
    let level = node.metadata.level().max(supported.min).0 as i16;
    let min_version = supported.min.0 as i16;
    let max_version = supported.max.0 as i16;

    let finalized = |name, level| FinalizedFeatureKey { name, max_version_level: level, min_version_level: level };
    let mut supported_features = vec![SupportedFeatureKey { name: LEVEL_FEATURE, min_version, max_version }];
    let mut finalized_features = vec![finalized(LEVEL_FEATURE, level)];
    for (name, version) in FIXED_FEATURES {
        supported_features.push(SupportedFeatureKey { name, min_version: version, max_version: version });
        finalized_features.push(finalized(name, version));
    }

    ApiVersionsResponse {
        supported_features,
        // Clients trust the response with the highest epoch. The level never falls, so it can serve as the epoch.
        finalized_features_epoch: level.into(),
        finalized_features,
        ..Default::default()
    }
}
