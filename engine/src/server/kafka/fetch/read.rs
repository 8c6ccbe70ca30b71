//! Reads one partition of a `Fetch`.
//!
//! *Invariant:* a `read_committed` response ends at the last stable offset, and lists exactly the aborted transactions
//! that have records in it. Clients drop a producer's committed records if the list names one that has already ended.

use std::sync::Arc;

use tokio::time::timeout_at;
use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;

use super::{FetchPartition, PartitionData};
use crate::broker::forward::messages::BrokerRequest;
use crate::broker::{Broker, BrokerResponse, Origin, RequestContext};
use crate::error::ErrorKind;
use crate::log::partition::{Partition, Route};
use crate::log::read::local::Read;
use crate::log::transactions::{last_stable_offset, outcomes};
use crate::server::kafka::errors::Code;
use crate::server::kafka::leader_wait::LeaderWait;
use crate::server::kafka::lookup::Lookup;
use crate::server::kafka::messages::records::AbortedTransaction;
use crate::server::kafka::{Isolation, internal_name};

/// Maximum number of further reads that look for a record behind empty batches. The consumer continues after them.
const SKIPS_MAX: usize = 16;

/// Reads one partition. `capacity` is the space left in the response in bytes, or `None` if it is full.
pub(super) async fn read(
    broker: &Arc<Broker>,
    lookup: &mut Lookup,
    wanted: &FetchPartition<'_>,
    capacity: Option<usize>,
    leader_wait: LeaderWait,
    zero_copy: bool,
) -> PartitionData {
    let name = wanted.topic.and_then(|topic| internal_name(topic, wanted.index).ok_or(Code::UnknownTopicOrPartition));
    let name = match name {
        Ok(name) => name,
        Err(code) => return PartitionData::error(code),
    };
    let Ok(offset) = u64::try_from(wanted.offset).map(Offset) else {
        return PartitionData::error(Code::OffsetOutOfRange);
    };
    let partition = match lookup.partition(&broker.log, &name).await {
        Ok(partition) => partition,
        Err(rejection) => return PartitionData::error(code_of(rejection.kind)),
    };
    if offset >= partition.offsets().readable_end
        && (!broker.context.lease.is_valid() || !is_led_here(broker, &partition, leader_wait).await)
    {
        // Another node may have newer records. Fail quickly, because the other partitions may have records to return.
        return PartitionData::error(Code::NotLeaderOrFollower);
    }
    let max_bytes = capacity.map(|bytes_left| wanted.max_bytes.min(bytes_left));
    let reading = Reading { broker, partition: &partition, offset, max_bytes, zero_copy };
    let mut found = reading.isolated(wanted.isolation, leader_wait).await.unwrap_or_else(PartitionData::error);
    if found.omit_empty_batches() {
        found = Box::pin(reading.skip_empty(found, wanted.isolation, leader_wait)).await;
    }
    found
}

#[derive(Clone, Copy)]
struct Reading<'a> {
    broker: &'a Arc<Broker>,
    partition: &'a Arc<Partition>,
    offset: Offset,
    /// `None` if the response is full.
    max_bytes: Option<usize>,
    zero_copy: bool,
}

