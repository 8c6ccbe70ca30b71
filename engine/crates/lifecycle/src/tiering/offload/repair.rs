//! `CLUSTER repair`: verifies one object at an operator's request.
//!
//! This is the only code that records evicted records as lost. No node does that by itself, because a store can report
//! an object as missing and return it later, and because an operator may be able to restore an earlier version of it.

use std::ops::Range;
use std::time::Duration;

use walrus_bucket::{BucketError, ObjectName, SegmentObject};
use walrus_client::protocol::status::{ObjectState, VerifiedObject};
use walrus_common::counts::{Loss, outside_gaps};
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{Command, Offloaded, Outcome, PartitionInfo};
use walrus_partitions::Log;
use walrus_partitions::bucket_cache::{Listing, RemoteStorage};
use walrus_partitions::partition::Partition;

use super::plan::Plan;
use super::require_own_bucket;

/// How long a request waits for an upload, besides the wait for the offloader's next round.
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(2);
const UPLOAD_CHECK: Duration = Duration::from_millis(20);

/// Downloads and verifies the first object that ends after `offset`. Returns `None` if there is none.
///
/// A damaged object is replaced from the disks, or by another upload. If there is neither, its lost records become a
/// gap if the caller `accepts_loss`. The object itself stays for as long as it has an intact record.
///
/// # Errors
///
/// Fails with a retriable error if the bucket is unusable, or if the partition changes meanwhile.
pub async fn verify_object(
    log: &Log,
    partition: &Partition,
    offset: Offset,
    accepts_loss: bool,
) -> Result<Option<VerifiedObject>, BrokerError> {
    let storage = require_own_bucket(log).await?;
    let info = current(log, partition)?;
    let Some(offloaded) = info.offloaded.as_deref() else { return Ok(None) };
    let listing = if offset <= info.first_offset() {
        storage.load_listing(info.id, offloaded).await?
    } else {
        storage.listing(info.id, offloaded).await?
    };
    let Some(object) = listing.segments_from(offset.max(info.first_offset())).first().copied() else { return Ok(None) };

    let (error, lost) = find_damage(storage, &info, &object).await?;
    let is_evicted = object.base_offset < info.first_local_offset();
    if let Some(name) = listing.unlabelled.first().filter(|_| object.is_unknown() && is_evicted && !lost.is_empty()) {
        let key = storage.folder().key(info.id, *name);
        let from = object.base_offset;
        let text = format!(
            "the manifest is lost, and {key} may have the records from offset {from} on but does not describe itself; put \
             the manifest back, or keep that object elsewhere (`walrus dump` reads it) and give the records up"
        );
        return Err(BrokerError::new(ErrorKind::PolicyViolation, text));
    }

    let has_spare = error.is_some() && is_evicted && has_intact_spare(storage, &info, offloaded, &object).await?;
    let state = match &error {
        None => ObjectState::Intact,
        Some(_) if has_spare => replace(log, storage, &info, &object).await.map(|()| ObjectState::Replaced)?,
        Some(_) if is_evicted && lost.is_empty() => ObjectState::Readable,
        Some(_) if is_evicted && accepts_loss => {
            give_up(log, partition, &info, &lost).await?;
            ObjectState::GivenUp
        }
        Some(_) if is_evicted || Plan::repairing(&info, &partition.config()) == Plan::Restate => ObjectState::Damaged,
        Some(_) => replace(log, storage, &info, &object).await.map(|()| ObjectState::Replaced)?,
    };

    let lost = lost.into_iter().filter(|_| is_evicted && !has_spare).map(|it| Loss {
        from: it.start,
        next: it.end,
        exact: true,
    });
    let error = error.map(|error| error.to_string());
    Ok(Some(VerifiedObject { state, next_offset: object.offsets().end, error, lost: lost.collect() }))
}

fn current(log: &Log, partition: &Partition) -> Result<PartitionInfo, BrokerError> {
    let info = log.context().metadata.view(|state| state.partition_by_id(partition.id).cloned());
    info.ok_or_else(|| BrokerError::unknown_topic(&partition.name))
}

