//! Evicts an offloaded segment of which no replica is complete, so that its records are not lost.
//!
//! The segments before it must leave the chain too, and their replicas may be the only intact copies. So this takes an
//! ordinary pass, which reads every object back. If the segment's own object is damaged, the loss is recorded.

use std::sync::Arc;

use walrus_bucket::{BucketError, SegmentObject};
use walrus_common::types::{Offset, SegmentUid};
use walrus_metadata::state::Offloaded;

use super::plan::Plan;
use super::transfer::Transfers;
use super::{cluster_token, pass};
use crate::error::BrokerError;
use crate::log::compaction::Claim;
use crate::log::lifecycle::claim::interrupted;
use crate::log::lifecycle::data_loss;
use crate::log::partition::Partition;
use crate::log::tiering::cache::LostSegment;

/// Handles the segments that repair has reported, oldest first.
pub(super) async fn run(transfers: &Transfers<'_>) {
    for (uid, lost) in transfers.storage.take_lost() {
        let Some(partition) = transfers.log.partitions.by_id(uid.partition_id) else { continue };
        if let Err(error) = rescue(transfers, &partition, &lost).await {
            transfers.storage.update_status(|status| status.offload_failures += 1);
            tracing::warn!(
                partition = %partition.name, segment = %uid, %error,
                "failed to evict a segment that has no complete replica; will retry"
            );
        }
    }
}

async fn rescue(transfers: &Transfers<'_>, partition: &Arc<Partition>, lost: &LostSegment) -> Result<(), BrokerError> {
    let log = transfers.log;
    let uid = lost.info.uid(partition.id);
    let listed = || {
        log.context.metadata.view(|state| {
            state.partition_by_id(partition.id)?.offloaded.as_deref().copied().filter(|_| state.is_evictable(uid))
        })
    };
    let (Some(offloaded), Some(end)) = (listed(), lost.info.sealed_end()) else { return Ok(()) };
    let is_intact = is_intact(transfers, uid, end, &offloaded).await?;
    // This follows the read, because a store without the bucket also reports the object as missing.
    if !cluster_token::check(log, transfers.storage).await {
        return Err(BrokerError::not_ready("remote storage is unusable"));
    }
    if !is_intact {
        // The sweeper may have deleted what an older manifest names.
        listed().filter(|current| *current == offloaded).ok_or_else(interrupted)?;
        return Ok(data_loss::commit(log, partition, &lost.info, lost.left).await?);
    }
    // A pass is limited in size.
    while listed().is_some() {
        let claim = Claim::begin(log, partition).await?;
        if end > claim.info.evictable_end(&claim.config) {
            return Err(interrupted());
        }
        let plan = Plan::evicting(&claim.info, end);
        pass::execute(transfers, claim, plan).await?;
    }
    tracing::warn!(
        partition = %partition.name, segment = %uid,
        "no replica is complete; reading the segment from remote storage"
    );
    Ok(())
}

/// Returns true if the manifest lists the segment, and all of its object can be read.
async fn is_intact(
    transfers: &Transfers<'_>,
    uid: SegmentUid,
    end: Offset,
    offloaded: &Offloaded,
) -> Result<bool, BucketError> {
    let id = uid.partition_id;
    let verified = async {
        let manifest = transfers.storage.manifest(id, offloaded).await?;
        // After an earlier loss the object is longer than the segment, and a pass would have to upload it again.
        let is_copy = |object: &&SegmentObject| (object.uid(id), object.offsets().end) == (uid, end);
        let Some(object) = manifest.segments.iter().find(is_copy) else { return Ok(false) };
        transfers.verify(id, object).await.map(|()| true)
    };
    verified.await.or_else(|error| if error.is_damage() { Ok(false) } else { Err(error) })
}
