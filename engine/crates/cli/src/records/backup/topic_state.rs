//! Reads the settings that Kafka has no names for from the reply to `STATE`.
//!
//! The reply of 0.5.0 is understood too, because a backup is the way to move the data of that release.

use serde::Deserialize;
use serde_json::Value;
use walrus_common::types::{AckPolicy, Durability, Rotation, TopicSettings};
use walrus_metadata::state::TopicConfig;

/// What a backup needs of a topic's state.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TopicState {
    /// The settings that only `REGISTER` can set.
    pub(super) register: TopicSettings,
    /// The topic is an unfinished mirror or restore.
    pub(super) is_mirror: bool,
}

/// The same settings as 0.5.0 reports them.
#[derive(Deserialize)]
struct Release050 {
    rotation: Rotation,
    replicas: u32,
    tier: Durability,
    acks: AckPolicy,
    segment_entries: u64,
}

impl TopicState {
    /// Fails if a later release reports an unknown setting, which the backup would omit.
    pub(super) fn parse(reply: &str) -> serde_json::Result<Self> {
        let reply: Value = serde_json::from_str(reply)?;
        let settings = &reply["settings"];
        if settings.get("tier").is_none() {
            let config = TopicConfig::deserialize(settings)?;
            return Ok(TopicState { register: register_settings(&config), is_mirror: config.is_mirror() });
        }

        let old = Release050::deserialize(settings)?;
        let register = TopicSettings {
            rotation: Some(old.rotation),
            replicas: Some(old.replicas),
            durability: Some(old.tier),
            acks: Some(old.acks),
            segment_entries: Some(old.segment_entries),
            ..TopicSettings::default()
        };
        Ok(TopicState { register, is_mirror: settings["mirror"]["promoted"] == false })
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_reply_of_0_5_0_is_understood() {
        let mut reply = json!({ "settings": {
            "acks": "all", "compact": false, "partitions": 1, "replicas": 3, "rotation": "balance", "tier": "synced",
            "retention_bytes": null, "retention_ms": null, "segment_bytes": 1 << 20, "segment_entries": 40,
        }});
        let state = TopicState::parse(&reply.to_string()).expect("is valid");
        let expected = " rotate=load replicas=3 durability=synced acks=all segment_entries=40";
        assert_eq!(state.register.to_string(), expected);
        assert!(!state.is_mirror);

        for promoted in [false, true] {
            reply["settings"]["mirror"] = json!({ "source": "kafka", "promoted": promoted });
            assert_eq!(TopicState::parse(&reply.to_string()).expect("is valid").is_mirror, !promoted);
        }
    }
}
