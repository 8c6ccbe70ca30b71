//! Maps Walrus settings to Kafka configs: `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`. Also rejects
//! `DescribeAcls`.

use std::sync::Arc;

use bytes::BufMut;
use walrus_common::records::kafka::TIME_AHEAD_MS_MAX;
use walrus_common::types::REPLICAS_DEFAULT;
use walrus_metadata::state::{ConfigChange, TopicConfig};

use super::connection::{Connection, Request};
use super::errors::{ApiError, Code, api_error};
use super::wire::{Encoding, Reader, begin_reply, end_reply, put_count, put_null_string, put_string};
use crate::broker::{Broker, topics};
use crate::server::connection::Close;

/// The resource type of a topic.
const TOPIC: i8 = 2;
/// The resource type of a broker.
const NODE: i8 = 4;
/// The config source of a value that is set on the topic.
const DYNAMIC_TOPIC_CONFIG: i8 = 1;
/// The config source of a value that was set when the broker started.
const STATIC_BROKER_CONFIG: i8 = 4;
/// The config source of a default value.
const DEFAULT_CONFIG: i8 = 5;

/// The operations of `IncrementalAlterConfigs`.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Kafka topic configs that have no effect in Walrus. They are accepted because existing scripts set them. Names that
/// Kafka does not know either are rejected as typos.
const IGNORED_CONFIGS: [&str; 36] = [
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.type",
    "compression.zstd.level",
    "delete.retention.ms",
    "errors.deadletterqueue.group.enable",
    "file.delete.delay.ms",
    "flush.messages",
    "flush.ms",
    "follower.replication.throttled.replicas",
    "index.interval.bytes",
    "leader.replication.throttled.replicas",
    "local.retention.bytes",
    "local.retention.ms",
    "max.compaction.lag.ms",
    "max.decompressed.message.bytes",
    "max.message.bytes",
    "message.downconversion.enable",
    "message.format.version",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.difference.max.ms",
    "message.timestamp.type",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "min.insync.replicas",
    "preallocate",
    "remote.copy.lag.bytes",
    "remote.copy.lag.ms",
    "remote.log.copy.disable",
    "remote.log.delete.on.disable",
    "remote.storage.enable",
    "segment.index.bytes",
    "segment.jitter.ms",
    "segment.ms",
    "unclean.leader.election.enable",
];

struct Setting {
    name: &'static str,
    value: String,
    source: i8,
    is_read_only: bool,
}

/// Formats a limit, with −1 for unlimited.
fn limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| "-1".to_owned(), |limit| limit.to_string())
}

fn topic_configs(broker: &Broker, config: &TopicConfig) -> Vec<Setting> {
    let changeable = |name, value: String, is_default| {
        let source = if is_default { DEFAULT_CONFIG } else { DYNAMIC_TOPIC_CONFIG };
        Setting { name, value, source, is_read_only: false }
    };
    let fixed =
        |name, value: &str| Setting { name, value: value.to_owned(), source: DEFAULT_CONFIG, is_read_only: true };
    let own = &broker.log.config;
    vec![
        changeable("cleanup.policy", if config.compact { "compact" } else { "delete" }.to_owned(), !config.compact),
        changeable("retention.ms", limit(config.retention_ms), config.retention_ms.is_none()),
        changeable("retention.bytes", limit(config.retention_bytes), config.retention_bytes.is_none()),
        changeable("segment.bytes", config.segment_bytes.to_string(), config.segment_bytes == own.segment_bytes),
        fixed("max.message.bytes", &own.max_frame_bytes.to_string()),
        fixed("min.insync.replicas", &(config.replicas / 2 + 1).to_string()),
        fixed("compression.type", "producer"),
        fixed("message.timestamp.after.max.ms", &TIME_AHEAD_MS_MAX.to_string()),
        fixed("message.timestamp.type", "CreateTime"),
    ]
}

