//! Selects the topics to mirror, and checks that each copy belongs to its source.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::MetadataResponse;
use regex_lite::Regex;

use super::source::Source;
use crate::failure::Failure;
use crate::kafka::{check, name_of};
use crate::records::destination::{Destination, MirrorSpec, MirrorTopic, TopicState};

/// The remedy when a copy cannot follow its source any longer.
const START_OVER: &str = "delete the copy with `topic delete` and mirror it again, or keep it as it is with \
                          `mirror promote --without-source`";

#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Regular expressions that match whole topic names, such as orders or 'orders.*'
    #[arg(required = true, value_name = "TOPIC", value_parser = whole_name)]
    topics: Vec<Regex>,
    /// Leave out the topics that match this regular expression. Can be repeated
    #[arg(long, value_name = "TOPIC", value_parser = whole_name)]
    exclude: Vec<Regex>,
}

fn whole_name(pattern: &str) -> Result<Regex, String> {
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

    /// Like [`Selection::in_source`], but fails if a pattern matches nothing, which is probably a typo.
    pub(super) fn require_in_source(&self, source: &mut Source) -> Result<Topics, Failure> {
        let topics = self.in_source(source)?;
        match self
            .topics
            .iter()
            .map(|it| (it, it.as_str()))
            .find(|(it, _)| !topics.keys().any(|name| it.is_match(name)))
        {
            None => Ok(topics),
            Some((_, anchored)) => Err(Failure::Refused(format!(
                "no topic of the source matches `{}`; check the pattern, and that the source's user may read the topics",
                &anchored["^(?:".len()..anchored.len() - ")$".len()]
            ))),
        }
    }

    /// Returns the selected topics of Walrus that are unpromoted copies, each with the identity of its source.
    pub(super) fn copies(&self, destination: &mut Destination) -> Result<BTreeMap<String, String>, Failure> {
        let mut copies = BTreeMap::new();
        for topic in destination.cluster().metadata(None)?.topics.iter().filter(|topic| !topic.is_internal) {
            let name = name_of(topic);
            if self.contains(name)
                && let TopicState::Mirror { source } = destination.state(name)?
                // An unfinished restore is a mirror too. Once promoted, it would pass for a finished one.
                && source.starts_with("topic ")
            {
                copies.insert(name.to_owned(), source);
            }
        }
        Ok(copies)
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
        topics.insert(name.clone(), Topic { name, identity, leaders });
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

impl Topic {
    pub(super) fn partitions(&self) -> Vec<i32> {
        (0..self.leaders.len() as i32).collect()
    }

    /// Returns the stage of the copy. Fails with [`Failure::Refused`] if Walrus has another topic with this name.
    pub(super) fn stage(&self, destination: &mut Destination) -> Result<Stage, Failure> {
        match destination.state(&self.name)? {
            TopicState::Missing => Ok(Stage::Missing),
            TopicState::Mirror { source } => self.require_identity(&source).map(|()| Stage::Mirror),
            TopicState::Promoted { source } if source == self.identity => Ok(Stage::Promoted),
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

    /// Returns the error for a copy whose last record is not the one that the source has at that offset.
    pub(super) fn diverged(&self, partition: i32) -> Failure {
        Failure::Refused(format!(
            "the source has lost records of {}/{partition} that were already copied, and has given their offsets to \
             others; {START_OVER}",
            self.name
        ))
    }

    /// Creates the copy or its missing partitions, and reads its ends.
    pub(super) fn open(&self, destination: &mut Destination, replicas: Option<u16>) -> Result<MirrorTopic, Failure> {
        destination.open(&MirrorSpec {
            name: &self.name,
            source: &self.identity,
            partitions: self.leaders.len() as u32,
            register: &replicas.map(|replicas| format!("replicas={replicas}")).unwrap_or_default(),
            settings: &BTreeMap::new(),
        })
    }
}