impl Reading<'_> {
    fn entry(&self, read: Read) -> PartitionData {
        PartitionData::read(Arc::clone(self.partition), self.offset, self.max_bytes.unwrap_or(0), read)
    }

    async fn isolated(&self, isolation: Isolation, leader_wait: LeaderWait) -> Result<PartitionData, Code> {
        match isolation {
            Isolation::ReadUncommitted => self.records(u64::MAX).await.map(|read| self.entry(read)),
            Isolation::ReadCommitted => self.committed(leader_wait).await,
        }
    }

    /// Reads on behind `found`, which is one empty batch. Returns the last empty batch if no record follows.
    async fn skip_empty(&self, mut found: PartitionData, isolation: Isolation, wait: LeaderWait) -> PartitionData {
        for _ in 0..SKIPS_MAX {
            let Some(&(_, offset)) = found.next.as_ref().filter(|_| found.is_truncated(isolation)) else { break };
            match (Reading { offset, ..*self }).isolated(isolation, wait).await {
                Ok(later) if !later.records.is_empty() => found = later,
                // The consumer's next fetch starts at this offset, and gets the error.
                _ => break,
            }
            if !found.omit_empty_batches() {
                break;
            }
        }
        found
    }

    async fn records(&self, max_records: u64) -> Result<Read, Code> {
        let Reading { broker, partition, offset, max_bytes, zero_copy } = *self;
        // Skip the read: it might go to another node, only to be discarded.
        let Some(max_bytes) = max_bytes else { return Ok(Read { next_offset: offset, ..Read::default() }) };
        let (topic, format) = (&*partition.name, RecordFormat::Kafka);
        let request = BrokerRequest::Fetch { topic, offset, max_records, max_bytes, wait_ms: None, format };
        // The first batch is returned whatever its size. It may have been written under higher limits than today's.
        let reply_bytes_max = usize::MAX;
        let context = RequestContext { origin: Origin::Client, reply_bytes_max, leader_deadline: None, zero_copy };
        match broker.handle(request, context).await.map_err(|rejection| code_of(rejection.kind))? {
            // Consumers must wait for new records at the leader.
            BrokerResponse::Records(read) if read.count > 0 || !matches!(partition.route(), Route::Node(_)) => Ok(read),
            _ => Err(Code::NotLeaderOrFollower),
        }
    }

    async fn committed(&self, leader_wait: LeaderWait) -> Result<PartitionData, Code> {
        if !self.partition.is_transactional() {
            let read = self.records(u64::MAX).await?;
            // Another node has served records of a segment that this one does not know. It may hold transactions.
            if read.count > 0 && read.next_offset > self.partition.offsets().high_watermark {
                return Err(Code::NotLeaderOrFollower);
            }
            let found = self.entry(read);
            if !self.partition.is_transactional() {
                return Ok(found);
            }
        }
        loop {
            let swaps = self.partition.swaps();
            let found = Box::pin(self.stable(leader_wait)).await;
            // Compaction may have removed the markers of the records that were read.
            if !self.partition.has_swapped_since(swaps) {
                return found;
            }
        }
    }

    /// Reads up to the last stable offset, and lists the aborted transactions.
    async fn stable(&self, leader_wait: LeaderWait) -> Result<PartitionData, Code> {
        let (log, partition) = (&self.broker.log, self.partition);
        if !is_led_here(self.broker, partition, leader_wait).await {
            return Err(Code::NotLeaderOrFollower);
        }
        let stable = last_stable_offset(log, partition).await.map_err(|rejection| code_of(rejection.kind))?;
        // A rollover may have begun meanwhile. An offset that was stable stays so.
        if !log.context().lease.is_valid() {
            return Err(Code::NotLeaderOrFollower);
        }
        // The offsets of a gap must not count as records.
        let start = partition.skip_gap(self.offset);
        let read = match start {
            Some(start) if (stable..=partition.offsets().readable_end).contains(&start) => {
                Read { next_offset: start, ..Read::default() }
            }
            // The read reports an offset that is out of range.
            _ => self.records(stable.since(start.unwrap_or(self.offset))).await?,
        };
        let mut aborted = Vec::new();
        if read.count > 0 {
            let offsets = read.first_offset().max(self.offset)..read.next_offset;
            let found = outcomes(log, partition, offsets).await.map_err(|rejection| code_of(rejection.kind))?;
            // A gap that was recorded during the read has moved its end.
            if read.next_offset > stable.min(found.stable_end) {
                return Err(Code::NotLeaderOrFollower);
            }
            aborted.extend(found.aborted.iter().map(|transaction| AbortedTransaction {
                producer_id: transaction.producer_id,
                first_offset: transaction.first_offset.0 as i64,
            }));
        }
        let found = self.entry(read);
        let last_stable_offset = found.high_watermark.min(stable.0 as i64);
        Ok(PartitionData { last_stable_offset, aborted, ..found })
    }
}

/// Returns a code that is valid in a fetch response. Java consumers treat any other as fatal, even a retriable one.
pub(super) fn code_of(kind: ErrorKind) -> Code {
    match kind.into() {
        code @ (Code::OffsetOutOfRange | Code::UnknownTopicOrPartition | Code::NotLeaderOrFollower) => code,
        _ => Code::StorageError,
    }
}

/// Returns true if this node leads the partition, waiting briefly if it has no leader. The fetch is not forwarded to
/// another leader, because the client would then learn neither the new leader nor its own lag.
async fn is_led_here(broker: &Broker, partition: &Partition, leader_wait: LeaderWait) -> bool {
    if partition.route() == Route::Wait && leader_wait.is_over(&broker.log, partition) {
        return false;
    }
    let route = partition.wait_for_route(|route| route != Route::Wait);
    timeout_at(leader_wait.deadline, route).await.is_ok_and(|route| route == Route::Here)
}

#[cfg(test)]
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

    /// Such a node does not know the high watermark. If it forwarded the fetch, the client would seem to have no lag.
    #[cfg(not(feature = "sim"))]
    #[test]
    fn a_node_without_a_replica_redirects_consumers_to_the_leader() {
        use walrus_common::types::TopicSettings;

        use super::super::ROLLOVER_TIMEOUT;
        use crate::node::test_nodes::{Running, eventually};

        let dirs = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
        let nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
        let mut client = nodes[0].client();
        client.register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() }).expect("is registered");
        client.put("t", b"x").expect("is stored");
        let partition = |node: &Running| eventually("it knows the topic", || node.log().partitions().get("t"));
        let leader = eventually("a node leads", || nodes.iter().position(|node| partition(node).is_led_here()));
        let code_of = |node: &Running| {
            let wanted = FetchPartition {
                topic: Ok("t"),
                topic_id: None,
                index: 0,
                offset: 0,
                max_bytes: 1000,
                isolation: Isolation::ReadUncommitted,
            };
            let leader_wait = LeaderWait::new(ROLLOVER_TIMEOUT, 1);
            node.runtime
                .block_on(read(node.broker(), &mut Lookup::default(), &wanted, Some(1000), leader_wait, false))
                .code
        };
        assert_eq!(code_of(&nodes[leader]), Code::None);
        assert_eq!(code_of(&nodes[1 - leader]), Code::NotLeaderOrFollower);
    }
}
