//! Kafka's topic settings: validates changes, translates them into a [`TopicConfig`], and reports the current values.
//!
//! ```text
//! CreateTopics, AlterConfigs ──▶ alter ──▶ TopicConfig ──Raft──▶ append::rules, reconfigure, retention
//! DescribeConfigs ◀── describe_topic ◀────────┘   ▲
//! --topic-default, AlterConfigs ──▶ defaults ─────┘
//! ```

pub mod brokers;
pub mod declared;
pub mod defaults;
pub mod groups;
mod kind;
mod racks;
mod table;
pub(crate) mod tiering;

use std::collections::HashSet;

use walrus_common::types::{Durability, REPLICAS_DEFAULT, Rotation, TopicSettings};
use walrus_config::Config;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{
    DURABILITY, REPLICATION_FACTOR, SEGMENT_BYTES, SettingValues, TopicConfig, TopicDefaults,
};

pub use self::kind::Kind;
use self::kind::items;
use self::racks::KnownRacks;
use self::table::{REPLICAS, SETTINGS, Setting, UNLIMITED, number};
use super::{Broker, topics};

/// Where a value comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// It is set on the topic.
    Topic,
    /// It is set on the group.
    Group,
    /// A client has set it for one broker.
    Node,
    /// A client has set it for all brokers.
    Cluster,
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
pub struct Defaults<'a> {
    node: &'a Config,
    /// Number of nodes in the cluster.
    members: usize,
    cluster: TopicDefaults,
    /// `None` for the flags, which are read before the other nodes have joined.
    racks: Option<KnownRacks>,
}

impl Broker {
    pub fn setting_defaults(&self) -> Defaults<'_> {
        let node = &self.context.config;
        self.context.metadata.view(|state| Defaults {
            node,
            members: state.members(),
            cluster: state.topic_defaults.clone(),
            racks: Some(KnownRacks::of(state)),
        })
    }
}

