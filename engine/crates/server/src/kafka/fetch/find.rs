//! Finds the partition that an entry names, and checks that the client may read it.

use std::sync::Arc;

use walrus_broker::Broker;
use walrus_context::access::{Operation, Resource, Session};
use walrus_context::error::ErrorKind;
use walrus_partitions::partition::Partition;

use super::entry::{Entry, Topic};
use super::read::code_of;
use crate::kafka::authorize::require;
use crate::kafka::errors::Code;
use crate::kafka::internal_name;
use crate::kafka::lookup::Lookup;
use crate::kafka::topic_ids::{find_topic, first_partition_id};

/// A topic's name, or the error for all its partitions.
type TopicName = Result<Arc<str>, Code>;

/// The lookups of one request.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct Finder<'a> {
    broker: &'a Broker,
    session: Session,
    has_topic_ids: bool,
    lookup: Lookup,
    /// The most recent topic and the result of its lookup. Consecutive partitions of one topic therefore share one
    /// permission check, and a denial is audited only once.
    last: Option<(Arc<Topic>, TopicName)>,
}

impl<'a> Finder<'a> {
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn new(broker: &'a Broker, session: Session, has_topic_ids: bool) -> Self {
        Finder { broker, session, has_topic_ids, lookup: Lookup::default(), last: None }
    }

    /// Loads the current ACLs, and returns the session that has them.
    pub(super) fn refresh(&mut self) -> &Session {
        let version = self.session.version();
        self.session.refresh();
        if self.session.version() != version {
            self.last = None;
        }
        &self.session
    }

    /// Returns the entry's partition, or the error for its part of the response.
    pub(super) async fn partition(&mut self, entry: &Entry) -> Result<Arc<Partition>, Code> {
        let topic = match &self.last {
            Some((topic, name)) if *topic == entry.topic => name.clone(),
            _ => {
                let name = self.name_of(&entry.topic).await;
                self.last.insert((Arc::clone(&entry.topic), name)).1.clone()
            }
        };
        let name = internal_name(&topic?, entry.index).ok_or(Code::UnknownTopicOrPartition)?;
        let found = self.lookup.partition(&self.broker.log, &name).await;
        if self.has_topic_ids {
            // The partition was looked up by name, but the topic may have been deleted and re-created, so check that it
            // belongs to the topic id in the request. Partition ids only increase, so a partition of an earlier topic
            // has an id below `first`. A later topic can exist only once the requested one has been deleted.
            let first = first_partition_id(entry.topic.id);
            let is_earlier = found.as_ref().is_ok_and(|partition| partition.id < first);
            if is_earlier || self.broker.context.metadata.view(|state| state.partition_by_id(first).is_none()) {
                return Err(Code::UnknownTopicId);
            }
        }
        found.map_err(|rejection| code_of(rejection.kind))
    }

    async fn name_of(&mut self, topic: &Topic) -> TopicName {
        if !self.has_topic_ids {
            return topic.name.get().topic(&self.session, Operation::Read).map(Arc::from).map_err(|(code, _)| code);
        }
        let first = match find_topic(self.broker, &mut self.lookup, topic.id).await {
            Ok(first) => first,
            Err(rejection) if rejection.kind == ErrorKind::UnknownTopic => return Err(Code::UnknownTopicId),
            Err(rejection) => return Err(code_of(rejection.kind)),
        };
        require(&self.session, Operation::Read, Resource::Topic(&first.name)).map_err(|(code, _)| code)?;
        Ok(Arc::clone(&first.name))
    }
}
