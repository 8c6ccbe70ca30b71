//! Kafka's topic settings: validates changes, translates them into a [`TopicConfig`], and reports the current values.
//!
//! ```text
//! CreateTopics, AlterConfigs ──▶ alter ──▶ TopicConfig ──Raft──▶ append::rules, reconfigure, retention
//! DescribeConfigs ◀── describe_topic ◀────────┘
//! ```

mod kind;
mod table;

use std::collections::HashSet;

use walrus_common::types::{REPLICAS_DEFAULT, TopicSettings};
use walrus_metadata::state::{State, TopicConfig};

pub use self::kind::Kind;
use self::kind::items;
use self::table::{SETTINGS, Setting, UNLIMITED, number};
use super::{Broker, topics};
use crate::config::Config;
use crate::error::{BrokerError, ErrorKind};

/// Where a value comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// It is set on the topic.
    Topic,
    /// It follows from a command line flag.
    Broker,
    Default,
}

/// A value with its name and source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    pub name: &'static str,
    pub text: String,
    pub source: Source,
}

/// A setting as it is reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The value in effect.
    pub value: Value,
    /// The value in effect and those that it overrides, in order of precedence.
    pub synonyms: Vec<Value>,
    pub kind: Kind,
    pub is_read_only: bool,
    pub documentation: &'static str,
}

/// How a [`Change`] uses its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Set,
    /// Restores the default. The value is ignored.
    Delete,
    /// Adds items to a list.
    Append,
    /// Removes items from a list.
    Subtract,
}

/// A client's change to one setting.
#[derive(Debug, Clone, Copy)]
pub struct Change<'a> {
    pub name: &'a str,
    pub operation: Operation,
    pub value: Option<&'a str>,
}

impl<'a> Change<'a> {
    pub fn set(name: &'a str, value: Option<&'a str>) -> Self {
        Change { name, operation: Operation::Set, value }
    }
}

/// What the default values depend on.
#[derive(Clone, Copy)]
pub struct Defaults<'a> {
    node: &'a Config,
    /// Number of nodes in the cluster.
    members: usize,
}

impl Broker {
    pub fn setting_defaults(&self) -> Defaults<'_> {
        Defaults { node: &self.log.config, members: self.log.metadata.view(State::members) }
    }
}

/// Adds a change that restores the default of each setting that `changes` does not mention.
pub fn reset_others(changes: &mut Vec<Change<'_>>) {
    for Setting { name, .. } in SETTINGS {
        if changes.iter().all(|change| change.name != *name) {
            changes.push(Change { name, operation: Operation::Delete, value: None });
        }
    }
}

