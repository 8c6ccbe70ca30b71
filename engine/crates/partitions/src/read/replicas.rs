//! Connects reads of the local replicas to their repair.

use std::sync::Arc;

use walrus_context::error::ErrorKind;

use super::local::{self, SourceError};
use super::request::{ReadRequest, Records};
use crate::Log;
use crate::partition::Partition;

/// Reads from this node's replicas, and has repair look at any that fails.
pub(super) async fn read(log: &Log, partition: &Arc<Partition>, request: ReadRequest) -> Result<Records, SourceError> {
    let result = local::read(&log.reads, partition, request).await;
    // Report only corruption and I/O errors. A replica that merely lacks records needs no report, because repair checks
    // the length of every sealed replica by itself.
    if let Err(SourceError::Elsewhere { rejection, .. }) = &result
        && matches!(rejection.kind, ErrorKind::Corrupt | ErrorKind::Internal)
        && let Some((entry, offset)) = partition.chain().locate(request.offset)
    {
        log.replicas.record_corruption(entry.uid(partition.id), offset - entry.base_offset);
    }
    result
}
