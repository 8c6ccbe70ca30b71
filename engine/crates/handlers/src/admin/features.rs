//! Kafka's feature flags. `metadata.version` is the cluster's feature level: both fix the formats that nodes exchange
//! and store, and both are raised after a rolling upgrade. The other features are always on.

use std::ops::RangeInclusive;

use walrus_broker::Broker;
use walrus_common::level::Level;
use walrus_context::access::{Session, audit};
use walrus_context::error::ErrorKind;
use walrus_server::kafka::api_versions::{FIXED_FEATURES, LEVEL_FEATURE};
use walrus_server::kafka::errors::{ApiError, Code, api_error, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::cluster::{
    FeatureUpdateKey, UpdatableFeatureResult, UpdateFeaturesRequest, UpdateFeaturesResponse,
};

use crate::requirement::Reject;

/// The `upgrade_type` that raises a level. The others lower it.
const UPGRADE: i8 = 1;
const UPGRADE_TYPES: RangeInclusive<i8> = UPGRADE..=3;

/// Applies all updates or none.
pub(crate) async fn update_features<'a>(
    context: &RequestContext<'_>,
    request: UpdateFeaturesRequest<'a>,
) -> UpdateFeaturesResponse<'a> {
    let UpdateFeaturesRequest { feature_updates, validate_only, .. } = request;
    let RequestContext { broker, session, .. } = context;
    let done = update(broker, session, &feature_updates, validate_only).await;
    let (error_code, error_message) = code_and_message(done);
    let results = feature_updates.iter().map(|update| UpdatableFeatureResult {
        feature: update.feature,
        error_code,
        error_message: error_message.clone(),
    });
    let results = results.collect();
    UpdateFeaturesResponse { error_code, error_message, results, ..Default::default() }
}

impl<'a> Reject<UpdateFeaturesResponse<'a>> for UpdateFeaturesRequest<'a> {
    fn reject(self, (error_code, text): ApiError) -> UpdateFeaturesResponse<'a> {
        UpdateFeaturesResponse { error_code, error_message: Some(text), ..Default::default() }
    }
}

async fn update(
    broker: &Broker,
    session: &Session,
    updates: &[FeatureUpdateKey<'_>],
    validate_only: bool,
) -> Result<(), ApiError> {
    let invalid = |text: &str| (Code::InvalidUpdateVersion, text.to_owned());
    if updates.iter().any(|update| !UPGRADE_TYPES.contains(&update.upgrade_type)) {
        return Err(invalid("the upgrade type is unknown"));
    }
    // Ignore updates that change nothing: those that set a fixed feature to its only version, and those that set an
    // unknown feature to 0, which means disabled.
    let version_of =
        |feature| FIXED_FEATURES.into_iter().find(|(name, _)| *name == feature).map_or(0, |(_, version)| version);
    let mut changes =
        updates.iter().filter(|it| it.feature == LEVEL_FEATURE || it.max_version_level != version_of(it.feature));
    let Some(update) = changes.next() else { return Ok(()) };
    if update.feature != LEVEL_FEATURE || changes.next().is_some() {
        return Err(invalid("only the feature level can be set; use --feature metadata.version=LEVEL"));
    }
    if update.allow_downgrade || update.upgrade_type != UPGRADE {
        return Err(invalid("a feature level cannot be lowered"));
    }
    let level = Level(update.max_version_level.max(0) as u32);
    let done = if validate_only {
        broker.check_level(level).await
    } else {
        let raised = broker.raise_level(Some(level)).await.map(drop);
        audit::outcome(session, "set the feature level", level, &raised);
        raised
    };
    done.map_err(|rejection| match rejection.kind {
        ErrorKind::BadRequest => invalid(&rejection.text),
        _ => api_error(&rejection),
    })
}
