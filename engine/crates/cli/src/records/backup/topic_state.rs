//! Reads the settings that Kafka has no names for from the reply to `STATE`.

use serde::Deserialize;
use serde_json::Value;
use walrus_common::types::TopicSettings;
use walrus_metadata::state::TopicConfig;

/// What a backup needs of a topic's state.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TopicState {
    /// The settings that only `REGISTER` can set.
    pub(super) register: TopicSettings,
    /// The topic is an unfinished mirror or restore.
    pub(super) is_mirror: bool,
}

impl TopicState {
    /// Fails if a later release reports an unknown setting, which the backup would omit.
    pub(super) fn parse(reply: &str) -> serde_json::Result<Self> {
        let reply: Value = serde_json::from_str(reply)?;
        let config = TopicConfig::deserialize(&reply["settings"])?;
        Ok(TopicState { register: register_settings(&config), is_mirror: config.is_mirror() })
    }
}

/// Returns the settings of `config` that only `REGISTER` can set.
pub(super) fn register_settings(config: &TopicConfig) -> TopicSettings {
    TopicSettings {
        rotation: Some(config.rotation),
        replicas: Some(config.replicas),
        durability: Some(config.durability),
        acks: Some(config.acks),
        segment_entries: Some(config.segment_entries),
        ..TopicSettings::default()
    }
}
