//! Loads the transaction indexes of sealed segments from any replica, and caches them.

use std::sync::Arc;

use walrus_common::records::kafka;
use walrus_common::types::{Offset, SegmentUid};
use walrus_context::error::BrokerError;
use walrus_store::TransactionIndex;

use crate::Log;
use crate::partition::Partition;
use crate::read::peer::{Needs, summary_anywhere};
use crate::read::{ReadError, ReadRequest, read_sources};

/// Number of bytes per read when no replica has an index.
const READ_BYTES: usize = 1 << 20;

/// The records of a sealed segment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sealed {
    pub(super) uid: SegmentUid,
    pub(super) base_offset: Offset,
    pub(super) count: u64,
}

/// Returns the index of exactly the records of `segment`. Fails with a retriable error if no replica is available.
pub(super) async fn load(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    segment: Sealed,
) -> Result<Arc<TransactionIndex>, BrokerError> {
    // A loss can shorten a sealed segment, so the count is part of the key.
    let key = (segment.uid, segment.count);
    let cache = &log.transactions.indexes;
    if let Some(index) = cache.get(key) {
        return Ok(index);
    }

    // The semaphore is never closed.
    let _turn = cache.loads.acquire().await;
    if let Some(index) = cache.get(key) {
        return Ok(index);
    }

    let summary = summary_anywhere(log, partition, segment.uid, segment.count, Needs::Transactions).await;
    let described = summary.end();
    let mut index = summary.into_transactions();
    add_records(log, partition, segment, described, &mut index).await?;

    let index = Arc::new(index);
    cache.insert(key, Arc::clone(&index));
    Ok(index)
}

/// Completes an index from the records, starting at index `from`. Needed only if no copy has a complete summary, as
/// after a loss within the segment.
async fn add_records(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    Sealed { uid, base_offset, count }: Sealed,
    from: u64,
    index: &mut TransactionIndex,
) -> Result<(), BrokerError> {
    let mut offset = base_offset + from;
    let end = base_offset + count;
    while offset < end {
        // Record a gap in the index for any lost or deleted records, because they may have included markers.
        let next = partition.skip_gap(offset).unwrap_or_else(|| partition.offsets().log_start_offset);
        if next > offset {
            index.add_gap(offset - base_offset);
            offset = next;
            continue;
        }

        let request = ReadRequest::batches(offset, end - offset, READ_BYTES);
        let read = read_sources(log, partition, request).await.map_err(ReadError::from);
        // Check that the segment's file is still in the chain. A segment that left the chain by eviction is still
        // valid, because compaction never replaces evicted segments.
        if partition.chain().entry(uid).is_none() && !partition.is_evicted(offset) {
            // Compaction or retention has removed the file, so the read may have returned the batches of its
            // replacement. They must not go into this file's index.
            return Err(BrokerError::not_ready("the records were just removed; try again"));
        }
        let read = match read {
            Ok(read) if read.count > 0 && read.first_offset() <= offset => read,
            Ok(_) => return Err(BrokerError::not_ready("records were just lost; try again")),
            Err(_) if offset < partition.offsets().log_start_offset => continue,
            Err(error) => return Err(error.into()),
        };

        for (header, batch) in read.buffers().flat_map(|chunk| kafka::batches(chunk)) {
            let first = Offset(header.base_offset as u64);
            if first < end {
                index.add(first - base_offset, &header, &batch[kafka::HEADER_BYTES..]);
            }
        }
        offset = read.next_offset;
    }
    Ok(())
}
