//! `DescribeTopicPartitions` (KIP-966): what `Metadata` says about topics, in pages, and without creating any.

use std::ops::{Bound, Range};

use walrus_common::collections::SortCold;
use walrus_context::access::{Operation, Resource};
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::lookup::Lookup;
use walrus_server::kafka::messages::topics::{
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, DescribeTopicPartitionsResponsePartition,
    DescribeTopicPartitionsResponseTopic, MetadataResponsePartition, MetadataResponseTopic, NextCursor,
};
use walrus_server::kafka::wire::NullableStruct;

use crate::metadata::{describe, find_or_create};

/// Maximum number of partitions in a response, as Kafka's default `max.request.partition.size.limit`.
const PARTITIONS_MAX: usize = 2000;

/// Selects the partitions of one response, from topics in the order of their names.
struct Page<'a> {
    /// The first topic and partition that the client wants.
    from: (&'a str, usize),
    partitions_left: usize,
    /// The topics with the indexes of their partitions, or with their error.
    topics: Vec<(String, Result<Range<usize>, Code>)>,
    /// The first partition that did not fit.
    next: Option<NextCursor>,
}

impl Page<'_> {
    /// Adds as many of a topic's `count` partitions as fit on the page. Returns false if some did not fit.
    fn add(&mut self, name: &str, count: usize) -> bool {
        let start = if name == self.from.0 { self.from.1.min(count) } else { 0 };
        let end = count.min(start + self.partitions_left);
        if self.partitions_left > 0 {
            self.topics.push((name.to_owned(), Ok(start..end)));
        }
        self.partitions_left -= end - start;
        self.next = (end < count).then(|| NextCursor { topic_name: name.to_owned(), partition_index: end as i32 });
        self.next.is_none()
    }
}

pub(crate) async fn describe_topic_partitions(
    context: &RequestContext<'_>,
    request: DescribeTopicPartitionsRequest<'_>,
) -> DescribeTopicPartitionsResponse {
    let RequestContext { broker, session, .. } = context;
    let Page { topics, next, .. } = select(context, request).await;
    let mut unreachable = broker.unusable_nodes(&context.port.name);
    let found: Vec<&str> = topics.iter().filter(|(_, indexes)| indexes.is_ok()).map(|(name, _)| &**name).collect();
    let states = broker.recent_replica_lag(&found, &mut unreachable).await;
    let topics = topics.into_iter().map(|(name, indexes)| {
        let described = indexes.and_then(|indexes| {
            describe(broker, &name, indexes, &unreachable, &states).ok_or(Code::UnknownTopicOrPartition)
        });
        match described {
            Ok(MetadataResponseTopic { topic_id, is_internal, partitions, .. }) => {
                DescribeTopicPartitionsResponseTopic {
                    error_code: Code::None,
                    topic_authorized_operations: session.authorized_operations(Resource::Topic(&name)),
                    name,
                    topic_id,
                    is_internal,
                    partitions: partitions.into_iter().map(convert).collect(),
                }
            }
            Err(error_code) => DescribeTopicPartitionsResponseTopic { error_code, name, ..Default::default() },
        }
    });
    DescribeTopicPartitionsResponse {
        topics: topics.collect(),
        next_cursor: NullableStruct(next),
        ..Default::default()
    }
}

/// Selects from the topics of the request. If it names none, selects from all that the client may describe.
async fn select<'a>(context: &RequestContext<'_>, request: DescribeTopicPartitionsRequest<'a>) -> Page<'a> {
    let RequestContext { broker, session, .. } = context;
    let DescribeTopicPartitionsRequest { mut topics, response_partition_limit, cursor } = request;
    let from = cursor.0.map_or(("", 0), |cursor| (cursor.topic_name, cursor.partition_index.max(0) as usize));
    // An empty page would make the client ask again forever.
    let partitions_left = (response_partition_limit.max(1) as usize).min(PARTITIONS_MAX);
    let mut page = Page { from, partitions_left, topics: Vec::new(), next: None };
    if topics.is_empty() {
        let all: Vec<(String, usize)> = broker.context.metadata.view(|state| {
            let later = state.topics.range::<str, _>((Bound::Included(from.0), Bound::Unbounded));
            later.map(|(name, topic)| (name.clone(), topic.partitions.len())).collect()
        });
        let mut allowed = all.iter().filter(|(name, _)| session.allows(Operation::Describe, Resource::Topic(name)));
        allowed.all(|(name, count)| page.add(name, *count));
    }
    topics.retain(|topic| topic.name.echo() >= from.0);
    topics.sort_cold_by_key(|topic| topic.name.echo());
    topics.dedup_by_key(|topic| topic.name.echo());
    let mut lookup = Lookup::default();
    for topic in topics {
        let found = find_or_create(broker, session, &mut lookup, topic.name, false).await;
        let count = found.and_then(|name| {
            let count = broker.context.metadata.view(|state| state.topics.get(name).map(|it| it.partitions.len()));
            count.ok_or(Code::UnknownTopicOrPartition)
        });
        match count {
            Ok(count) if page.add(topic.name.echo(), count) => {}
            Ok(_) => break,
            Err(code) => page.topics.push((topic.name.echo().to_owned(), Err(code))),
        }
    }
    page
}

/// Converts a partition from its form in `Metadata`. The lists of eligible leader replicas stay empty, because a
/// recovery can make any node the leader.
fn convert(partition: MetadataResponsePartition) -> DescribeTopicPartitionsResponsePartition {
    DescribeTopicPartitionsResponsePartition {
        error_code: partition.error_code,
        partition_index: partition.partition_index,
        leader_id: partition.leader_id,
        leader_epoch: partition.leader_epoch,
        replica_nodes: partition.replica_nodes,
        isr_nodes: partition.isr_nodes,
        offline_replicas: partition.offline_replicas,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_without_a_leader_keeps_its_error_and_its_offline_replicas() {
        let error_code = Code::LeaderNotAvailable;
        let found = convert(MetadataResponsePartition { error_code, offline_replicas: vec![2], ..Default::default() });
        assert_eq!((found.error_code, found.offline_replicas), (error_code, vec![2]));
    }
}
