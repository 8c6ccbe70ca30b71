//! Reads one partition of a `Fetch`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use walrus_common::records::RecordFormat;
use walrus_common::types::{NodeId, Offset};
use walrus_store::RecordBytes;

use super::holes::read_past_holes;
use crate::broker::Broker;
use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::{Partition, Route};
use crate::log::read::{Isolation, PartitionVersion, ReadError, ReadRequest, ReadResult, Reader};
use crate::server::kafka::errors::Code;
use crate::server::kafka::leader_wait::LeaderWait;
use crate::server::kafka::messages::records::{AbortedTransaction, FetchPartition, LeaderIdAndEpoch};
use crate::server::stored_reply::Source;

/// How long a follower waits to catch up with a consumer's offset, in addition to the wait for a rollover. Sending the
/// consumer back to the leader would be no faster, because librdkafka pauses the partition for half a second when it
/// switches to the leader, and again when it switches back.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(800);

/// What a client wants from a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) offset: i64,
    pub(super) max_bytes: usize,
    pub(super) isolation: Isolation,
}

impl Position {
    pub(super) fn new(wanted: &FetchPartition, isolation: Isolation) -> Self {
        Position { offset: wanted.fetch_offset, max_bytes: wanted.partition_max_bytes.max(0) as usize, isolation }
    }
}

/// The offsets in a response. All are −1 after an error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct PartitionOffsets {
    /// The offset after the last committed record.
    pub(super) high_watermark: i64,
    /// −1 if this node does not know it yet.
    pub(super) last_stable_offset: i64,
    pub(super) log_start_offset: i64,
}

impl PartitionOffsets {
    /// Returns the offset up to which a consumer may read.
    pub(super) fn end(self, isolation: Isolation) -> i64 {
        if isolation == Isolation::ReadCommitted { self.last_stable_offset } else { self.high_watermark }
    }
}

/// One partition of the response.
pub(super) struct PartitionData {
    pub(super) code: Code,
    pub(super) offsets: PartitionOffsets,
    /// Where the client should fetch instead.
    pub(super) leader: Option<LeaderIdAndEpoch>,
    /// The aborted transactions in `records`, for a `read_committed` consumer.
    pub(super) aborted: Vec<AbortedTransaction>,
    pub(super) records: Vec<RecordBytes>,
    /// Number of offsets that were read and have no record.
    pub(super) holes: u64,
    /// The last of `records` is a marker that stands for a hole, and is not in the log.
    pub(super) has_added_marker: bool,
    /// The read that returned `records`, except for an added marker. It is repeated if the records have to be released
    /// from memory before they are sent.
    pub(super) source: Option<Source>,
    /// The partition and the offset behind `records`. `None` unless a read has succeeded.
    pub(super) next: Option<(Arc<Partition>, Offset)>,
    /// The node that the client should fetch from instead. There are no records then.
    pub(super) preferred_follower: Option<NodeId>,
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
            preferred_follower: None,
        }
    }

    pub(super) fn error(code: Code) -> Self {
        let unknown = PartitionOffsets { high_watermark: -1, last_stable_offset: -1, log_start_offset: -1 };
        PartitionData { code, ..PartitionData::idle(unknown) }
    }

    /// Builds the answer for a successful read.
    fn read(partition: Arc<Partition>, request: ReadRequest, result: ReadResult) -> Self {
        let ReadRequest { offset, max_bytes, .. } = request;
        let ReadResult { records: read, offsets, last_stable_offset: stable, aborted } = result;
        // Start from the high watermark, not from the readable end of this node, which can trail it. A response with
        // records from a follower's replica may already have passed the readable end.
        let end = offsets.end_of_records(offsets.high_watermark);
        // The client may have read records that were lost since. Never report a high watermark below its position.
        let high_watermark = end.max(if read.count > 0 { read.next_offset } else { offset });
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
                last_stable_offset: stable.map_or(-1, |stable| stable.min(high_watermark).0 as i64),
                log_start_offset: offsets.log_start_offset.0 as i64,
            },
            leader: None,
            aborted: aborted.collect(),
            records: read.chunks,
            holes: 0,
            has_added_marker: false,
            source,
            next,
            preferred_follower: None,
        }
    }

    /// Returns false for an error or a referral to a follower. Either one ends the fetch's wait at once, and is
    /// included in an incremental response even if the previous response had it too.
    pub(super) fn is_served(&self) -> bool {
        self.code == Code::None && self.preferred_follower.is_none()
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
/// client's rack. The fetch is not forwarded to another leader, because the client would then learn neither the new
/// leader nor its own lag.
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
    let catch_up_deadline = leader_wait.deadline + CATCH_UP_TIMEOUT;
    let may_catch_up =
        || broker.log.is_follower(partition) && broker.context.lease.is_valid() && Instant::now() < catch_up_deadline;
    loop {
        let observed = partition.route_and_last();
        let version = (request.reader == Reader::NearbyConsumer).then(|| PartitionVersion::of(partition));
        match broker.log.read(partition, request).await {
            Ok(result) => return PartitionData::read(Arc::clone(partition), request, result),
            Err(ReadError::NotHere(_))
                if let Some(version) = version
                    && may_catch_up() =>
            {
                let _ = timeout_at(catch_up_deadline, version.outdated()).await;
            }
            Err(ReadError::NotHere(_)) if may_wait() => {
                let _ = timeout_at(leader_wait.deadline, partition.changed_since(observed)).await;
            }
            Err(error) => return PartitionData::error(code_of(BrokerError::from(error).kind)),
        }
    }
}

