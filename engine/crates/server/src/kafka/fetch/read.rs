//! Reads one partition of a `Fetch`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use walrus_broker::{Broker, RETRY_INTERVAL};
use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_partitions::partition::{Partition, Route};
use walrus_partitions::read::{
    ConsumerOffsets, ConsumerRead, Isolation, PartitionVersion, ReadError, ReadRequest, Reader, Records,
};
use walrus_store::RecordBytes;

use super::holes::read_past_holes;
use super::referral::Referral;
use crate::kafka::errors::Code;
use crate::kafka::leader_wait::LeaderWait;
use crate::kafka::messages::records::{AbortedTransaction, FetchPartition, LeaderIdAndEpoch};
use crate::kafka::old_routes::OldRoutes;
use crate::stored_reply::Source;

/// How much longer than for a leader a fetch waits for a slow rollover, or for a follower to catch up with its offset.
/// An error would be no faster, because librdkafka then pauses the partition for half a second, however soon it is
/// readable. The wait is bounded, because it delays the other partitions of the request.
const EXTRA_WAIT: Duration = Duration::from_millis(800);

/// What a client wants from a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct Position {
    pub offset: i64,
    pub max_bytes: usize,
    pub isolation: Isolation,
}

impl Position {
    pub(super) fn new(wanted: &FetchPartition, isolation: Isolation) -> Self {
        Position { offset: wanted.fetch_offset, max_bytes: wanted.partition_max_bytes.max(0) as usize, isolation }
    }
}

/// The offsets in a response. All are −1 after an error.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct PartitionOffsets {
    /// The offset after the last committed record.
    pub high_watermark: i64,
    /// −1 if this node does not know it yet.
    pub last_stable_offset: i64,
    pub(super) log_start_offset: i64,
}

impl PartitionOffsets {
    /// Takes over those of the leader's offsets that are ahead.
    pub(super) fn advance_to(&mut self, leader: ConsumerOffsets) {
        self.log_start_offset = self.log_start_offset.max(leader.log_start_offset.0 as i64);
        self.high_watermark = self.high_watermark.max(leader.high_watermark.0 as i64);
        if let Some(stable) = leader.end(Isolation::ReadCommitted) {
            self.last_stable_offset = self.last_stable_offset.max(stable.0 as i64);
        }
    }

    /// Returns the offset up to which a consumer may read.
    pub(super) fn end(self, isolation: Isolation) -> i64 {
        if isolation == Isolation::ReadCommitted { self.last_stable_offset } else { self.high_watermark }
    }
}

/// One partition of the response.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct PartitionData {
    pub code: Code,
    pub offsets: PartitionOffsets,
    /// Where the client should fetch instead.
    pub(super) leader: Option<LeaderIdAndEpoch>,
    /// The aborted transactions in `records`, for a `read_committed` consumer.
    pub(super) aborted: Vec<AbortedTransaction>,
    pub(super) records: Vec<RecordBytes>,
    /// Number of offsets that were read and have no record.
    pub(super) holes: u64,
    /// The last of `records` ends with a marker that stands for a hole, and is not in the log.
    pub(super) has_added_marker: bool,
    /// The read that returned `records`, except for an added marker. It is repeated if the records have to be released
    /// from memory before they are sent.
    pub(super) source: Option<Source>,
    /// The partition and the offset behind `records`. `None` unless a read has succeeded.
    pub(super) next: Option<(Arc<Partition>, Offset)>,
    /// The node that the client should fetch from instead. There are no records then.
    pub(super) referral: Option<Referral>,
    /// The leader's offsets, if this node has [asked for them](super::forward).
    pub(super) at_leader: Option<ConsumerOffsets>,
}

impl PartitionData {
    pub(super) fn idle(offsets: PartitionOffsets) -> Self {
        PartitionData {
            code: Code::None,
            offsets,
            leader: None,
            aborted: Vec::new(),
            records: Vec::new(),
            holes: 0,
            has_added_marker: false,
            source: None,
            next: None,
            referral: None,
            at_leader: None,
        }
    }

    pub(super) fn error(code: Code) -> Self {
        let unknown = PartitionOffsets { high_watermark: -1, last_stable_offset: -1, log_start_offset: -1 };
        PartitionData { code, ..PartitionData::idle(unknown) }
    }

