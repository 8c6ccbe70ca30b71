//! Where a share group starts in a partition without `--group-extensions`. As in Kafka, the first fetch then
//! decides, even for a topic that is newer than the subscription. Only a partition that is added to a known topic is
//! read from its beginning.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use walrus_common::collections::CollectOrdered;
use walrus_common::types::{Offset, PartitionId};
use walrus_metadata::state::State as Metadata;

use super::{ShareEvent, ShareGroup, ShareHeartbeat, ShareMember, Start, Step};
use crate::groups::Coordinator;

/// Kafka's shortest heartbeat interval for share groups.
const KAFKAS_INTERVAL: Duration = Duration::from_secs(5);

impl ShareGroup {
    /// Returns the time until a member's next heartbeat. While it waits for a topic that it will read from the end, that
    /// time decides which records it skips. A shorter one than Kafka's would hide that the group needs `earliest`.
    pub(super) fn heartbeat_interval(&self, member: &ShareMember, metadata: &Metadata) -> Duration {
        let skips_first_records = !self.settings.has_extensions
            && self.settings.start == Start::Latest
            && member.topics.iter().any(|topic| !metadata.topics.contains_key(topic));
        let interval = self.settings.heartbeat_interval;
        if skips_first_records {
            interval.max(KAFKAS_INTERVAL.min(self.settings.session_timeout / 3))
        } else {
            interval
        }
    }

    /// Returns the events that renew the member's subscriptions to the topics that were created after them. Their
    /// partitions then count as older than the subscriptions.
    pub(super) fn renew_subscriptions(&self, request: &ShareHeartbeat, metadata: &Metadata) -> Vec<ShareEvent> {
        if self.settings.has_extensions {
            return Vec::new();
        }
        let member = request.member.as_ref().or_else(|| Some(self.members.get(&request.member_id)?.stored()));
        let renew = |name: &String| {
            let topic = metadata.topics.get(name)?;
            let is_new = topic.id > *self.topics.get(name)?
                && !topic.partitions.iter().any(|id| self.partitions.contains_key(id));
            is_new.then(|| ShareEvent::Topic(name.clone(), Some(PartitionId(metadata.commands))))
        };
        member.into_iter().flat_map(|member| &member.topics).filter_map(renew).collect()
    }

    /// Returns true if this partition is assigned before it has a start offset.
    pub(super) fn starts_at_fetch(&self, topic: &str, id: PartitionId) -> bool {
        // A step has no offsets by time. For those, it makes little difference that a heartbeat decides.
        !self.settings.has_extensions
            && !matches!(self.settings.start, Start::ByDuration(_))
            && self.topics.get(topic).is_some_and(|newest| id <= *newest)
    }

    /// Returns the start offsets of the partitions that this step is the first to fetch.
    fn first_fetches(&self, step: &Step, metadata: &Metadata) -> BTreeMap<PartitionId, Offset> {
        let no_topics = BTreeSet::new();
        let topics = self.members.get(&step.member).map_or(&no_topics, |member| &member.stored().topics);
        let unstarted =
            step.partitions.iter().filter(|(id, asked)| asked.acquires && !self.partitions.contains_key(id));
        let starts = unstarted.filter_map(|(id, asked)| {
            let topic = &metadata.partition_by_id(*id)?.topic;
            let end = asked.bounds?.end(self.settings.reads_committed);
            let start = if self.settings.start == Start::Latest { end } else { Offset(0) };
            (topics.contains(topic) && self.starts_at_fetch(topic, *id)).then_some((*id, start))
        });
        starts.collect_ordered()
    }
}

impl Coordinator {
    /// Starts the partitions that this step is the first to fetch. After a failure, the next step tries again.
    pub(super) async fn start_fetched(&self, step: &Step) {
        if self.context.config.groups.has_extensions {
            return;
        }
        let starting = async {
            let starts = self.state.with(|state, _| {
                let group = state.share(&step.group);
                Ok(group.map(|group| self.context.metadata.view(|metadata| group.first_fetches(step, metadata))))
            });
            match starts.await.ok().flatten() {
                Some(starts) if !starts.is_empty() => self.start_partitions(&step.group, &starts).await,
                _ => Ok(()),
            }
        };
        // Do not fail the step. Its acknowledgements may free the memory that the partitions need.
        if let Err(error) = starting.await {
            tracing::warn!(group = ?step.group, ?error, "failed to start the partitions of a share group");
        }
    }
}
