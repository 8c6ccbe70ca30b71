//! The read path. Every reader of records calls [`Log::read`].
//!
//! ```text
//! Log::read ─▶ may_serve ─▶ sources ─┬─▶ local: this node's replicas
//!                  │           ▲     ├─▶ peer: a sealed segment on another node
//!                  │           │     └─▶ bucket: a segment that only the bucket has
//!                  └─────▶ committed ──▶ last_stable: the transaction indexes
//! ```
//!
//! A read never waits for new records and never goes to the leader. Its caller does that: see [`wait_readable`],
//! [`PartitionVersion`] and [`ReadError::NotHere`].

pub mod ask_leaders;
pub(super) mod bucket;
pub(super) mod budget;
mod committed;
pub(super) mod for_peers;
pub(super) mod last_stable;
mod local;
pub(super) mod peer;
pub mod racks;
mod replicas;
mod request;
pub mod time_search;
mod version;
mod wait;

use std::sync::Arc;

use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;
use walrus_metadata::state::{PartitionInfo, Phase, SegmentAt};

use self::last_stable::last_stable_offset;
use self::local::SourceError;
pub use self::request::{Isolation, ReadError, ReadRequest, ReadResult, Reader, Records};
pub use self::version::{LeadershipVersion, PartitionVersion};
pub use self::wait::wait_readable;
use super::Log;
use super::failures::Attempt;
use super::partition::Partition;
use super::partition::transactions::try_last_stable_offset;
use crate::error::{BrokerError, ErrorKind};

/// What a node is about to tell a reader.
#[derive(Clone, Copy)]
enum Answer {
    Records,
    /// There is no record at the offset yet.
    End,
    /// The offset is past the end of this segment, which was the last one before the read.
    OutOfRange(SegmentAt),
}

impl Log {
    /// Reads about `request.max_bytes` of committed records, and at least one if there is one.
    ///
    /// # Errors
    ///
    /// [`ReadError::NotHere`] if the leader must answer. [`ReadError::Rejected`] if the offset is out of range, or no
    /// replica of a sealed segment has returned the record at it.
    pub async fn read(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        request: ReadRequest,
    ) -> Result<ReadResult, ReadError> {
        if !self.may_serve(partition, request.reader, Answer::Records) {
            return Err(SourceError::not_leader().into());
        }
        let last = partition.last_at();
        let result = read_isolated(self, partition, request).await;
        let denial = match &result {
            // The other readers continue behind the offsets that an empty read has skipped.
            Ok(ReadResult { records, .. }) => {
                let is_last = records.next_offset == request.offset || request.reader.is_kafka_consumer();
                (records.count == 0 && request.max_records > 0 && is_last).then_some(Answer::End)
            }
            Err(error) => matches!(error, SourceError::PastEnd(_)).then_some(Answer::OutOfRange(last)),
        };
        if denial.is_some_and(|answer| !self.may_serve(partition, request.reader, answer)) {
            return Err(SourceError::not_leader().into());
        }
        result.map_err(|error| self.failed_read(partition, request, error.into()))
    }

    /// Records a failure unless it is the reader's fault, or another node can serve the read. Returns `error`.
    #[cold]
    pub fn failed_read(&self, partition: &Partition, request: ReadRequest, error: ReadError) -> ReadError {
        let failure = match &error {
            ReadError::Rejected(error) => match error.kind {
                ErrorKind::Corrupt | ErrorKind::Internal | ErrorKind::Timeout | ErrorKind::NotReady => Some(error),
                _ => None,
            },
            ReadError::NotHere(error) => matches!(error.kind, ErrorKind::Corrupt | ErrorKind::Internal)
                .then_some(error)
                .filter(|_| partition.is_led_here()),
            ReadError::TooLarge { .. } => None,
        };
        if let Some(failure) = failure {
            let ReadRequest { offset, format, isolation, .. } = request;
            let attempt = Attempt::Read { offset, format, reads_committed: isolation == Isolation::ReadCommitted };
            self.failures.record(partition, attempt, &failure.text);
        }
        error
    }

