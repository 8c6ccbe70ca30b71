//! Reads and changes the Kafka settings of a topic.

use std::collections::BTreeMap;

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::{DescribeConfigsRequest, IncrementalAlterConfigsRequest};

use crate::kafka::{Cluster, KafkaError, To, check, text};

const TOPIC_RESOURCE: i8 = 2;
/// The source of a value that is set on the topic.
const TOPIC_SOURCE: i8 = 1;
const SET: i8 = 0;
const DELETE: i8 = 1;

fn describe(cluster: &mut Cluster, topic: &str) -> Result<Vec<DescribeConfigsResourceResult>, KafkaError> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(TOPIC_RESOURCE)
        .with_resource_name(text(topic))
        .with_configuration_keys(None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    cluster.retry(|cluster| {
        let result = cluster.call(To::Any, &request)?.results.pop().ok_or_else(|| KafkaError::NoTopic(topic.into()))?;
        check(result.error_code, result.error_message.as_deref())?;
        Ok(result.configs)
    })
}

/// Returns the settings that are set on the topic, as opposed to defaults.
pub(super) fn overrides(cluster: &mut Cluster, topic: &str) -> Result<BTreeMap<String, String>, KafkaError> {
    let set = describe(cluster, topic)?.into_iter().filter(|setting| setting.config_source == TOPIC_SOURCE);
    Ok(set.filter_map(|setting| Some((setting.name.to_string(), setting.value?.to_string()))).collect())
}

/// Returns the topic's `max.message.bytes`.
pub(super) fn batch_bytes_max(cluster: &mut Cluster, topic: &str) -> Result<usize, KafkaError> {
    let setting = describe(cluster, topic)?.into_iter().find(|setting| &*setting.name == "max.message.bytes");
    setting
        .and_then(|setting| setting.value?.parse().ok())
        .ok_or_else(|| KafkaError::Protocol(format!("the broker reports no max.message.bytes for `{topic}`")))
}

/// Sets each setting to its value, or to its default if the value is `None`.
pub(super) fn alter(
    cluster: &mut Cluster,
    topic: &str,
    changes: &BTreeMap<&str, Option<&str>>,
    validate_only: bool,
) -> Result<(), KafkaError> {
    let change = |name: &str, value: Option<&str>| {
        AlterableConfig::default()
            .with_name(text(name))
            .with_config_operation(if value.is_some() { SET } else { DELETE })
            .with_value(value.map(text))
    };
    let resource = AlterConfigsResource::default()
        .with_resource_type(TOPIC_RESOURCE)
        .with_resource_name(text(topic))
        .with_configs(changes.iter().map(|(name, value)| change(name, *value)).collect());
    let request =
        IncrementalAlterConfigsRequest::default().with_resources(vec![resource]).with_validate_only(validate_only);
    cluster.retry(|cluster| {
        let response = cluster.call(To::Any, &request)?;
        response.responses.iter().try_for_each(|result| check(result.error_code, result.error_message.as_deref()))
    })
}
