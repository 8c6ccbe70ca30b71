//! Topic settings under Kafka's names: the flags that set them, and reading them back.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::ValueEnum;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use serde::Serialize;
use walrus_common::collections::CollectOrdered;
use walrus_metadata::state::{DURABILITY, LEADER_RACKS, ROTATION};

use crate::failure::Failure;
use crate::kafka::settings::{SOURCE_TOPIC, describe, describe_one};
use crate::kafka::{Cluster, KafkaError};
use crate::units::{self, show_duration, show_size};

/// Kafka's code for a default that a client has set for all brokers.
const SOURCE_CLUSTER: i8 = 3;
/// Kafka's code for a value that comes from the broker's flags.
const SOURCE_BROKER: i8 = 4;

pub(super) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(super) const RETENTION_MS: &str = "retention.ms";
pub(super) const RETENTION_BYTES: &str = "retention.bytes";
/// A limit in either of these makes a topic `synced`.
pub(super) const FLUSH: [&str; 2] = ["flush.messages", "flush.ms"];

/// The flags that `topic create` and `topic alter` share.
#[derive(Debug, clap::Args)]
pub(super) struct SettingArgs {
    /// How long to keep records, such as 7d, or `unlimited`
    #[arg(long, value_name = "DURATION", value_parser = milliseconds, allow_negative_numbers = true)]
    retention: Option<i64>,
    /// How much to keep of each partition, such as 10GiB, or `unlimited`
    #[arg(long, value_name = "SIZE", value_parser = bytes, allow_negative_numbers = true)]
    retention_size: Option<i64>,
    /// When a replica acknowledges a write
    #[arg(long, value_enum)]
    pub(super) durability: Option<Durability>,
    /// When a partition moves to other nodes: under pressure, also at every rollover, or only if a node fails or leaves
    #[arg(long, value_name = "WHEN", value_parser = ["load", "always", "never"])]
    rotate: Option<String>,
    /// The racks in which the leaders belong, the preferred one first, such as a,b
    #[arg(long, value_name = "RACKS")]
    leader_racks: Option<String>,
    /// A setting under its Kafka name, such as segment.bytes=64MiB; may be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = pair)]
    config: Vec<(String, String)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Durability {
    /// Once the write is in the page cache
    PageCache,
    /// After fsync
    Synced,
}

/// New values by setting name. `None` restores the default.
pub(super) type Changes = BTreeMap<String, Option<String>>;

impl SettingArgs {
    /// Returns the changes that the flags and the settings in `reset` ask for. Fails if two concern the same setting.
    pub(super) fn changes(&self, reset: &[String]) -> Result<Changes, Failure> {
        let mut all: Vec<(&str, &str, Option<String>)> = Vec::new();
        all.extend(self.retention.map(|ms| ("--retention", RETENTION_MS, Some(ms.to_string()))));
        all.extend(self.retention_size.map(|bytes| ("--retention-size", RETENTION_BYTES, Some(bytes.to_string()))));
        all.extend(self.rotate.clone().map(|when| ("--rotate", ROTATION, Some(when))));
        all.extend(self.leader_racks.clone().map(|racks| ("--leader-racks", LEADER_RACKS, Some(racks))));
        match self.durability {
            Some(Durability::Synced) => all.push(("--durability", FLUSH[0], Some("1".into()))),
            Some(Durability::PageCache) => all.extend(FLUSH.map(|name| ("--durability", name, None))),
            None => {}
        }
        all.extend(self.config.iter().map(|(name, value)| ("--config", name.as_str(), Some(value.clone()))));
        all.extend(reset.iter().map(|name| ("--reset", name.as_str(), None)));
        for (index, (flag, name, _)) in all.iter().enumerate() {
            if let Some((earlier, ..)) = all[..index].iter().find(|(_, other, _)| other == name) {
                return Err(Failure::Usage(format!("{earlier} and {flag} both change {name}; remove one of them")));
            }
        }
        Ok(all.into_iter().map(|(_, name, value)| (name.to_owned(), value)).collect_ordered())
    }
}

/// Parses a limit. Kafka's value for none is −1.
fn limit(text: &str, parse: impl Fn(&str) -> Result<u128, String>) -> Result<i64, String> {
    if matches!(text, "unlimited" | "forever" | "-1") {
        return Ok(-1);
    }
    i64::try_from(parse(text)?).map_err(|_| "the value is too large; use `unlimited`".into())
}

fn milliseconds(text: &str) -> Result<i64, String> {
    limit(text, |text| Ok(units::duration(text)?.as_millis()))
}

fn bytes(text: &str) -> Result<i64, String> {
    limit(text, |text| Ok(units::size(text)?.into()))
}

/// Returns the last part of a setting's name, which is its unit if it has one.
fn unit(name: &str) -> Option<&str> {
    name.rsplit('.').next()
}

/// Parses `KEY=VALUE`, and converts a value with a unit to the plain number that the broker expects.
pub(crate) fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    let value = match unit(name).filter(|_| value.parse::<i64>().is_err()) {
        Some("ms") => milliseconds(value)?.to_string(),
        Some("bytes") => bytes(value)?.to_string(),
        _ => value.to_owned(),
    };
    Ok((name.to_owned(), value))
}

