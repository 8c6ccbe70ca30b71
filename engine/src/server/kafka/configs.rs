//! Settings by Kafka's names: `DescribeConfigs`, `AlterConfigs`, `IncrementalAlterConfigs`.

use std::sync::Arc;

use bytes::BufMut;
use walrus_common::records::kafka::TIME_AHEAD_MS_MAX;
use walrus_common::types::REPLICAS_DEFAULT;
use walrus_metadata::state::{ConfigChange, TopicConfig};

use super::connection::{Connection, Request};
use super::errors::{Code, Refused, refused};
use super::wire::{Encoding, Reader, begin_reply, end_reply, put_count, put_no_string, put_string};
use crate::broker::{Broker, topics};
use crate::server::connection::Close;

/// A resource that has settings: a topic.
const TOPIC: i8 = 2;
/// A resource that has settings: a node.
const NODE: i8 = 4;
/// Where a value comes from: it belongs to the topic.
const OF_TOPIC: i8 = 1;
/// Where a value comes from: it belongs to the node, since its start.
const OF_NODE: i8 = 4;
/// Where a value comes from: nobody has chosen it.
const DEFAULT: i8 = 5;

/// What is to be done with a setting, in the words of `IncrementalAlterConfigs`.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Settings of Kafka's topics that change nothing here. Scripts set them, so they are taken; a name that is not Kafka's
/// either is an error of whoever typed it.
const WITHOUT_EFFECT: [&str; 36] = [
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
    is_fixed: bool,
}

/// No limit is less than nothing.
fn limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| "-1".to_owned(), |limit| limit.to_string())
}

fn of_topic(broker: &Broker, config: &TopicConfig) -> Vec<Setting> {
    let changeable = |name, value: String, is_default| {
        let source = if is_default { DEFAULT } else { OF_TOPIC };
        Setting { name, value, source, is_fixed: false }
    };
    let fixed = |name, value: &str| Setting { name, value: value.to_owned(), source: DEFAULT, is_fixed: true };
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

fn of_node(broker: &Broker) -> Vec<Setting> {
    let own = &broker.log.config;
    let fixed = |name, value: String| Setting { name, value, source: OF_NODE, is_fixed: true };
    vec![
        fixed("node.id", own.node_id.to_string()),
        fixed("num.partitions", own.kafka_partitions.to_string()),
        fixed("auto.create.topics.enable", own.kafka_auto_create.to_string()),
        fixed("message.max.bytes", own.max_frame_bytes.to_string()),
        fixed("log.segment.bytes", own.segment_bytes.to_string()),
        // Debezium makes its topic with so many copies.
        fixed("default.replication.factor", REPLICAS_DEFAULT.to_string()),
        // Kafka UI goes by it. From 2.6 on it would ask for documentation, which is not served.
        fixed("inter.broker.protocol.version", "2.4".to_owned()),
    ]
}

/// The change that a setting by Kafka's name means. `None`: it means nothing here. `value`: none stands for the default.
pub(super) fn change(broker: &Broker, name: &str, value: Option<&str>) -> Result<Option<ConfigChange>, Refused> {
    let invalid = |text: String| (Code::InvalidConfig, text);
    // Less than nothing stands for no limit.
    let limit = || match value.map(str::parse::<i64>).transpose() {
        Ok(number) => Ok(number.and_then(|number| u64::try_from(number).ok())),
        Err(_) => Err(invalid(format!("{name} is a number"))),
    };
    Ok(Some(match name {
        "retention.ms" => ConfigChange::RetentionMs(limit()?),
        "retention.bytes" => ConfigChange::RetentionBytes(limit()?),
        "segment.bytes" => ConfigChange::SegmentBytes(limit()?.unwrap_or(broker.log.config.segment_bytes).max(1)),
        "cleanup.policy" => match value.map_or(Some(false), is_only_compacted) {
            Some(compact) => ConfigChange::Compact(compact),
            None => return Err(invalid(format!("{name} is compact, delete, or both"))),
        },
        _ if WITHOUT_EFFECT.contains(&name) || value.is_none() => return Ok(None),
        _ => return Err(invalid(format!("there is no setting {name}"))),
    }))
}

/// Does a `cleanup.policy` keep records however old and many they are? `None`: it is none.
fn is_only_compacted(policy: &str) -> Option<bool> {
    let parts: Vec<&str> = policy.split(',').map(str::trim).collect();
    let is_known = parts.iter().all(|part| matches!(*part, "compact" | "delete"));
    is_known.then(|| !parts.contains(&"delete"))
}

/// A resource, and what is to be changed: the name of each setting, what to do, its value.
type Altered<'a> = (i8, &'a str, Vec<(&'a str, i8, Option<&'a str>)>);

