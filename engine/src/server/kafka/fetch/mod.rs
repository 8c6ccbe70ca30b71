//! `Fetch`: reads record batches from several partitions, and waits for new records if there are too few.

mod holes;
mod read;
mod wait;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_common::records::RecordFormat;
use walrus_common::types::{Offset, PartitionId};
use walrus_store::RecordBytes;

use self::read::{code_of, read};
use self::wait::{Unread, wait_for_bytes, wait_for_data};
use super::authorize::require;
use super::connection::Connection;
use super::errors::Code;
use super::leader_wait::LeaderWait;
use super::lookup::Lookup;
use super::messages::records::{
    AbortedTransaction, FetchRequest, FetchResponse, FetchTopic, FetchablePartitionResponse, FetchableTopicResponse,
};
use super::request::{Header, Request};
use super::topic_ids::{find_topic, first_partition_id};
use super::wire::Records;
use super::{Isolation, internal_name};
use crate::access::quotas::QuotaKind;
use crate::access::{Operation, Resource, Session};
use crate::broker::Broker;
use crate::error::ErrorKind;
use crate::log::partition::Partition;
use crate::log::read::{ReadRequest, ReadResult};
use crate::metrics::Counters;
use crate::server::connection::Close;
use crate::server::reply_memory::ReplyMemory;
use crate::server::stored_reply::{Part, Source};

/// How long a fetch waits for a partition without a leader. A rollover usually finishes within this time.
const ROLLOVER_TIMEOUT: Duration = Duration::from_millis(200);
/// While reply memory is scarce, a reply of this size takes no further partitions: a slow client would only release
/// them.
const SCARCE_REPLY_BYTES: usize = 512 << 10;
/// From this version on, a request has topic ids instead of names.
const TOPIC_ID_VERSION: i16 = 13;

/// One partition of the request.
struct FetchPartition<'a> {
    /// The topic's name, or the error for a topic that the client may not read or an id that could not be resolved.
    topic: Result<&'a str, Code>,
    /// The id of the topic's partition 0, if the request names the topic by id.
    topic_id: Option<PartitionId>,
    index: i32,
    offset: i64,
    max_bytes: usize,
    isolation: Isolation,
}

impl FetchPartition<'_> {
    /// Starts to count the requested bytes. Returns `None` if only a read can tell what the response should be.
    fn unread(&self, broker: &Broker) -> Option<Unread> {
        let partition = broker.log.partitions().get(&internal_name(self.topic.ok()?, self.index)?)?;
        Unread::new(partition, Offset(u64::try_from(self.offset).ok()?), self.max_bytes)
    }
}

struct Fetch<'a> {
    wait: Duration,
    min_bytes: usize,
    max_bytes: usize,
    isolation: Isolation,
    /// The partitions of all topics, in request order.
    partitions: Vec<FetchPartition<'a>>,
}

/// One partition of the response.
struct PartitionData {
    code: Code,
    /// The offset after the last committed record.
    high_watermark: i64,
    /// −1 if this node does not know it yet.
    last_stable_offset: i64,
    log_start_offset: i64,
    /// The aborted transactions in `records`, for a `read_committed` consumer.
    aborted: Vec<AbortedTransaction>,
    records: Vec<RecordBytes>,
    /// How to read `records` again. `None` if they are just one empty batch.
    source: Option<Source>,
    /// The partition and offset at which to wait for more records. `None` after an error.
    next: Option<(Arc<Partition>, Offset)>,
}

impl PartitionData {
    fn error(code: Code) -> Self {
        PartitionData {
            code,
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            aborted: Vec::new(),
            records: Vec::new(),
            source: None,
            next: None,
        }
    }

    /// Builds the entry for a successful read.
    fn read(partition: Arc<Partition>, request: ReadRequest, result: ReadResult) -> Self {
        let ReadRequest { offset, max_bytes, .. } = request;
        let ReadResult { records: read, offsets, last_stable_offset: stable, aborted } = result;
        // Not the readable end: a response with records from a follower's replica may already have passed that.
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
            high_watermark: high_watermark.0 as i64,
            last_stable_offset: stable.map_or(-1, |stable| stable.min(high_watermark).0 as i64),
            log_start_offset: offsets.log_start_offset.0 as i64,
            aborted: aborted.collect(),
            records: read.chunks,
            source,
            next,
        }
    }

    fn bytes(&self) -> usize {
        self.records.iter().map(RecordBytes::len).sum()
    }

    fn count_as_consumed(&self) {
        if let (Some((partition, _)), Some(source)) = (&self.next, &self.source) {
            partition.consumed.add(source.count, self.bytes());
        }
    }

    /// Returns true if the consumer could have read further, so that waiting would not enlarge the response.
    fn is_truncated(&self, isolation: Isolation) -> bool {
        let end = if isolation == Isolation::ReadCommitted { self.last_stable_offset } else { self.high_watermark };
        self.next.as_ref().is_some_and(|(_, next)| (next.0 as i64) < end)
    }
}