/// Returns what is wrong with an object, and the offsets that it has lost and that are neither deleted nor in a gap.
async fn find_damage(
    storage: &RemoteStorage,
    info: &PartitionInfo,
    object: &SegmentObject,
) -> Result<(Option<BucketError>, Vec<Range<Offset>>), BucketError> {
    let folder = storage.folder();
    let described = async {
        folder.trailer(info.id, object).await?;
        folder.verify_label(info.id, object.name()).await
    };
    let of_description = match described.await {
        Err(error) if !error.is_damage() => return Err(error),
        read => read.err(),
    };
    let surveyed = folder.survey(info.id, object).await?.lost;
    let offsets = |records: &Range<u64>| {
        (object.base_offset + records.start).max(info.first_offset())..object.base_offset + records.end
    };
    let lost: Vec<_> = surveyed.iter().flat_map(|lost| outside_gaps(offsets(&lost.records), &info.lost)).collect();
    // If the object has damaged batches, but all their records are already deleted or in a gap, there is nothing new to
    // report.
    let is_known = lost.is_empty() && !surveyed.is_empty();
    let of_batches = || (!lost.is_empty()).then(|| folder.corrupt(info.id, object.name(), &"checksum mismatch"));
    Ok((of_description.or_else(of_batches).filter(|_| !is_known), lost))
}

/// Returns true if the bucket has another upload of the same file, and that is intact.
async fn has_intact_spare(
    storage: &RemoteStorage,
    info: &PartitionInfo,
    offloaded: &Offloaded,
    object: &SegmentObject,
) -> Result<bool, BucketError> {
    let names = storage.folder().list(info.id).await?;
    if !names
        .iter()
        .any(|name| matches!(name, ObjectName::Segment(by, it) if *it == object.number && *by != object.attempt))
    {
        return Ok(false);
    }
    match Listing::rebuild(storage.folder(), info.id, offloaded).await?.copy_of(object.uid(info.id)) {
        Some(spare) if spare != *object => Ok(find_damage(storage, info, &spare).await?.0.is_none()),
        _ => Ok(false),
    }
}

async fn give_up(
    log: &Log,
    partition: &Partition,
    info: &PartitionInfo,
    lost: &[Range<Offset>],
) -> Result<(), BrokerError> {
    let metadata = &log.context().metadata;
    // Confirm that the damage is real before recording a loss. The objects would also have looked missing if the store
    // had lost the whole bucket during the survey, or if the partition had changed and the sweeper had deleted them.
    let storage = require_own_bucket(log).await?;
    let changed = || BrokerError::not_ready("the partition has changed meanwhile; try again");
    let before = current(log, partition)?;
    if before.first_offset() != info.first_offset() {
        return Err(changed());
    }

    for offsets in lost {
        let offsets = offsets.start..offsets.end.min(info.first_local_offset());
        let from = offsets.start;
        let next = offsets.end;
        if metadata.propose(Command::RecordEvictedLoss { partition_id: info.id, offsets }).await? == Outcome::Stale {
            return Err(changed());
        }
        tracing::error!(partition = %partition.name, %from, %next, "evicted records are lost: the bucket lacks them");
    }

    // The operator has consented to these gaps, but not to another loss that is still open.
    if !before.has_open_loss() {
        metadata.catch_up().await?;
        let after = current(log, partition)?;
        if after.lost.iter().all(|gap| before.lost.contains(gap) || gap.next <= info.first_local_offset()) {
            metadata.propose(Command::AcceptLosses { partitions: vec![(info.id, after.losses)] }).await?;
        }
    }

    // The manifest must state the gap, or a restore would report it as new damage.
    storage.request_repair(info.id, None);
    log.wait_reconciled().await;
    Ok(())
}

async fn replace(
    log: &Log,
    storage: &RemoteStorage,
    info: &PartitionInfo,
    object: &SegmentObject,
) -> Result<(), BrokerError> {
    storage.request_repair(info.id, Some(object.name()));
    let repaired = async {
        while storage.repair_of(info.id).is_some() {
            tokio::time::sleep(UPLOAD_CHECK).await;
        }
    };
    tokio::time::timeout(UPLOAD_TIMEOUT + log.context().check_interval(), repaired).await.map_err(|_| {
        let text =
            "a damaged object has not been uploaded again yet; the node keeps trying, and `cluster status` says why";
        BrokerError::new(ErrorKind::Timeout, text)
    })
}
