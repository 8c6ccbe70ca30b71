//! `topic create` and `topic alter`.

use std::collections::HashSet;
use std::io;

use clap::value_parser;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::create_topics_response::CreatableTopicResult;
use kafka_protocol::messages::{CreatePartitionsRequest, CreateTopicsRequest};
use serde_json::json;
use walrus_common::collections::CollectOrdered;
use walrus_metadata::state::{DURABILITY, OWNER};

use super::settings::{self, Changes, Durability, FLUSH, SettingArgs};
use crate::admin::{count, did_you_mean};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, text, topic_name};
use crate::output::Output;
use crate::security::bare_name;
use crate::session::Session;

#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Names of the new topics, using the characters A-Z a-z 0-9 . _ -
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Number of partitions; defaults to the broker's --kafka-partitions
    #[arg(long, short, value_name = "COUNT", value_parser = value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Replicas of each partition, at most one per node; defaults to 3, or to the broker's --topic-default
    #[arg(long, short, value_name = "COUNT", value_parser = value_parser!(i16).range(1..))]
    replicas: Option<i16>,
    #[command(flatten)]
    settings: SettingArgs,
    /// Pass over a topic that exists, without changing it
    #[arg(long)]
    if_not_exists: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct AlterArgs {
    /// Name of the topic
    topic: String,
    /// New number of partitions; it cannot be lowered, and keys may map to other partitions afterwards
    #[arg(long, short, value_name = "COUNT", value_parser = value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// New replication factor; existing records gain or lose replicas in the background
    #[arg(long, short, value_name = "COUNT", value_parser = value_parser!(u16).range(1..))]
    replicas: Option<u16>,
    #[command(flatten)]
    settings: SettingArgs,
    /// Restore the default of a setting; may be repeated
    #[arg(long, value_name = "KEY")]
    reset: Vec<String>,
    /// The user whose limits the topic counts against; `admin` has none
    #[arg(long, value_name = "USER")]
    owner: Option<String>,
}

impl AlterArgs {
    fn changes(&self) -> Result<Changes, Failure> {
        let mut changes = self.settings.changes(&self.reset)?;
        changes.extend(self.owner.as_deref().map(|user| (OWNER.to_owned(), Some(bare_name(user).to_owned()))));
        Ok(changes)
    }
}

pub(super) fn create(session: &mut Session, args: &CreateArgs) -> Result<(), Failure> {
    let mut changes = args.settings.changes(&[])?;
    if args.settings.durability == Some(Durability::PageCache) {
        changes.insert(DURABILITY.to_owned(), Some("page-cache".to_owned()));
    }
    let mut seen = HashSet::new();
    if let Some(name) = args.names.iter().find(|name| !seen.insert(*name)) {
        return Err(Failure::Usage(format!("`{name}` is named twice")));
    }

    let configs = changes.iter().filter_map(|(key, value)| {
        Some(CreatableTopicConfig::default().with_name(text(key)).with_value(Some(text(value.as_ref()?))))
    });
    let template = CreatableTopic::default()
        .with_num_partitions(args.partitions.unwrap_or(-1))
        .with_replication_factor(args.replicas.unwrap_or(-1))
        .with_configs(configs.collect());
    let topics: Vec<_> = args.names.iter().map(|name| template.clone().with_name(topic_name(name))).collect();

    let mut cluster = Cluster::connect(&session.config)?;
    // Validating all topics first means that an invalid argument creates none.
    for topic in &topics {
        args.send(&mut cluster, topic, true)?;
    }

    for topic in &topics {
        let created = args.send(&mut cluster, topic, false)?;
        args.report(&session.output, topic.name.as_str(), created.as_ref())?;
    }
    Ok(())
}

impl CreateArgs {
    /// Returns `None` for a topic that exists and may be passed over.
    fn send(
        &self,
        cluster: &mut Cluster,
        topic: &CreatableTopic,
        validate_only: bool,
    ) -> Result<Option<CreatableTopicResult>, Failure> {
        match send_creation(cluster, topic, validate_only) {
            Ok(created) => Ok(Some(created)),
            Err(error) if error.code() == Some(ResponseError::InvalidTopicException) => {
                Err(Failure::Refused(format!("`{}`: {error}", topic.name.escape_debug())))
            }
            Err(error) if error.code() != Some(ResponseError::TopicAlreadyExists) => Err(error.into()),
            Err(_) if self.if_not_exists => Ok(None),
            Err(_) => Err(Failure::Refused(format!(
                "topic `{}` already exists; change it with `topic alter`, or add --if-not-exists",
                topic.name.as_str()
            ))),
        }
    }

    fn report(&self, output: &Output, name: &str, created: Option<&CreatableTopicResult>) -> io::Result<()> {
        let Some(created) = created else {
            return output.done(json!({ "topic": name, "created": false }), &format!("`{name}` already exists"));
        };
        let partitions = created.num_partitions as u64;
        let replicas = created.replication_factor as u64;
        if let Some(wanted) = self.replicas.filter(|wanted| *wanted > created.replication_factor) {
            let nodes = count(replicas, "node");
            output.note(&format!("the cluster has {nodes}; the topic gets {wanted} replicas as nodes are added"));
        }

        let fields = json!({ "topic": name, "created": true, "partitions": partitions, "replicas": replicas });
        let message =
            format!("created `{name}` with {} and {}", count(partitions, "partition"), count(replicas, "replica"));
        output.done(fields, &message)
    }
}