impl Defaults<'_> {
    /// Builds the config of a client's new topic from `settings`, with the defaults for the missing values.
    pub(crate) fn new_topic(&self, settings: TopicSettings) -> TopicConfig {
        let replicas = settings.replicas.or(self.cluster.replicas());
        let mut config = topics::config_of(self.node, TopicSettings { replicas, ..settings });
        config.inherit(&self.cluster.inheritable());
        if settings.durability == Some(Durability::PageCache) && config.flush {
            // The topic explicitly asks for page-cache durability, but has inherited `flush.*` defaults that would make
            // it synced. Override those defaults.
            config.set("flush.messages", Some(UNLIMITED));
            config.set("flush.ms", Some(UNLIMITED));
        }
        config
    }

    /// Like [`Defaults::new_topic`], with the `changes` of a Kafka client's request.
    pub(crate) fn create(&self, settings: TopicSettings, changes: &[Change<'_>]) -> Result<TopicConfig, BrokerError> {
        let chosen = changes.iter().find(|change| change.name == DURABILITY);
        // `alter` rejects an invalid value.
        let durability = chosen.and_then(|change| change.value?.trim().to_lowercase().parse().ok());
        alter(
            self.new_topic(TopicSettings { durability: durability.or(settings.durability), ..settings }),
            changes,
            self,
        )
    }

    /// Adds the default rotation of a topic that a Kafka client creates.
    ///
    /// With one replica, every node that a partition visits is one more whose loss takes a part of it, and `Metadata`
    /// cannot name them. The replication factor decides, not the number of nodes, because a cluster can grow.
    pub(crate) fn for_kafka(&self, settings: TopicSettings) -> TopicSettings {
        let is_unreplicated = settings.replicas.or(self.cluster.replicas()) == Some(1);
        let default = if is_unreplicated { Rotation::Never } else { Rotation::Load };
        TopicSettings { rotation: settings.rotation.or(Some(default)), ..settings }
    }

    /// Returns the cluster's defaults for the topic setting `key` under the broker setting's `name`, in order of
    /// precedence.
    fn of_cluster(&self, key: &str, name: &'static str) -> Vec<Value> {
        let layers = [(self.cluster.dynamic(), Source::Cluster), (self.cluster.agreed(), Source::Broker)];
        let value =
            |(values, source): (&SettingValues, _)| Some(Value { name, text: values.get(key)?.clone(), source });
        layers.into_iter().filter_map(value).collect()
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
pub(crate) fn alter(
    mut config: TopicConfig,
    changes: &[Change<'_>],
    defaults: &Defaults<'_>,
) -> Result<TopicConfig, BrokerError> {
    let known_conflicts = tiering::conflicts(&config);
    apply_each(changes, |change| {
        let Some(setting) = SETTINGS.iter().find(|setting| setting.name == change.name) else {
            return reject_unless_reset(change, "unknown topic setting; see docs/topic-settings.md");
        };
        let current = setting.value(&config, defaults).text;
        let value = setting.changed(change, &current, defaults.node, defaults.racks.as_ref())?;
        if setting.name != DURABILITY {
            setting.store(&mut config, value.as_deref(), defaults.node);
        } else if value.is_some_and(|value| value != current) {
            return Err("only a new topic can choose it; flush.messages=1 makes an existing topic synced".into());
        }
        Ok(())
    })?;
    check_lags(&config.overrides)?;
    config.inherit(&defaults.cluster.inheritable());
    // Reject only new conflicts. A change of the cluster's defaults can leave a topic with a conflict, which would
    // otherwise block all unrelated changes to that topic.
    match tiering::conflicts(&config).into_iter().find(|it| !known_conflicts.contains(it)) {
        Some(conflict) => Err(BrokerError::new(ErrorKind::InvalidConfig, conflict)),
        None => Ok(config),
    }
}

/// Calls `apply` for each change, and adds the setting's name to its error. Rejects a setting that occurs twice.
fn apply_each(
    changes: &[Change<'_>],
    mut apply: impl FnMut(&Change<'_>) -> Result<(), String>,
) -> Result<(), BrokerError> {
    let mut seen = HashSet::new();
    for change in changes {
        if !seen.insert(change.name) {
            let text = format!("{} is changed twice; give it once", name_of(change));
            return Err(BrokerError::new(ErrorKind::BadRequest, text));
        }
        apply(change)
            .map_err(|reason| BrokerError::new(ErrorKind::InvalidConfig, format!("{}: {reason}", name_of(change))))?;
    }
    Ok(())
}

/// Rejects a change to an unknown or unsupported setting, unless it restores the default. Tools reset every setting of
/// the Kafka version that they know, so a reset must not fail.
fn reject_unless_reset(change: &Change<'_>, reason: &str) -> Result<(), String> {
    if change.operation == Operation::Delete { Ok(()) } else { Err(reason.into()) }
}

fn check_lags(values: &SettingValues) -> Result<(), BrokerError> {
    let lag = |name: &str, default| number::<u64>(Some(values.get(name).map_or(default, String::as_str)));
    if lag("min.compaction.lag.ms", "0") > lag("max.compaction.lag.ms", UNLIMITED) {
        let text = "min.compaction.lag.ms must not exceed max.compaction.lag.ms";
        return Err(BrokerError::new(ErrorKind::InvalidConfig, text));
    }
    Ok(())
}

/// Returns the name of a changed setting for an error message. It is shortened and escaped, because a client may send
/// any text as the name.
fn name_of(change: &Change<'_>) -> String {
    change.name.chars().take(64).flat_map(char::escape_debug).collect()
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
    /// Returns the valid value that a change gives this setting, or `None` if it removes the setting.
    fn changed(
        &self,
        change: &Change<'_>,
        current: &str,
        node: &Config,
        racks: Option<&KnownRacks>,
    ) -> Result<Option<String>, String> {
        let value = match (change.operation, change.value) {
            (Operation::Delete, _) => return Ok(None),
            (_, None) => return Err("the value must not be null".into()),
            (Operation::Set, Some(value)) => self.kind.normalize(value)?,
            (operation, Some(value)) if self.kind.is_list() => {
                self.kind.normalize(&edit_list(current, operation, value))?
            }
            _ => return Err("only a list can be appended to or subtracted from".into()),
        };
        (self.check)(&value, node)?;
        if let Some(racks) = racks.filter(|_| self.kind == Kind::Racks) {
            racks.check(&value, current)?;
        }
        Ok(Some(value))
    }

    /// Sets a valid value, or removes the setting together with what the topic has inherited for it.
    fn store(&self, config: &mut TopicConfig, value: Option<&str>, node: &Config) {
        config.set(self.name, value);
        if self.name == SEGMENT_BYTES {
            config.segment_bytes = number(value).unwrap_or(node.segment_bytes);
        }
    }

    /// Returns the value in effect.
    fn value(&self, config: &TopicConfig, defaults: &Defaults<'_>) -> Value {
        if let Some(text) = config.inherited.get(self.name) {
            let is_dynamic = defaults.cluster.dynamic().contains_key(self.name);
            let source = if is_dynamic { Source::Cluster } else { Source::Broker };
            return Value { name: self.name, text: text.clone(), source };
        }
        let set = config.overrides.get(self.name).map(|text| (text.clone(), Source::Topic));
        let (text, source) = match set.or_else(|| (self.derive)(config, defaults)) {
            Some((text, source)) if source != Source::Broker || text != self.default => (text, source),
            _ => (self.default.to_owned(), Source::Default),
        };
        Value { name: self.name, text, source }
    }

    fn describe(&self, config: &TopicConfig, defaults: &Defaults<'_>) -> Entry {
        let value = self.value(config, defaults);
        let name = self.broker_name;
        let mut synonyms = Vec::from_iter((value.source == Source::Topic).then(|| value.clone()));
        let mut fallback = value.clone();
        if value.source == Source::Topic || config.inherited.contains_key(self.name) {
            let mut without = config.clone();
            self.store(&mut without, None, defaults.node);
            fallback = self.value(&without, defaults);
            synonyms.extend(defaults.of_cluster(self.name, if name.is_empty() { self.name } else { name }));
        }
        if !name.is_empty() {
            let default = Value { name, text: self.default.to_owned(), source: Source::Default };
            let overridden = (fallback.source == Source::Broker).then_some(default);
            synonyms.extend([Value { name, ..fallback }].into_iter().chain(overridden));
        }
        Entry { value, synonyms, kind: self.kind, is_read_only: false, documentation: self.effect }
    }
}

/// Returns all settings of a topic.
pub fn describe_topic(config: &TopicConfig, defaults: &Defaults<'_>) -> Vec<Entry> {
    SETTINGS.iter().map(|setting| setting.describe(config, defaults)).collect()
}

/// Returns the settings of this node: the defaults for topics, and what Kafka's tools look for.
pub fn describe_broker(defaults: &Defaults<'_>) -> Vec<Entry> {
    let node = defaults.node;
    let own = |name, kind, text: String| {
        let value = Value { name, text, source: Source::Broker };
        Entry { synonyms: vec![value.clone()], value, kind, is_read_only: true, documentation: "" }
    };
    let int = Kind::Int(0, i32::MAX);
    // Kafka has no value for offsets that never expire, or only after their records, so report the largest one.
    let retention_ms = node.group_retention_ms.filter(|ms| *ms > 0).unwrap_or(u64::MAX);
    let retention_minutes = i32::try_from(retention_ms.div_ceil(60_000)).unwrap_or(i32::MAX);
    let mut entries = vec![
        own("node.id", int, node.node_id.to_string()),
        own("num.partitions", int, node.kafka_partitions.to_string()),
        own("auto.create.topics.enable", Kind::Boolean, node.kafka_auto_create.to_string()),
        own("offsets.retention.minutes", int, retention_minutes.to_string()),
        own("transaction.max.timeout.ms", int, node.transaction_max_timeout_ms.to_string()),
        describe_replicas(defaults),
        // Kafka UI chooses features by this version. It needs 2.6 for quotas.
        own("inter.broker.protocol.version", Kind::Word(&[]), "2.6".to_owned()),
    ];
    let topic = defaults.new_topic(TopicSettings::default());
    entries.extend(SETTINGS.iter().filter_map(|setting| {
        let entry = setting.describe(&topic, defaults);
        Some(Entry { value: entry.synonyms.first()?.clone(), is_read_only: !setting.has_effect(), ..entry })
    }));
    entries
}

/// Returns the default replication factor, capped at the number of nodes. Debezium asks for it when it creates its
/// topic, and `CreateTopics` would reject a higher one.
fn describe_replicas(defaults: &Defaults<'_>) -> Entry {
    let name = REPLICAS.broker_name;
    let mut synonyms = defaults.of_cluster(REPLICATION_FACTOR, name);
    synonyms.push(Value { name, text: REPLICAS_DEFAULT.to_string(), source: Source::Default });
    let replicas = defaults.cluster.replicas().unwrap_or(REPLICAS_DEFAULT) as usize;
    let value = Value { name, text: replicas.min(defaults.members).max(1).to_string(), source: synonyms[0].source };
    Entry { value, synonyms, kind: REPLICAS.kind, is_read_only: false, documentation: REPLICAS.effect }
}

#[cfg(test)]
mod tests;
