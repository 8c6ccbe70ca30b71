//! `Fetch`: reads record batches from several partitions, and waits for new records if there are too few.

use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;
use tokio::time::{Instant, timeout_at};
use walrus_common::platform::net::CAN_SEND_FILES;
use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;
use walrus_store::RecordBytes;

use super::connection::{Connection, Request};
use super::errors::Code;
use super::fetch_wait::{Unread, wait_for_bytes, wait_for_data};
use super::internal_name;
use super::leader_wait::LeaderWait;
use super::wire::{Malformed, begin_reply, end_reply, put_count, put_string};
use crate::broker::forward::messages::BrokerRequest;
use crate::broker::{Broker, BrokerResponse, Origin, RequestContext};
use crate::error::ErrorKind;
use crate::log::partition::reader::Read;
use crate::log::partition::{Partition, Route};
use crate::server::connection::Close;
use crate::server::reply_memory::ReplyMemory;
use crate::server::stored_reply::{Part, Source};

/// How long a fetch waits for a partition without a leader. A rollover usually finishes within this time.
const ROLLOVER_TIMEOUT: Duration = Duration::from_millis(200);
/// While reply memory is scarce, a reply of this size takes no further partitions: a slow client would only release
/// them.
const SCARCE_REPLY_BYTES: usize = 512 << 10;

/// One partition of the request.
struct FetchPartition<'a> {
    topic: &'a str,
    index: i32,
    offset: i64,
    max_bytes: usize,
}

impl FetchPartition<'_> {
    /// Starts to count the requested bytes. Returns `None` if only a read can tell what the response should be.
    fn unread(&self, broker: &Broker) -> Option<Unread> {
        let partition = broker.log.partitions.get(&internal_name(self.topic, self.index)?)?;
        Unread::new(partition, Offset(u64::try_from(self.offset).ok()?), self.max_bytes)
    }
}

struct Fetch<'a> {
    wait: Duration,
    min_bytes: usize,
    max_bytes: usize,
    /// The topic names in request order, each with its number of entries in `partitions`.
    topics: Vec<(&'a str, usize)>,
    partitions: Vec<FetchPartition<'a>>,
}

/// One partition of the response.
struct PartitionData {
    code: Code,
    /// The offset after the last committed record, as far as this node knows.
    high_watermark: i64,
    first: i64,
    records: Vec<RecordBytes>,
    /// How to read `records` again.
    source: Option<Source>,
    /// The partition and offset at which to wait for more records. `None` after an error.
    next: Option<(Arc<Partition>, Offset)>,
}

impl PartitionData {
    fn error(code: Code) -> Self {
        PartitionData { code, high_watermark: -1, first: -1, records: Vec::new(), source: None, next: None }
    }

    /// Builds the entry for a successful read from `offset`.
    fn read(partition: Arc<Partition>, offset: Offset, max_bytes: usize, read: Read) -> Self {
        let (first, end) = {
            let chain = partition.chain();
            (chain.first_offset, chain.end_of_records(chain.last().end_offset()))
        };
        // The client may have read records that were lost since. Never report a high watermark below its position.
        let high_watermark = end.max(if read.count > 0 { read.next_offset } else { offset });
        let source = (read.count > 0).then(|| Source {
            partition: Arc::clone(&partition.name),
            offset,
            count: read.count,
            max_bytes,
            form: RecordFormat::Kafka,
        });
        let next = Some((partition, read.next_offset));
        PartitionData {
            code: Code::None,
            high_watermark: high_watermark.0 as i64,
            first: first.0 as i64,
            records: read.chunks,
            source,
            next,
        }
    }

    fn bytes(&self) -> usize {
        self.records.iter().map(RecordBytes::len).sum()
    }

    /// Returns true if the read stopped before the high watermark, so that waiting would not enlarge the response.
    fn is_truncated(&self) -> bool {
        let next = self.next.as_ref().map_or(self.high_watermark, |(_, next)| next.0 as i64);
        next < self.high_watermark
    }
}

