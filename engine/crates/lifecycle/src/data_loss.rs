//! Decides that records of a sealed segment are lost, and records the gap.
//!
//! With page-cache durability, a segment can be sealed before its records reach any disk, and all its replicas can then
//! lose power. Files can also be damaged later. Repair comes here when no copy has returned a record.
//!
//! *Invariant:* a record is recorded as lost only after the bucket, and every replica that is not declared dead, has
//! shown that it lacks the record. The gap ends at the first record that any of them has.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Command, Outcome, Phase, Replica, SegmentInfo};
use walrus_partitions::Log;
use walrus_partitions::partition::Partition;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};
use walrus_partitions::rpc::{call, declared_dead};
use walrus_store::Boundary;

use crate::tiering::copies;

/// Records the loss of the records from the index `from` on, up to the next batch that a copy has. Returns that batch,
/// or `None` if the segment now ends at `from`. `own` is the next intact batch of the caller's file, or the end
/// of that file if the segment is to keep its count.
///
/// # Errors
///
/// Fails if a replica or the bucket has the record after all, if one of them cannot be asked, or if the segment has
/// changed.
pub(crate) async fn record(
    log: &Arc<Log>,
    partition: &Partition,
    info: &SegmentInfo,
    from: u64,
    own: Option<Boundary>,
) -> io::Result<Option<Boundary>> {
    let Phase::Sealed { count, .. } = info.phase else { return Err(io::Error::other("the segment is not sealed")) };
    let uid = info.uid(partition.id);
    let mut found = vec![own];
    for replica in &info.replicas {
        found.push(next_intact(log, partition, info, replica, from).await?);
    }
    found.push(copies::next_intact(log, uid, info.base_offset, from).await.map_err(io::Error::other)?);
    let next = found.into_iter().flatten().min().filter(|next| next.index < count);
    let next = next.or(own.filter(|end| end.index == count));
    let replicas = info.replicas.clone();
    let command = match next {
        None => Command::RecordLoss { uid, replicas, count, left: from },
        Some(next) if next.index <= from => {
            return Err(io::Error::other("a copy has the records, but did not send them"));
        }
        Some(next) => Command::RecordGap { uid, replicas, records: from..next.index },
    };
    let outcome = log.context().metadata.propose(command).await;
    // Stale: the replicas were deleted, moved or compacted since the repair was planned.
    if matches!(outcome, Ok(Outcome::Stale)) {
        return Err(io::Error::other("the segment has changed during the repair"));
    }
    tracing::error!(
        partition = %partition.name, segment = %uid,
        from = %(info.base_offset + from), next = %(info.base_offset + next.map_or(count, |next| next.index)),
        "acknowledged records are lost: no replica holds them"
    );
    outcome.map_err(io::Error::other)?;
    log.wait_reconciled().await;
    Ok(next)
}

/// Returns a replica's first intact batch that ends after the record `from`.
async fn next_intact(
    log: &Arc<Log>,
    partition: &Partition,
    info: &SegmentInfo,
    replica: &Replica,
    from: u64,
) -> io::Result<Option<Boundary>> {
    let spec = segment_spec(partition.id, &partition.config(), info).into();
    let ask = ReplicaRequest::NextIntact { spec, disk_id: replica.disk_id.clone(), from };
    match call(log, replica.node_id, ask, &Bytes::new()).await {
        Ok((ReplicaResponse::NextIntact(next), _)) => Ok(next),
        Ok((ReplicaResponse::Failed { reason }, _)) => Err(io::Error::other(reason)),
        Err(_) if declared_dead(log).contains(&replica.node_id) => Ok(None),
        Err(error) => Err(error),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