    /// Builds the answer for a successful read.
    fn read(partition: Arc<Partition>, request: ReadRequest, result: ConsumerRead) -> Self {
        let ReadRequest { offset, max_bytes, .. } = request;
        let ConsumerRead { records: read, offsets, aborted } = result;

        // The client may have read records that were lost since. Never report a high watermark below its position.
        let high_watermark = offsets.high_watermark.max(if read.count > 0 { read.next_offset } else { offset });

        let aborted = aborted.iter().map(|transaction| AbortedTransaction {
            producer_id: transaction.producer_id,
            first_offset: transaction.first_offset.0 as i64,
        });
        let source = (read.count > 0).then(|| Source {
            partition: Arc::clone(&partition.name),
            offset,
            count: read.count,
            max_bytes,
            format: RecordFormat::Kafka,
        });
        let next = Some((partition, read.next_offset));

        PartitionData {
            code: Code::None,
            offsets: PartitionOffsets {
                high_watermark: high_watermark.0 as i64,
                last_stable_offset: offsets.last_stable_offset.map_or(-1, |stable| stable.min(high_watermark).0 as i64),
                log_start_offset: offsets.log_start_offset.0 as i64,
            },
            leader: None,
            aborted: aborted.collect(),
            records: read.chunks,
            holes: 0,
            has_added_marker: false,
            source,
            next,
            referral: None,
            at_leader: None,
        }
    }

    /// Builds the answer for a read by the leader.
    fn forwarded(partition: Arc<Partition>, request: ReadRequest, result: ConsumerRead) -> Self {
        PartitionData { at_leader: Some(result.offsets), ..PartitionData::read(partition, request, result) }
    }

    /// Builds the answer for a consumer at `offset` that gets only the leader's offsets.
    pub(super) fn forwarded_without_records(
        partition: Arc<Partition>,
        offset: Offset,
        offsets: ConsumerOffsets,
    ) -> Self {
        let result = ConsumerRead { records: Records::none(offset), offsets, aborted: Vec::new() };
        PartitionData::forwarded(partition, ReadRequest::batches(offset, 0, 0), result)
    }

    /// Returns false for an error or a referral. Either one ends the fetch's wait at once, and is
    /// included in an incremental response even if the previous response had it too.
    pub(super) fn is_served(&self) -> bool {
        self.code == Code::None && self.referral.is_none()
    }

    pub(super) fn bytes(&self) -> usize {
        self.records.iter().map(RecordBytes::len).sum()
    }

    pub(super) fn count_as_consumed(&self) {
        if let (Some((partition, _)), Some(source)) = (&self.next, &self.source) {
            partition.consumed.add(source.count.saturating_sub(self.holes), self.bytes());
        }
    }

    /// Returns true if the consumer could have read further, so that waiting would not enlarge the response.
    pub(super) fn is_truncated(&self, isolation: Isolation) -> bool {
        self.next.as_ref().is_some_and(|(_, next)| (next.0 as i64) < self.offsets.end(isolation))
    }
}

/// Reads one partition. `capacity` is the space left in the response in bytes, or `None` if it is full.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) async fn read(
    broker: &Broker,
    partition: &Arc<Partition>,
    wanted: Position,
    capacity: Option<usize>,
    leader_wait: LeaderWait,
    zero_copy: bool,
    reader: Reader,
) -> PartitionData {
    let Ok(offset) = u64::try_from(wanted.offset).map(Offset) else {
        return PartitionData::error(Code::OffsetOutOfRange);
    };
    let max_records = if capacity.is_some() { u64::MAX } else { 0 };
    let batches = ReadRequest::batches(offset, max_records, wanted.max_bytes.min(capacity.unwrap_or(0)));
    let request = ReadRequest { isolation: wanted.isolation, reader, zero_copy, ..batches };
    read_past_holes(broker, partition, request, leader_wait).await
}

