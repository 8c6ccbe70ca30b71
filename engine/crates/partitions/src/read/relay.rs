//! Reads ahead for a Kafka consumer whose records this node relays from another.
//!
//! Without that, the link from the holder would idle while a response goes to the consumer, and the other way round.
//!
//! *Invariant:* a read takes such records only in the place of the same request to a peer. It has checked its offset
//! against the chain by then, and compaction has replaced no file since the records were requested.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use walrus_common::types::{Offset, PartitionId};
use walrus_context::budget::Budget;

use super::relayed::Started;
use super::{ReadRequest, Reader, Records, peer};
use crate::Log;
use crate::partition::Partition;

/// The most that is read ahead for one position.
const BYTES_MAX: usize = 4 << 20;
/// The records are dropped if their consumer has not come for them within this time.
const LIFETIME: Duration = Duration::from_secs(2);
/// The partition then gets no read-ahead for this long. Otherwise every record of a slow consumer would be relayed twice.
const PAUSE: Duration = Duration::from_mins(1);

/// Returns the records for `request` if they were read ahead in a chain with as many `swaps`.
pub(super) async fn take(log: &Log, partition_id: PartitionId, swaps: u64, request: &ReadRequest) -> Option<Records> {
    if !request.reader.is_kafka_consumer() || request.max_records != u64::MAX {
        return None;
    }
    let started = log.reads.relayed.remove((partition_id, request.offset));
    let started = started.filter(|started| started.swaps == swaps && started.max_bytes <= request.max_bytes)?;
    let (next_offset, count, chunks) = started.records.await.ok()?;
    Some(Records { next_offset, count, chunks })
}

impl Log {
    /// Starts to fetch about `max_bytes` of batches from `offset` on, if they are in a sealed segment that only other
    /// nodes hold and `memory` can spare them.
    pub fn read_ahead(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        offset: Offset,
        max_bytes: usize,
        memory: &Arc<Budget>,
    ) {
        let (uid, swaps) = {
            let chain = partition.chain();
            match chain.locate(offset) {
                // At the start of a segment, the consumer may be referred to its holder instead.
                Some((entry, _))
                    if entry.sealed_count.is_some() && entry.segment.is_none() && entry.base_offset < offset =>
                {
                    (entry.uid(partition.id), chain.swaps)
                }
                _ => return,
            }
        };

        // The last batch may exceed `max_bytes`. If it exceeds this limit too, the consumer's own read fetches it.
        let max_bytes = max_bytes.min(BYTES_MAX);
        let reply_bytes_max = 2 * max_bytes;
        let reserved = memory.has_spare(reply_bytes_max).then(|| memory.try_reserve(reply_bytes_max));
        let Some(reservation) = reserved.flatten() else { return };

        let key = (partition.id, offset);
        let (deliver, records) = oneshot::channel();
        let (wanted, unwanted) = oneshot::channel();
        if !self.reads.relayed.insert(key, Started { max_bytes, swaps, records, _wanted: wanted }) {
            return;
        }

        let (log, partition) = (Arc::clone(self), Arc::clone(partition));
        tokio::spawn(async move {
            let batches = ReadRequest::batches(offset, u64::MAX, max_bytes);
            let request = ReadRequest { reply_bytes_max, reader: Reader::KafkaConsumer, ..batches };
            match peer::read_sealed(&log, &partition, swaps, &peer::replicas_of(&log, uid), request).await {
                Ok(Some(Records { next_offset, count, chunks })) => _ = deliver.send((next_offset, count, chunks)),
                // The consumer's own read tries again, and reports the error.
                _ => drop(deliver),
            }

            let relayed = &log.reads.relayed;
            let is_wasted = tokio::time::timeout(LIFETIME, unwanted).await.is_err() && relayed.remove(key).is_some();
            drop((reservation, partition));
            if is_wasted && relayed.pause(key.0) {
                let _ = tokio::time::timeout(PAUSE, log.context.shutdown.stopping()).await;
                relayed.resume(key.0);
            }
        });
    }
}
