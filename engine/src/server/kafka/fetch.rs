//! `Fetch`: record batches from an offset on, of many partitions, as they lie in the log.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use tokio::time::{Instant, timeout_at};
use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;

use super::connection::{Connection, Request};
use super::errors::Code;
use super::leader_wait::LeaderWait;
use super::partition;
use super::wire::{Malformed, begin_reply, end_reply, put_count, put_string};
use crate::broker::forward::messages::BrokerRequest;
use crate::broker::{Broker, BrokerResponse, Origin, RequestContext, TRY_AGAIN};
use crate::error::ErrorKind;
use crate::log::partition::reader::{Read, wait_past};
use crate::log::partition::{Partition, Route};
use crate::server::connection::Close;
use crate::server::reply_memory::ReplyMemory;
use crate::server::stored_reply::{Part, Source};

/// A leader that goes over to the next segment mostly leads again within this time.
const ROLLOVER_TIME: Duration = Duration::from_millis(200);
/// While reply memory is scarce, a reply of this size takes no further partitions: a slow client would only release
/// them.
const SCARCE_REPLY_BYTES: usize = 512 << 10;

/// One partition that is asked for.
struct Wanted<'a> {
    topic: &'a str,
    index: i32,
    offset: i64,
    max_bytes: usize,
}

struct Fetch<'a> {
    wait: Duration,
    min_bytes: usize,
    max_bytes: usize,
    /// Names as they came, each with its number of partitions.
    topics: Vec<(&'a str, usize)>,
    partitions: Vec<Wanted<'a>>,
}

/// What was found for one partition.
struct Found {
    code: Code,
    /// Offset behind the last committed record, as far as this node knows.
    tail: i64,
    first: i64,
    records: Vec<Bytes>,
    /// How to read `records` again.
    source: Option<Source>,
    /// There may be more later, from here on.
    next: Option<(Arc<Partition>, Offset)>,
}

impl Found {
    fn error(code: Code) -> Self {
        Found { code, tail: -1, first: -1, records: Vec::new(), source: None, next: None }
    }

    /// What was read from `offset` on.
    fn read(topic: Arc<Partition>, offset: Offset, max_bytes: usize, read: Read) -> Self {
        let (first, end) = {
            let chain = topic.chain();
            (chain.first_offset, chain.end_of_records(chain.last().end_offset()))
        };
        // The client may have read what is lost by now: it is not behind, and not ahead.
        let tail = end.max(if read.count > 0 { read.next_offset } else { offset });
        let source = (read.count > 0).then(|| Source {
            partition: Arc::clone(&topic.name),
            offset,
            count: read.count,
            max_bytes,
            form: RecordFormat::Kafka,
        });
        let next = Some((topic, read.next_offset));
        Found { code: Code::None, tail: tail.0 as i64, first: first.0 as i64, records: read.chunks, source, next }
    }

    fn bytes(&self) -> usize {
        self.records.iter().map(Bytes::len).sum()
    }

    /// There is more than was read: the reply is full, so that none will be larger than this one.
    fn is_cut(&self) -> bool {
        let next = self.next.as_ref().map_or(self.tail, |(_, next)| next.0 as i64);
        next < self.tail
    }
}

