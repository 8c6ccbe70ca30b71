//! `CreateTopics` and `DeleteTopics`.

use std::borrow::Cow;
use std::sync::Arc;

use walrus_client::protocol::valid_name;
use walrus_common::types::{PARTITIONS_MAX, Rotation, TopicSettings};
use walrus_metadata::state::{ConfigChange, TopicConfig};

use super::configs::{change, created_configs};
use super::connection::{Connection, Request};
use super::errors::{ApiError, Code, api_error, code_and_message};
use super::messages::topics::{
    CreatableTopic, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse, DeletableTopicResult,
    DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse,
};
use super::topic_ids::{find_topic, topic_id};
use super::wire::Uuid;
use crate::broker::{Broker, topics};
use crate::error::{BrokerError, ErrorKind};
use crate::server::connection::Close;

impl CreatableTopic<'_> {
    fn settings(&self, broker: &Broker) -> Result<TopicSettings, ApiError> {
        // The cluster places replicas itself, so manual assignments only determine the number of partitions.
        let partitions = if self.assignments.is_empty() { self.num_partitions } else { self.assignments.len() as i32 };
        let partitions = match partitions {
            -1 => broker.log.config.kafka_partitions,
            number => u32::try_from(number).unwrap_or(0),
        };
        if !(1..=PARTITIONS_MAX).contains(&partitions) {
            return Err((Code::InvalidPartitions, format!("a topic must have 1 to {PARTITIONS_MAX} partitions")));
        }
        let replicas = match self.replication_factor {
            -1 => None,
            1.. => Some(self.replication_factor as u32),
            _ => return Err((Code::InvalidReplicationFactor, "the replication factor must be at least 1".into())),
        };
        let rotation = Some(Rotation::Balance);
        let mut settings =
            TopicSettings { partitions: Some(partitions), rotation, replicas, ..TopicSettings::default() };
        for config in &self.configs {
            match change(broker, config.name, config.value)? {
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
        let CreateTopicsRequest { topics: all, validate_only, .. } = request.decode()?;
        let broker = Arc::clone(&self.channel.broker);
        let mut topics = Vec::with_capacity(all.len());
        for wanted in &all {
            topics.push(match self.channel.send_while(Box::pin(create(&broker, wanted, validate_only))).await? {
                Ok((topic_id, config)) => CreatableTopicResult {
                    name: wanted.name,
                    topic_id,
                    num_partitions: config.partitions as i32,
                    // As in `Metadata`, the replication factor is capped at the number of nodes.
                    replication_factor: broker.log.metadata.view(|state| state.target_replicas(&config)) as i16,
                    configs: created_configs(&broker, &config),
                    ..Default::default()
                },
                Err((error_code, text)) => CreatableTopicResult {
                    name: wanted.name,
                    error_code,
                    error_message: Some(text),
                    ..Default::default()
                },
            });
        }
        self.respond(request.header, &CreateTopicsResponse { topics, ..Default::default() });
        Ok(())
    }

    pub(super) async fn delete_topics(&mut self, request: Request<'_>) -> Result<(), Close> {
        let DeleteTopicsRequest { mut topics, topic_names, .. } = request.decode()?;
        topics.extend(topic_names.into_iter().map(|name| DeleteTopicState { name: Some(name), topic_id: 0 }));
        let broker = Arc::clone(&self.channel.broker);
        let mut responses = Vec::with_capacity(topics.len());
        for DeleteTopicState { name, topic_id } in topics {
            let deleted = match (name, topic_id) {
                (Some(name), 0) => {
                    self.channel.send_while(Box::pin(delete(&broker, name))).await?.map(|()| name.into())
                }
                (None, 1..) => {
                    self.channel.send_while(Box::pin(delete_by_id(&broker, topic_id))).await?.map(Cow::Owned)
                }
                _ => Err((Code::InvalidRequest, "give either the name or the id of a topic".into())),
            };
            let name = deleted.as_ref().ok().cloned().or(name.map(Cow::Borrowed));
            let (error_code, error_message) = code_and_message(deleted.map(drop));
            responses.push(DeletableTopicResult { name, topic_id, error_code, error_message });
        }
        self.respond(request.header, &DeleteTopicsResponse { responses, ..Default::default() });
        Ok(())
    }
}

/// Creates a topic, or only validates the request. Returns the topic's id, if any, and the config that it has or would
/// have.
async fn create(
    broker: &Broker,
    wanted: &CreatableTopic<'_>,
    validate_only: bool,
) -> Result<(Uuid, TopicConfig), ApiError> {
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
        return Ok((0, config));
    }
    topics::register(broker, wanted.name, settings).await.map_err(|rejection| api_error(&rejection))?;
    // Return the actual config, because `__consumer_offsets` ignores the requested one. Fall back to the requested
    // config if the topic has already been deleted again.
    let created = broker.log.metadata.view(|state| state.topics.get(wanted.name).map(|it| (it.id, it.config.clone())));
    Ok(created.map_or((0, config), |(first, config)| (topic_id(&broker.log, first), config)))
}

/// Rejects invalid topic names.
pub(super) fn check_name(name: &str) -> Result<(), ApiError> {
    if valid_name(name.as_bytes()) && !matches!(name, "." | "..") {
        return Ok(());
    }
    Err((Code::InvalidTopic, "a topic name must have 1 to 249 of the characters A-Z a-z 0-9 . _ -".into()))
}

async fn delete(broker: &Arc<Broker>, name: &str) -> Result<(), ApiError> {
    check_name(name).map_err(|(_, text)| (Code::UnknownTopicOrPartition, text))?;
    topics::delete(broker, name).await.map_err(|rejection| api_error(&rejection))
}

/// Deletes a topic and returns its name.
async fn delete_by_id(broker: &Arc<Broker>, id: Uuid) -> Result<String, ApiError> {
    let error = |rejection: BrokerError| match rejection.kind {
        ErrorKind::UnknownTopic => (Code::UnknownTopicId, rejection.text.to_string()),
        _ => api_error(&rejection),
    };
    let first = find_topic(&broker.log, id).await.map_err(error)?;
    topics::delete_by_id(broker, &first.name, first.id).await.map_err(error)?;
    Ok(first.name.to_string())
}
