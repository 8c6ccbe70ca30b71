//! `CreateTopics` and `DeleteTopics`.

use std::sync::Arc;

use bytes::BufMut;
use walrus_client::protocol::valid_name;
use walrus_common::types::{PARTITIONS_MAX, Rotation, TopicSettings};
use walrus_metadata::state::{ConfigChange, TopicConfig};

use super::configs::{change, put_settings};
use super::connection::{Connection, Request};
use super::errors::{ApiError, Code, admin_code, api_error};
use super::wire::{Encoding, Malformed, Reader, begin_reply, end_reply, put_count, put_string};
use crate::broker::{Broker, topics};
use crate::server::connection::Close;

/// The first version of `CreateTopics` whose response includes the topic's configs.
const CONFIG_VERSION: i16 = 5;
/// The first version of `CreateTopics` whose response includes the topic id.
const TOPIC_ID_VERSION: i16 = 7;

/// One topic of a `CreateTopics` request.
struct NewTopic<'a> {
    name: &'a str,
    partitions: i32,
    replicas: i16,
    /// Kafka config names and values.
    configs: Vec<(&'a str, Option<&'a str>)>,
}

impl<'a> NewTopic<'a> {
    fn parse(body: &mut Reader<'a>) -> Result<Self, Malformed> {
        let (name, partitions, replicas) = (body.string()?, body.i32()?, body.i16()?);
        // The cluster places replicas itself, so manual assignments only determine the number of partitions.
        let assigned = body.list(|body| {
            let assigned = (body.i32()?, body.list(Reader::i32)?);
            body.end()?;
            Ok(assigned)
        })?;
        let partitions = if assigned.is_empty() { partitions } else { assigned.len() as i32 };
        let configs = body.list(|body| {
            let config = (body.string()?, body.nullable_string()?);
            body.end()?;
            Ok(config)
        })?;
        body.end()?;
        Ok(NewTopic { name, partitions, replicas, configs })
    }

    fn settings(&self, broker: &Broker) -> Result<TopicSettings, ApiError> {
        let partitions = match self.partitions {
            -1 => broker.log.config.kafka_partitions,
            number => u32::try_from(number).unwrap_or(0),
        };
        if !(1..=PARTITIONS_MAX).contains(&partitions) {
            return Err((Code::InvalidPartitions, format!("a topic must have 1 to {PARTITIONS_MAX} partitions")));
        }
        let replicas = match self.replicas {
            -1 => None,
            1.. => Some(self.replicas as u32),
            _ => return Err((Code::InvalidReplicationFactor, "the replication factor must be at least 1".into())),
        };
        let rotation = Some(Rotation::Balance);
        let mut settings =
            TopicSettings { partitions: Some(partitions), rotation, replicas, ..TopicSettings::default() };
        for (name, value) in &self.configs {
            match change(broker, name, *value)? {
                Some(ConfigChange::RetentionMs(limit)) => settings.retention_ms = limit,
                Some(ConfigChange::RetentionBytes(limit)) => settings.retention_bytes = limit,
                Some(ConfigChange::SegmentBytes(bytes)) => settings.segment_bytes = Some(bytes),
                Some(ConfigChange::Compact(compact)) => settings.compact = Some(compact),
                None => {}
            }
        }
        Ok(settings)
    }
}

