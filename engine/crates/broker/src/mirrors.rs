//! Creates and promotes mirrors. [`walrus_partitions::append::mirror`] writes to them.

use std::sync::Arc;

use walrus_common::types::{Offset, PARTITIONS_MAX, TopicSettings};
use walrus_context::access::Session;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{Command, ConfigChange, Mirror, State, TopicConfig, TopicInfo};
use walrus_partitions::append::mirror::{lost_records, promoted};

use super::settings::Change;
use super::{Broker, topics};

/// Maximum length of the text that identifies a source.
const SOURCE_BYTES_MAX: usize = 255;

/// Creates a mirror of `source` and returns true. Returns false if it exists, and fails if another topic has its name.
pub async fn create(
    broker: &Broker,
    session: &Session,
    name: &str,
    source: &str,
    settings: TopicSettings,
    changes: &[Change<'_>],
) -> Result<bool, BrokerError> {
    topics::reject_internal(name)?;
    if !(1..=SOURCE_BYTES_MAX).contains(&source.len()) || source.contains(char::is_control) {
        let text = format!("the source of a mirror must have 1 to {SOURCE_BYTES_MAX} bytes, and no control character");
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }
    if settings.partitions > Some(PARTITIONS_MAX) {
        let text = format!("a topic can have at most {PARTITIONS_MAX} partitions");
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }
    broker.log.catch_up().await?;
    if broker.log.partitions().get(name).is_none() {
        broker.check_segment_limits(session, settings)?;
        let defaults = broker.setting_defaults();
        let mut config = defaults.create(defaults.for_kafka(settings), changes)?;
        config.owner = session.owner().map(str::to_owned);
        config.mirror = Some(Box::new(Mirror { source: source.to_owned(), promoted: false }));
        if topics::propose_creation(broker, name, config).await? {
            return Ok(true);
        }
    }
    let config = find(broker, name).await?.config;
    check_source(&config, name, source)?;
    if config.is_mirror() { Ok(false) } else { Err(promoted(name)) }
}

/// Makes a mirror of `source` an ordinary topic, unless it is one already. Once this returns `Ok`, no node accepts
/// further mirrored records. Those that were acknowledged are already fsynced, and the leaders seal their segments
/// before the next write.
///
/// `ends` is empty, or has the offset up to which the client has copied each partition. The first promotion stores it.
pub async fn promote(broker: &Arc<Broker>, name: &str, source: &str, ends: Vec<Offset>) -> Result<(), BrokerError> {
    let TopicInfo { id, mut config, configured, .. } = find(broker, name).await?;
    check_source(&config, name, source)?;
    if let Some(mirror) = config.mirror.as_mut().filter(|mirror| !mirror.promoted) {
        check_ends(name, config.partitions, &ends)?;
        let with_gap = |state: &State| Some(state.partitions_of(name).find(|info| info.losses > 0)?.name());
        if let Some(partition) = broker.context.metadata.view(with_gap) {
            return Err(lost_records(&partition));
        }
        mirror.promoted = true;
        tracing::info!(topic = name, "promoting a mirror at a client's request");
        let mut changes = vec![ConfigChange::Replace(Box::new(config))];
        if !ends.is_empty() {
            changes.push(ConfigChange::PromotedEnds(ends));
        }
        let command = Command::ConfigureTopic { name: name.to_owned(), id, configured, changes };
        topics::propose_and_apply(broker, command).await?;
    }
    topics::wait_until_in_effect(broker, Some(name)).await
}

fn check_ends(name: &str, partitions: u32, ends: &[Offset]) -> Result<(), BrokerError> {
    if !ends.is_empty() && ends.len() != partitions as usize {
        let text = format!("{name} has {partitions} partitions, but the request has {} ends; try again", ends.len());
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }
    Ok(())
}

/// Returns a topic as the current metadata has it.
pub async fn find(broker: &Broker, name: &str) -> Result<TopicInfo, BrokerError> {
    broker.log.catch_up().await?;
    broker
        .context
        .metadata
        .view(|state| state.topics.get(name).cloned())
        .ok_or_else(|| BrokerError::unknown_topic(name))
}

/// Fails unless the topic was created as a mirror of `source`.
pub fn check_source(config: &TopicConfig, name: &str, source: &str) -> Result<(), BrokerError> {
    let text = match &config.mirror {
        Some(mirror) if mirror.source == source => return Ok(()),
        Some(mirror) => {
            format!("{name} is a copy of another source, {}; to replace it, delete the topic", mirror.source)
        }
        None => format!("{name} exists and is not a mirror; to replace it, delete the topic"),
    };
    Err(BrokerError::new(ErrorKind::PolicyViolation, text))
}
