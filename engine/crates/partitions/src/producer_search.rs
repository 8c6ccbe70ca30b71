//! Looks in the log for the original of a batch whose producer the leader has forgotten.
//!
//! The producer table lacks the producers that were evicted, and those that last wrote before the
//! [replay](crate::producer_replay) began. A retry of their batches would be stored again.
//!
//! A retry has the timestamps of its original. So only a batch that is [as old](Forgotten) as the forgotten ones is
//! searched for, and only in the segments whose records reach its time. A new producer's batches are usually newer,
//! and cost nothing.
//!
//! *Invariant:* a search reports only a batch that is in the log. It can miss one: it is bounded, and passes over what
//! it cannot read, because a stopped node must not block every producer of old records.
//!
//! [Forgotten]: crate::partition::producer_state::Forgotten

use std::sync::Arc;

use walrus_common::records::kafka::ProducerSequence;
use walrus_common::types::Offset;

use crate::Log;
use crate::partition::Partition;
use crate::producer_replay::{from_records, from_summary, searchable_segments};
use crate::read::time_search::first_since;

/// Maximum number of sealed segments whose summaries are read.
const SEGMENTS_MAX: usize = 64;
/// Maximum number of reads of records, if a summary does not list its producers.
const READS_MAX: usize = 8;

/// Searches for the batch with this `sequence` and the latest timestamp `time_ms`, and tells the table the result.
pub(crate) async fn search(log: &Arc<Log>, partition: &Arc<Partition>, sequence: ProducerSequence, time_ms: i64) {
    let searching = async {
        // The table must not be reloaded meanwhile. That follows a truncation, which may remove the batch that is found.
        let _loading = partition.loading_producers.lock().await;
        let found = match in_summaries(log, partition, sequence, time_ms).await {
            Ok(found) => found,
            Err(Unlisted) => in_records(log, partition, sequence, time_ms).await,
        };
        partition.producers().record_search(sequence, found);
    };
    if tokio::time::timeout(log.context.request_timeout(), searching).await.is_err() {
        partition.producers().record_search(sequence, None);
    }
}

/// The batch may be in a segment whose summary does not list its producers.
struct Unlisted;

async fn in_summaries(
    log: &Arc<Log>,
    partition: &Partition,
    sequence: ProducerSequence,
    time_ms: i64,
) -> Result<Option<Offset>, Unlisted> {
    // Take the open segment first. In the other order, a rollover in between would hide it from both steps.
    let last = partition.last_segment();
    let open = last.replica.and_then(|segment| segment.producer_batches(segment.committed()));
    if let Some(batch) = open.iter().flatten().find(|batch| batch.sequence == sequence) {
        return Ok(Some(last.opened.base_offset + batch.index));
    }

    let mut is_listed = open.is_some();
    let reaching = searchable_segments(log, partition).into_iter().filter(|(_, bound_ms)| *bound_ms >= time_ms);
    for (base_offset, _) in reaching.take(SEGMENTS_MAX) {
        match from_summary(log, partition, base_offset, &mut None).await {
            // A summary also lists the batches that were lost later.
            Some(stretch) if !stretch.has_gap => {
                if let Some(offset) = stretch.offset_of(sequence) {
                    return Ok(Some(offset));
                }
            }
            _ => is_listed = false,
        }
    }
    if is_listed { Ok(None) } else { Err(Unlisted) }
}

/// Reads on from the first record that is as new as the batch. The original follows soon after it.
async fn in_records(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    sequence: ProducerSequence,
    time_ms: i64,
) -> Option<Offset> {
    let end = partition.offsets().high_watermark;
    let (_, mut offset) = first_since(log, partition, time_ms).await.ok()??;
    for _ in 0..READS_MAX {
        if offset >= end {
            break;
        }
        let stretch = from_records(log, partition, offset, end).await.ok()?;
        if let Some(found) = stretch.offset_of(sequence) {
            return Some(found);
        }
        offset = stretch.end;
    }
    None
}