impl Connection {
    pub(super) async fn describe_configs(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let asked = body.list(|body| Ok((body.i8()?, body.string()?, body.nullable_list(Reader::string)?)))?;
        let broker = Arc::clone(&self.channel.broker);
        let mut all = Vec::with_capacity(asked.len());
        for (kind, name, _) in &asked {
            all.push(match *kind {
                TOPIC => {
                    let topic = self.channel.settling(Box::pin(broker.log.partition(name))).await?;
                    topic.ok().map(|topic| of_topic(&broker, &topic.config()))
                }
                NODE => Some(of_node(&broker)),
                _ => None,
            });
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        put_count(out, asked.len());
        for ((kind, name, wanted), found) in asked.iter().zip(all) {
            out.put_i16(if found.is_some() { Code::None } else { Code::UnknownTopicOrPartition } as i16);
            put_no_string(out);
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

    /// Each setting that is not named gets its default.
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
        let only_check = body.bool()?;
        self.alter(request.correlation_id, all, only_check).await
    }

    pub(super) async fn incremental_alter_configs(&mut self, request: Request<'_>) -> Result<(), Close> {
        let mut body = request.body;
        let all: Vec<Altered<'_>> = body.list(|body| {
            let (kind, name) = (body.i8()?, body.string()?);
            Ok((kind, name, body.list(|body| Ok((body.string()?, body.i8()?, body.nullable_string()?)))?))
        })?;
        let only_check = body.bool()?;
        self.alter(request.correlation_id, all, only_check).await
    }

    async fn alter(&mut self, correlation_id: i32, all: Vec<Altered<'_>>, only_check: bool) -> Result<(), Close> {
        let broker = Arc::clone(&self.channel.broker);
        let mut done = Vec::with_capacity(all.len());
        for altered in &all {
            done.push(self.channel.settling(Box::pin(alter_one(&broker, altered, only_check))).await?);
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

async fn alter_one(broker: &Broker, (kind, name, changes): &Altered<'_>, only_check: bool) -> Result<(), Refused> {
    if *kind != TOPIC {
        return Err((
            Code::InvalidRequest,
            "only topics have settings that can be changed; a node has its command line".into(),
        ));
    }
    let mut meant = Vec::new();
    for (setting, what, value) in changes {
        let value = match (*what, *value) {
            (SET, value) => value,
            (DELETE, _) => None,
            // The only list. With `delete` in it, `compact` makes no difference; without, everything is kept.
            (SUBTRACT, Some("delete")) if *setting == "cleanup.policy" => Some("compact"),
            (APPEND, Some("delete")) | (SUBTRACT, Some("compact")) if *setting == "cleanup.policy" => None,
            (APPEND, Some("compact")) if *setting == "cleanup.policy" => continue,
            _ => return Err((Code::InvalidConfig, format!("{setting} is no list, or has no such member"))),
        };
        meant.extend(change(broker, setting, value)?);
    }
    if only_check {
        return broker.log.partition(name).await.map(drop).map_err(|rejection| refused(&rejection));
    }
    topics::configure(broker, name, meant).await.map_err(|rejection| refused(&rejection))
}

impl Connection {
    /// There are none, and this is how a Kafka without them says so. Tools that copy them ask once then.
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

/// The settings of a topic in a reply to `CreateTopics`: the same that `DescribeConfigs` tells.
pub(super) fn put_settings(out: &mut Vec<u8>, broker: &Broker, config: &TopicConfig, encoding: Encoding) {
    let settings = of_topic(broker, config);
    encoding.put_count(out, settings.len());
    for setting in &settings {
        encoding.put_string(out, setting.name);
        encoding.put_string(out, &setting.value);
        out.put_u8(u8::from(setting.is_fixed));
        out.put_i8(setting.source);
        // None is a secret.
        out.put_u8(0);
        encoding.put_end(out);
    }
}

fn put_setting(out: &mut Vec<u8>, setting: &Setting, version: i16) {
    put_string(out, setting.name);
    put_string(out, &setting.value);
    out.put_u8(u8::from(setting.is_fixed));
    if version == 0 {
        out.put_u8(u8::from(setting.source == DEFAULT));
    } else {
        out.put_i8(setting.source);
    }
    // None is a secret.
    out.put_u8(0);
    if version >= 1 {
        // Other names for the same.
        put_count(out, 0);
    }
}