/// Reads on this node, and waits briefly if it is about to lead the partition, or to catch up as a follower in the
/// client's rack. For a client at an old route, the leader reads what this node cannot.
pub(super) async fn read_here(
    broker: &Broker,
    partition: &Arc<Partition>,
    request: ReadRequest,
    leader_wait: LeaderWait,
) -> PartitionData {
    // Without a lease, fail at once: the other partitions may have records to return.
    let may_wait = || {
        matches!(partition.route(), Route::Here | Route::Wait)
            && broker.context.lease.is_valid()
            && !leader_wait.is_over(&broker.log, partition)
    };
    let extra_deadline = leader_wait.deadline + EXTRA_WAIT;
    // A client that may not cope with an error waits for a rollover as long as its writes would.
    let rollover_deadline = match leader_wait.old_routes {
        OldRoutes::Rejected => extra_deadline,
        _ => extra_deadline.max(leader_wait.deadline + broker.context.request_timeout()),
    };
    let may_wait_until = |deadline| broker.context.lease.is_valid() && Instant::now() < deadline;
    // The rollover may have begun or ended during the read.
    let is_rollover = |before_read: Route| {
        (before_read == Route::Wait || partition.route() == Route::Wait) && !broker.log.is_recovering(partition)
    };

    loop {
        let observed = partition.route_and_last();
        let version = (request.reader == Reader::NearbyConsumer).then(|| PartitionVersion::of(partition));
        match broker.log.read(partition, request).await {
            Ok(result) => return PartitionData::read(Arc::clone(partition), request, result.into()),
            Err(ReadError::NotHere(_))
                if let Route::Node(leader) = partition.route()
                    && leader_wait.may_forward(&broker.log, partition) =>
            {
                match broker.log.read_at(leader, partition.id, request).await {
                    Ok(result) => return PartitionData::forwarded(Arc::clone(partition), request, result),
                    // That node is rolling over, and may lead again without any change here.
                    Err(ReadError::NotHere(_)) if may_wait_until(rollover_deadline) => {
                        let _ = timeout(RETRY_INTERVAL, partition.changed_since(observed)).await;
                    }
                    Err(error) => return PartitionData::error(code_of_read(partition, BrokerError::from(error).kind)),
                }
            }
            Err(ReadError::NotHere(_))
                if let Some(version) = version
                    && broker.log.is_follower(partition)
                    && may_wait_until(extra_deadline) =>
            {
                let _ = timeout_at(extra_deadline, version.outdated()).await;
            }
            Err(ReadError::NotHere(_)) if may_wait() => {
                let _ = timeout_at(leader_wait.deadline, partition.changed_since(observed)).await;
            }
            Err(ReadError::NotHere(_)) if is_rollover(observed.0) && may_wait_until(rollover_deadline) => {
                let _ = timeout_at(rollover_deadline, partition.changed_since(observed)).await;
            }
            Err(error) => return PartitionData::error(code_of_read(partition, BrokerError::from(error).kind)),
        }
    }
}

/// Like [`code_of`], for a read that has failed. Consumers hide a storage error and retry, which is right while a replica
/// is being repaired. They show `CORRUPT_MESSAGE` to the application, and stay at their offset.
pub(in crate::kafka) fn code_of_read(partition: &Partition, kind: ErrorKind) -> Code {
    if kind == ErrorKind::Corrupt && partition.has_unaccepted_loss() { Code::CorruptMessage } else { code_of(kind) }
}

/// Returns the code for a fetch response. Java consumers treat all but a few as fatal, even retriable ones.
pub(in crate::kafka) fn code_of(kind: ErrorKind) -> Code {
    match kind.into() {
        code @ (Code::OffsetOutOfRange | Code::UnknownTopicOrPartition | Code::NotLeaderOrFollower) => code,
        // No retry helps until the node has more memory, so the application has to see this one.
        Code::MessageTooLarge => Code::MessageTooLarge,
        _ => Code::StorageError,
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;

    #[test]
    fn transient_errors_map_to_codes_that_consumers_retry() {
        for kind in [ErrorKind::Overloaded, ErrorKind::Timeout, ErrorKind::DiskFull, ErrorKind::Corrupt] {
            assert_eq!(code_of(kind), Code::StorageError);
        }
        assert_eq!(code_of(ErrorKind::NotReady), Code::NotLeaderOrFollower);
        assert_eq!(code_of(ErrorKind::UnknownTopic), Code::UnknownTopicOrPartition);
    }
}