    /// Decides whether this node may give an answer.
    fn may_serve(&self, partition: &Partition, reader: Reader, answer: Answer) -> bool {
        match (reader, answer) {
            // Committed records never change, so any node may return them, even one without a lease.
            (Reader::Internal, _) | (Reader::Client | Reader::Forwarded, Answer::Records) => true,
            // Any other node, such as a restarted former leader, would report lower offsets than consumers have seen.
            // One check before the read is enough, because this node's offsets only grow from then on.
            (Reader::KafkaConsumer, Answer::Records) => {
                self.leader_offsets(partition).is_some() || self.awaits_recovery_as_leader(partition)
            }
            // A follower's end is a lower bound of the leader's. That is enough to let a consumer wait there, but an
            // offset past it may well exist, and a consumer that gets that error resets its position.
            (Reader::NearbyConsumer, Answer::Records | Answer::End) => {
                self.serves_as_follower(partition) || self.may_serve(partition, Reader::KafkaConsumer, answer)
            }
            // This must follow the read. If it came first, the node could pause in between, lose the partition, and
            // then deny records that its successor has acknowledged.
            (_, Answer::End) => self.knows_high_watermark(partition),
            // A node that was deposed before the read may lead a later segment by now, in which the offset exists.
            (_, Answer::OutOfRange(last)) => self.knows_high_watermark(partition) && partition.last_at() == last,
        }
    }

    /// Returns true if this node may still tell `reader` that there are no newer records than it has found.
    pub fn may_report_end(&self, partition: &Partition, reader: Reader) -> bool {
        self.may_serve(partition, reader, Answer::End)
    }

    /// Returns true if this incarnation led the segment that is being recovered. A recovery lasts for as long as
    /// replicas are missing or disks are full. If the leader stopped serving meanwhile, an outage of writes would also
    /// keep consumers from the records that are committed.
    fn awaits_recovery_as_leader(&self, partition: &Partition) -> bool {
        let ours = (partition.last_at().uid.number, self.context.metadata.incarnation_id());
        let is_ours = |info: &PartitionInfo| {
            let last = info.last();
            matches!(last.phase, Phase::Sealing { .. }) && (last.number, last.leader_incarnation) == ours
        };
        self.context.lease.is_valid()
            && self.context.metadata.view(|state| state.partition_by_id(partition.id).is_some_and(is_ours))
    }

    /// Returns the position of a consumer that has read all that it may, or `None` if this node is not the leader.
    pub async fn end_offset(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        isolation: Isolation,
    ) -> Result<Option<Offset>, BrokerError> {
        let Some(offsets) = self.leader_offsets(partition) else { return Ok(None) };
        let end = offsets.end_of_records(offsets.high_watermark);
        if isolation == Isolation::ReadUncommitted || !partition.is_transactional() {
            return Ok(Some(end));
        }
        let stable = last_stable_offset(self, partition).await?;
        Ok(self.knows_high_watermark(partition).then_some(end.min(stable)))
    }
}

/// Reads from the sources, and looks up transactions only if the records may belong to one.
async fn read_isolated(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    request: ReadRequest,
) -> Result<ReadResult, SourceError> {
    if !needs_outcomes(partition, &request) {
        match read_sources(log, partition, request).await {
            Ok(records) => {
                let offsets = partition.offsets();
                let is_consumer = request.reader.is_kafka_consumer();
                // Another node has read on into a segment that this one does not know. It may hold transactions.
                if is_consumer && records.count > 0 && records.next_offset > offsets.high_watermark {
                    return Err(SourceError::not_leader());
                }
                let last_stable_offset = is_consumer.then(|| try_last_stable_offset(partition)).flatten();
                // The first transaction may have begun during the read.
                if !needs_outcomes(partition, &request) {
                    return Ok(ReadResult { records, offsets, last_stable_offset, aborted: Vec::new() });
                }
            }
            Err(SourceError::Transactional) => {}
            Err(error) => return Err(error),
        }
    }
    Box::pin(committed::read(log, partition, request)).await
}

/// Returns true if a read must look up transactions whatever it finds. A read of values finds out from the batches'
/// headers instead, which a read of batches may leave in their files.
fn needs_outcomes(partition: &Partition, request: &ReadRequest) -> bool {
    request.format == RecordFormat::Kafka
        && request.isolation == Isolation::ReadCommitted
        && partition.is_transactional()
}

/// Tries the sources of records in order.
async fn read_sources(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    request: ReadRequest,
) -> Result<Records, SourceError> {
    if request.max_records == 0 && request.reader.is_kafka_consumer() {
        // The response is full and needs only the offsets, so no other node should be asked.
        return Ok(Records::none(request.offset));
    }
    let result = match replicas::read(log, partition, request).await {
        // A forwarding node reads a sealed segment itself, unless it has to wait here for an open transaction in it.
        Err(SourceError::Elsewhere { sealed: Some(number), rejection })
            if request.reader != Reader::Forwarded || partition.is_transactional() =>
        {
            Box::pin(peer::read(log, partition, number, request, rejection)).await
        }
        result => result,
    };
    match result {
        // Checking afterwards also covers a segment that was evicted during the read.
        Err(_) if partition.is_evicted(request.offset) => Box::pin(bucket::read(log, partition, request)).await,
        result => result,
    }
}
