//! Verifies a local replica for the node that is about to give up another one, and for the scrubber.

use std::sync::Arc;

use walrus_common::platform::exec;
use walrus_common::types::SegmentUid;
use walrus_store::{Boundary, StoreError};

use super::READ_BYTES_MAX;
use super::messages::ReplicaResponse;
use crate::Log;

/// Takes one step through a replica of `count` records. Reports what is wrong with the file to the repair job.
pub(super) async fn step(
    log: &Arc<Log>,
    uid: SegmentUid,
    count: u64,
    from: Boundary,
    max_bytes: usize,
) -> Result<ReplicaResponse, String> {
    const INCOMPLETE: &str = "the replica is incomplete";
    // A replica that this node has fetched enters the chain only when the replica set lists it.
    let listed = log.partitions.by_id(uid.partition_id).and_then(|partition| partition.segment(uid));
    let segment = listed.or_else(|| Some(log.replicas.get(uid)?.segment)).ok_or("the node has no replica")?;
    let has_all = segment.sealed_count() == Some(count) && segment.local_end() >= count;
    if !has_all || (segment.is_being_finished() && !segment.finished().await) {
        return Err(INCOMPLETE.into());
    }

    let log = Arc::clone(log);
    let verify = move || {
        // Intact batches do not show that the file has been fsynced.
        if from == Boundary::FIRST && !segment.is_complete()? {
            return Ok::<_, StoreError>(None);
        }
        segment.verify(from, max_bytes.min(READ_BYTES_MAX)).map(Some)
    };
    // The report is made on the blocking thread, because a slow disk may outlast the request.
    let respond = move || {
        let response = match verify() {
            Ok(Some(end)) if end != from => return Ok(ReplicaResponse::Verified(end)),
            Ok(Some(_)) => Ok(ReplicaResponse::Verified(from)),
            Ok(None) => Err(INCOMPLETE.to_owned()),
            Err(error) => Err(error.to_string()),
        };
        log.replicas.record_corruption(uid, from.index);
        response
    };
    exec::spawn_blocking(respond).await.map_err(|_| "the request was cancelled")?
}
