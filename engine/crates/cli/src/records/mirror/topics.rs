//! Selects the topics to mirror, and checks that each copy belongs to its source.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::MetadataResponse;
use regex_lite::Regex;

use super::replicas;
use super::source::Source;
use crate::failure::Failure;
use crate::kafka::{check, name_of};
use crate::records::destination::{Destination, TopicState};

/// The remedy when a copy cannot follow its source any longer.
pub(super) const START_OVER: &str = "delete the copy with `topic delete` and mirror it again, or keep it as it is \
                                     with `mirror promote --without-source`";

#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Regular expressions that match whole topic names, such as orders or 'orders.*'
    #[arg(required = true, value_name = "TOPIC", value_parser = whole_name)]
    topics: Vec<Regex>,
    /// Leave out the topics that match this regular expression. Can be repeated
    #[arg(long, value_name = "TOPIC", value_parser = whole_name)]
    exclude: Vec<Regex>,
}

pub(in crate::records) fn whole_name(pattern: &str) -> Result<Regex, String> {
    let anchored = Regex::new(pattern).and_then(|_| Regex::new(&format!("^(?:{pattern})$")));
    anchored.map_err(|error| format!("{error}; '.*' matches all topics"))
}

impl Selection {
    fn contains(&self, topic: &str) -> bool {
        self.topics.iter().any(|it| it.is_match(topic)) && !self.exclude.iter().any(|it| it.is_match(topic))
    }

    /// Returns the selected topics of the source.
    pub(super) fn in_source(&self, source: &mut Source) -> Result<Topics, Failure> {
        let mut metadata = source.query(|cluster| cluster.metadata(None))?;
        metadata.topics.retain(|topic| !topic.is_internal && self.contains(name_of(topic)));
        from_metadata(&metadata)
    }

    /// Fails if a pattern matches none of the source's `topics`, which is probably a typo.
    pub(super) fn require_matches(&self, topics: &Topics) -> Result<(), Failure> {
        match self
            .topics
            .iter()
            .map(|it| (it, it.as_str()))
            .find(|(it, _)| !topics.keys().any(|name| it.is_match(name)))
        {
            None => Ok(()),
            Some((_, anchored)) => Err(Failure::Refused(format!(
                "no topic of the source matches `{}`; check the pattern, and that the source's user may read the topics",
                &anchored["^(?:".len()..anchored.len() - ")$".len()]
            ))),
        }
    }

    /// Returns the names of the selected topics of Walrus.
    pub(super) fn in_walrus(&self, destination: &mut Destination) -> Result<Vec<String>, Failure> {
        let topics = destination.cluster().metadata(None)?.topics;
        let names = topics.iter().filter(|topic| !topic.is_internal).map(name_of);
        Ok(names.filter(|name| self.contains(name)).map(str::to_owned).collect())
    }
}

/// Returns the identity of the source if `state` is that of an unpromoted copy of a topic.
pub(super) fn mirrored_source(state: &TopicState) -> Option<&str> {
    match state {
        // An unfinished restore is a mirror too. Once promoted, it would pass for a finished one.
        TopicState::Mirror { source } if source.starts_with("topic ") => Some(source),
        _ => None,
    }
}

/// A topic of the source.
#[derive(Debug, Clone)]
pub(super) struct Topic {
    pub(super) name: String,
    /// The ids of the topic and its cluster. The copy stores this text, so its form must not change.
    pub(super) identity: String,
    /// The leader of each partition, or -1.
    pub(super) leaders: Vec<i32>,
    pub(super) replicas: usize,
}

pub(super) type Topics = BTreeMap<String, Topic>;

/// Returns the topics in the source's metadata that exist.
pub(super) fn from_metadata(metadata: &MetadataResponse) -> Result<Topics, Failure> {
    let cluster = metadata.cluster_id.as_deref().unwrap_or("unknown");
    let mut topics = Topics::new();
    for topic in metadata.topics.iter().filter(|it| it.error_code != ResponseError::UnknownTopicOrPartition.code()) {
        let name = name_of(topic).to_owned();
        check(topic.error_code, Some(&format!("failed to look up `{name}`"))).map_err(Failure::Source)?;
        let identity = format!("topic {} of cluster {cluster}", topic.topic_id);
        let leaders = topic.partitions.iter().map(|partition| partition.leader_id.0).collect();
        topics.insert(name.clone(), Topic { name, identity, leaders, replicas: replicas::factor_of(topic) });
    }
    Ok(topics)
}

/// How far the migration of a topic has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Missing,
    Mirror,
    Promoted,
}

impl Stage {
    pub(super) fn name(self) -> &'static str {
        match self {
            Stage::Missing => "missing",
            Stage::Mirror => "mirror",
            Stage::Promoted => "promoted",
        }
    }
}

impl Topic {
    /// Returns the stage of the copy. Fails with [`Failure::Refused`] if Walrus has another topic with this name.
    pub(super) fn stage(&self, destination: &mut Destination) -> Result<Stage, Failure> {
        self.stage_of(&destination.state(&self.name)?)
    }

    /// Like [`Topic::stage`], given what the name stands for in Walrus.
    pub(super) fn stage_of(&self, state: &TopicState) -> Result<Stage, Failure> {
        match state {
            TopicState::Missing => Ok(Stage::Missing),
            TopicState::Mirror { source } => self.require_identity(source).map(|()| Stage::Mirror),
            TopicState::Promoted { source, .. } if *source == self.identity => Ok(Stage::Promoted),
            // The applications have moved to this topic, so the remedy must not be to delete it.
            TopicState::Promoted { source, .. } if source.starts_with("topic ") => Err(Failure::Refused(format!(
                "`{}` was promoted as a copy of {source}, but the source has {}. Either --from is wrong, or the topic \
                 was deleted and created again, perhaps by a forgotten client; check its records in the source, then \
                 leave it out with --exclude",
                self.name, self.identity
            ))),
            TopicState::Promoted { .. } | TopicState::Ordinary => Err(Failure::Refused(format!(
                "`{}` already exists in Walrus, and is not a mirror; leave it out with --exclude, or delete it",
                self.name
            ))),
        }
    }

    /// Fails unless this is the topic from which the copy was made.
    pub(super) fn require_identity(&self, copied: &str) -> Result<(), Failure> {
        if self.identity == copied {
            return Ok(());
        }
        Err(Failure::Refused(format!(
            "`{}` is a copy of {copied}, but the source has {}. Either --from is wrong, or the topic was deleted and \
             created again; in that case, {START_OVER}",
            self.name, self.identity
        )))
    }

    /// Fails if the source's high watermark is below the end of the copy.
    pub(super) fn require_end(&self, partition: i32, high_watermark: i64, copied: i64) -> Result<(), Failure> {
        if high_watermark < copied { Err(self.truncated(partition, high_watermark, copied)) } else { Ok(()) }
    }

    pub(super) fn truncated(&self, partition: i32, offset: i64, copied: i64) -> Failure {
        Failure::Refused(format!(
            "the source has lost records of {}/{partition}: its log was truncated to offset {offset}, but the copy ends \
             at {copied}; {START_OVER}",
            self.name
        ))
    }

    /// Returns the error for a copy whose last records are not those that the source has at their offsets.
    pub(super) fn diverged(&self, partition: i32, how: &str) -> Failure {
        Failure::Refused(format!(
            "the source has lost records of {}/{partition} that were already copied, and has given their offsets to \
             others: {how}; {START_OVER}",
            self.name
        ))
    }
}
