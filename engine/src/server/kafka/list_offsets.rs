//! `ListOffsets`: returns a partition's log start offset, its high watermark, or the offset for a timestamp.

use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;

use super::connection::{Connection, Request};
use super::errors::Code;
use super::internal_name;
use super::leader_wait::LeaderWait;
use super::wire::{begin_reply, end_reply, put_count, put_string};
use crate::broker::{Broker, RETRY_INTERVAL};
use crate::error::BrokerError;
use crate::log::partition::{Partition, Route};
use crate::log::time_search::first_since;
use crate::server::connection::Close;

/// The timestamp that requests the high watermark.
const LATEST: i64 = -1;
/// The timestamp that requests the log start offset.
const EARLIEST: i64 = -2;

impl Connection {
    pub(super) async fn list_offsets(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let _replica_id = body.i32()?;
        if version >= 2 {
            // Without transactions, both isolation levels see the same records.
            let _isolation_level = body.i8()?;
        }
        let requested = body.list(|body| {
            let name = body.string()?;
            let partitions = body.list(|body| {
                let index = body.i32()?;
                let _leader_epoch = if version >= 4 { body.i32()? } else { -1 };
                Ok((index, body.i64()?))
            })?;
            Ok((name, partitions))
        })?;
        let broker = Arc::clone(&self.channel.broker);
        let found = self.channel.send_while(Box::pin(find_all(&broker, &requested))).await?;
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 2 {
            out.put_i32(0);
        }
        put_count(out, requested.len());
        let mut found = found.into_iter();
        for (name, partitions) in &requested {
            put_string(out, name);
            put_count(out, partitions.len());
            for ((index, _), found) in partitions.iter().zip(found.by_ref()) {
                let (code, (time_ms, offset)) = found.map_or_else(|code| (code, (-1, -1)), |found| (Code::None, found));
                out.put_i32(*index);
                out.put_i16(code as i16);
                out.put_i64(time_ms);
                out.put_i64(offset);
                if version >= 4 {
                    out.put_i32(-1);
                }
            }
        }
        end_reply(out, start, 0);
        Ok(())
    }
}

type OffsetLookup = Result<(i64, i64), Code>;

async fn find_all(broker: &Arc<Broker>, requested: &[(&str, Vec<(i32, i64)>)]) -> Vec<OffsetLookup> {
    // All partitions share one deadline, because the client has a timeout for the whole request.
    let timeout = Duration::from_millis(broker.log.config.request_timeout_ms);
    let deadline = LeaderWait::new(timeout, requested.iter().map(|(_, partitions)| partitions.len()).sum());
    let mut all = Vec::new();
    for (name, partitions) in requested {
        for (index, time_ms) in partitions {
            all.push(match internal_name(name, *index) {
                Some(name) => find(broker, &name, *time_ms, deadline).await,
                None => Err(Code::UnknownTopicOrPartition),
            });
        }
    }
    all
}

/// Returns the timestamp and offset of the first record at or after `time_ms`. Both are −1 if there is none.
async fn find(broker: &Arc<Broker>, name: &str, time_ms: i64, deadline: LeaderWait) -> OffsetLookup {
    let code = |rejection: BrokerError| Code::from(rejection.kind);
    let partition = broker.log.partition(name).await.map_err(code)?;
    match time_ms {
        EARLIEST => return Ok((-1, partition.bounds().0.0 as i64)),
        LATEST => return high_watermark(broker, &partition, deadline).await.map(|high_watermark| (-1, high_watermark)),
        ..0 => return Err(Code::InvalidRequest),
        _ => {}
    }
    // The search ends at the high watermark, which only the leader knows.
    high_watermark(broker, &partition, deadline).await?;
    let found = first_since(&broker.log, &partition, time_ms).await.map_err(code)?;
    Ok(found.map_or((-1, -1), |(time_ms, offset)| (time_ms, offset.0 as i64)))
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