impl<'a> Fetch<'a> {
    /// `names` are the resolved topic ids. It is empty if the request has names itself.
    fn new(request: &FetchRequest<'a>, names: &'a [Result<Arc<str>, Code>], session: &Session) -> Self {
        let (mut partitions, isolation) = (Vec::new(), Isolation::from(request.isolation_level));
        for (position, topic) in request.topics.iter().enumerate() {
            let (name, topic_id) = match names.get(position) {
                None => (topic.topic.topic(session, Operation::Read).map_err(|(code, _)| code), None),
                Some(Ok(name)) => match require(session, Operation::Read, Resource::Topic(name)) {
                    Ok(()) => (Ok(&**name), Some(first_partition_id(topic.topic_id))),
                    Err((code, _)) => (Err(code), None),
                },
                Some(Err(code)) => (Err(*code), None),
            };
            partitions.extend(topic.partitions.iter().map(|wanted| FetchPartition {
                topic: name,
                topic_id,
                index: wanted.partition,
                offset: wanted.fetch_offset,
                max_bytes: wanted.partition_max_bytes.max(0) as usize,
                isolation,
            }));
        }
        Fetch {
            wait: Duration::from_millis(request.max_wait_ms.max(0) as u64),
            min_bytes: request.min_bytes.max(0) as usize,
            max_bytes: request.max_bytes.max(0) as usize,
            isolation,
            partitions,
        }
    }

    /// Replaces what was read from the topics that the client may no longer read.
    #[cold]
    fn check_again(&self, session: &Session, found: &mut [PartitionData]) {
        for (wanted, found) in self.partitions.iter().zip(found) {
            if let Ok(name) = wanted.topic
                && let Err((code, _)) = require(session, Operation::Read, Resource::Topic(name))
            {
                *found = PartitionData::error(code);
            }
        }
    }
}