impl<'a> Fetch<'a> {
    fn parse(request: Request<'a>) -> Result<Self, Malformed> {
        let Request { version, mut body, .. } = request;
        let _replica_id = body.i32()?;
        let (wait_ms, min_bytes, max_bytes) = (body.i32()?, body.i32()?, body.i32()?);
        let _isolation_level = body.i8()?;
        if version >= 7 {
            // Sessions are not offered, so that each request names all its partitions.
            let (_session_id, _session_epoch) = (body.i32()?, body.i32()?);
        }
        let sent = body.list(|body| {
            let topic = body.string()?;
            let partitions = body.list(|body| {
                let index = body.i32()?;
                let _leader_epoch = if version >= 9 { body.i32()? } else { -1 };
                let offset = body.i64()?;
                let _log_start_offset = if version >= 5 { body.i64()? } else { -1 };
                Ok(Wanted { topic, index, offset, max_bytes: body.i32()?.max(0) as usize })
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
        let longest = Duration::from_millis(broker.log.config.fetch_wait_ms_max);
        let mut deadline = Instant::now() + fetch.wait.min(longest);
        // What waits for data has no memory yet.
        let (mut memory, mut has_room) = (ReplyMemory::default(), true);
        loop {
            let found = self.channel.settling(Box::pin(read_all(&broker, &fetch, has_room, &mut memory))).await?;
            let bytes = found.iter().map(Found::bytes).sum::<usize>();
            // A Java consumer that is closed asks for nothing, and waits for the answer.
            let is_enough = found.is_empty()
                || bytes >= fetch.min_bytes
                || found.iter().any(|found| found.code != Code::None || bytes > 0 && found.is_cut());
            if !is_enough && Instant::now() < deadline && !broker.log.shutdown.is_stopping() {
                memory = ReplyMemory::default();
                let next = found.into_iter().filter_map(|found| found.next).collect();
                self.channel.settling(Box::pin(wait_for_data(&broker, next, bytes > 0, deadline))).await?;
                continue;
            }
            if memory.grow(&broker, bytes).is_err() {
                drop(found);
                if self.channel.wait_for_memory(&mut memory, bytes).await?.is_err() {
                    // Other clients do not take theirs. This one is told that there is nothing yet, and asks again.
                    (has_room, deadline) = (false, Instant::now());
                }
                continue;
            }
            let parts = self.put_fetched(request, &fetch, found);
            return self.channel.send_parts(parts, memory).await;
        }
    }

    /// Writes the start of the reply and returns the rest.
    fn put_fetched(&mut self, request: Request<'_>, fetch: &Fetch<'_>, found: Vec<Found>) -> Vec<Part> {
        let version = request.version;
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, request.correlation_id);
        // Nobody is throttled.
        out.put_i32(0);
        if version >= 7 {
            out.put_i16(Code::None as i16);
            // No session.
            out.put_i32(0);
        }
        put_count(out, fetch.topics.len());
        // The records are sent from where they lie, with what stands between them in pieces of its own.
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

fn put_partition_head(out: &mut Vec<u8>, index: i32, found: &Found, version: i16) {
    out.put_i32(index);
    out.put_i16(found.code as i16);
    // Without transactions everything that is committed is stable.
    out.put_i64(found.tail);
    out.put_i64(found.tail);
    if version >= 5 {
        out.put_i64(found.first);
    }
    // No aborted transactions.
    put_count(out, 0);
    if version >= 11 {
        // No other replica is preferred.
        out.put_i32(-1);
    }
    put_count(out, found.bytes());
}

/// Reads each partition until there is as much as was asked for, but at least one batch, however little that is. Without
/// room for records the partitions are only looked at. `memory`: grows with what is read, so that many clients that wait
/// for their next partition hold no more than they may.
async fn read_all(broker: &Arc<Broker>, fetch: &Fetch<'_>, mut has_room: bool, memory: &mut ReplyMemory) -> Vec<Found> {
    // However much the client takes: a reply is no larger than a frame of ours may be, but for a single batch.
    let mut bytes_left = fetch.max_bytes.min(broker.log.config.max_frame_bytes);
    let patience = LeaderWait::new(ROLLOVER_TIME, fetch.partitions.len());
    let mut all = Vec::with_capacity(fetch.partitions.len());
    let mut bytes = 0;
    for wanted in &fetch.partitions {
        let mut found = read(broker, wanted, has_room.then_some(bytes_left), patience).await;
        // A client that has no memory for more than it asks for would ask for the same again, for ever.
        let exceeds = bytes > 0 && bytes + found.bytes() > fetch.max_bytes;
        if !found.records.is_empty() && (exceeds || memory.grow(broker, bytes + found.bytes()).is_err()) {
            has_room = false;
            // For the first records the caller waits until there is memory; these come with the next reply.
            if bytes > 0 {
                // The attempt has given back what the records before have.
                let _ = memory.grow(broker, bytes);
                found = read(broker, wanted, None, patience).await;
            }
        }
        bytes += found.bytes();
        bytes_left = bytes_left.saturating_sub(found.bytes());
        has_room &= bytes_left > 0 || found.records.is_empty();
        has_room &= bytes < SCARCE_REPLY_BYTES || !broker.replies.is_scarce();
        all.push(found);
    }
    all
}

/// `room`: how many bytes the reply has for its records; `None` once it is full.
async fn read(broker: &Arc<Broker>, wanted: &Wanted<'_>, room: Option<usize>, patience: LeaderWait) -> Found {
    let Ok(offset) = u64::try_from(wanted.offset).map(Offset) else { return Found::error(Code::OffsetOutOfRange) };
    let Some(name) = partition(wanted.topic, wanted.index) else {
        return Found::error(Code::UnknownTopicOrPartition);
    };
    let topic = match broker.log.partition(&name).await {
        Ok(topic) => topic,
        Err(rejection) => return Found::error(code_of(rejection.kind)),
    };
    if offset >= topic.tail() && (!broker.log.lease.is_valid() || !is_led_here(broker, &topic, patience).await) {
        // Another node may know more. Nobody waits for long: the other partitions may have records.
        return Found::error(Code::NotLeaderOrFollower);
    }
    let Some(bytes_left) = room else {
        // It may lie on other nodes, which would be asked in vain.
        return Found::read(topic, offset, 0, Read { next_offset: offset, count: 0, chunks: Vec::new() });
    };
    let (max_records, max_bytes) = (u64::MAX, wanted.max_bytes.min(bytes_left));
    let ask =
        BrokerRequest::Fetch { topic: &name, offset, max_records, max_bytes, wait_ms: None, form: RecordFormat::Kafka };
    // From another node they come in Kafka's form, in which short records of text take more.
    let reply_bytes_max = 2 * broker.log.config.max_frame_bytes;
    let context = RequestContext { origin: Origin::Client, reply_bytes_max, patience: None };
    let read = match broker.ask(ask, context).await {
        Ok(BrokerResponse::Records(read)) => read,
        Ok(_) => return Found::error(Code::NotLeaderOrFollower),
        Err(rejection) => return Found::error(code_of(rejection.kind)),
    };
    if read.count == 0 && matches!(topic.chain().route(), Route::Node(_)) {
        // Whoever waits for records does so at the leader.
        return Found::error(Code::NotLeaderOrFollower);
    }
    Found::read(topic, offset, max_bytes, read)
}

/// Java's consumers end at any code that they do not expect here, also at one that says "try again" elsewhere.
fn code_of(kind: ErrorKind) -> Code {
    match kind.into() {
        code @ (Code::OffsetOutOfRange | Code::UnknownTopicOrPartition | Code::NotLeaderOrFollower) => code,
        _ => Code::StorageError,
    }
}

/// Does this node lead the partition? If nobody does, there is a little time for it. Another leader could be asked from here,
/// but the client would never learn of it, nor how far behind it is.
async fn is_led_here(broker: &Broker, topic: &Partition, patience: LeaderWait) -> bool {
    if topic.chain().route() == Route::Wait && patience.is_over(&broker.log, topic) {
        return false;
    }
    let route = topic.wait_for(|chain| Some(chain.route()).filter(|route| *route != Route::Wait));
    timeout_at(patience.deadline, route).await.is_ok_and(|route| route == Route::Here)
}

/// Returns once there may be more in one of the partitions. If there is `some`, but not as much as the client wants, it
/// comes in larger pieces: what there is was read in vain.
async fn wait_for_data(broker: &Broker, next: Vec<(Arc<Partition>, Offset)>, some: bool, deadline: Instant) {
    let mut more: Vec<Pin<Box<dyn Future<Output = ()> + Send>>> = Vec::with_capacity(next.len());
    for (topic, offset) in next {
        more.push(Box::pin(async move { wait_past(&topic, offset).await }));
    }
    let any = poll_fn(|cx| {
        let is_any = more.iter_mut().any(|more| more.as_mut().poll(cx).is_ready());
        if is_any { Poll::Ready(()) } else { Poll::Pending }
    });
    let stopping = broker.log.shutdown.stopping();
    tokio::select! {
        () = any => {}
        () = tokio::time::sleep_until(deadline) => return,
        () = stopping => return,
    }
    if some {
        tokio::time::sleep_until(deadline.min(Instant::now() + TRY_AGAIN)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_passes_is_told_with_a_code_after_which_consumers_try_again() {
        for kind in [ErrorKind::Overloaded, ErrorKind::Timeout, ErrorKind::DiskFull, ErrorKind::Corrupt] {
            assert_eq!(code_of(kind), Code::StorageError);
        }
        assert_eq!(code_of(ErrorKind::NotReady), Code::NotLeaderOrFollower);
        assert_eq!(code_of(ErrorKind::UnknownTopic), Code::UnknownTopicOrPartition);
    }

    /// It has nothing of the open segment. With what it fetched from the leader, a client would seem to have everything.
    #[cfg(not(feature = "sim"))]
    #[test]
    fn a_node_that_does_not_lead_sends_consumers_to_the_one_that_does() {
        use walrus_common::types::TopicSettings;

        use crate::node::test_nodes::{Running, eventually};

        let dirs = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
        let nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
        let mut client = nodes[0].client();
        client.register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() }).expect("is registered");
        client.put("t", b"x").expect("is stored");
        let topic = |node: &Running| eventually("it knows the topic", || node.log().partitions.get("t"));
        let leader = eventually("a node leads", || nodes.iter().position(|node| topic(node).is_led_here()));
        let code_of = |node: &Running| {
            let wanted = Wanted { topic: "t", index: 0, offset: 0, max_bytes: 1000 };
            let patience = LeaderWait::new(ROLLOVER_TIME, 1);
            node.runtime.block_on(read(node.broker(), &wanted, Some(1000), patience)).code
        };
        assert_eq!(code_of(&nodes[leader]), Code::None);
        assert_eq!(code_of(&nodes[1 - leader]), Code::NotLeaderOrFollower);
    }
}
