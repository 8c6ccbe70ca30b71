//! Maps Walrus settings to Kafka configs: `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`. Also rejects
//! `DescribeAcls`.

use std::collections::HashSet;
use std::sync::Arc;

use walrus_common::records::kafka::TIME_AHEAD_MS_MAX;
use walrus_common::types::REPLICAS_DEFAULT;
use walrus_metadata::state::{ConfigChange, TopicConfig};

use super::connection::{Connection, Header, Request};
use super::errors::{ApiError, Code, api_error, code_and_message};
use super::messages::configs::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse, DescribeAclsRequest, DescribeAclsResponse,
    DescribeConfigsRequest, DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult,
    IncrementalAlterConfigsRequest,
};
use super::messages::topics::CreatableTopicConfigs;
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
        let DescribeConfigsRequest { mut resources, .. } = request.decode()?;
        // Repeating a resource must not multiply the size of the response.
        let mut seen = HashSet::new();
        resources.retain(|resource| seen.insert((resource.resource_type, resource.resource_name)));
        let broker = Arc::clone(&self.channel.broker);
        let mut results = Vec::with_capacity(resources.len());
        for resource in resources {
            let found = match resource.resource_type {
                TOPIC => {
                    let topic = self.channel.send_while(Box::pin(broker.log.partition(resource.resource_name))).await?;
                    topic.ok().map(|topic| topic_configs(&broker, &topic.config()))
                }
                NODE => Some(broker_configs(&broker)),
                _ => None,
            };
            let is_wanted = |setting: &Setting| {
                resource.configuration_keys.as_ref().is_none_or(|keys| keys.contains(&setting.name))
            };
            results.push(DescribeConfigsResult {
                error_code: if found.is_some() { Code::None } else { Code::UnknownTopicOrPartition },
                error_message: None,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
                configs: found.into_iter().flatten().filter(is_wanted).map(describe).collect(),
            });
        }
        self.respond(request.header, &DescribeConfigsResponse { results, ..Default::default() });
        Ok(())
    }

    /// Replaces the configs of each topic: those that the request omits are reset to their defaults.
    pub(super) async fn alter_configs(&mut self, request: Request<'_>) -> Result<(), Close> {
        let AlterConfigsRequest { resources, validate_only } = request.decode()?;
        let all = resources.into_iter().map(|it| {
            (it.resource_type, it.resource_name, it.configs.iter().map(|it| (it.name, SET, it.value)).collect())
        });
        let mut all: Vec<Altered<'_>> = all.collect();
        for (_, _, changes) in &mut all {
            for name in ["retention.ms", "retention.bytes", "segment.bytes", "cleanup.policy"] {
                if changes.iter().all(|(named, ..)| *named != name) {
                    changes.push((name, DELETE, None));
                }
            }
        }
        self.alter(request.header, all, validate_only).await
    }

    pub(super) async fn incremental_alter_configs(&mut self, request: Request<'_>) -> Result<(), Close> {
        let IncrementalAlterConfigsRequest { resources, validate_only } = request.decode()?;
        let all = resources.into_iter().map(|it| {
            let changes = it.configs.iter().map(|it| (it.name, it.config_operation, it.value));
            (it.resource_type, it.resource_name, changes.collect())
        });
        self.alter(request.header, all.collect(), validate_only).await
    }

    async fn alter(&mut self, header: Header, all: Vec<Altered<'_>>, validate_only: bool) -> Result<(), Close> {
        let broker = Arc::clone(&self.channel.broker);
        let mut responses = Vec::with_capacity(all.len());
        for altered @ (resource_type, resource_name, _) in &all {
            let done = self.channel.send_while(Box::pin(alter_one(&broker, altered, validate_only))).await?;
            let (error_code, error_message) = code_and_message(done);
            let resource_type = *resource_type;
            responses.push(AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name });
        }
        self.respond(header, &AlterConfigsResponse { responses, ..Default::default() });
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
    pub(super) fn describe_acls(&mut self, request: Request<'_>) -> Result<(), Close> {
        request.decode::<DescribeAclsRequest<'_>>()?;
        let (error_code, error_message) = (Code::SecurityDisabled, "this broker has no access control lists");
        self.respond(request.header, &DescribeAclsResponse { error_code, error_message, ..Default::default() });
        Ok(())
    }
}

/// Returns a topic's configs for a `CreateTopics` response. They match those of `DescribeConfigs`.
pub(super) fn created_configs(broker: &Broker, config: &TopicConfig) -> Vec<CreatableTopicConfigs<'static>> {
    let describe = |Setting { name, value, source, is_read_only }| CreatableTopicConfigs {
        name,
        value,
        read_only: is_read_only,
        config_source: source,
        is_sensitive: false,
    };
    topic_configs(broker, config).into_iter().map(describe).collect()
}

fn describe(setting: Setting) -> DescribeConfigsResourceResult<'static> {
    DescribeConfigsResourceResult {
        name: setting.name,
        value: setting.value,
        read_only: setting.is_read_only,
        is_default: setting.source == DEFAULT_CONFIG,
        config_source: setting.source,
        ..Default::default()
    }
}