impl<'a> Fetch<'a> {
    fn parse(request: Request<'a>) -> Result<Self, Malformed> {
        let Request { version, mut body, .. } = request;
        let _replica_id = body.i32()?;
        let (wait_ms, min_bytes, max_bytes) = (body.i32()?, body.i32()?, body.i32()?);
        let _isolation_level = body.i8()?;
        if version >= 7 {
            // Fetch sessions are not supported, so every request lists all its partitions.
            let (_session_id, _session_epoch) = (body.i32()?, body.i32()?);
        }
        let sent = body.list(|body| {
            let topic = body.string()?;
            let partitions = body.list(|body| {
                let index = body.i32()?;
                let _leader_epoch = if version >= 9 { body.i32()? } else { -1 };
                let offset = body.i64()?;
                let _log_start_offset = if version >= 5 { body.i64()? } else { -1 };
                Ok(FetchPartition { topic, index, offset, max_bytes: body.i32()?.max(0) as usize })
            })?;
            Ok((topic, partitions))
        })?;
        Ok(Fetch {
            wait: Duration::from_millis(wait_ms.max(0) as u64),
            min_bytes: min_bytes.max(0) as usize,
            max_bytes: max_bytes.max(0) as usize,
            topics: sent.iter().map(|(topic, partitions)| (*topic, partitions.len())).collect(),
            partitions: sent.into_iter().flat_map(|(_, partitions)| partitions).collect(),
        })
    }
}

impl Connection {
    pub(super) async fn fetch(&mut self, request: Request<'_>) -> Result<(), Close> {
        let fetch = Fetch::parse(request)?;
        let broker = Arc::clone(&self.channel.broker);
        let longest = Duration::from_millis(broker.log.config.max_fetch_wait_ms);
        let mut deadline = Instant::now() + fetch.wait.min(longest);
        // A request reserves no reply memory while it waits for records.
        let (mut memory, mut has_capacity) = (ReplyMemory::default(), true);
        let mut min_bytes = fetch.min_bytes.min(fetch.max_bytes.min(broker.log.config.max_frame_bytes).max(1));
        if min_bytes > 1
            && let Some(unread) = fetch.partitions.iter().map(|wanted| wanted.unread(&broker)).collect()
        {
            self.channel.send_while(Box::pin(wait_for_bytes(&broker, unread, min_bytes, deadline))).await?;
        }
        loop {
            let found = self.channel.send_while(Box::pin(read_all(&broker, &fetch, has_capacity, &mut memory))).await?;
            let bytes = found.iter().map(PartitionData::bytes).sum::<usize>();
            // A closing Java consumer sends a fetch without partitions and waits for the response.
            let is_enough = found.is_empty()
                || bytes >= min_bytes
                || found.iter().any(|found| found.code != Code::None || bytes > 0 && found.is_truncated());
            if !is_enough && Instant::now() < deadline && !broker.log.shutdown.is_stopping() {
                memory = ReplyMemory::default();
                let missing = min_bytes - bytes;
                let unread = |(wanted, found): (&FetchPartition<'_>, &PartitionData)| {
                    let (partition, offset) = found.next.clone()?;
                    Unread::new(partition, offset, wanted.max_bytes.saturating_sub(found.bytes()))
                };
                let unread = (missing > 1).then(|| fetch.partitions.iter().zip(&found).map(unread).collect()).flatten();
                let next: Vec<_> = found.into_iter().filter_map(|found| found.next).collect();
                self.channel.send_while(Box::pin(wait_for_data(&broker, &next, deadline))).await?;
                if let Some(unread) = unread {
                    self.channel.send_while(Box::pin(wait_for_bytes(&broker, unread, missing, deadline))).await?;
                }
                if bytes > 0 {
                    // No record is read a third time, even if a rollover ended the wait early.
                    min_bytes = 1;
                }
                continue;
            }
            if memory.grow(&broker, bytes).is_err() {
                drop(found);
                if self.channel.wait_for_memory(&mut memory, bytes).await?.is_err() {
                    // Slow clients hold the reply memory. Respond without records, so that this client retries.
                    (has_capacity, deadline) = (false, Instant::now());
                }
                continue;
            }
            let parts = self.put_fetched(request, &fetch, found);
            return self.channel.send_parts(parts, memory).await;
        }
    }

