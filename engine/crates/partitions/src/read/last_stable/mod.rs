//! Finds the last stable offset and the aborted transactions of a partition, from the indexes of its segments.
//!
//! *Invariant:* every transaction with a record below `stable_before` has ended in a sealed segment or at a gap. A
//! rollover records the last stable offset there, so the next leader merges only the indexes from that offset on, which
//! are usually none or one. Any node can decide the records below it without the leader.
//!
//! *Invariant:* a transaction that a gap aborts is reported as lost before any reader or compaction acts on that. It
//! may have been committed and served before the damage.

mod indexes;
mod walk;

use futures_util::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;

use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::{Offset, PartitionId};
use walrus_context::error::BrokerError;
use walrus_metadata::state::Command;

use self::indexes::Sealed;
use self::walk::Walk;
use crate::Log;
use crate::partition::transactions::{OpenTransactions, try_last_stable_offset};
use crate::partition::{Chain, Partition, Route};
use crate::read::bucket;
use crate::rpc::transactions::{Outcomes, Request, Response};

/// Like [`try_last_stable_offset`], but loads the indexes that it needs. Fails with a retriable error if no replica of
/// a recent segment is available.
pub async fn last_stable_offset(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<Offset, BrokerError> {
    loop {
        match try_last_stable_offset(partition) {
            Some(offset) => return Ok(offset),
            None => load_inherited(log, partition).await?,
        }
    }
}

/// Returns the transactions without a committed marker.
pub(crate) async fn open_transactions(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
) -> Result<OpenTransactions, BrokerError> {
    loop {
        {
            let chain = partition.chain();
            if chain.transactions.is_none() {
                return Ok(OpenTransactions::new());
            }
            if let Some(inherited) = partition.transactions().inherited(&chain) {
                let base_offset = chain.last().base_offset;
                let mut walk = Walk::new(ONLY_OPEN);
                walk.open.clone_from(&inherited);
                chain.with_open_index(|index, committed| walk.add_segment(index, base_offset, committed));
                return Ok(walk.open);
            }
        }
        load_inherited(log, partition).await?;
    }
}

/// Returns an offset such that every transaction with a record below it has ended in a sealed segment or at a gap.
pub(crate) async fn settled_end(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<Offset, BrokerError> {
    loop {
        {
            let chain = partition.chain();
            let sealed_end = chain.last().base_offset;
            if chain.transactions.is_none() {
                return Ok(sealed_end);
            }
            if let Some(inherited) = partition.transactions().inherited(&chain) {
                return Ok(inherited.values().map(|(_, first)| *first).fold(sealed_end, Offset::min));
            }
        }
        load_inherited(log, partition).await?;
    }
}

/// The range for a walk whose caller needs only the open transactions. It is empty and lies past all records, so the
/// walk follows every open transaction, but skips those that begin and end within one segment.
const ONLY_OPEN: Range<Offset> = Offset(u64::MAX)..Offset(u64::MAX);

/// Finds the transactions that are open at the start of the last segment. The chain may change meanwhile, so the caller
/// checks the result and calls again if needed.
async fn load_inherited(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<(), BrokerError> {
    let state = partition.transactions();
    // Concurrent callers wait here and then find the result.
    let _loading = state.loading.lock().await;

    let (id, swaps, mut offset) = {
        let chain = partition.chain();
        let Some(start) = chain.unsettled_start().filter(|_| state.inherited(&chain).is_none()) else { return Ok(()) };
        (chain.id(), chain.swaps, start)
    };

    let mut walk = Walk::new(ONLY_OPEN);
    loop {
        let part = part_at(partition.id, &partition.chain(), offset);
        match part {
            Part::Sealed(segment) => {
                match indexes::load(log, partition, segment).await {
                    Ok(index) => walk.add_segment(&index, segment.base_offset, segment.count),
                    // Retention or compaction has deleted the segment meanwhile.
                    Err(_) if partition.chain().entry(segment.uid).is_none() => continue,
                    Err(error) => return Err(error),
                }
                offset = segment.base_offset + segment.count;
            }
            Part::Gap { next } => {
                walk.open.clear();
                offset = next;
            }
            // `stable_before` can stay at a gap after the last evicted record. Returning here would make the caller spin.
            Part::Evicted if let Some(next) = partition.skip_gap(offset).filter(|next| *next > offset) => {
                walk.open.clear();
                offset = next;
            }
            // Only records below `stable_before` are evicted, and this walk started at `stable_before`. That offset
            // must therefore have advanced since, so return and let the caller start again from the new one.
            Part::Evicted => return Ok(()),
            Part::Open => break,
        }
    }

    // Discard the result if compaction has replaced a segment meanwhile. The walk may have seen a transaction's records
    // in an old file, and then a new file without its marker, so that the transaction would seem to be open.
    if !partition.has_swapped_since(swaps) {
        state.inherit(id, walk.open);
    }
    Ok(())
}

/// Returns the outcomes of the records in `range`, which must start at a record. Asks the leader about the records that
/// this node cannot decide. Fails with a retriable error if an index or the leader is unavailable. The result holds
/// only for records that were read from the same files: see [`Partition::swaps`].
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) fn outcomes<'a>(
    log: &'a Arc<Log>,
    partition: &'a Arc<Partition>,
    range: Range<Offset>,
) -> BoxFuture<'a, Result<Outcomes, BrokerError>> {
    Box::pin(async move {
        let here = outcomes_here(log, partition, range.clone()).await?;
        match partition.route() {
            Route::Node(leader) if here.stable_end == range.start && !range.is_empty() => {
                let swaps = partition.swaps();
                let index = *log.context.metadata.applied().borrow();
                let request =
                    Request::Outcomes { partition_id: partition.id, from: range.start, to: range.end, index, swaps };
                match log.context.services.call(leader, &request).await {
                    Ok(Response::Outcomes(outcomes)) => Ok(outcomes),
                    response => {
                        // The leader refuses to answer if it has applied a compaction swap that this node has not. Catch up
                        // with the metadata, so that the caller's next attempt uses the same files as the leader.
                        if response.is_ok() && log.context.lease.is_valid() {
                            log.catch_up().await?;
                        }
                        Err(BrokerError::not_ready("the partition's leader is unavailable; try again"))
                    }
                }
            }
            _ => Ok(here),
        }
    })
}

