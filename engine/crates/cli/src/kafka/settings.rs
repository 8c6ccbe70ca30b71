//! Reads and changes the Kafka settings of a topic, a group or a node.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{DescribeConfigsRequest, IncrementalAlterConfigsRequest, MetadataRequest};
use walrus_common::collections::CollectOrdered;

use super::{Cluster, KafkaError, To, check, text, topic_name};

pub(crate) const TOPIC_RESOURCE: i8 = 2;
pub(crate) const BROKER_RESOURCE: i8 = 4;
pub(crate) const GROUP_RESOURCE: i8 = 32;
/// The source of a value that is set on the topic.
pub(crate) const SOURCE_TOPIC: i8 = 1;
/// The source of a value that is set on the group.
pub(crate) const SOURCE_GROUP: i8 = 8;
/// The source of a value that is the default.
pub(crate) const SOURCE_DEFAULT: i8 = 5;
/// The bit of `DescribeConfigs` among the authorized operations.
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const OPERATIONS_UNKNOWN: i32 = i32::MIN;
const SET: i8 = 0;
const DELETE: i8 = 1;

/// Reads the settings named in `keys`, or all, of each topic that still exists. They are `None` if the user
/// may not read them.
pub(crate) fn describe(
    cluster: &mut Cluster,
    topics: &[&str],
    keys: Option<&[&str]>,
) -> Result<BTreeMap<String, Option<Vec<DescribeConfigsResourceResult>>>, KafkaError> {
    let resource = |topic: &&str| {
        DescribeConfigsResource::default()
            .with_resource_type(TOPIC_RESOURCE)
            .with_resource_name(text(topic))
            .with_configuration_keys(keys.map(|keys| keys.iter().map(|key| text(key)).collect()))
    };
    let request = DescribeConfigsRequest::default().with_resources(topics.iter().map(resource).collect());
    cluster.retry(|cluster| {
        let mut all = BTreeMap::new();
        for result in cluster.call(To::Any, &request)?.results {
            if result.error_code == ResponseError::TopicAuthorizationFailed.code() {
                all.insert(result.resource_name.to_string(), None);
            } else if result.error_code != ResponseError::UnknownTopicOrPartition.code() {
                check(result.error_code, result.error_message.as_deref())?;
                all.insert(result.resource_name.to_string(), Some(result.configs));
            }
        }
        Ok(all)
    })
}

/// Returns true unless the broker says that the user may not read the topic's settings.
pub(crate) fn may_describe(cluster: &mut Cluster, topic: &str) -> Result<bool, KafkaError> {
    let request = MetadataRequest::default()
        .with_topics(Some(vec![MetadataRequestTopic::default().with_name(Some(topic_name(topic)))]))
        .with_allow_auto_topic_creation(false)
        .with_include_topic_authorized_operations(true);
    let topics = cluster.call(To::Any, &request)?.topics;
    let mut operations = topics.iter().filter(|it| it.error_code == 0).map(|it| it.topic_authorized_operations);
    Ok(operations.all(|bits| bits == OPERATIONS_UNKNOWN || bits & DESCRIBE_CONFIGS != 0))
}

/// Reads all settings of one node from that node, with their documentation.
pub(crate) fn describe_node(
    cluster: &mut Cluster,
    node: i32,
) -> Result<Vec<DescribeConfigsResourceResult>, KafkaError> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(BROKER_RESOURCE)
        .with_resource_name(text(&node.to_string()))
        .with_configuration_keys(None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]).with_include_documentation(true);
    let results = cluster.call(To::Node(node), &request)?.results;
    results.iter().try_for_each(|result| check(result.error_code, result.error_message.as_deref()))?;
    Ok(results.into_iter().flat_map(|result| result.configs).collect())
}

/// Reads all settings of one topic.
pub(crate) fn describe_one(
    cluster: &mut Cluster,
    topic: &str,
) -> Result<Vec<DescribeConfigsResourceResult>, KafkaError> {
    let found = describe(cluster, &[topic], None)?.remove(topic).ok_or_else(|| KafkaError::NoTopic(topic.into()))?;
    found.ok_or_else(|| KafkaError::Broker {
        code: ResponseError::TopicAuthorizationFailed,
        message: Some(format!("reading the settings of `{topic}` needs the permission DescribeConfigs")),
    })
}

/// Returns the settings that are set on the topic, as opposed to defaults.
pub(crate) fn overrides(cluster: &mut Cluster, topic: &str) -> Result<BTreeMap<String, String>, KafkaError> {
    let set = describe_one(cluster, topic)?.into_iter().filter(|setting| setting.config_source == SOURCE_TOPIC);
    Ok(set.filter_map(|setting| Some((setting.name.to_string(), setting.value?.to_string()))).collect_ordered())
}