impl Connection {
    pub(super) async fn create_topics(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let encoding = body.encoding;
        let all = body.list(NewTopic::parse)?;
        let (_timeout_ms, validate_only) = (body.i32()?, version >= 1 && body.bool()?);
        let broker = Arc::clone(&self.channel.broker);
        let mut created = Vec::with_capacity(all.len());
        for wanted in &all {
            let creating = Box::pin(create(&broker, wanted, validate_only));
            created.push(self.channel.send_while(creating).await?);
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        encoding.put_end(out);
        if version >= 2 {
            out.put_i32(0);
        }
        encoding.put_count(out, all.len());
        for (wanted, created) in all.iter().zip(&created) {
            encoding.put_string(out, wanted.name);
            put_created(out, &broker, created, version, encoding);
        }
        encoding.put_end(out);
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn delete_topics(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let (names, _timeout_ms) = (body.list(Reader::string)?, body.i32()?);
        let broker = Arc::clone(&self.channel.broker);
        let mut codes = Vec::with_capacity(names.len());
        for name in &names {
            let deleted = self.channel.send_while(Box::pin(delete(&broker, name))).await?;
            codes.push(deleted.err().unwrap_or(Code::None));
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 1 {
            out.put_i32(0);
        }
        put_count(out, names.len());
        for (name, code) in names.iter().zip(codes) {
            put_string(out, name);
            out.put_i16(code as i16);
        }
        end_reply(out, start, 0);
        Ok(())
    }
}

/// Writes the fields that follow a topic's name in a `CreateTopics` response.
fn put_created(
    out: &mut Vec<u8>,
    broker: &Broker,
    created: &Result<TopicConfig, ApiError>,
    version: i16,
    encoding: Encoding,
) {
    if version >= TOPIC_ID_VERSION {
        // Topic ids are not exposed to clients.
        out.put_u128(0);
    }
    let (code, text) = created.as_ref().err().map_or((Code::None, ""), |(code, text)| (*code, text.as_str()));
    out.put_i16(code as i16);
    if version >= 1 {
        encoding.put_string(out, text);
    }
    if version >= CONFIG_VERSION {
        put_config(out, broker, created.as_ref().ok(), encoding);
    }
    encoding.put_end(out);
}

/// Writes a topic's partition count, replication factor and configs, or placeholders if it was not created.
fn put_config(out: &mut Vec<u8>, broker: &Broker, config: Option<&TopicConfig>, encoding: Encoding) {
    let Some(config) = config else {
        out.put_i32(-1);
        out.put_i16(-1);
        return encoding.put_count(out, 0);
    };
    out.put_i32(config.partitions as i32);
    // As in `Metadata`, the replication factor is capped at the number of nodes.
    out.put_i16(broker.log.metadata.view(|state| state.target_replicas(config)) as i16);
    put_settings(out, broker, config, encoding);
}

/// Creates a topic, or only validates the request. Returns the config that the topic has or would have.
async fn create(broker: &Broker, wanted: &NewTopic<'_>, validate_only: bool) -> Result<TopicConfig, ApiError> {
    check_name(wanted.name)?;
    let settings = wanted.settings(broker)?;
    // Unlike `REGISTER`, this fails if the topic exists, even with the same settings.
    broker.log.catch_up().await.map_err(|rejection| api_error(&rejection))?;
    if broker.log.partitions.get(wanted.name).is_some() {
        return Err((Code::TopicAlreadyExists, format!("topic {} already exists", wanted.name)));
    }
    let config = topics::config_of(broker, settings);
    if validate_only {
        let checked = topics::check_partition_limit(broker, wanted.name, config.partitions).await;
        checked.map_err(|rejection| api_error(&rejection))?;
        return Ok(config);
    }
    topics::register(broker, wanted.name, settings).await.map_err(|rejection| api_error(&rejection))?;
    // Return the actual config, because `__consumer_offsets` ignores the requested one. Fall back to the requested
    // config if the topic has already been deleted again.
    Ok(broker.log.partitions.get(wanted.name).map_or(config, |topic| Arc::unwrap_or_clone(topic.config())))
}

/// Rejects invalid topic names.
pub(super) fn check_name(name: &str) -> Result<(), ApiError> {
    if valid_name(name.as_bytes()) && !matches!(name, "." | "..") {
        return Ok(());
    }
    Err((Code::InvalidTopic, "a topic name must have 1 to 249 of the characters A-Z a-z 0-9 . _ -".into()))
}

async fn delete(broker: &Arc<Broker>, name: &str) -> Result<(), Code> {
    check_name(name).map_err(|_| Code::UnknownTopicOrPartition)?;
    topics::delete(broker, name).await.map_err(|rejection| admin_code(rejection.kind))
}
