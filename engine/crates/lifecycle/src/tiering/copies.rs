//! Makes the object of an offloaded segment one more copy from which its replicas can be repaired.

use std::ops::Range;

use walrus_bucket::{BucketError, SegmentObject};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::exec;
use walrus_common::types::{Offset, SegmentUid};
use walrus_context::error::BrokerError;
use walrus_metadata::state::Offloaded;
use walrus_partitions::Log;
use walrus_partitions::bucket_cache::RemoteStorage;
use walrus_store::{Boundary, EncodedBatches};

use super::cluster_token::require_own_bucket;

/// Returns about `max_bytes` of whole batches from the start of `records`, or `None` unless the bucket returns them.
pub(crate) async fn read(log: &Log, uid: SegmentUid, records: Range<u64>, max_bytes: usize) -> Option<EncodedBatches> {
    let storage = log.remote_storage()?;
    let id = uid.partition_id;
    let object = object_of(log, storage, &manifest_of(log, uid)?, uid, records.start).await.ok()??;
    let extent = storage.trailer(id, &object).await.ok()?.extents(records.start, max_bytes as u64).next()?;
    let bytes = storage.folder().extent(id, &object, &extent).await.ok()?;
    exec::block_in_place(|| extent.read_batches(&bytes, records.start, records.end)).ok()
}

/// Returns the bucket's first intact batch of a segment that ends after the record `from`. If that batch holds the
/// record, only the index of the result is valid.
///
/// # Errors
///
/// Fails with a retriable error if the bucket may have the record, but cannot be read now.
pub(crate) async fn next_intact(
    log: &Log,
    uid: SegmentUid,
    base_offset: Offset,
    from: u64,
) -> Result<Option<Boundary>, BrokerError> {
    if log.remote_storage().is_some() {
        // Catch up with the metadata first. Otherwise this node might not know the manifest that lists the segment, and
        // would conclude that the bucket lacks the records.
        log.context().metadata.catch_up().await?;
    }
    let Some(offloaded) = manifest_of(log, uid).filter(|offloaded| base_offset + from < offloaded.end) else {
        return Ok(None);
    };

    // Check that this is the cluster's bucket both before and after the search. A store that has temporarily lost the
    // bucket reports every object as missing. With only one check, the bucket could be present for the check and absent
    // for the search, and intact records would be declared lost.
    let storage = require_own_bucket(log).await?;
    let next = match object_of(log, storage, &offloaded, uid, from).await? {
        None => None,
        Some(object) => {
            let lost = storage.folder().survey(uid.partition_id, &object).await?.lost;
            match lost.into_iter().find(|lost| lost.records.contains(&from)) {
                None => Some(Boundary { index: from, position: 0 }),
                Some(lost) if lost.records.end == object.count => None,
                Some(lost) => Some(Boundary { index: lost.records.end, position: lost.end_position }),
            }
        }
    };
    require_own_bucket(log).await?;

    // The result is valid only if the manifest is still the current one. Otherwise the sweeper may have deleted an
    // object that this manifest names, while the new manifest lists another copy.
    if manifest_of(log, uid) == Some(offloaded) {
        Ok(next)
    } else {
        Err(BrokerError::not_ready("the partition has a new manifest"))
    }
}

fn manifest_of(log: &Log, uid: SegmentUid) -> Option<Offloaded> {
    let offloaded =
        log.context().metadata.view(|state| state.partition_by_id(uid.partition_id)?.offloaded.as_deref().copied());
    offloaded.filter(|_| !injected_bugs::is_on(Bug::LossIgnoresBucket))
}

/// Returns the object that is a copy of the file `uid`, and has its record `from`.
async fn object_of(
    log: &Log,
    storage: &RemoteStorage,
    offloaded: &Offloaded,
    uid: SegmentUid,
    from: u64,
) -> Result<Option<SegmentObject>, BucketError> {
    let listing = storage.listing(uid.partition_id, offloaded).await?;
    let unlabelled = || {
        let segment = log.context().metadata.view(|state| state.segment(uid).cloned())?;
        let offsets = segment.base_offset..segment.sealed_end()?;
        listing.unlabelled.iter().find_map(|name| SegmentObject::unlabelled(*name, uid, offsets.clone()))
    };
    Ok(listing.copy_of(uid).or_else(unlabelled).filter(|object| from < object.count))
}