/// Returns a code that is valid in a fetch response. Java consumers treat any other as fatal, even a retriable one.
pub(in crate::server::kafka) fn code_of(kind: ErrorKind) -> Code {
    match kind.into() {
        code @ (Code::OffsetOutOfRange | Code::UnknownTopicOrPartition | Code::NotLeaderOrFollower) => code,
        _ => Code::StorageError,
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use walrus_common::types::TopicSettings;

    use super::super::ROLLOVER_TIMEOUT;
    use super::*;
    use crate::node::test_nodes::{RECORDS, Running, eventually};

    #[test]
    fn transient_errors_map_to_codes_that_consumers_retry() {
        for kind in [ErrorKind::Overloaded, ErrorKind::Timeout, ErrorKind::DiskFull, ErrorKind::Corrupt] {
            assert_eq!(code_of(kind), Code::StorageError);
        }
        assert_eq!(code_of(ErrorKind::NotReady), Code::NotLeaderOrFollower);
        assert_eq!(code_of(ErrorKind::UnknownTopic), Code::UnknownTopicOrPartition);
    }

    /// A former leader has the sealed records, but would report the end of those as the high watermark.
    #[test]
    fn only_the_leader_serves_consumers_even_from_a_sealed_segment() {
        let dirs = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
        let nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
        let mut client = nodes[0].client();
        client.register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() }).expect("is registered");
        let knows_second_segment =
            |node: &Running| node.log().partitions().get("t").filter(|it| it.segment_count() == 2);
        (0..RECORDS).for_each(|_| client.put("t", b"x").expect("is stored"));
        let partitions: Vec<_> =
            nodes.iter().map(|node| eventually("it rolls over", || knows_second_segment(node))).collect();
        client.put("t", b"x").expect("is stored");
        let leader = partitions.iter().position(|partition| partition.is_led_here()).expect("a node leads");
        let end = RECORDS as i64 + 1;
        for isolation in [Isolation::ReadUncommitted, Isolation::ReadCommitted] {
            for offset in [0, end - 1] {
                let wanted = Position { offset, max_bytes: 1, isolation };
                let fetch = |at: usize| {
                    let leader_wait = LeaderWait::new(ROLLOVER_TIMEOUT, 1);
                    let reading = read(
                        nodes[at].broker(),
                        &partitions[at],
                        wanted,
                        Some(1),
                        leader_wait,
                        false,
                        Reader::KafkaConsumer,
                    );
                    let found = nodes[at].runtime.block_on(reading);
                    (found.code, found.offsets.high_watermark, found.offsets.last_stable_offset)
                };
                assert_eq!(fetch(1 - leader), (Code::NotLeaderOrFollower, -1, -1));
                eventually("the leader serves it", || fetch(leader) == (Code::None, end, end));
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_leader_serves_consumers_while_its_recovery_waits_for_replicas() {
        let dirs = [(); 5].map(|()| tempfile::tempdir().expect("a directory"));
        let mut nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
        let settings = TopicSettings { replicas: Some(3), ..TopicSettings::default() };
        nodes[0].client().register("t", settings).expect("creates the topic");
        eventually("the topic takes writes", || nodes[0].client().put("t", b"x").ok());
        let id = nodes[0].log().partitions().get("t").expect("exists").id;
        let last = nodes[0].context().metadata.view(|state| state.partition_by_id(id).expect("exists").last().clone());
        nodes.retain(|node| {
            let node_id = node.context().config.node_id;
            node_id == last.leader || last.replicas.iter().all(|replica| replica.node_id != node_id)
        });
        let leader = nodes.iter().find(|node| node.context().config.node_id == last.leader).expect("is running");
        let partition = leader.log().partitions().by_id(id).expect("exists");
        assert!(leader.client().put("t", b"y").is_err(), "the write quorum is gone");

        let wanted = Position { offset: 0, max_bytes: 1, isolation: Isolation::ReadUncommitted };
        let fetch = || {
            let leader_wait = LeaderWait::new(ROLLOVER_TIMEOUT, 1);
            leader.runtime.block_on(read(
                leader.broker(),
                &partition,
                wanted,
                Some(1),
                leader_wait,
                false,
                Reader::KafkaConsumer,
            ))
        };
        eventually("the recovery begins", || leader.log().is_recovering(&partition));
        eventually("the leader serves the record", || fetch().offsets.high_watermark == 1);
        assert!(leader.log().is_recovering(&partition));
    }
}
