//! Gives a copy the settings that are in effect for its source, and finds those that cannot be carried over.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use walrus_common::collections::{CollectOrdered, SortCold};

use super::pool::Pool;
use super::replicas::Replication;
use super::survey::Pair;
use crate::failure::Failure;
use crate::kafka::settings::{SOURCE_TOPIC, alter, describe, describe_one};
use crate::kafka::{Cluster, KafkaError};

/// The source of a value that is set neither on the topic nor on the broker.
const SOURCE_DEFAULT: i8 = 5;
/// Before Kafka 4.0, this limits timestamps in each direction that has no limit of its own (KIP-937).
const TIME_DIFFERENCE: &str = "message.timestamp.difference.max.ms";
const MINIMUM: &str = "min.insync.replicas";
const UNLIMITED: &str = "9223372036854775807";

/// These decide which records a topic accepts and keeps, so even Kafka's defaults are copied.
const ALWAYS: [&str; 13] = [
    "cleanup.policy",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.decompressed.message.bytes",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.type",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    MINIMUM,
    "retention.bytes",
    "retention.ms",
];
/// These keep Walrus's defaults unless an operator has set them in the source.
const IF_SET: [&str; 10] = [
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.type",
    "compression.zstd.level",
    "errors.deadletterqueue.group.enable",
    "flush.messages",
    "flush.ms",
    "segment.bytes",
    "segment.ms",
    "walrus.rotation",
];
/// The values that turn off the limits which an older source does not have. Walrus's defaults could reject records.
const NO_LIMITS: [(&str, &str); 3] = [
    ("max.decompressed.message.bytes", "2147483639"),
    ("message.timestamp.after.max.ms", UNLIMITED),
    ("message.timestamp.before.max.ms", UNLIMITED),
];
/// The beginnings of the names of the other settings. They decide how and where a broker stores records, but not which.
const STORAGE: [&str; 13] = [
    "file.delete.delay.ms",
    "follower.replication.throttled.replicas",
    "index.interval.bytes",
    "leader.replication.throttled.replicas",
    "local.retention.",
    "message.downconversion.enable",
    "message.format.version",
    "preallocate",
    "remote.",
    "segment.index.bytes",
    "segment.jitter.ms",
    "unclean.leader.election.enable",
    "walrus.leader.racks",
];

/// A setting of a topic or a group that cannot be carried over.
#[derive(Debug, Clone)]
pub(super) struct Rejection {
    name: String,
    /// A clause that names the setting.
    reason: String,
}

impl Rejection {
    pub(super) fn unknown(name: &str) -> Self {
        Rejection { name: name.to_owned(), reason: format!("Walrus does not have the setting {name}") }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// Makes all `changes` with `alter`, or else each one by itself. Returns those that Walrus rejects as invalid.
pub(super) fn alter_each(
    changes: &BTreeMap<&str, Option<&str>>,
    mut alter: impl FnMut(&BTreeMap<&str, Option<&str>>) -> Result<(), KafkaError>,
) -> Result<Vec<Rejection>, KafkaError> {
    let mut attempt = |changes: &BTreeMap<&str, Option<&str>>| match alter(changes) {
        Err(KafkaError::Broker { code: ResponseError::InvalidConfig, message }) => {
            Ok(Some(message.unwrap_or_default()))
        }
        result => result.map(|()| None),
    };
    let mut rejections = Vec::new();
    if !changes.is_empty() && attempt(changes)?.is_some() {
        for (&name, &value) in changes {
            let Some(message) = attempt(&[(name, value)].collect_ordered())? else { continue };
            let cause = message.strip_prefix(&format!("{name}: ")).unwrap_or(&message);
            let reason = format!("Walrus rejects {name}={} ({cause})", value.unwrap_or("(default)"));
            rejections.push(Rejection { name: name.to_owned(), reason });
        }
    }
    Ok(rejections)
}

/// The settings of a topic of the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Settings {
    /// `None` stands for Walrus's default.
    values: BTreeMap<&'static str, Option<String>>,
    /// The other settings that are set on the source's topic.
    omitted: Vec<String>,
}

impl Settings {
    pub(super) fn new(described: &[DescribeConfigsResourceResult]) -> Self {
        let mut values: BTreeMap<_, _> = ALWAYS.into_iter().chain(IF_SET).map(|name| (name, None)).collect_ordered();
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
        for (name, unlimited) in NO_LIMITS {
            values.entry(name).or_default().get_or_insert_with(|| unlimited.to_owned());
        }
        omitted.sort_cold();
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

    /// Returns true if Walrus lets a share group name the topic as its dead-letter topic.
    pub(super) fn takes_dead_letters(&self) -> bool {
        self.values["errors.deadletterqueue.group.enable"].as_deref() == Some("true") && !self.is_compacted()
    }

    pub(super) fn replication(&self, source_replicas: usize, copy_replicas: usize) -> Replication {
        let minimum = self.values[MINIMUM].as_ref().and_then(|minimum| minimum.parse().ok());
        Replication::new(source_replicas, minimum.unwrap_or(1), copy_replicas)
    }

    /// Returns the settings that a copy with this replication should have.
    pub(super) fn for_copy(&self, replication: Replication) -> Settings {
        let mut wanted = self.clone();
        wanted.values.insert(MINIMUM, Some(replication.minimum().to_string()));
        wanted
    }

    /// Changes the copy's settings, or only validates the changes. Returns those that it does not get.
    pub(super) fn apply(
        &self,
        cluster: &mut Cluster,
        topic: &str,
        validate_only: bool,
    ) -> Result<Vec<Rejection>, KafkaError> {
        let changes = self.values.iter().map(|(name, value)| (*name, value.as_deref())).collect_ordered();
        alter_each(&changes, |changes| alter(cluster, topic, changes, validate_only))
    }

    /// Returns the settings of the source's topic whose effect is unknown, such as a vendor's schema validation.
    pub(super) fn unknown(&self) -> impl Iterator<Item = Rejection> {
        self.omitted.iter().filter(|name| !is_about_storage(name)).map(|name| Rejection::unknown(name))
    }

    /// Says which settings of the source's topic are left out without harm, if any.
    pub(super) fn omission(&self) -> Option<String> {
        let names: Vec<&str> = self.omitted.iter().map(String::as_str).filter(|name| is_about_storage(name)).collect();
        let names = Some(names.join(", ")).filter(|names| !names.is_empty())?;
        Some(format!("settings that have no effect in Walrus or concern tiered storage are not copied ({names})"))
    }
}

fn is_about_storage(name: &str) -> bool {
    STORAGE.iter().any(|start| name.starts_with(start))
}

/// The settings of a topic in both clusters.
#[derive(Debug)]
pub(super) struct BothSettings {
    source: Settings,
    copy: Vec<DescribeConfigsResourceResult>,
}

impl BothSettings {
    /// Reads the settings of `pairs`, which must have copies. Returns them by name.
    pub(super) fn read(pool: &mut Pool<'_>, pairs: &[&Pair]) -> Result<BTreeMap<String, BothSettings>, Failure> {
        let copied: Vec<&str> = ALWAYS.into_iter().chain(IF_SET).collect();
        let all = pool.map_shares(pairs, |source, destination, share| {
            let names: Vec<&str> = share.iter().map(|pair| pair.name()).collect();
            let sources = source.query(|cluster| describe_all(cluster, &names, None))?;
            let copies = describe_all(destination.cluster(), &names, Some(&copied))?;
            let both = sources.iter().zip(copies).map(|(it, copy)| BothSettings { source: Settings::new(it), copy });
            Ok(names.into_iter().map(str::to_owned).zip(both).collect())
        })?;
        Ok(all.into_iter().collect_ordered())
    }