fn broker_configs(broker: &Broker) -> Vec<Setting> {
    let own = &broker.log.config;
    let fixed = |name, value: String| Setting { name, value, source: STATIC_BROKER_CONFIG, is_read_only: true };
    vec![
        fixed("node.id", own.node_id.to_string()),
        fixed("num.partitions", own.kafka_partitions.to_string()),
        fixed("auto.create.topics.enable", own.kafka_auto_create.to_string()),
        fixed("message.max.bytes", own.max_frame_bytes.to_string()),
        fixed("log.segment.bytes", own.segment_bytes.to_string()),
        // Debezium uses this as the replication factor of its topic.
        fixed("default.replication.factor", REPLICAS_DEFAULT.to_string()),
        // Kafka UI chooses features by this version. From 2.6 on it would request config documentation, which is not
        // supported.
        fixed("inter.broker.protocol.version", "2.4".to_owned()),
    ]
}

/// Translates a Kafka topic config into a change. A `value` of `None` restores the default. Returns `None` for a config
/// that has no effect.
pub(super) fn change(broker: &Broker, name: &str, value: Option<&str>) -> Result<Option<ConfigChange>, ApiError> {
    let invalid = |text: String| (Code::InvalidConfig, text);
    // A negative value means unlimited.
    let limit = || match value.map(str::parse::<i64>).transpose() {
        Ok(number) => Ok(number.and_then(|number| u64::try_from(number).ok())),
        Err(_) => Err(invalid(format!("{name} must be a number"))),
    };
    Ok(Some(match name {
        "retention.ms" => ConfigChange::RetentionMs(limit()?),
        "retention.bytes" => ConfigChange::RetentionBytes(limit()?),
        "segment.bytes" => ConfigChange::SegmentBytes(limit()?.unwrap_or(broker.log.config.segment_bytes).max(1)),
        "cleanup.policy" => match value.map_or(Some(false), is_only_compacted) {
            Some(compact) => ConfigChange::Compact(compact),
            None => return Err(invalid(format!("{name} must be compact, delete, or both"))),
        },
        _ if IGNORED_CONFIGS.contains(&name) || value.is_none() => return Ok(None),
        _ => return Err(invalid(format!("unknown topic config {name}"))),
    }))
}

/// Returns true if a `cleanup.policy` lacks `delete`, so that retention does not apply. Returns `None` if it is
/// invalid.
fn is_only_compacted(policy: &str) -> Option<bool> {
    let parts: Vec<&str> = policy.split(',').map(str::trim).collect();
    let is_known = parts.iter().all(|part| matches!(*part, "compact" | "delete"));
    is_known.then(|| !parts.contains(&"delete"))
}

/// A resource type, a resource name and its changes, each as (config name, operation, value).
type Altered<'a> = (i8, &'a str, Vec<(&'a str, i8, Option<&'a str>)>);

impl Connection {
    pub(super) async fn describe_configs(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let requested = body.list(|body| Ok((body.i8()?, body.string()?, body.nullable_list(Reader::string)?)))?;
        let broker = Arc::clone(&self.channel.broker);
        let mut all = Vec::with_capacity(requested.len());
        for (kind, name, _) in &requested {
            all.push(match *kind {
                TOPIC => {
                    let topic = self.channel.send_while(Box::pin(broker.log.partition(name))).await?;
                    topic.ok().map(|topic| topic_configs(&broker, &topic.config()))
                }
                NODE => Some(broker_configs(&broker)),
                _ => None,
            });
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        put_count(out, requested.len());
        for ((kind, name, wanted), found) in requested.iter().zip(all) {
            out.put_i16(if found.is_some() { Code::None } else { Code::UnknownTopicOrPartition } as i16);
            put_null_string(out);
            out.put_i8(*kind);
            put_string(out, name);
            let mut found = found.unwrap_or_default();
            found.retain(|setting| wanted.as_ref().is_none_or(|wanted| wanted.contains(&setting.name)));
            put_count(out, found.len());
            found.iter().for_each(|setting| put_setting(out, setting, version));
        }
        end_reply(out, start, 0);
        Ok(())
    }

    /// Replaces the configs of each topic: those that the request omits are reset to their defaults.
    pub(super) async fn alter_configs(&mut self, request: Request<'_>) -> Result<(), Close> {
        let mut body = request.body;
        let mut all: Vec<Altered<'_>> = body.list(|body| {
            let (kind, name) = (body.i8()?, body.string()?);
            Ok((kind, name, body.list(|body| Ok((body.string()?, SET, body.nullable_string()?)))?))
        })?;
        for (_, _, changes) in &mut all {
            for name in ["retention.ms", "retention.bytes", "segment.bytes", "cleanup.policy"] {
                if changes.iter().all(|(named, ..)| *named != name) {
                    changes.push((name, DELETE, None));
                }
            }
        }
        let validate_only = body.bool()?;
        self.alter(request.correlation_id, all, validate_only).await
    }

    pub(super) async fn incremental_alter_configs(&mut self, request: Request<'_>) -> Result<(), Close> {
        let mut body = request.body;
        let all: Vec<Altered<'_>> = body.list(|body| {
            let (kind, name) = (body.i8()?, body.string()?);
            Ok((kind, name, body.list(|body| Ok((body.string()?, body.i8()?, body.nullable_string()?)))?))
        })?;
        let validate_only = body.bool()?;
        self.alter(request.correlation_id, all, validate_only).await
    }

    async fn alter(&mut self, correlation_id: i32, all: Vec<Altered<'_>>, validate_only: bool) -> Result<(), Close> {
        let broker = Arc::clone(&self.channel.broker);
        let mut done = Vec::with_capacity(all.len());
        for altered in &all {
            done.push(self.channel.send_while(Box::pin(alter_one(&broker, altered, validate_only))).await?);
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        put_count(out, all.len());
        for ((kind, name, _), done) in all.iter().zip(done) {
            let (code, text) = done.err().unwrap_or((Code::None, String::new()));
            out.put_i16(code as i16);
            put_string(out, &text);
            out.put_i8(*kind);
            put_string(out, name);
        }
        end_reply(out, start, 0);
        Ok(())
    }
}

