//! The other end of a [remote read](super::remote).

use std::sync::Arc;

use bytes::Bytes;

use super::local::SourceError;
use super::request::ReadRequest;
use super::{losses, replicas};
use crate::Log;
use crate::partition::Partition;
use crate::rpc::messages::{Limits, ReplicaResponse};

/// Reads local records for another node. `swaps` is the number of compaction swaps in that node's chain, and the read
/// fails unless this node has the same number. An error is the reason to send back.
pub(crate) async fn serve_records(
    log: &Log,
    partition: &Arc<Partition>,
    limits: Limits,
    swaps: u64,
) -> Result<(ReplicaResponse, Bytes), String> {
    let Limits { offset, max_records, max_bytes, reply_bytes_max, format } = limits;
    let max_bytes = max_bytes.min(reply_bytes_max);
    let request = ReadRequest { reply_bytes_max, format, ..ReadRequest::batches(offset, max_records, max_bytes) };
    let was_same_chain = !partition.has_swapped_since(swaps);
    // The caller skips the gaps that it knows of. It may not know of the latest, and would take that for a hole.
    let request = losses::limit(partition, request).map_err(|error| error.text.to_string())?;
    let read = replicas::read(log, partition, request).await.and_then(|mut read| {
        losses::cut(partition, &request, &mut read).map_err(SourceError::Rejected)?;
        Ok(read)
    });
    let response = match read {
        // The two nodes have different files for this partition. The caller would look up the outcomes of these records
        // in the transaction indexes of its own files, and could get wrong ones.
        _ if !was_same_chain || partition.has_swapped_since(swaps) => {
            return Err("compaction has replaced a segment".to_owned());
        }
        Ok(read) if read.bytes() > reply_bytes_max => ReplicaResponse::TooLarge { bytes: read.bytes() },
        Ok(read) => {
            let response = ReplicaResponse::Records { next_offset: read.next_offset, count: read.count };
            return Ok((response, read.buffers().map(Bytes::as_ref).collect::<Vec<&[u8]>>().concat().into()));
        }
        Err(SourceError::TooLarge { bytes }) => ReplicaResponse::TooLarge { bytes },
        Err(SourceError::Transactional) => ReplicaResponse::Transactional,
        Err(
            SourceError::Elsewhere { rejection, .. }
            | SourceError::PastEnd(rejection)
            | SourceError::Rejected(rejection),
        ) => return Err(rejection.text.to_string()),
    };
    Ok((response, Bytes::new()))
}
