//! The rules of tiered storage that involve several settings. They are Kafka's (KIP-405, KIP-950), except that a
//! compacted topic may be tiered, and that no upload can be delayed.

use walrus_context::error::{BrokerError, ErrorKind};
use walrus_lifecycle::tiering::why_unsuitable;
use walrus_metadata::state::{PartitionInfo, TopicConfig};

use super::table::number;
use crate::Broker;

/// The value of a `local.retention.*` setting that makes it equal to the corresponding `retention.*` setting.
const SAME_AS_TOTAL: i64 = -2;

/// Returns the conflicts between a topic's settings, each with its remedy.
///
/// Only values that are set on the topic itself can conflict. An inherited local limit is ignored where it does not
/// apply. Otherwise a cluster-wide default would be invalid for compacted topics and for those with a shorter
/// retention.
pub(super) fn conflicts(config: &TopicConfig) -> Vec<String> {
    let mut found = Vec::new();
    if !config.has_remote_storage() {
        return found;
    }
    let own = |name: &str| number::<i64>(config.overrides.get(name).map(String::as_str));
    for (total_name, total) in [("retention.ms", config.retention_ms), ("retention.bytes", config.retention_bytes)] {
        let name = format!("local.{total_name}");
        // From here on, `None` means no limit.
        let Some(local) = own(&name).filter(|local| *local != SAME_AS_TOTAL).map(|local| u64::try_from(local).ok())
        else {
            continue;
        };
        let problem = if local == total {
            continue;
        } else if let Some(total) = total.filter(|total| local.is_none_or(|local| local > *total)) {
            format!("it must not exceed {total_name}, which is {total}; lower it, or set it to -2")
        } else if config.has_compact_policy() {
            "a compacted topic keeps all its segments on disk; set it to -2, or remove `compact` from cleanup.policy"
                .to_owned()
        } else if config.tiering().is_none() {
            "nothing is evicted with remote.log.copy.disable=true; set it to -2".to_owned()
        } else {
            continue;
        };
        found.push(format!("{name}: {problem}"));
    }
    for (name, default) in [("remote.copy.lag.ms", 0), ("remote.copy.lag.bytes", -1)] {
        if own(name).is_some_and(|lag| lag != default) {
            found.push(format!("{name}: every segment is offloaded as soon as it is sealed; set it to {default}"));
        }
    }
    found
}

/// Rejects tiering for an internal topic, because its coordinators must be able to start while the bucket is down.
pub(crate) fn check_internal(name: &str, requested: &TopicConfig) -> Result<(), BrokerError> {
    if requested.overrides.get("remote.storage.enable").is_some_and(|value| value == "true") {
        let text = format!("remote.storage.enable: the internal topic {name} cannot be tiered; leave the setting out");
        return Err(BrokerError::new(ErrorKind::InvalidConfig, text));
    }
    Ok(())
}

/// Rejects turning tiering on if this node has found that nothing could be restored from its store.
pub(crate) async fn check_store(
    broker: &Broker,
    old: Option<&TopicConfig>,
    new: &TopicConfig,
) -> Result<(), BrokerError> {
    let is_asked = |config: &TopicConfig| config.overrides.get("remote.storage.enable").is_some_and(|it| it == "true");
    let Some(storage) = broker.log.remote_storage().filter(|_| is_asked(new) && !old.is_some_and(is_asked)) else {
        return Ok(());
    };
    match why_unsuitable(storage).await {
        Some(problem) => Err(BrokerError::new(ErrorKind::InvalidConfig, format!("remote.storage.enable: {problem}"))),
        None => Ok(()),
    }
}

/// Rejects the changes that an existing topic's records in the bucket do not allow.
pub(crate) fn check_change(
    broker: &Broker,
    name: &str,
    old: &TopicConfig,
    new: &TopicConfig,
) -> Result<(), BrokerError> {
    let is_evicted = |info: &PartitionInfo| info.evicted().is_some();
    let text = if old.has_remote_storage() && !new.has_remote_storage() && !new.discards_offloaded() {
        "remote.storage.enable: turning it off deletes the records that only the bucket has; to agree, also set \
         remote.log.delete.on.disable=true, or to keep them, set remote.log.copy.disable=true instead"
    } else if new.has_compact_policy()
        && !old.has_compact_policy()
        && broker.context.metadata.view(|state| state.partitions_of(name).any(is_evicted))
    {
        "cleanup.policy: compaction needs all records on disk, but some are only in the bucket; copy them to a new \
         topic, or delete them with `walrus-cli topic trim`"
    } else {
        return Ok(());
    };
    Err(BrokerError::new(ErrorKind::InvalidConfig, text))
}