    /// Writes the start of the reply and returns the rest.
    fn put_fetched(&mut self, request: Request<'_>, fetch: &Fetch<'_>, found: Vec<PartitionData>) -> Vec<Part> {
        let version = request.version;
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, request.correlation_id);
        // `throttle_time_ms`
        out.put_i32(0);
        if version >= 7 {
            out.put_i16(Code::None as i16);
            // `session_id`: none.
            out.put_i32(0);
        }
        put_count(out, fetch.topics.len());
        // Records are sent without copying. The headers between them become separate parts.
        let (mut pieces, mut between) = (Vec::new(), Vec::new());
        let mut all = fetch.partitions.iter().zip(found);
        for (name, count) in &fetch.topics {
            put_string(&mut between, name);
            put_count(&mut between, *count);
            for (wanted, found) in all.by_ref().take(*count) {
                put_partition_head(&mut between, wanted.index, &found, version);
                if let Some(source) = found.source {
                    pieces.push(Part::literal(std::mem::take(&mut between).into()));
                    pieces.push(Part::records(found.records, 0, source));
                }
            }
        }
        pieces.push(Part::literal(between.into()));
        end_reply(out, start, pieces.iter().map(Part::unsent_bytes).sum());
        pieces
    }
}

fn put_partition_head(out: &mut Vec<u8>, index: i32, found: &PartitionData, version: i16) {
    out.put_i32(index);
    out.put_i16(found.code as i16);
    // Without transactions, the last stable offset equals the high watermark.
    out.put_i64(found.high_watermark);
    out.put_i64(found.high_watermark);
    if version >= 5 {
        out.put_i64(found.first);
    }
    // No aborted transactions.
    put_count(out, 0);
    if version >= 11 {
        // No preferred read replica.
        out.put_i32(-1);
    }
    put_count(out, found.bytes());
}

/// Reads the partitions in order until the size limit is reached. The first batch is returned even if it exceeds the
/// limit. Without `has_capacity`, only offsets and errors are returned.
///
/// `memory` grows with each read, so that requests that wait for their next partition stay within the reply budget.
async fn read_all(
    broker: &Arc<Broker>,
    fetch: &Fetch<'_>,
    mut has_capacity: bool,
    memory: &mut ReplyMemory,
) -> Vec<PartitionData> {
    // Regardless of the client's limit, a response exceeds `--max-frame-bytes` by at most one batch.
    let mut bytes_left = fetch.max_bytes.min(broker.log.config.max_frame_bytes);
    let leader_wait = LeaderWait::new(ROLLOVER_TIMEOUT, fetch.partitions.len());
    let mut all = Vec::with_capacity(fetch.partitions.len());
    let mut bytes = 0;
    for wanted in &fetch.partitions {
        let mut found = read(broker, wanted, has_capacity.then_some(bytes_left), leader_wait).await;
        // A client that cannot receive more than it asked for would repeat the same fetch forever.
        let exceeds = bytes > 0 && bytes + found.bytes() > fetch.max_bytes;
        if !found.records.is_empty() && (exceeds || memory.grow(broker, bytes + found.bytes()).is_err()) {
            has_capacity = false;
            // If these are the first records, the caller waits for memory. Otherwise leave them for the next fetch.
            if bytes > 0 {
                // A failed `grow` has released the reservation for the earlier records.
                let _ = memory.grow(broker, bytes);
                found = read(broker, wanted, None, leader_wait).await;
            }
        }
        bytes += found.bytes();
        bytes_left = bytes_left.saturating_sub(found.bytes());
        has_capacity &= bytes_left > 0 || found.records.is_empty();
        has_capacity &= bytes < SCARCE_REPLY_BYTES || !broker.replies.is_scarce();
        all.push(found);
    }
    all
}

