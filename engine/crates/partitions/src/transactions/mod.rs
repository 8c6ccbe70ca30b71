//! The partition side of transactions: what the coordinator, the consumers and an operator ask of a partition.
//!
//! ```text
//! Produce ─▶ verify_writes ─▶ Verifier ─▶ append_transactional ─▶ batch ─┐
//! coordinator ─▶ marker_target ─▶ write_markers ─▶ the leader ─▶ marker ─┴▶ the segment's index, on every replica
//! Fetch ─▶ log::read ─▶ the indexes
//! ```

pub mod markers;
pub mod peers;
#[cfg(feature = "sim")]
mod sim;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use walrus_common::collections::CollectOrdered;
use walrus_common::platform::clock::now_ms;
pub use walrus_common::records::kafka::{Decision, Producer};
use walrus_common::types::{Durability, Offset, PartitionId};
use walrus_context::error::BrokerError;
use walrus_metadata::state::{PartitionInfo, State};

pub use self::markers::{MARKERS_MAX, MarkerTarget, abort_orphan, marker_target, write_markers};
use super::Log;
pub use super::append::transactional::{TransactionBlocked, Verified};
use super::ends::Ends;
use super::partition::Partition;
pub use super::partition::transactions::TransactionNumber;
use super::partition::transactions::try_last_stable_offset;
use super::read::last_stable::{last_stable_offset, open_transactions};
pub use super::transaction_hooks::{
    BoxFuture, Marker, MarkerRequest, OffsetMarkers, TransactionKey, Verification, Verifier, VerifyError, Writer,
};
use crate::{producer_replay, rollover};

/// Makes partitions that this node leads ready for transactional writes. The first time, that takes a rollover.
/// Afterwards it loads the transactions that are open at the start of the segment. Fails after the request timeout.
#[cfg_attr(feature = "testing", visibility::make(pub))]
async fn prepare(log: &Arc<Log>, partitions: &[Arc<Partition>]) -> Result<(), BrokerError> {
    let prepared = async {
        let first_use: Vec<_> = partitions.iter().filter(|partition| needs_rollover(log, partition)).collect();
        if !first_use.is_empty() {
            make_transactional(log, &first_use).await?;
        }
        for partition in partitions {
            partition.wait_writable().await;
            last_stable_offset(log, partition).await?;
        }
        Ok(())
    };
    let limit = log.context.request_timeout();
    tokio::time::timeout(limit, prepared).await.unwrap_or_else(|_| Err(BrokerError::no_leader_for_append()))
}

/// Returns true if the partition is not transactional yet, or if its open segment is less durable than a transaction
/// needs, because it was opened before the cluster's level rose.
fn needs_rollover(log: &Log, partition: &Partition) -> bool {
    let is_page_cache = partition.led_segment().is_some_and(|open| open.spec().durability == Durability::PageCache);
    !partition.is_transactional() || is_page_cache && log.context.metadata.view(State::syncs_transactions)
}

/// Rolls the partitions over without changing their leader, and marks them as transactional in the same command.
async fn make_transactional(log: &Arc<Log>, partitions: &[&Arc<Partition>]) -> Result<(), BrokerError> {
    let stay = partitions.iter().map(|partition| {
        partition.transactions();
        (Arc::clone(partition), log.context.config.node_id)
    });
    let stay = stay.collect();
    let log = Arc::clone(log);
    // A rollover must finish even if the caller stops waiting. A panic in it has already been logged.
    let _ = tokio::spawn(async move { rollover::hand_over_to(&log, stay).await }).await;
    Ok(())
}

