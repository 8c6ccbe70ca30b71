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
//! [`PartitionVersion`], [`ReadError::NotHere`] and [`forward`].

pub mod ask_leaders;
pub mod bucket;
pub(crate) mod budget;
mod committed;
pub(crate) mod for_peers;
pub mod forward;
pub mod holders;
pub mod last_stable;
mod local;
mod losses;
pub mod peer;
pub(crate) mod racks;
mod relay;
mod relayed;
mod replicas;
mod request;
pub mod time_search;
mod version;
mod wait;

use std::sync::Arc;

use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;
use walrus_config::Config;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{PartitionInfo, Phase, SegmentAt};

use self::last_stable::last_stable_offset;
use self::local::SourceError;
pub use self::request::{
    ConsumerOffsets, ConsumerRead, Isolation, ReadError, ReadRequest, ReadResult, Reader, Records,
};
pub use self::version::{LeadershipVersion, PartitionVersion};
pub use self::wait::wait_readable;
use super::Log;
use super::failures::Attempt;
use super::partition::transactions::try_last_stable_offset;
use super::partition::{Partition, Route};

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
    /// [`ReadError::NotHere`] if the leader must answer. [`ReadError::Rejected`] if the offset is out of range, if its
    /// record is [lost](losses), or if no replica of a sealed segment has returned that record.
    pub async fn read(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        request: ReadRequest,
    ) -> Result<ReadResult, ReadError> {
        if !self.may_serve(partition, request.reader, Answer::Records) {
            return Err(SourceError::not_leader().into());
        }
        let stops_at_loss = request.stops_at_loss || request.reader != Reader::Internal;
        let rejected = |error| self.failed_read(partition, request, ReadError::Rejected(error));
        let request = if stops_at_loss { losses::limit(partition, request).map_err(rejected)? } else { request };

        let last = partition.last_at();
        let result = read_isolated(self, partition, request).await;
        let denial = match &result {
            // An empty read tells the reader that it has reached the end, which only some nodes may say. That does not
            // apply if the read has skipped offsets and the reader will continue after them, which all readers but
            // Kafka consumers do.
            Ok(ReadResult { records, .. }) => {
                let is_last = records.next_offset == request.offset || request.reader.is_kafka_consumer();
                (records.count == 0 && request.max_records > 0 && is_last).then_some(Answer::End)
            }
            Err(SourceError::PastEnd(_)) => Some(Answer::OutOfRange(last)),
            // An offset before the log is out of range on any node, but the error also names the end.
            Err(SourceError::Rejected(rejection)) if matches!(request.reader, Reader::Client | Reader::Forwarded) => {
                matches!(rejection.kind, ErrorKind::OffsetOutOfRange { .. }).then_some(Answer::OutOfRange(last))
            }
            Err(_) => None,
        };
        if denial.is_some_and(|answer| !self.may_serve(partition, request.reader, answer)) {
            return Err(SourceError::not_leader().into());
        }

        let mut read = result.map_err(|error| self.failed_read(partition, request, error.into()))?;
        if stops_at_loss {
            losses::cut(partition, &request, &mut read.records).map_err(rejected)?;
            if read.records.count == 0 {
                read.aborted.clear();
            }
        }
        if request.reader == Reader::Internal { Ok(read) } else { self.require_sendable(partition, request, read) }
    }

    /// Fails if this node has too little memory to send the records to a client.
    pub(crate) fn require_sendable(
        &self,
        partition: &Partition,
        request: ReadRequest,
        read: ReadResult,
    ) -> Result<ReadResult, ReadError> {
        let bytes = read.records.bytes();
        if bytes <= self.context.config.reply_bytes_max() {
            return Ok(read);
        }
        Err(self.failed_read(partition, request, ReadError::TooLarge { bytes }))
    }

    /// Records a failure unless it is the reader's fault, or another node can serve the read. Returns the reader's error.
    #[cold]
    pub fn failed_read(&self, partition: &Partition, request: ReadRequest, error: ReadError) -> ReadError {
        let config = &self.context.config;
        let error = match error {
            ReadError::TooLarge { bytes } if bytes > config.reply_bytes_max() => {
                let (needed, limit) = (Config::memory_for_replies(bytes), config.budgets.limit);
                let text =
                    format!("sending a batch of {bytes} bytes needs {needed} of memory, but the node has {limit}");
                ReadError::Rejected(BrokerError::new(ErrorKind::MessageTooLarge, text))
            }
            error => error,
        };

        let failure = match &error {
            ReadError::Rejected(error) => match error.kind {
                ErrorKind::Corrupt
                | ErrorKind::Internal
                | ErrorKind::MessageTooLarge
                | ErrorKind::Timeout
                | ErrorKind::NotReady => Some(error),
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
            (Reader::Internal, _) => true,
            // Committed records never change, so any node may return them unless they were deleted. A deletion is
            // acknowledged only once every node has applied it or has lost its lease.
            (Reader::Client | Reader::Forwarded, Answer::Records) => {
                self.context.lease.is_valid() && partition.route() != Route::Deleted
            }
            // The response includes the high watermark, so only the leader may send it. Any other node, such as a
            // former leader after a restart, could report lower offsets than consumers have already seen. One check
            // before the read is enough, because this node's offsets only grow from then on.
            (Reader::KafkaConsumer, Answer::Records) => {
                self.leader_offsets(partition).is_some() || self.awaits_recovery_as_leader(partition)
            }
            // A follower may return records, and may let a consumer wait at its end, which is never past the leader's.
            // It must not report an offset as out of range, because the leader may have that offset, and the error
            // makes a consumer reset its position.
            (Reader::NearbyConsumer, Answer::Records | Answer::End) => {
                self.serves_as_follower(partition) || self.may_serve(partition, Reader::KafkaConsumer, answer)
            }
            // A short gap in the lease does no harm here, but an isolated node may still have records that were deleted.
            (Reader::ReferredConsumer, Answer::Records) => !self.context.lease.is_isolated(),
            // This check must come after the read. If it came first, the node could pause in between, lose the
            // partition, and then report that there are no more records although its successor has acknowledged some.
            (_, Answer::End) => self.knows_high_watermark(partition),
            // Also require that the last segment is the same as before the read. Otherwise this node could have been
            // deposed before the read and have become the leader of a later segment since, in which the offset exists.
            (_, Answer::OutOfRange(last)) => self.knows_high_watermark(partition) && partition.last_at() == last,
        }
    }

    /// Returns true if this node may still tell `reader` that there are no newer records than it has found.
    pub fn may_report_end(&self, partition: &Partition, reader: Reader) -> bool {
        self.may_serve(partition, reader, Answer::End)
    }

    /// Returns true if this incarnation was the leader of the segment that is being recovered. It keeps serving Kafka
    /// consumers during the recovery, which lasts for as long as replicas are missing or disks are full. Otherwise
    /// every such outage of writes would also keep consumers from reading the records that are already committed.
    fn awaits_recovery_as_leader(&self, partition: &Partition) -> bool {
        let ours = (partition.last_at().uid.number, self.context.metadata.incarnation_id());
        let is_ours = |info: &PartitionInfo| {
            let last = info.last();
            matches!(last.phase, Phase::Sealing { .. }) && (last.number, last.leader_incarnation) == ours
        };
        self.context.lease.is_valid()
            && self.context.metadata.view(|state| state.partition_by_id(partition.id).is_some_and(is_ours))
    }

    /// Returns what a fetch would report of the partition, or `None` if this node is not the leader.
    fn consumer_offsets(&self, partition: &Partition) -> Option<ConsumerOffsets> {
        // The last stable offset is read between two checks of the leadership. If it came first, it could stem from a
        // time at which this node did not lead yet.
        self.leader_offsets(partition)?;
        let last_stable_offset = try_last_stable_offset(partition);
        Some(ConsumerOffsets::new(self.leader_offsets(partition)?, last_stable_offset))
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
                // Another node served the read, and continued into a segment that this node has not learned of. That
                // segment may hold transactions, which this node would not look up, so make the consumer retry.
                if is_consumer && records.count > 0 && records.next_offset > offsets.high_watermark {
                    return Err(SourceError::not_leader());
                }
                let last_stable_offset = is_consumer.then(|| try_last_stable_offset(partition)).flatten();
                // Check again, because the partition may have become transactional during the read. If so, fall through
                // to the read that looks up the outcomes.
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

/// Returns true if the read must look up transactions no matter which records it finds. That is the case for a
/// `read_committed` read of Kafka batches in a transactional partition, because the batches may stay in their files,
/// where their headers are not inspected. A read of values sees each header, and looks up only transactional batches.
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
        // Fetch a sealed segment from another replica, unless the request was forwarded: the forwarding node can do
        // that itself. The exception is a transactional partition, where that node may have to wait here, on the
        // leader, for an open transaction in the segment.
        Err(SourceError::Elsewhere { sealed: Some(number), rejection })
            if request.reader != Reader::Forwarded || partition.is_transactional() =>
        {
            peer::read(log, partition, number, request, rejection).await
        }
        result => result,
    };
    match result {
        // Checking afterwards also covers a segment that was evicted during the read.
        Err(_) if partition.is_evicted(request.offset) => bucket::read(log, partition, request).await,
        result => result,
    }
}