/// Reads one partition. `capacity` is the space left in the response in bytes, or `None` if it is full.
async fn read(
    broker: &Arc<Broker>,
    wanted: &FetchPartition<'_>,
    capacity: Option<usize>,
    leader_wait: LeaderWait,
) -> PartitionData {
    let Ok(offset) = u64::try_from(wanted.offset).map(Offset) else {
        return PartitionData::error(Code::OffsetOutOfRange);
    };
    let Some(name) = internal_name(wanted.topic, wanted.index) else {
        return PartitionData::error(Code::UnknownTopicOrPartition);
    };
    let partition = match broker.log.partition(&name).await {
        Ok(partition) => partition,
        Err(rejection) => return PartitionData::error(code_of(rejection.kind)),
    };
    if offset >= partition.tail()
        && (!broker.log.lease.is_valid() || !is_led_here(broker, &partition, leader_wait).await)
    {
        // Another node may have newer records. Fail quickly, because the other partitions may have records to return.
        return PartitionData::error(Code::NotLeaderOrFollower);
    }
    let Some(bytes_left) = capacity else {
        // Skip the read: it might go to another node, only to be discarded.
        return PartitionData::read(partition, offset, 0, Read { next_offset: offset, count: 0, chunks: Vec::new() });
    };
    let (max_records, max_bytes) = (u64::MAX, wanted.max_bytes.min(bytes_left));
    let request =
        BrokerRequest::Fetch { topic: &name, offset, max_records, max_bytes, wait_ms: None, form: RecordFormat::Kafka };
    // Another node sends the records in Kafka format, in which short text records are larger.
    let reply_bytes_max = 2 * broker.log.config.max_frame_bytes;
    let context =
        RequestContext { origin: Origin::Client, reply_bytes_max, leader_deadline: None, zero_copy: CAN_SEND_FILES };
    let read = match broker.handle(request, context).await {
        Ok(BrokerResponse::Records(read)) => read,
        Ok(_) => return PartitionData::error(Code::NotLeaderOrFollower),
        Err(rejection) => return PartitionData::error(code_of(rejection.kind)),
    };
    if read.count == 0 && matches!(partition.chain().route(), Route::Node(_)) {
        // Consumers must wait for new records at the leader.
        return PartitionData::error(Code::NotLeaderOrFollower);
    }
    PartitionData::read(partition, offset, max_bytes, read)
}

/// Returns a code that is valid in a fetch response. Java consumers treat any other as fatal, even a retriable one.
fn code_of(kind: ErrorKind) -> Code {
    match kind.into() {
        code @ (Code::OffsetOutOfRange | Code::UnknownTopicOrPartition | Code::NotLeaderOrFollower) => code,
        _ => Code::StorageError,
    }
}

/// Returns true if this node leads the partition, waiting briefly if it has no leader. The fetch is not forwarded to
/// another leader, because the client would then learn neither the new leader nor its own lag.
async fn is_led_here(broker: &Broker, partition: &Partition, leader_wait: LeaderWait) -> bool {
    if partition.chain().route() == Route::Wait && leader_wait.is_over(&broker.log, partition) {
        return false;
    }
    let route = partition.wait_for(|chain| Some(chain.route()).filter(|route| *route != Route::Wait));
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

        use crate::node::test_nodes::{Running, eventually};

        let dirs = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
        let nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
        let mut client = nodes[0].client();
        client.register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() }).expect("is registered");
        client.put("t", b"x").expect("is stored");
        let partition = |node: &Running| eventually("it knows the topic", || node.log().partitions.get("t"));
        let leader = eventually("a node leads", || nodes.iter().position(|node| partition(node).is_led_here()));
        let code_of = |node: &Running| {
            let wanted = FetchPartition { topic: "t", index: 0, offset: 0, max_bytes: 1000 };
            let leader_wait = LeaderWait::new(ROLLOVER_TIMEOUT, 1);
            node.runtime.block_on(read(node.broker(), &wanted, Some(1000), leader_wait)).code
        };
        assert_eq!(code_of(&nodes[leader]), Code::None);
        assert_eq!(code_of(&nodes[1 - leader]), Code::NotLeaderOrFollower);
    }
}