/// Returns the value of a setting that is in effect, whether the topic sets it or inherits it.
pub(crate) fn effective(cluster: &mut Cluster, topic: &str, name: &str) -> Result<Option<String>, KafkaError> {
    let setting = describe_one(cluster, topic)?.into_iter().find(|setting| &*setting.name == name);
    Ok(setting.and_then(|setting| Some(setting.value?.to_string())))
}

/// Returns the topic's `max.message.bytes`.
pub(crate) fn batch_bytes_max(cluster: &mut Cluster, topic: &str) -> Result<usize, KafkaError> {
    effective(cluster, topic, "max.message.bytes")?
        .and_then(|bytes| bytes.parse().ok())
        .ok_or_else(|| KafkaError::Protocol(format!("the broker reports no max.message.bytes for `{topic}`")))
}

/// Sets each setting to its value, or to its default if the value is `None`.
pub(crate) fn alter(
    cluster: &mut Cluster,
    topic: &str,
    changes: &BTreeMap<&str, Option<&str>>,
    validate_only: bool,
) -> Result<(), KafkaError> {
    alter_resource(cluster, TOPIC_RESOURCE, topic, changes, validate_only)
}

/// Returns the value of each setting of a group, which need not exist.
pub(crate) fn describe_group(cluster: &mut Cluster, group: &str) -> Result<BTreeMap<String, String>, KafkaError> {
    let all = describe_group_with_sources(cluster, group)?.into_iter();
    Ok(all.map(|setting| (setting.name.to_string(), setting.value.unwrap_or_default().to_string())).collect_ordered())
}

/// Returns the settings that are set on the group, as opposed to defaults.
pub(crate) fn group_overrides(cluster: &mut Cluster, group: &str) -> Result<BTreeMap<String, String>, KafkaError> {
    let set = describe_group_with_sources(cluster, group)?.into_iter().filter(|it| it.config_source == SOURCE_GROUP);
    Ok(set.map(|setting| (setting.name.to_string(), setting.value.unwrap_or_default().to_string())).collect_ordered())
}

/// Like [`describe_group`], but also tells where each value comes from.
pub(crate) fn describe_group_with_sources(
    cluster: &mut Cluster,
    group: &str,
) -> Result<Vec<DescribeConfigsResourceResult>, KafkaError> {
    describe_resource(cluster, GROUP_RESOURCE, group)
}

/// Reads all settings of a resource from any node, with the values that they override.
pub(crate) fn describe_resource(
    cluster: &mut Cluster,
    resource_type: i8,
    name: &str,
) -> Result<Vec<DescribeConfigsResourceResult>, KafkaError> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(resource_type)
        .with_resource_name(text(name))
        .with_configuration_keys(None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]).with_include_synonyms(true);
    cluster.retry(|cluster| {
        let results = cluster.call(To::Any, &request)?.results;
        results.iter().try_for_each(|result| check(result.error_code, result.error_message.as_deref()))?;
        Ok(results.into_iter().flat_map(|result| result.configs).collect())
    })
}

/// Returns the value that a topic's setting from [`describe_resource`] has unless the topic sets it.
pub(crate) fn default_of(setting: &DescribeConfigsResourceResult) -> Option<&str> {
    setting.synonyms.iter().find(|it| it.source != SOURCE_TOPIC)?.value.as_deref()
}

/// Like [`alter`], for a group.
pub(crate) fn alter_group(
    cluster: &mut Cluster,
    group: &str,
    changes: &BTreeMap<&str, Option<&str>>,
    validate_only: bool,
) -> Result<(), KafkaError> {
    alter_resource(cluster, GROUP_RESOURCE, group, changes, validate_only)
}

/// Like [`alter`], for a resource of any type.
pub(crate) fn alter_resource(
    cluster: &mut Cluster,
    resource_type: i8,
    name: &str,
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
        .with_resource_type(resource_type)
        .with_resource_name(text(name))
        .with_configs(changes.iter().map(|(name, value)| change(name, *value)).collect());
    let request =
        IncrementalAlterConfigsRequest::default().with_resources(vec![resource]).with_validate_only(validate_only);
    cluster.retry(|cluster| {
        let response = cluster.call(To::Any, &request)?;
        response.responses.iter().try_for_each(|result| check(result.error_code, result.error_message.as_deref()))
    })
}
