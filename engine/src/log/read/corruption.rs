//! Finds records that no replica can read, which a replay skips, and which an operator may delete even from a
//! compacted topic.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use walrus_common::platform::exec;
use walrus_common::types::Offset;
use walrus_metadata::state::Phase;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_store::StoreError;

use super::{ReadError, ReadRequest, ReadResult};
use crate::error::ErrorKind;
use crate::log::Log;
use crate::log::partition::Partition;
use crate::log::rpc::call;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// Maximum number of bytes that one search reads. A request that names many large partitions must not time out.
const SEARCH_BYTES_MAX: usize = 64 << 20;
const READ_BYTES: usize = 1 << 20;

/// Returns the offset of a record in `offsets` that no replica can read. Looks where a read has last failed on this
/// node, and at the first [`SEARCH_BYTES_MAX`].
pub async fn find_unreadable(log: &Arc<Log>, partition: &Arc<Partition>, offsets: Range<Offset>) -> Option<Offset> {
    if let Some(offset) = partition.last_failed_read().filter(|offset| offsets.contains(offset))
        && is_unreadable(log, partition, offset).await
    {
        return Some(offset);
    }
    let mut offset = offsets.start;
    let mut searched_bytes = 0;
    while offset < offsets.end && searched_bytes < SEARCH_BYTES_MAX {
        let request = ReadRequest::batches(offset, offsets.end - offset, READ_BYTES);
        let Ok(ReadResult { records: read, .. }) = log.read(partition, request).await else {
            return is_unreadable(log, partition, offset).await.then_some(offset);
        };
        if read.count == 0 {
            break;
        }
        searched_bytes += read.bytes();
        offset = read.next_offset;
    }
    None
}

/// Returns true if a replica fails to read the record at `offset`, and all others fail too or lack it. A failed read
/// alone does not show that: the node with an intact replica may be restarting.
async fn is_unreadable(log: &Arc<Log>, partition: &Partition, offset: Offset) -> bool {
    let locate = || {
        partition.chain().locate(offset).map(|(entry, offset)| (entry.uid(partition.id), offset - entry.base_offset))
    };
    let Some((uid, from)) = locate() else { return false };
    let Some(info) = log.context.metadata.view(|state| state.segment(uid).cloned()) else { return false };
    let spec = segment_spec(partition.id, &partition.config(), &info).into();
    let mut has_failed = false;
    for replica in &info.replicas {
        match call(log, replica.node_id, ReplicaRequest::Read { spec, from, max_bytes: 1 }, &Bytes::new()).await {
            Ok((ReplicaResponse::Failed { .. }, _)) => has_failed = true,
            Ok((ReplicaResponse::Batches { end_index, .. }, _)) if end_index <= from => {}
            _ => return false,
        }
    }
    // The replicas also fail if they have deleted the file, because compaction has replaced it or it has moved.
    has_failed && log.catch_up().await.is_ok() && log.context.metadata.view(|state| state.segment(uid) == Some(&info))
}

/// Returns the offset after the corrupt records at `offset`, if no other replica reaches that far. Returns `None` if a
/// retry may still succeed.
pub async fn offset_after_corruption(
    log: &Arc<Log>,
    partition: &Partition,
    error: &ReadError,
    offset: Offset,
) -> Option<Offset> {
    if !matches!(error, ReadError::Rejected(rejection) if rejection.kind == ErrorKind::Corrupt) {
        return None;
    }
    let (uid, segment, base_offset, offset) = {
        let chain = partition.chain();
        let (entry, offset) = chain.locate(offset)?;
        (entry.uid(partition.id), entry.segment.clone()?, entry.base_offset, offset)
    };
    let info = log.context.metadata.view(|state| state.segment(uid).cloned())?;
    let Phase::Sealed { count, .. } = info.phase else { return None };
    let index = offset - base_offset;
    for replica in info.replicas.iter().filter(|replica| replica.node_id != log.context.config.node_id) {
        let spec = segment_spec(partition.id, &partition.config(), &info).into();
        let ask = ReplicaRequest::Held { spec, disk_id: replica.disk_id.clone(), count };
        // An unreachable replica may have the record.
        let Ok((ReplicaResponse::Held(held), _)) = call(log, replica.node_id, ask, &Bytes::new()).await else {
            return None;
        };
        if held > index {
            return None;
        }
    }
    match exec::spawn_blocking(move || segment.read(index, 1, 1)).await {
        Ok(Err(StoreError::Corrupt { end_index, .. })) => Some((base_offset + end_index).max(offset + 1)),
        // Repair will evict the segment or record its loss. After an eviction the records are back, and a replay that
        // had skipped them would have missed their producers and aborted transactions.
        _ if log.context.metadata.view(|state| state.is_evictable(uid)) => None,
        _ => Some(offset + 1),
    }
}