/// Prepares partitions for a producer's transactional batches, and asks the coordinator about those in which the
/// producer has no open transaction that is verified for its transactional id. Returns a result for each of the latter.
pub async fn verify_writes(
    log: &Arc<Log>,
    writer: Writer<'_>,
    partitions: &[Arc<Partition>],
) -> Result<Vec<(PartitionId, Result<Verified, VerifyError>)>, BrokerError> {
    prepare(log, partitions).await?;
    let producer = writer.producer;
    let id = log.names.hash(writer.transactional_id);
    let unverified = partitions.iter().filter_map(|partition| {
        let state = partition.used_transactions()?;
        let mut writes = state.writes();
        let is_verified = writes.follow(&partition.chain(), state) && writes.is_verified(producer, id);
        (!is_verified).then(|| (partition.id, writes.segment()))
    });
    // Read the segment numbers before asking the coordinator. If a marker overtakes the confirmation, it then lands in
    // this segment or a later one, and in both cases the leader rejects the batch. With a number that was read
    // afterwards, the marker could be in an earlier segment, which the leader no longer remembers.
    let segments: BTreeMap<PartitionId, u64> = unverified.collect_ordered();
    if segments.is_empty() {
        return Ok(Vec::new());
    }
    let partitions = segments.keys().copied().collect();
    let results = segments.into_iter().zip(log.verify_transaction(writer, partitions).await);
    let results: Vec<_> =
        results.map(|((id, segment), number)| (id, number.map(|number| Verified { segment, number }))).collect();
    #[cfg(feature = "sim")]
    sim::roll_over_after_verification(log, producer, &results).await;
    Ok(results)
}

/// What open transactions hold back in the partitions that this node leads.
#[derive(Debug, Default)]
pub struct Unstable {
    /// Number of records from the last stable offsets to the high watermarks.
    pub records: u64,
    /// The longest time for which calls of [`unstable`] have found a partition held at the same offset.
    pub stalled_for: Duration,
    /// That partition.
    pub stalled_partition: Option<Arc<str>>,
}

/// Measures how far `read_committed` consumers are held back.
pub fn unstable(log: &Log) -> Unstable {
    let mut total = Unstable::default();
    let ends = Ends::from_reports(log, Vec::new());
    let is_led = |info: &PartitionInfo| info.transactions.is_some() && info.last().leader == log.context.config.node_id;
    let led: Vec<_> = log.context.metadata.view(|state| {
        log.transactions.led.lock().filter(state, is_led).filter_map(|info| log.partitions.by_id(info.id)).collect()
    });

    for partition in led.iter().filter(|it| it.is_transactional() && it.is_led_here()) {
        let high_watermark = partition.offsets().readable_end;
        if let Some(stable) = try_last_stable_offset(partition).filter(|stable| *stable < high_watermark) {
            total.records += log.context.metadata.view(|state| {
                state
                    .partition_by_id(partition.id)
                    .map_or(0, |info| ends.get(info).records_between(stable, high_watermark))
            });
            let stalled_for = partition.transactions().stalled_for(stable);
            if stalled_for >= total.stalled_for {
                total.stalled_for = stalled_for;
                total.stalled_partition = Some(Arc::clone(&partition.name));
            }
        }
    }
    total
}

/// A producer that has written to a partition recently, or has a transaction open there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerDescription {
    pub producer: Producer,
    /// The last sequence number, and about when it was written in milliseconds since the Unix epoch.
    pub last_write: Option<(i32, u64)>,
    /// The first offset of its open transaction.
    pub open_since: Option<Offset>,
}

/// Returns the producers of a partition that this node leads, ordered by id.
pub async fn describe_producers(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
) -> Result<Vec<ProducerDescription>, BrokerError> {
    if !log.knows_high_watermark(partition) {
        return Err(BrokerError::no_leader());
    }

    producer_replay::load(log, partition).await?;
    producer_replay::complete(log, partition).await?;
    let open = open_transactions(log, partition).await?;

    let mut described = BTreeMap::new();
    let now_ms = now_ms();
    for (producer, sequence, written) in partition.producers().last_batches() {
        let last_write = Some((sequence, now_ms.saturating_sub(written.elapsed().as_millis() as u64)));
        described.insert(producer.id, ProducerDescription { producer, last_write, open_since: None });
    }
    for (id, (epoch, first)) in open {
        let producer = Producer { id, epoch };
        let last_write = described.get(&id).and_then(|known| known.last_write);
        described.insert(id, ProducerDescription { producer, last_write, open_since: Some(first) });
    }

    if log.knows_high_watermark(partition) {
        Ok(described.into_values().collect())
    } else {
        Err(BrokerError::no_leader())
    }
}