/// Formats a setting that was changed. A duration is also spelled out, because `6m` looks like months.
pub(super) fn show_change(name: &str, value: Option<&str>) -> String {
    let Some(value) = value else { return format!("{name}=(default)") };
    match Setting::new(Some(value), SOURCE_TOPIC).limit() {
        Some(ms) if unit(name) == Some("ms") => format!("{name}={value} ({})", units::spell_ms(ms)),
        _ => format!("{name}={value}"),
    }
}

/// The value of one setting, and where it comes from: `topic`, `cluster`, `broker` or `default`.
#[derive(Debug, Serialize)]
pub(super) struct Setting {
    pub(super) value: String,
    pub(super) source: &'static str,
}

impl Setting {
    pub(super) fn new(value: Option<&str>, source: i8) -> Self {
        let source = match source {
            SOURCE_TOPIC => "topic",
            SOURCE_CLUSTER => "cluster",
            SOURCE_BROKER => "broker",
            _ => "default",
        };
        Setting { value: value.unwrap_or_default().into(), source }
    }

    /// Returns the value as a limit, or `None` if it is one of Kafka's ways to say that there is none.
    pub(super) fn limit(&self) -> Option<u64> {
        self.value.parse().ok().filter(|&limit| limit < i64::MAX as u64)
    }

    /// Returns the value in readable units, if the setting `name` is a duration or a size.
    pub(super) fn with_unit(&self, name: &str) -> Option<String> {
        match unit(name)? {
            "ms" => self.limit().map(|ms| show_duration(Duration::from_millis(ms))),
            "bytes" => self.limit().map(show_size),
            _ => None,
        }
    }
}

/// The settings of one topic, by name.
pub(super) type Settings = BTreeMap<String, Setting>;

/// Reads the settings named in `keys`, or all, of each topic that still exists.
pub(super) fn load(
    cluster: &mut Cluster,
    topics: &[&str],
    keys: Option<&[&str]>,
) -> Result<BTreeMap<String, Option<Settings>>, KafkaError> {
    Ok(describe(cluster, topics, keys)?
        .into_iter()
        .map(|(topic, all)| (topic, all.as_deref().map(by_name)))
        .collect_ordered())
}

/// Reads all settings of one topic.
pub(super) fn load_one(cluster: &mut Cluster, topic: &str) -> Result<Settings, KafkaError> {
    Ok(by_name(&describe_one(cluster, topic)?))
}

fn by_name(settings: &[DescribeConfigsResourceResult]) -> Settings {
    settings
        .iter()
        .map(|it| (it.name.to_string(), Setting::new(it.value.as_deref(), it.config_source)))
        .collect_ordered()
}

/// Returns true if the topic fsyncs every write.
pub(super) fn is_synced(settings: &Settings) -> bool {
    let flushes = FLUSH.iter().any(|name| settings.get(*name).and_then(Setting::limit).is_some());
    flushes || settings.get(DURABILITY).is_some_and(|setting| setting.value == "synced")
}