impl Connection {
    /// Fetch sessions are not supported: the response has session id 0, so every request lists all its partitions.
    pub(super) async fn fetch(&mut self, request: Request<'_>) -> Result<(), Close> {
        let (started, mut waited) = (Instant::now(), Duration::ZERO);
        let sent: FetchRequest<'_> = request.decode()?;
        let broker = Arc::clone(&self.channel.broker);
        let by_id = if request.header.version >= TOPIC_ID_VERSION { &sent.topics[..] } else { &[] };
        let names = self.channel.send_while(pin!(names_of(&broker, by_id))).await?;
        let mut fetch = Fetch::new(&sent, &names, &self.channel.session);
        if let Some(rate) = self.channel.meter.rate(QuotaKind::Consume) {
            // A response of one second's worth keeps the pauses short.
            fetch.max_bytes = fetch.max_bytes.min(rate.get() as usize);
        }
        let checked_version = self.channel.session.version();
        let longest = Duration::from_millis(broker.context.config.max_fetch_wait_ms);
        let mut deadline = Instant::now() + fetch.wait.min(longest);
        // A request reserves no reply memory while it waits for records.
        let (mut memory, mut has_capacity) = (ReplyMemory::default(), true);
        let mut min_bytes = fetch.min_bytes.min(fetch.max_bytes.min(broker.context.config.max_frame_bytes).max(1));
        if min_bytes > 1
            && let Some(unread) = fetch.partitions.iter().map(|wanted| wanted.unread(&broker)).collect()
        {
            let since = Instant::now();
            self.channel.send_while(Box::pin(wait_for_bytes(&broker, unread, min_bytes, deadline))).await?;
            waited += since.elapsed();
        }
        let zero_copy = self.channel.can_send_files();
        loop {
            let reading = Box::pin(read_all(&broker, &fetch, has_capacity, &mut memory, zero_copy));
            let mut found = self.channel.send_while(reading).await?;
            // The permission may have been revoked while the request waited for records.
            self.channel.session.refresh();
            if self.channel.session.version() != checked_version {
                fetch.check_again(&self.channel.session, &mut found);
            }
            let bytes = found.iter().map(PartitionData::bytes).sum::<usize>();
            // A closing Java consumer sends a fetch without partitions and waits for the response.
            let is_enough = found.is_empty()
                || bytes >= min_bytes
                || found
                    .iter()
                    .any(|found| found.code != Code::None || bytes > 0 && found.is_truncated(fetch.isolation));
            if !is_enough && Instant::now() < deadline && !broker.context.shutdown.is_stopping() {
                memory = ReplyMemory::default();
                let missing = min_bytes - bytes;
                let unread = |(wanted, found): (&FetchPartition<'_>, &PartitionData)| {
                    let (partition, offset) = found.next.clone()?;
                    Unread::new(partition, offset, wanted.max_bytes.saturating_sub(found.bytes()))
                };
                let unread = (missing > 1).then(|| fetch.partitions.iter().zip(&found).map(unread).collect()).flatten();
                let next: Vec<_> = found.into_iter().filter_map(|found| found.next).collect();
                let since = Instant::now();
                self.channel.send_while(Box::pin(wait_for_data(&broker, &next, fetch.isolation, deadline))).await?;
                if let Some(unread) = unread {
                    self.channel.send_while(Box::pin(wait_for_bytes(&broker, unread, missing, deadline))).await?;
                }
                waited += since.elapsed();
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
            found.iter().for_each(PartitionData::count_as_consumed);
            let throttle_time_ms = self.channel.charge(QuotaKind::Consume, bytes);
            let parts = encode(&broker.counters, request.header, &sent.topics, found, throttle_time_ms);
            broker.counters.kafka.observe_fetch(started.elapsed(), waited);
            return self.channel.send_parts(parts, memory).await;
        }
    }
}

async fn names_of(broker: &Broker, topics: &[FetchTopic<'_>]) -> Vec<Result<Arc<str>, Code>> {
    let mut names = Vec::with_capacity(topics.len());
    let mut lookup = Lookup::default();
    for topic in topics {
        names.push(match find_topic(broker, &mut lookup, topic.topic_id).await {
            Ok(first) => Ok(Arc::clone(&first.name)),
            Err(rejection) if rejection.kind == ErrorKind::UnknownTopic => Err(Code::UnknownTopicId),
            Err(rejection) => Err(code_of(rejection.kind)),
        });
    }
    names
}

/// Returns the parts of the response. The records are not copied, so the fields between them are separate parts.
fn encode(
    counters: &Counters,
    header: Header,
    topics: &[FetchTopic<'_>],
    mut found: Vec<PartitionData>,
    throttle_time_ms: i32,
) -> Vec<Part> {
    let mut unused = found.iter_mut();
    let responses = topics.iter().map(|topic| {
        let partitions =
            topic.partitions.iter().zip(unused.by_ref()).map(|(wanted, found)| FetchablePartitionResponse {
                partition_index: wanted.partition,
                error_code: found.code,
                high_watermark: found.high_watermark,
                last_stable_offset: found.last_stable_offset,
                aborted_transactions: std::mem::take(&mut found.aborted),
                log_start_offset: found.log_start_offset,
                records: Records { bytes: found.bytes() },
                ..Default::default()
            });
        FetchableTopicResponse { topic: topic.topic.echo(), topic_id: topic.topic_id, partitions: partitions.collect() }
    });
    let response = FetchResponse { throttle_time_ms, responses: responses.collect(), ..Default::default() };
    // Usually enough for the fields, so that the buffer is allocated once.
    let mut fields = Vec::with_capacity(64 * (1 + found.len()));
    let gaps = header.put_response(counters, &mut fields, &response);
    let fields = Bytes::from(fields);
    let (mut parts, mut start) = (Vec::with_capacity(2 * gaps.len() + 1), 0);
    for ((position, _), found) in gaps.into_iter().zip(found.into_iter().filter(|found| found.bytes() > 0)) {
        parts.push(Part::literal(fields.slice(start..position)));
        match found.source {
            Some(source) => parts.push(Part::records(found.records, 0, source)),
            None => parts.extend(found.records.iter().filter_map(RecordBytes::in_memory).cloned().map(Part::literal)),
        }
        start = position;
    }
    parts.push(Part::literal(fields.slice(start..)));
    parts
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
    zero_copy: bool,
) -> Vec<PartitionData> {
    // Regardless of the client's limit, a response exceeds `--max-frame-bytes` by at most one batch.
    let mut bytes_left = fetch.max_bytes.min(broker.context.config.max_frame_bytes);
    let leader_wait = LeaderWait::new(ROLLOVER_TIMEOUT, fetch.partitions.len());
    let mut all = Vec::with_capacity(fetch.partitions.len());
    let mut bytes = 0;
    let mut lookup = Lookup::default();
    for wanted in &fetch.partitions {
        let mut found =
            read(broker, &mut lookup, wanted, has_capacity.then_some(bytes_left), leader_wait, zero_copy).await;
        let is_idle = found.code == Code::None && found.records.is_empty();
        if !is_idle && wanted.topic_id.is_some_and(|id| !is_from_topic(broker, id, &found)) {
            found = PartitionData::error(Code::UnknownTopicId);
        }
        // A client that cannot receive more than it asked for would repeat the same fetch forever.
        let exceeds = bytes > 0 && bytes + found.bytes() > fetch.max_bytes;
        if !found.records.is_empty() && (exceeds || memory.grow(broker, bytes + found.bytes()).is_err()) {
            has_capacity = false;
            // If these are the first records, the caller waits for memory. Otherwise leave them for the next fetch.
            if bytes > 0 {
                // A failed `grow` has released the reservation for the earlier records.
                let _ = memory.grow(broker, bytes);
                found = read(broker, &mut lookup, wanted, None, leader_wait, zero_copy).await;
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

/// Returns true if a read by name reached the topic with this id, rather than an earlier or later topic of that name.
/// Call it after the read. Ids only rise, so the partitions of an earlier topic have lower ones.
fn is_from_topic(broker: &Broker, id: PartitionId, found: &PartitionData) -> bool {
    found.next.as_ref().is_none_or(|(partition, _)| partition.id >= id)
        && broker.context.metadata.view(|state| state.partition_by_id(id).is_some())
}
