//! `OffsetForLeaderEpoch` (KIP-320): tells a consumer where the log may differ from what it read in an earlier epoch.
//!
//! Walrus never reuses an offset, so the log cannot differ from what a consumer has read. The end offset of every epoch
//! is therefore reported as the end of the log. A lower offset, or Kafka's "undefined" for an epoch that the log lacks,
//! would make the consumer report a truncation and move back.

use walrus_broker::Broker;
use walrus_context::access::Operation;
use walrus_partitions::read::forward::OffsetQuery;
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::internal_name;
use walrus_server::kafka::leader_wait::LeaderWait;
use walrus_server::kafka::leaders::current_epoch;
use walrus_server::kafka::lookup::Lookup;
use walrus_server::kafka::messages::records::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition,
    OffsetForLeaderTopicResult,
};

use super::list_offsets::find_at_leader;

pub(crate) async fn offset_for_leader_epoch<'a>(
    context: &RequestContext<'_>,
    request: OffsetForLeaderEpochRequest<'a>,
) -> OffsetForLeaderEpochResponse<'a> {
    let RequestContext { broker, session, old_routes, .. } = context;
    let timeout = broker.context.request_timeout();
    let deadline =
        LeaderWait::new(timeout, request.topics.iter().map(|topic| topic.partitions.len()).sum(), *old_routes);
    let mut lookup = Lookup::default();
    let mut topics = Vec::new();
    for topic in &request.topics {
        let name = topic.topic.topic(session, Operation::Describe).map_err(|(code, _)| code);
        let mut partitions = Vec::new();
        for wanted in &topic.partitions {
            let found = async { end_of_epoch(broker, &mut lookup, name?, wanted, deadline).await }.await;
            let failed = |error_code| EpochEndOffset { error_code, partition: wanted.partition, ..Default::default() };
            partitions.push(found.unwrap_or_else(failed));
        }
        topics.push(OffsetForLeaderTopicResult { topic: topic.topic.echo(), partitions });
    }
    OffsetForLeaderEpochResponse { topics, ..Default::default() }
}

async fn end_of_epoch(
    broker: &Broker,
    lookup: &mut Lookup,
    topic: &str,
    wanted: &OffsetForLeaderPartition,
    deadline: LeaderWait,
) -> Result<EpochEndOffset, Code> {
    let name = internal_name(topic, wanted.partition).ok_or(Code::UnknownTopicOrPartition)?;
    let partition = lookup.partition(&broker.log, &name).await.map_err(|rejection| Code::from(rejection.kind))?;
    if current_epoch(&broker.context, partition.id).is_some_and(|known| known < wanted.current_leader_epoch) {
        // The client knows a newer epoch than this node, which may be the new leader without knowing it yet. Catch up
        // instead of returning an error, after which librdkafka would wait 500 ms.
        let _ = lookup.catch_up(&broker.log).await;
    }
    // The end of the records would not do: a consumer that has read records that were lost since has a position in the
    // gap between that end and the high watermark, and must not be moved back.
    let found = find_at_leader(broker, &partition, OffsetQuery::HighWatermark, deadline).await?;
    let end_offset = found.ok_or(Code::NotLeaderOrFollower)?.1.0 as i64;
    let current = current_epoch(&broker.context, partition.id).unwrap_or(i32::MAX);
    let leader_epoch = wanted.leader_epoch.min(current);
    Ok(EpochEndOffset { error_code: Code::None, partition: wanted.partition, leader_epoch, end_offset })
}