    pub(super) fn source(&self) -> &Settings {
        &self.source
    }

    /// Returns true if either cluster compacts the topic.
    pub(super) fn is_compacted(&self) -> bool {
        let policy = self.in_copy("cleanup.policy").and_then(|setting| setting.value.as_deref());
        self.source.is_compacted() || policy.is_some_and(|policy| policy.contains("compact"))
    }

    fn in_copy(&self, name: &str) -> Option<&DescribeConfigsResourceResult> {
        self.copy.iter().find(|setting| setting.name.as_str() == name)
    }

    /// Returns each setting that the copy should have with another value, and a clause that says so.
    pub(super) fn differences(&self, replication: Replication) -> Vec<(&'static str, String)> {
        let difference = |(name, wanted): (&'static str, Option<String>)| {
            let setting = self.in_copy(name);
            let found = setting.and_then(|setting| setting.value.as_deref()).unwrap_or_default();
            let is_equal = match &wanted {
                Some(wanted) => is_same_value(wanted, found),
                None => setting.is_none_or(|setting| setting.config_source != SOURCE_TOPIC),
            };
            let wanted = wanted.unwrap_or_else(|| "the default".into());
            (!is_equal).then(|| (name, format!("{name} is {found} in Walrus, but should be {wanted}")))
        };
        self.source.for_copy(replication).values.into_iter().filter_map(difference).collect()
    }
}

/// Reads the settings of each topic, in the same order. Fails if a topic is gone, or may not be read.
fn describe_all(
    cluster: &mut Cluster,
    topics: &[&str],
    keys: Option<&[&str]>,
) -> Result<Vec<Vec<DescribeConfigsResourceResult>>, KafkaError> {
    let mut found = describe(cluster, topics, keys)?;
    topics.iter().map(|topic| found.remove(*topic).flatten().map_or_else(|| describe_one(cluster, topic), Ok)).collect()
}

/// Returns true if two texts stand for one value. Brokers differ in how they write ratios and lists.
pub(super) fn is_same_value(one: &str, other: &str) -> bool {
    let items = |list: &str| list.split(',').map(|item| item.trim().to_owned()).collect_ordered::<BTreeSet<_>>();
    let ratio = |text: &str| text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio)).map(f64::to_bits);
    one == other || ratio(one).is_some() && ratio(one) == ratio(other) || items(one) == items(other)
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

    #[test]
    fn a_limit_that_the_source_does_not_have_is_turned_off() {
        assert_eq!(Settings::new(&[]).values["message.timestamp.after.max.ms"].as_deref(), Some(UNLIMITED));
    }

    #[test]
    fn only_a_setting_about_storage_is_left_out_without_consent() {
        let described = ["preallocate", "confluent.value.schema.validation"].map(|name| {
            DescribeConfigsResourceResult::default().with_name(text(name)).with_config_source(SOURCE_TOPIC)
        });
        let settings = Settings::new(&described);
        let unknown: Vec<String> = settings.unknown().map(|rejection| rejection.name).collect();
        assert_eq!(unknown, ["confluent.value.schema.validation"]);
        assert!(settings.omission().is_some_and(|text| text.ends_with("(preallocate)")));
    }

    #[test]
    fn values_are_compared_by_their_meaning() {
        assert!(is_same_value("1.0E-4", "0.0001") && is_same_value("delete,compact", "compact, delete"));
        assert!(!is_same_value(UNLIMITED, "9223372036854775806") && !is_same_value("compact", "compact,delete"));
    }
}
