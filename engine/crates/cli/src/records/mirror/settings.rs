//! Gives a copy the settings that are in effect for its source.

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;

use crate::kafka::settings::{SOURCE_TOPIC, alter};
use crate::kafka::{Cluster, KafkaError};

/// The source of a value that is set neither on the topic nor on the broker.
const SOURCE_DEFAULT: i8 = 5;
/// Before Kafka 4.0, this limits timestamps in each direction that has no limit of its own (KIP-937).
const TIME_DIFFERENCE: &str = "message.timestamp.difference.max.ms";

/// These decide which records a topic accepts and keeps, so even Kafka's defaults are copied.
const ALWAYS: [&str; 11] = [
    "cleanup.policy",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.type",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
];
/// These keep Walrus's defaults unless an operator has set them in the source.
const IF_SET: [&str; 7] = [
    "errors.deadletterqueue.group.enable",
    "flush.messages",
    "flush.ms",
    "max.decompressed.message.bytes",
    "min.insync.replicas",
    "segment.bytes",
    "segment.ms",
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Settings {
    /// `None` stands for Walrus's default.
    values: BTreeMap<&'static str, Option<String>>,
    /// The other settings that are set on the source's topic.
    omitted: Vec<String>,
}

impl Settings {
    pub(super) fn new(described: &[DescribeConfigsResourceResult]) -> Self {
        let mut values: BTreeMap<_, _> = ALWAYS.into_iter().chain(IF_SET).map(|name| (name, None)).collect();
        let mut omitted = Vec::new();
        for setting in described {
            let name = setting.name.as_str();
            match values.get_mut(name) {
                Some(value) if ALWAYS.contains(&name) || setting.config_source != SOURCE_DEFAULT => {
                    *value = setting.value.as_deref().map(str::to_owned);
                }
                None if setting.config_source == SOURCE_TOPIC && name != TIME_DIFFERENCE => {
                    omitted.push(name.to_owned());
                }
                _ => {}
            }
        }
        if let Some(difference) = described.iter().find(|setting| setting.name.as_str() == TIME_DIFFERENCE) {
            for name in ["message.timestamp.after.max.ms", "message.timestamp.before.max.ms"] {
                if values[name].as_ref().is_none_or(|value| value.parse::<i64>() == Ok(i64::MAX)) {
                    values.insert(name, difference.value.as_deref().map(str::to_owned));
                }
            }
        }
        omitted.sort();
        Settings { values, omitted }
    }

    pub(super) fn is_compacted(&self) -> bool {
        self.values["cleanup.policy"].as_ref().is_some_and(|policy| policy.contains("compact"))
    }

    /// Returns `delete.retention.ms` if the topic is compacted.
    pub(super) fn tombstone_retention(&self) -> Option<Duration> {
        self.values["delete.retention.ms"]
            .as_ref()
            .filter(|_| self.is_compacted())?
            .parse()
            .ok()
            .map(Duration::from_millis)
    }

    /// Changes the copy's settings, and returns warnings about those that it did not get.
    pub(super) fn apply(&self, cluster: &mut Cluster, topic: &str) -> Result<Vec<String>, KafkaError> {
        let mut rejection = |changes: &BTreeMap<&str, Option<&str>>| match alter(cluster, topic, changes, false) {
            Err(error) if error.code() == Some(ResponseError::InvalidConfig) => Ok(Some(error)),
            result => result.map(|()| None),
        };
        let changes = self.values.iter().map(|(name, value)| (*name, value.as_deref())).collect();
        let mut warnings = Vec::new();
        if rejection(&changes)?.is_some() {
            for (name, value) in changes {
                let error = rejection(&BTreeMap::from([(name, value)]))?;
                warnings.extend(error.map(|error| format!("`{topic}`: failed to copy {name}: {error}")));
            }
        }
        if !self.omitted.is_empty() {
            let names = self.omitted.join(", ");
            warnings.push(format!(
                "`{topic}`: these settings have no effect in Walrus or concern tiered storage, and are not \
                 copied: {names}"
            ));
        }
        Ok(warnings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::text;

    #[test]
    fn the_timestamp_limit_of_an_older_kafka_applies_in_both_directions() {
        let described = [(TIME_DIFFERENCE, "9"), ("message.timestamp.before.max.ms", "5")].map(|(name, value)| {
            DescribeConfigsResourceResult::default().with_name(text(name)).with_value(Some(text(value)))
        });
        let values = Settings::new(&described).values;
        assert_eq!(values["message.timestamp.after.max.ms"].as_deref(), Some("9"));
        assert_eq!(values["message.timestamp.before.max.ms"].as_deref(), Some("5"));
    }
}
