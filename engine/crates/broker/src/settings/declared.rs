//! Creates the topics of `--topic`.
//!
//! A topic that exists is never changed, and a difference is only a warning. An operator may have altered the topic on
//! purpose, which must neither be undone by the next restart nor keep the nodes from starting.

use std::collections::HashSet;
use std::time::Duration;

use walrus_common::types::TopicSettings;
use walrus_config::{Config, ConfigError, DeclaredTopic};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::internal_topic::is_internal;
use walrus_metadata::state::{REPLICATION_FACTOR, TopicConfig, TopicDefaults};

use super::table::{SETTINGS, number};
use super::{Change, Defaults, defaults};
use crate::{Broker, RETRY_INTERVAL, topics};

/// How long a creation waits for the seeds to join. The wait has a limit because a seed may have left for good.
const SEEDS_TIMEOUT: Duration = Duration::from_secs(10);

fn changes(topic: &DeclaredTopic) -> Vec<Change<'_>> {
    topic.settings.iter().map(|it| Change::set(&it.name, Some(&it.value))).collect()
}

fn invalid(topic: &DeclaredTopic, problem: &str) -> ConfigError {
    ConfigError { flag: "--topic", problem: format!("{}: {problem}", topic.name) }
}

/// Validates the declarations, as far as that is possible without the cluster.
pub fn check(node: &Config) -> Result<(), ConfigError> {
    let defaults = Defaults { node, members: 1, cluster: TopicDefaults::default(), racks: None };
    let mut names = HashSet::new();
    for topic in &node.topics {
        if !names.insert(&topic.name) {
            return Err(invalid(topic, "it is declared twice; remove one declaration"));
        }
        if is_internal(&topic.name) {
            return Err(invalid(topic, "the broker creates this topic itself; remove the declaration"));
        }
        defaults.create(TopicSettings::default(), &changes(topic)).map_err(|error| invalid(topic, &error.text))?;
    }
    Ok(())
}

/// Returns true if this node's metadata has all declared topics.
pub fn all_exist(broker: &Broker) -> bool {
    let declared = &broker.context.config.topics;
    broker.context.metadata.view(|state| declared.iter().all(|topic| state.topics.contains_key(&topic.name)))
}

/// Creates the missing topics, and warns of those that differ. Call it once the node has caught up with the metadata.
pub async fn create(broker: &Broker) -> Result<(), ConfigError> {
    if !all_exist(broker) {
        // The timeout is not an error: the topics get their other replicas when those nodes arrive.
        let _ = tokio::time::timeout(SEEDS_TIMEOUT, wait_for_seeds(broker)).await;
    }

    // The flags of a new cluster may not be in effect yet, and this default does not apply to existing topics.
    let flags = defaults::from_flags(&broker.context.config)?;
    let replicas = broker.setting_defaults().cluster.replicas();
    let replicas = replicas.or_else(|| number(flags.get(REPLICATION_FACTOR).map(String::as_str)));

    for topic in &broker.context.config.topics {
        let config = find_or_create(broker, topic, replicas).await.map_err(|error| invalid(topic, &error.text))?;
        let found = differences(topic, &config, &broker.setting_defaults());
        if !found.is_empty() {
            tracing::warn!(
                topic = topic.name,
                has = found.join(" "),
                "the topic differs from its --topic declaration, and is left as it is; change the declaration, or use \
                 `walrus-cli topic alter`"
            );
        }
    }
    Ok(())
}

/// Waits until a new cluster can place replicas on all seeds. One seed founds it and the others join, so an earlier
/// topic would not survive the loss of that one. Only the Raft leader knows the leases, so the others wait for a topic.
async fn wait_for_seeds(broker: &Broker) {
    let seeds = broker.context.config.seeds.len();
    let metadata = &broker.context.metadata;
    let are_all_live = || metadata.leases().map_or(0, |leases| leases.live.len()) >= seeds;
    while !are_all_live() && metadata.view(|state| state.topics.is_empty()) {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the topic's config. Retries for as long as the cluster is unavailable.
async fn find_or_create(
    broker: &Broker,
    topic: &DeclaredTopic,
    replicas: Option<u32>,
) -> Result<TopicConfig, BrokerError> {
    let existing = || broker.context.metadata.view(|state| Some(state.topics.get(&topic.name)?.config.clone()));
    let partitions = Some(topic.partitions.unwrap_or(broker.context.config.kafka_partitions));
    let settings = TopicSettings { partitions, replicas, ..TopicSettings::default() };

    let mut logged = None;
    loop {
        if let Some(config) = existing() {
            return Ok(config);
        }
        let error = match topics::create(broker, None, &topic.name, settings, &changes(topic), false).await {
            Ok(config) => return Ok(config),
            // Another node was faster. Its topic may also have used up the limit on partitions.
            Err(_) if existing().is_some() => continue,
            Err(error) => error,
        };
        if !matches!(error.kind, ErrorKind::NotReady | ErrorKind::Timeout | ErrorKind::TopicExists) {
            return Err(error);
        }
        if logged.replace(error.kind) != Some(error.kind) {
            tracing::warn!(topic = topic.name, %error, "failed to create a declared topic; retrying");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the values of `config` that contradict the declaration, each as `NAME=VALUE`.
fn differences(topic: &DeclaredTopic, config: &TopicConfig, defaults: &Defaults<'_>) -> Vec<String> {
    let mut found = Vec::new();
    if topic.partitions.is_some_and(|count| count != config.partitions) {
        found.push(format!("partitions={}", config.partitions));
    }
    for declared in &topic.settings {
        let Some(setting) = SETTINGS.iter().find(|setting| setting.name == declared.name) else { continue };
        let actual = setting.value(config, defaults).text;
        if setting.kind.normalize(&declared.value).as_ref() != Ok(&actual) {
            found.push(format!("{}={actual}", setting.name));
        }
    }
    found
}
