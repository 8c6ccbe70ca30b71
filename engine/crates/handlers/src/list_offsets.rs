//! `ListOffsets`: returns a partition's log start offset, its end, or an offset by timestamp.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use walrus_broker::{Broker, RETRY_INTERVAL};
use walrus_common::types::Offset;
use walrus_context::access::Operation;
use walrus_context::error::BrokerError;
use walrus_partitions::partition::{Partition, Route};
use walrus_partitions::read::forward::{FoundOffset, OffsetQuery};
use walrus_partitions::read::{Isolation, ReadError};
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::leader_wait::LeaderWait;
use walrus_server::kafka::lookup::Lookup;
use walrus_server::kafka::messages::records::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
    ListOffsetsTopicResponse,
};
use walrus_server::kafka::old_routes::OldRoutes;
use walrus_server::kafka::{internal_name, isolation, leaders};

use super::repeated::Repeated;

/// The timestamp that requests the high watermark, or the last stable offset for `read_committed`.
const LATEST: i64 = -1;
/// The timestamp that requests the log start offset.
const EARLIEST: i64 = -2;
/// The timestamp that requests the first record with the largest timestamp.
const MAX_TIMESTAMP: i64 = -3;
/// The timestamp that requests the first offset that is not evicted (KIP-405).
const EARLIEST_LOCAL: i64 = -4;
/// The timestamp that requests the last offset that was ever offloaded (KIP-1005).
const LATEST_TIERED: i64 = -5;
/// The timestamp that requests the first record of a tiered topic that is not offloaded yet (KIP-1023).
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// Maximum number of partitions that a request searches at once. A search of evicted records mostly waits for the
/// bucket.
const SEARCHES_MAX: usize = 32;

pub(crate) async fn list_offsets<'a>(
    context: &RequestContext<'_>,
    request: ListOffsetsRequest<'a>,
) -> ListOffsetsResponse<'a> {
    let ListOffsetsRequest { topics, isolation_level, .. } = request;
    let topics = find_all(context, &topics, isolation(isolation_level)).await;
    ListOffsetsResponse { topics, ..Default::default() }
}

type OffsetLookup = Result<(i64, i64), Code>;

async fn find_all<'a>(
    context: &RequestContext<'_>,
    requested: &[ListOffsetsTopic<'a>],
    isolation: Isolation,
) -> Vec<ListOffsetsTopicResponse<'a>> {
    let RequestContext { broker, session, version, old_routes, .. } = context;
    // All partitions share one deadline, because the client has a timeout for the whole request.
    let timeout = broker.context.request_timeout();
    let deadline = LeaderWait::new(timeout, requested.iter().map(|topic| topic.partitions.len()).sum(), *old_routes);

    let mut lookup = Lookup::default();
    let mut wanted = Vec::new();
    let repeated = Repeated::among(
        requested.iter().flat_map(|topic| topic.partitions.iter().map(|asked| (topic.name, asked.partition_index))),
    );
    for topic in requested {
        let name = topic.name.topic(session, Operation::Describe).map_err(|(code, _)| code);
        for asked in &topic.partitions {
            let partition = match name.map(|name| internal_name(name, asked.partition_index)) {
                Ok(_) if let Err((code, _)) = repeated.check(&(topic.name, asked.partition_index)) => Err(code),
                Ok(_) if !is_supported(asked.timestamp, *version) => Err(Code::UnsupportedVersion),
                Ok(Some(name)) => lookup.partition(&broker.log, &name).await.map_err(|error| Code::from(error.kind)),
                Ok(None) => Err(Code::UnknownTopicOrPartition),
                Err(code) => Err(code),
            };
            wanted.push((partition, asked.timestamp));
        }
    }

    let search = |(partition, time_ms): (Result<Arc<Partition>, Code>, i64)| async move {
        find(broker, &partition?, time_ms, isolation, deadline).await
    };
    let mut found = stream::iter(wanted).map(search).buffered(SEARCHES_MAX).collect::<Vec<_>>().await.into_iter();

    let mut answer = |asked: &ListOffsetsPartition| {
        let found = found.next().expect("each partition has been searched");
        let (timestamp, offset) = found.unwrap_or((-1, -1));
        let partition_index = asked.partition_index;
        let error_code = found.err().unwrap_or_default();
        ListOffsetsPartitionResponse { partition_index, error_code, timestamp, offset, ..Default::default() }
    };
    let topics = requested.iter().map(|topic| ListOffsetsTopicResponse {
        name: topic.name.echo(),
        partitions: topic.partitions.iter().map(&mut answer).collect(),
    });
    topics.collect()
}

/// Returns true if a request of this version may ask for `time_ms`.
fn is_supported(time_ms: i64, version: i16) -> bool {
    match time_ms {
        0.. | LATEST | EARLIEST => true,
        MAX_TIMESTAMP => version >= 7,
        EARLIEST_LOCAL => version >= 8,
        LATEST_TIERED => version >= 9,
        EARLIEST_PENDING_UPLOAD => version >= 11,
        _ => false,
    }
}