async fn alter_one(broker: &Broker, (kind, name, changes): &Altered<'_>, validate_only: bool) -> Result<(), ApiError> {
    if *kind != TOPIC {
        return Err((
            Code::InvalidRequest,
            "only topic configs can be altered; configure a broker with its command line flags".into(),
        ));
    }
    let mut config_changes = Vec::new();
    for (setting, operation, value) in changes {
        let value = match (*operation, *value) {
            (SET, value) => value,
            (DELETE, _) => None,
            // `cleanup.policy` is the only list. With `delete` in it, `compact` has no effect; without, all records are
            // kept.
            (SUBTRACT, Some("delete")) if *setting == "cleanup.policy" => Some("compact"),
            (APPEND, Some("delete")) | (SUBTRACT, Some("compact")) if *setting == "cleanup.policy" => None,
            (APPEND, Some("compact")) if *setting == "cleanup.policy" => continue,
            _ => return Err((Code::InvalidConfig, format!("{setting} is not a list, or does not allow this value"))),
        };
        config_changes.extend(change(broker, setting, value)?);
    }
    if validate_only {
        return broker.log.partition(name).await.map(drop).map_err(|rejection| api_error(&rejection));
    }
    topics::configure(broker, name, config_changes).await.map_err(|rejection| api_error(&rejection))
}

impl Connection {
    /// Responds as Kafka does without an authorizer, so that tools that mirror ACLs do not retry.
    pub(super) fn describe_acls(&mut self, correlation_id: i32) {
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        out.put_i16(Code::SecurityDisabled as i16);
        put_string(out, "this broker has no access control lists");
        put_count(out, 0);
        end_reply(out, start, 0);
    }
}

/// Writes a topic's configs in a `CreateTopics` response. They match those of `DescribeConfigs`.
pub(super) fn put_settings(out: &mut Vec<u8>, broker: &Broker, config: &TopicConfig, encoding: Encoding) {
    let settings = topic_configs(broker, config);
    encoding.put_count(out, settings.len());
    for setting in &settings {
        encoding.put_string(out, setting.name);
        encoding.put_string(out, &setting.value);
        out.put_u8(u8::from(setting.is_read_only));
        out.put_i8(setting.source);
        // `is_sensitive`
        out.put_u8(0);
        encoding.put_end(out);
    }
}

fn put_setting(out: &mut Vec<u8>, setting: &Setting, version: i16) {
    put_string(out, setting.name);
    put_string(out, &setting.value);
    out.put_u8(u8::from(setting.is_read_only));
    if version == 0 {
        out.put_u8(u8::from(setting.source == DEFAULT_CONFIG));
    } else {
        out.put_i8(setting.source);
    }
    // `is_sensitive`
    out.put_u8(0);
    if version >= 1 {
        // No synonyms.
        put_count(out, 0);
    }
}