/// Returns the outcomes of the records in `range`, as far as this node can decide them. The range must start at a
/// record, and the result ends at the first gap.
pub(crate) async fn outcomes_here(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    Range { start, mut end }: Range<Offset>,
) -> Result<Outcomes, BrokerError> {
    let bounds = partition.chain().transactions;
    let Some(bounds) = bounds.filter(|bounds| bounds.first_offset < end) else {
        return Ok(Outcomes { stable_end: end, aborted: Vec::new() });
    };
    if end > bounds.stable_before {
        end = end.min(last_stable_offset(log, partition).await?);
    }

    let mut offset = start.max(bounds.first_offset);
    let mut walk = Walk::new(start..end);
    while !walk.is_done_at(offset) {
        let segment = {
            let chain = partition.chain();
            match part_at(partition.id, &chain, offset) {
                Part::Sealed(segment) => Some(segment),
                Part::Evicted => None,
                // The records that the caller has read were deleted or lost since, along with their index. Their
                // outcome can no longer be determined, so the caller must read again.
                Part::Gap { .. } if offset < stored_from(&chain) || offset == start => {
                    return Err(BrokerError::not_ready("the records were just removed; try again"));
                }
                Part::Gap { next } if offset >= end && injected_bugs::is_on(Bug::LookupCrossesGap) => {
                    offset = next;
                    continue;
                }
                Part::Gap { .. } => {
                    walk.add_gap(offset);
                    break;
                }
                Part::Open => {
                    let base_offset = chain.last().base_offset;
                    chain.with_open_index(|index, committed| {
                        walk.add_segment(index, base_offset, committed);
                        offset = base_offset + committed;
                    });
                    break;
                }
            }
        };

        let segment = if let Some(segment) = segment {
            segment
        } else {
            // A segment counts even if it begins with a gap, as it does on disk: its summary may have survived.
            let Some(object) = bucket::segment_around(log, partition, offset).await? else {
                if offset == start || partition.skip_gap(offset).is_none_or(|next| next == offset) {
                    return Err(BrokerError::not_ready("the records were just removed; try again"));
                }
                walk.add_gap(offset);
                break;
            };
            Sealed { uid: object.uid(partition.id), base_offset: object.base_offset, count: object.count }
        };

        walk.add_segment(&*indexes::load(log, partition, segment).await?, segment.base_offset, segment.count);
        offset = segment.base_offset + segment.count;
        if offset >= end && injected_bugs::is_on(Bug::LookupStopsAtSegment) {
            walk.open.clear();
        }
    }

    let outcomes = walk.finish(offset);
    if !outcomes.aborted.is_empty() && !partition.chain().gaps.is_empty() {
        Box::pin(report_aborts_at_gaps(log, partition, &outcomes)).await?;
    }
    Ok(outcomes)
}

/// Adds the transactions that end at a gap to the partition's reported loss, unless it includes them already.
async fn report_aborts_at_gaps(log: &Log, partition: &Partition, outcomes: &Outcomes) -> Result<(), BrokerError> {
    let metadata = &log.context.metadata;
    for offsets in outcomes.aborted.iter().map(|aborted| aborted.first_offset..aborted.end) {
        if metadata.view(|state| state.partition_by_id(partition.id).is_some_and(|it| it.is_unreported_abort(&offsets)))
        {
            let Range { start: from, end: next } = offsets;
            metadata.propose(Command::RecordAbortedByLoss { partition_id: partition.id, offsets }).await?;
            tracing::error!(partition = %partition.name, %from, %next, "a transaction ends at a gap, and counts as aborted");
        }
    }
    Ok(())
}

/// What a chain has at an offset.
enum Part {
    Sealed(Sealed),
    /// Offsets that only the manifest describes.
    Evicted,
    /// The records before `next` were lost, or their segments were deleted.
    Gap {
        next: Offset,
    },
    Open,
}

/// Returns the base offset of the oldest segment, whether it is evicted or not.
fn stored_from(chain: &Chain) -> Offset {
    chain.evicted.as_ref().map_or(chain.segments[0].base_offset, |evicted| evicted.manifest.start)
}

/// Unlike [`Chain::locate`], this ignores the log start offset, because a batch may begin before it.
fn part_at(partition_id: PartitionId, chain: &Chain, offset: Offset) -> Part {
    if let Some(evicted) = chain.evicted.as_ref().filter(|_| offset < chain.segments[0].base_offset) {
        let next = offset.max(evicted.manifest.start);
        return if next == offset { Part::Evicted } else { Part::Gap { next } };
    }
    let next = chain.segments.partition_point(|entry| entry.base_offset <= offset);
    match next.checked_sub(1).map(|at| &chain.segments[at]) {
        Some(entry) if entry.sealed_count.is_none() => Part::Open,
        Some(entry) if offset < entry.end_offset() => {
            let uid = entry.uid(partition_id);
            let base_offset = entry.base_offset;
            Part::Sealed(Sealed { uid, base_offset, count: entry.end_offset() - base_offset })
        }
        _ => Part::Gap { next: chain.segments[next].base_offset },
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