/// Returns `config` with all changes applied, or fails if any of them is invalid.
pub fn alter(mut config: TopicConfig, changes: &[Change<'_>], node: &Config) -> Result<TopicConfig, BrokerError> {
    let mut seen = HashSet::new();
    for change in changes {
        if !seen.insert(change.name) {
            let text = format!("{} is changed twice in one request", name_of(change));
            return Err(BrokerError::new(ErrorKind::BadRequest, text));
        }
        apply(&mut config, change, node)
            .map_err(|reason| BrokerError::new(ErrorKind::InvalidConfig, format!("{}: {reason}", name_of(change))))?;
    }
    let lag = |name: &str, default| number::<u64>(Some(config.overrides.get(name).map_or(default, String::as_str)));
    if lag("min.compaction.lag.ms", "0") > lag("max.compaction.lag.ms", UNLIMITED) {
        let text = "min.compaction.lag.ms must not exceed max.compaction.lag.ms";
        return Err(BrokerError::new(ErrorKind::InvalidConfig, text));
    }
    Ok(config)
}

/// Returns the name of a change for an error message. A client may send any text as the name.
fn name_of(change: &Change<'_>) -> String {
    change.name.chars().take(64).flat_map(char::escape_debug).collect()
}

fn apply(config: &mut TopicConfig, change: &Change<'_>, node: &Config) -> Result<(), String> {
    let Some(setting) = SETTINGS.iter().find(|setting| setting.name == change.name) else {
        // Tools reset the settings of whichever Kafka version they know.
        let is_reset = change.operation == Operation::Delete;
        return if is_reset { Ok(()) } else { Err("unknown topic setting; see docs/topic-settings.md".into()) };
    };
    let value = match (change.operation, change.value) {
        (Operation::Delete, _) => None,
        (_, None) => return Err("the value must not be null".into()),
        (Operation::Set, Some(value)) => Some(setting.kind.normalize(value)?),
        (operation, Some(value)) if setting.kind.is_list() => {
            // No list depends on the size of the cluster.
            let current = setting.value(config, Defaults { node, members: 1 }).text;
            Some(setting.kind.normalize(&edit_list(&current, operation, value))?)
        }
        _ => return Err("only a list can be appended to or subtracted from".into()),
    };
    value.as_deref().map_or(Ok(()), |value| (setting.check)(value, node))?;
    setting.store(config, value.as_deref(), node);
    Ok(())
}

fn edit_list(current: &str, operation: Operation, operand: &str) -> String {
    let has = |list: &str, item: &str| items(list).any(|other| other == item);
    let edited: Vec<&str> = if operation == Operation::Append {
        items(current).chain(items(operand).filter(|item| !has(current, item))).collect()
    } else {
        items(current).filter(|item| !has(operand, item)).collect()
    };
    edited.join(",")
}

impl Setting {
    /// Sets a valid value, or removes the setting.
    fn store(&self, config: &mut TopicConfig, value: Option<&str>, node: &Config) {
        match value {
            Some(value) => config.overrides.insert(self.name.to_owned(), value.to_owned()),
            None => config.overrides.remove(self.name),
        };
        (self.apply)(config, value, node);
    }

    /// Returns the value in effect.
    fn value(&self, config: &TopicConfig, defaults: Defaults<'_>) -> Value {
        let set = config.overrides.get(self.name).map(|text| (text.clone(), Source::Topic));
        let (text, source) = match set.or_else(|| (self.derive)(config, defaults)) {
            Some((text, source)) if source != Source::Broker || text != self.default => (text, source),
            _ => (self.default.to_owned(), Source::Default),
        };
        Value { name: self.name, text, source }
    }

    fn describe(&self, config: &TopicConfig, defaults: Defaults<'_>) -> Entry {
        let value = self.value(config, defaults);
        let (mut synonyms, mut inherited) = (Vec::new(), value.clone());
        if value.source == Source::Topic {
            let mut without = config.clone();
            self.store(&mut without, None, defaults.node);
            synonyms.push(std::mem::replace(&mut inherited, self.value(&without, defaults)));
        }
        let name = self.broker_name;
        if !name.is_empty() {
            let default = Value { name, text: self.default.to_owned(), source: Source::Default };
            let overridden = (inherited.source == Source::Broker).then_some(default);
            synonyms.extend([Value { name, ..inherited }].into_iter().chain(overridden));
        }
        Entry { value, synonyms, kind: self.kind, is_read_only: false, documentation: self.effect }
    }
}

/// Returns all settings of a topic.
pub fn describe_topic(config: &TopicConfig, defaults: Defaults<'_>) -> Vec<Entry> {
    SETTINGS.iter().map(|setting| setting.describe(config, defaults)).collect()
}

/// Returns the settings of this node: the defaults for new topics, and what Kafka's tools look for.
pub fn describe_broker(defaults: Defaults<'_>) -> Vec<Entry> {
    let node = defaults.node;
    let own = |name, kind, text: String| {
        let value = Value { name, text, source: Source::Broker };
        Entry { synonyms: vec![value.clone()], value, kind, is_read_only: true, documentation: "" }
    };
    let int = Kind::Int(0, i32::MAX);
    // Kafka has no value for unlimited retention.
    let retention_ms = if node.group_retention_ms == 0 { u64::MAX } else { node.group_retention_ms };
    let retention_minutes = i32::try_from(retention_ms.div_ceil(60_000)).unwrap_or(i32::MAX);
    let mut entries = vec![
        own("node.id", int, node.node_id.to_string()),
        own("num.partitions", int, node.kafka_partitions.to_string()),
        own("auto.create.topics.enable", Kind::Boolean, node.kafka_auto_create.to_string()),
        own("offsets.retention.minutes", int, retention_minutes.to_string()),
        own("transaction.max.timeout.ms", int, node.transaction_max_timeout_ms.to_string()),
        // Debezium uses this as the replication factor of its topic.
        own("default.replication.factor", int, REPLICAS_DEFAULT.to_string()),
        // Kafka UI chooses features by this version.
        own("inter.broker.protocol.version", Kind::Word(&[]), "2.4".to_owned()),
    ];
    let for_topics = describe_topic(&topics::config_of(node, TopicSettings::default()), defaults);
    entries.extend(
        for_topics
            .into_iter()
            .filter_map(|entry| Some(Entry { value: entry.synonyms.first()?.clone(), is_read_only: true, ..entry })),
    );
    entries
}

#[cfg(test)]
mod tests;