/// Returns the timestamp and offset of the first record at or after `time_ms`. Both are −1 if there is none.
async fn find(
    broker: &Arc<Broker>,
    partition: &Arc<Partition>,
    time_ms: i64,
    isolation: Isolation,
    deadline: LeaderWait,
) -> OffsetLookup {
    match time_ms {
        EARLIEST => return Ok((-1, partition.offsets().log_start_offset.0 as i64)),
        LATEST => return end(broker, partition, isolation, deadline).await.map(|end| (-1, end)),
        EARLIEST_LOCAL | LATEST_TIERED | EARLIEST_PENDING_UPLOAD => {
            let found = find_tiered(broker, partition, time_ms, deadline).await?;
            return Ok((-1, found.map_or(-1, |offset| offset.0 as i64)));
        }
        _ => {}
    }

    let query = if time_ms == MAX_TIMESTAMP { OffsetQuery::MaxTimestamp } else { OffsetQuery::FirstSince(time_ms) };
    let Some((time_ms, offset)) = find_at_leader(broker, partition, query, deadline).await? else {
        return Ok((-1, -1));
    };

    let offset = offset.0 as i64;
    let is_visible =
        isolation == Isolation::ReadUncommitted || offset < end(broker, partition, isolation, deadline).await?;
    Ok(if is_visible { (time_ms, offset) } else { (-1, -1) })
}

/// Returns the offset that one of the timestamps of tiered storage requests, or `None` if there is none.
async fn find_tiered(
    broker: &Broker,
    partition: &Arc<Partition>,
    time_ms: i64,
    deadline: LeaderWait,
) -> Result<Option<Offset>, Code> {
    let written_end = if time_ms == EARLIEST_PENDING_UPLOAD && partition.config().has_remote_storage() {
        Offset(end(broker, partition, Isolation::ReadUncommitted, deadline).await? as u64)
    } else {
        Offset(0)
    };
    broker.context.metadata.view(|state| {
        let info = state.partition_by_id(partition.id).ok_or(Code::UnknownTopicOrPartition)?;
        let offloaded_end = info.offloaded.as_deref().map_or(Offset(0), |offloaded| offloaded.end);
        Ok(match time_ms {
            EARLIEST_LOCAL => Some(info.first_local_offset()),
            LATEST_TIERED => offloaded_end.0.checked_sub(1).map(Offset),
            _ => Some(offloaded_end.max(info.first_offset())).filter(|first| *first < written_end),
        })
    })
}

/// Returns the offset up to which a consumer with this isolation level may read.
async fn end(
    broker: &Broker,
    partition: &Arc<Partition>,
    isolation: Isolation,
    deadline: LeaderWait,
) -> Result<i64, Code> {
    let found = find_at_leader(broker, partition, OffsetQuery::End(isolation), deadline).await?;
    found.map(|(_, end)| end.0 as i64).ok_or(Code::NotLeaderOrFollower)
}

/// Answers a query as the leader, or has the leader answer it for a client with an old route. Waits until the deadline
/// if this node is about to lead the partition, or if it has no leader yet.
pub(crate) async fn find_at_leader(
    broker: &Broker,
    partition: &Arc<Partition>,
    query: OffsetQuery,
    deadline: LeaderWait,
) -> Result<FoundOffset, Code> {
    let log = &broker.log;
    let is_search = matches!(query, OffsetQuery::FirstSince(_) | OffsetQuery::MaxTimestamp);
    // A client that may not cope with a rejection can have reached the new leader before the metadata has.
    let mut must_catch_up = deadline.old_routes != OldRoutes::Rejected;

    loop {
        let attempt = match partition.route() {
            Route::Node(leader) if deadline.may_forward(log, partition) => {
                log.find_offset_at(leader, partition.id, query)
            }
            Route::Node(_) if std::mem::take(&mut must_catch_up) => {
                leaders::catch_up(log, deadline.old_routes).await;
                continue;
            }
            // The client refreshes its metadata and retries at the leader.
            Route::Node(_) => return Err(Code::NotLeaderOrFollower),
            Route::Deleted => return Err(Code::UnknownTopicOrPartition),
            Route::Here | Route::Wait => log.find_offset(partition, query),
        };
        let found = if is_search {
            tokio::time::timeout_at(deadline.deadline, attempt).await.map_err(|_| Code::RequestTimedOut)?
        } else {
            attempt.await
        };

        match found {
            Ok(found) => return Ok(found),
            Err(ReadError::NotHere(_)) if !deadline.is_over(log, partition) => tokio::time::sleep(RETRY_INTERVAL).await,
            Err(error) => return Err(BrokerError::from(error).kind.into()),
        }
    }
}