fn send_creation(
    cluster: &mut Cluster,
    topic: &CreatableTopic,
    validate_only: bool,
) -> Result<CreatableTopicResult, KafkaError> {
    let request = CreateTopicsRequest::default().with_topics(vec![topic.clone()]).with_validate_only(validate_only);
    let result = cluster.call(To::Any, &request)?.topics.pop();
    let result = result.ok_or_else(|| KafkaError::Protocol("the broker's response omits the topic".into()))?;
    check(result.error_code, result.error_message.as_deref())?;
    Ok(result)
}

pub(super) fn alter(session: &mut Session, args: &AlterArgs) -> Result<(), Failure> {
    let topic = args.topic.as_str();
    let changes = args.changes()?;
    if changes.is_empty() && args.partitions.is_none() && args.replicas.is_none() {
        return Err(Failure::Usage("nothing to change; give a flag such as --retention 7d or --partitions 12".into()));
    }

    let mut cluster = Cluster::connect(&session.config)?;
    let existing = cluster.topic(topic)?.partitions.len() as i32;
    if args.partitions.is_some_and(|wanted| wanted < existing) {
        return Err(Failure::Refused(format!(
            "--partitions: `{topic}` has {existing} partitions, and none can be removed; give a higher number"
        )));
    }

    // The broker accepts the reset of an unknown setting, which would hide a typo.
    let before = settings::load_one(&mut cluster, topic)?;
    if let Some(unknown) = changes.keys().find(|name| *name != OWNER && !before.contains_key(*name)) {
        let hint = did_you_mean(unknown, before.keys().map(String::as_str));
        return Err(Failure::Usage(format!(
            "there is no setting `{unknown}`; {hint}`topic describe {topic} --all` lists the settings"
        )));
    }

    let wants_page_cache = args.settings.durability == Some(Durability::PageCache);
    let stays_synced = |outcome: &str| {
        let text = format!("--durability: `{topic}` was created synced, which cannot be lowered; {outcome}");
        Failure::Refused(text)
    };
    if wants_page_cache && before.get(FLUSH[0]).is_some_and(|it| it.limit().is_some() && it.source != "topic") {
        return Err(stays_synced("nothing was changed"));
    }

    // Validating the partitions first means that an invalid argument changes nothing.
    let grown = args.partitions.filter(|wanted| *wanted > existing);
    grown.map_or(Ok(()), |count| add_partitions(&mut cluster, topic, count, true))?;
    change_settings(&mut cluster, topic, &changes, true)?;
    super::deletions::confirm_changes(session, &mut cluster, topic, &changes)?;
    if let Some(wanted) = args.replicas {
        // A reassignment cannot be validated without making it, so it is the first change.
        super::replicas::change(session, &mut cluster, topic, wanted.into())?;
    }
    change_settings(&mut cluster, topic, &changes, false)?;
    grown.map_or(Ok(()), |count| add_partitions(&mut cluster, topic, count, false))?;

    // An override hides the durability with which the topic was created.
    if wants_page_cache && settings::is_synced(&settings::load_one(&mut cluster, topic)?) {
        return Err(stays_synced("any other changes were made"));
    }

    let partitions = args.partitions.unwrap_or(existing);
    let shown = changes.iter().map(|(name, value)| settings::show_change(name, value.as_deref()));
    let shown = args.replicas.map(|count| format!("replicas={count}")).into_iter().chain(shown);
    let shown: Vec<String> =
        args.partitions.map(|count| format!("partitions={count}")).into_iter().chain(shown).collect();
    let fields = json!({ "topic": topic, "partitions": partitions, "replicas": args.replicas, "settings": changes });
    Ok(session.output.done(fields, &format!("`{topic}` has {}", shown.join(", ")))?)
}

pub(crate) fn add_partitions(
    cluster: &mut Cluster,
    topic: &str,
    count: i32,
    validate_only: bool,
) -> Result<(), KafkaError> {
    let topic = CreatePartitionsTopic::default().with_name(topic_name(topic)).with_count(count).with_assignments(None);
    let request = CreatePartitionsRequest::default().with_topics(vec![topic]).with_validate_only(validate_only);
    cluster.call(To::Any, &request)?.results.iter().try_for_each(|it| check(it.error_code, it.error_message.as_deref()))
}

fn change_settings(
    cluster: &mut Cluster,
    topic: &str,
    changes: &Changes,
    validate_only: bool,
) -> Result<(), KafkaError> {
    if changes.is_empty() {
        return Ok(());
    }
    let changes = changes.iter().map(|(name, value)| (name.as_str(), value.as_deref()));
    crate::kafka::settings::alter(cluster, topic, &changes.collect_ordered(), validate_only)
}
