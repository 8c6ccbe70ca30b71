//! Adds this node to the replica set of a sealed segment.

use std::io;
use std::sync::Arc;

use walrus_common::disk_space::DiskSpace;
use walrus_common::injected_bugs::{self, Bug};
use walrus_metadata::state::{Command, Outcome};
use walrus_partitions::Log;
use walrus_partitions::partition::Partition;

use super::limits::Limits;
use super::transfer::{Repaired, open, pull};
use super::{Kind, Repair, not_ended};
use crate::space_report::disk_space;

/// A node adopts a replica only if enough space remains for another segment plus this many bytes.
const HEADROOM_BYTES: u64 = 4 << 20;

/// Fetches a complete replica and adds this node to the replica set. Returns false if a loss has shortened the segment,
/// or if this node leaves it to another or is no longer wanted.
pub(super) async fn adopt(
    log: &Arc<Log>,
    limits: &Limits,
    partition: &Arc<Partition>,
    repair: &Repair,
) -> io::Result<bool> {
    let uid = repair.uid();
    let slot = limits.admit(repair.bytes()).await;
    // An earlier attempt may already have fetched part of it.
    let fetched_bytes = log.replicas().get(uid).map_or(0, |replica| replica.segment.size_bytes());
    // Check again, because this task may have waited behind others that have used up the space of the last report.
    let causes_pressure =
        |space: DiskSpace| space.after(repair.bytes().saturating_sub(fetched_bytes)).pressure().is_high();
    if repair.kind == (Kind::Adopt { may_yield: true }) && disk_space(log).is_some_and(causes_pressure) {
        return Ok(false);
    }
    let free_bytes = log.store().free_bytes();
    // Skip the space check if no other replica exists. No replica can be copied then, and a file that is already on
    // this disk may be the last copy, so it must be adopted even if space is short.
    if !repair.surviving.is_empty()
        && (1..(2 * repair.bytes() + HEADROOM_BYTES).saturating_sub(fetched_bytes)).contains(&free_bytes)
    {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the remaining disk space is reserved for new records"));
    }

    if !repair.is_wanted(log) {
        return Ok(false);
    }
    let mut to = repair.surviving.clone();
    to.push(log.local_replica().clone());

    let segment = open(log, partition, &repair.info).await?;
    if !injected_bugs::is_on(Bug::UnfetchedReplicaListed) {
        if pull(log, limits, partition, &segment, repair).await? != Repaired::Done {
            return Ok(false);
        }
        drop(slot);
        if !segment.finished().await {
            // The next attempt opens a new handle.
            log.replicas().remove(uid);
            return Err(not_ended());
        }

        let replaces = !repair.surviving.is_empty() && repair.surviving.len() < repair.info.replicas.len();
        if replaces {
            // A repair replaces a disk that has left the cluster. It must not wait for the other replicas, which may be
            // down, so one intact copy has to do.
            let checked = if repair.kind == Kind::Move { &to[..] } else { &to[to.len() - 1..] };
            let _slot = limits.admit(repair.bytes()).await;
            limits.verifier.verify(log, partition, &repair.info, checked).await?;
        }
    }
    if !repair.is_wanted(log) {
        return Ok(false);
    }

    let incarnation_id = log.context().metadata.incarnation_id();
    let command = Command::SetReplicas { incarnation_id, uid, from: repair.info.replicas.clone(), to };

    // Protect the replica from removal: the proposal may commit before the local metadata shows it.
    let is_first_offer = log.replicas().offer(uid);
    // After an error the protection stays, because the proposal may still commit.
    let outcome = log.context().metadata.propose(command).await.map_err(io::Error::other)?;
    // Keep the protection if the outcome of an earlier proposal is still unknown. That proposal may still take effect:
    // if the replica set later returns to its `from`, its compare-and-set succeeds.
    if is_first_offer {
        log.replicas().withdraw(uid);
    }
    log.replicas().remove(uid);

    if outcome == Outcome::Stale {
        return Err(io::Error::other("the replica set changed during the repair"));
    }
    tracing::info!(partition = %partition.name, segment = %uid, "added a local replica");
    Ok(true)
}
