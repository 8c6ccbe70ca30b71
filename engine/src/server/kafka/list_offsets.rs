//! `ListOffsets`: returns a partition's log start offset, its high watermark, or an offset by timestamp.

use std::sync::Arc;
use std::time::Duration;

use super::connection::{Connection, Request};
use super::errors::Code;
use super::internal_name;
use super::leader_wait::LeaderWait;
use super::messages::records::{
    ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic, ListOffsetsTopicResponse,
};
use crate::access::{Operation, Session};
use crate::broker::{Broker, RETRY_INTERVAL};
use crate::error::BrokerError;
use crate::log::partition::{Partition, Route};
use crate::log::time_search::{first_since, max_timestamp};
use crate::server::connection::Close;

/// The timestamp that requests the high watermark.
const LATEST: i64 = -1;
/// The timestamp that requests the log start offset.
const EARLIEST: i64 = -2;
/// The timestamp that requests the first record with the largest timestamp.
const MAX_TIMESTAMP: i64 = -3;
/// The timestamps that ask about tiered storage. Without it, all records are local and none is waiting for an upload.
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

impl Connection {
    pub(super) async fn list_offsets(&mut self, request: Request<'_>) -> Result<(), Close> {
        // Without transactions, both isolation levels see the same records.
        let ListOffsetsRequest { topics, .. } = request.decode()?;
        let (broker, session) = (Arc::clone(&self.channel.broker), self.channel.session.clone());
        let topics = self.channel.send_while(Box::pin(find_all(&broker, &session, &topics))).await?;
        self.respond(request.header, &ListOffsetsResponse { topics, ..Default::default() });
        Ok(())
    }
}

type OffsetLookup = Result<(i64, i64), Code>;

async fn find_all<'a>(
    broker: &Arc<Broker>,
    session: &Session,
    requested: &[ListOffsetsTopic<'a>],
) -> Vec<ListOffsetsTopicResponse<'a>> {
    // All partitions share one deadline, because the client has a timeout for the whole request.
    let timeout = Duration::from_millis(broker.log.config.request_timeout_ms);
    let deadline = LeaderWait::new(timeout, requested.iter().map(|topic| topic.partitions.len()).sum());
    let mut all = Vec::new();
    for topic in requested {
        let name = topic.name.topic(session, Operation::Describe).map_err(|(code, _)| code);
        let mut partitions = Vec::new();
        for wanted in &topic.partitions {
            let found = match name.map(|name| internal_name(name, wanted.partition_index)) {
                Ok(Some(name)) => find(broker, &name, wanted.timestamp, deadline).await,
                Ok(None) => Err(Code::UnknownTopicOrPartition),
                Err(code) => Err(code),
            };
            let (timestamp, offset) = found.unwrap_or((-1, -1));
            partitions.push(ListOffsetsPartitionResponse {
                partition_index: wanted.partition_index,
                error_code: found.err().unwrap_or_default(),
                timestamp,
                offset,
                ..Default::default()
            });
        }
        all.push(ListOffsetsTopicResponse { name: topic.name.echo(), partitions });
    }
    all
}

/// Returns the timestamp and offset of the first record at or after `time_ms`. Both are −1 if there is none.
async fn find(broker: &Arc<Broker>, name: &str, time_ms: i64, deadline: LeaderWait) -> OffsetLookup {
    let code = |rejection: BrokerError| Code::from(rejection.kind);
    let partition = broker.log.partition(name).await.map_err(code)?;
    match time_ms {
        EARLIEST | EARLIEST_LOCAL => return Ok((-1, partition.bounds().0.0 as i64)),
        LATEST => return high_watermark(broker, &partition, deadline).await.map(|high_watermark| (-1, high_watermark)),
        LATEST_TIERED | EARLIEST_PENDING_UPLOAD => return Ok((-1, -1)),
        MAX_TIMESTAMP | 0.. => {}
        _ => return Err(Code::InvalidRequest),
    }
    // The search ends at the high watermark, which only the leader knows.
    high_watermark(broker, &partition, deadline).await?;
    let found = match time_ms {
        MAX_TIMESTAMP => max_timestamp(&broker.log, &partition).await,
        _ => first_since(&broker.log, &partition, time_ms).await,
    };
    Ok(found.map_err(code)?.map_or((-1, -1), |(time_ms, offset)| (time_ms, offset.0 as i64)))
}

async fn high_watermark(broker: &Broker, partition: &Partition, deadline: LeaderWait) -> Result<i64, Code> {
    loop {
        if let Some((_, high_watermark)) = broker.offsets(partition) {
            return Ok(partition.chain().end_of_records(high_watermark).0 as i64);
        }
        let route = partition.chain().route();
        match route {
            Route::Here | Route::Wait if !deadline.is_over(&broker.log, partition) => {}
            Route::Deleted => return Err(Code::UnknownTopicOrPartition),
            // The client refreshes its metadata and retries at the leader.
            _ => return Err(Code::NotLeaderOrFollower),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
