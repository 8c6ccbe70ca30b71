//! `ListOffsets`: where a partition begins and ends, and where a time is.

use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;

use super::connection::{Connection, Request};
use super::errors::Code;
use super::leader_wait::LeaderWait;
use super::partition;
use super::wire::{begin_reply, end_reply, put_count, put_string};
use crate::broker::{Broker, TRY_AGAIN};
use crate::error::BrokerError;
use crate::log::partition::{Partition, Route};
use crate::log::read::first_since;
use crate::server::connection::Close;

/// In the place of a time: behind the last record.
const LATEST: i64 = -1;
/// In the place of a time: the first record that is kept.
const EARLIEST: i64 = -2;

impl Connection {
    pub(super) async fn list_offsets(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let _replica_id = body.i32()?;
        if version >= 2 {
            // Without transactions there is no difference in what may be read.
            let _isolation_level = body.i8()?;
        }
        let asked = body.list(|body| {
            let name = body.string()?;
            let partitions = body.list(|body| {
                let index = body.i32()?;
                let _leader_epoch = if version >= 4 { body.i32()? } else { -1 };
                Ok((index, body.i64()?))
            })?;
            Ok((name, partitions))
        })?;
        let broker = Arc::clone(&self.channel.broker);
        let found = self.channel.settling(Box::pin(find_all(&broker, &asked))).await?;
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 2 {
            out.put_i32(0);
        }
        put_count(out, asked.len());
        let mut found = found.into_iter();
        for (name, partitions) in &asked {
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

type Found = Result<(i64, i64), Code>;

async fn find_all(broker: &Arc<Broker>, asked: &[(&str, Vec<(i32, i64)>)]) -> Vec<Found> {
    // For all of them together: the client has a time limit, too.
    let timeout = Duration::from_millis(broker.log.config.write_wait_ms);
    let deadline = LeaderWait::new(timeout, asked.iter().map(|(_, partitions)| partitions.len()).sum());
    let mut all = Vec::new();
    for (name, partitions) in asked {
        for (index, time_ms) in partitions {
            all.push(match partition(name, *index) {
                Some(name) => find(broker, &name, *time_ms, deadline).await,
                None => Err(Code::UnknownTopicOrPartition),
            });
        }
    }
    all
}

/// The first record at or after a time: its time and its offset, both −1 if there is none.
async fn find(broker: &Arc<Broker>, name: &str, time_ms: i64, deadline: LeaderWait) -> Found {
    let code = |rejection: BrokerError| Code::from(rejection.kind);
    let topic = broker.log.partition(name).await.map_err(code)?;
    match time_ms {
        EARLIEST => return Ok((-1, topic.bounds().0.0 as i64)),
        LATEST => return tail(broker, &topic, deadline).await.map(|tail| (-1, tail)),
        ..0 => return Err(Code::InvalidRequest),
        _ => {}
    }
    // The search ends at the tail, which only the leader knows.
    tail(broker, &topic, deadline).await?;
    let found = first_since(&broker.log, &topic, time_ms).await.map_err(code)?;
    // It may lie in a batch of which the first records were deleted.
    let first = topic.bounds().0;
    Ok(found.map_or((-1, -1), |(time_ms, offset)| (time_ms, offset.max(first).0 as i64)))
}

async fn tail(broker: &Broker, topic: &Partition, deadline: LeaderWait) -> Result<i64, Code> {
    loop {
        if let Some((_, tail)) = broker.offsets(topic) {
            return Ok(topic.chain().end_of_records(tail).0 as i64);
        }
        let route = topic.chain().route();
        match route {
            Route::Here | Route::Wait if !deadline.is_over(&broker.log, topic) => {}
            Route::Deleted => return Err(Code::UnknownTopicOrPartition),
            // The client asks the leader then.
            _ => return Err(Code::NotLeaderOrFollower),
        }
        tokio::time::sleep(TRY_AGAIN).await;
    }
}
