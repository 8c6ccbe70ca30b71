//! `Produce`: appends a record batch to each partition, and answers once all are committed.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BufMut;
use tokio::time::{Instant, timeout};
use walrus_common::platform::clock::now_ms;
use walrus_common::records::kafka::{ProducerSequence, RecordBatch, TIME_AHEAD_MS_MAX};

use super::connection::{Connection, Request};
use super::errors::Code;
use super::leader_wait::ProducedPartitions;
use super::partition;
use super::wire::{Malformed, begin_reply, end_reply, put_count, put_no_string, put_string};
use crate::broker::TRY_AGAIN;
use crate::error::{BrokerError, ErrorKind};
use crate::groups::kafka;
use crate::log::Log;
use crate::log::append::{Accepted, AppendResult, Blocked, try_append_batch};
use crate::log::partition::Partition;
use crate::server::connection::{Close, PendingResponses};

/// Most requests that one connection may have unanswered.
const REQUESTS_MAX: usize = 1024;
/// The oldest version whose batches are of a format that is taken.
const VERSION_MIN: i16 = 3;
/// Requests that come so soon after a wait in vain were sent before the client could hear of it.
const SENT_MEANWHILE: Duration = Duration::from_millis(500);
/// The same after a batch that has failed. Less, since some clients send it again only three times, 100 ms apart.
const SENT_BEHIND: Duration = Duration::from_millis(250);
/// A refused batch that has not come again after so long never will. Clients wait for a second at most, unless told otherwise.
const AWAITED_MAX: Duration = Duration::from_secs(5);
/// From this version on, batches may be compressed with zstd.
const ZSTD_VERSION: i16 = 7;

/// The replies that a connection owes for its `Produce` requests.
#[derive(Default)]
pub(in crate::server) struct Produced {
    queue: VecDeque<Reply>,
    /// When a batch failed after it had been accepted. What was sent behind it must not be stored before it: the first batch of
    /// a new producer would then be out of order for ever.
    failed_at: Option<Instant>,
}

struct Reply {
    version: i16,
    correlation_id: i32,
    /// The client wants no reply (`acks=0`), and would be out of step for ever if it got one.
    is_silent: bool,
    /// Names as they came, each with its number of partitions.
    topics: Vec<(Box<str>, usize)>,
    partitions: Vec<PartitionAppend>,
    /// Partitions before this one are settled.
    settled: usize,
}

/// What became of one partition's batch.
struct PartitionAppend {
    index: i32,
    /// While it is not settled.
    accepted: Option<(Arc<Partition>, Accepted)>,
    code: Code,
    /// Offset of the first record; −1 if it was refused.
    base_offset: i64,
}

impl PartitionAppend {
    fn refused(index: i32, code: Code) -> Self {
        PartitionAppend { index, accepted: None, code, base_offset: -1 }
    }

    fn poll_settled(&mut self, cx: &mut Context<'_>, log: &Arc<Log>) -> Poll<()> {
        let Some((topic, accepted)) = &self.accepted else { return Poll::Ready(()) };
        accepted.poll_settled(cx, log, topic).map(|settled| {
            if let Some(rejection) = settled.rejection {
                (self.code, self.base_offset) = (rejection.kind.into(), -1);
            }
            self.accepted = None;
        })
    }
}

impl Connection {
    /// Takes the batches of one request; its reply is owed from then on.
    pub(super) async fn produce(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        if version >= VERSION_MIN {
            // A transactional id; there are no transactions yet, and its batches are refused.
            body.nullable_string()?;
        }
        let (acks, _timeout_ms) = (body.i16()?, body.i32()?);
        let sent = body.list(|body| {
            let name = body.string()?;
            Ok((name, body.list(|body| Ok((body.i32()?, body.nullable_bytes()?.unwrap_or_default())))?))
        })?;
        let now = Instant::now();
        self.patience.begin_request(now);
        self.awaited.begin_request(now);
        self.channel.pending_responses.failed_at.take_if(|failed| now >= *failed + SENT_BEHIND);
        for (name, batches) in &sent {
            batches.iter().for_each(|(index, _)| self.produced_to.add(name, *index));
        }
        let mut partitions = Vec::new();
        for (name, batches) in &sent {
            for (index, batch) in batches {
                let partition = if (-1..=1).contains(&acks) {
                    self.append(name, *index, batch, version).await?
                } else {
                    PartitionAppend::refused(*index, Code::InvalidRequiredAcks)
                };
                partitions.push(partition);
            }
        }
        if acks == 0 && partitions.iter().any(|partition| partition.code != Code::None) {
            // Nothing else tells the client, which looks for the leader when it connects again.
            return Err(Malformed.into());
        }
        let topics = sent.iter().map(|(name, batches)| ((*name).into(), batches.len())).collect();
        self.channel.pending_responses.push(Reply {
            version,
            correlation_id,
            is_silent: acks == 0,
            topics,
            partitions,
            settled: 0,
        });
        Ok(())
    }

    /// Appends one batch, or says why not.
    async fn append(&mut self, name: &str, index: i32, batch: &[u8], version: i16) -> Result<PartitionAppend, Close> {
        let refused = |code| Ok(PartitionAppend::refused(index, code));
        if version < VERSION_MIN {
            return refused(Code::UnsupportedVersion);
        }
        if kafka::is_internal(name) {
            return refused(Code::InvalidTopic);
        }
        let Some(name) = partition(name, index) else { return refused(Code::UnknownTopicOrPartition) };
        if batch.len() > self.channel.broker.log.config.max_frame_bytes {
            return refused(Code::MessageTooLarge);
        }
        let batch = match RecordBatch::parse(batch) {
            Ok(batch) if batch.is_zstd() && version < ZSTD_VERSION => return refused(Code::UnsupportedCompressionType),
            Ok(batch) => batch,
            Err(bad) => {
                tracing::debug!(topic = %name, %bad, "a record batch is refused");
                return refused(bad.into());
            }
        };
        if batch.times.about_ms() > now_ms() as i64 + TIME_AHEAD_MS_MAX {
            return refused(Code::InvalidTimestamp);
        }
        if batch.is_compressed()
            && let Err(bad) = self.validator.validate(&self.channel.broker.log.read_budget.decoders, batch).await
        {
            tracing::debug!(topic = %name, %bad, "rejected a compressed record batch");
            return refused(bad.into());
        }
        let Some(stamp) = batch.stamp else { return self.append_batch(&name, index, batch, false).await };
        let is_behind = self.awaited.is_before(&name, stamp);
        let partition = self.append_batch(&name, index, batch, is_behind).await?;
        if !is_behind || partition.code == Code::None {
            self.awaited.note(&name, stamp, partition.code);
        }
        Ok(partition)
    }

    /// The same with a batch that is sound: waits for a leader if there is none.
    async fn append_batch(
        &mut self,
        name: &str,
        index: i32,
        batch: RecordBatch<'_>,
        is_behind: bool,
    ) -> Result<PartitionAppend, Close> {
        let refused = |code| Ok(PartitionAppend::refused(index, code));
        let limit = Duration::from_millis(self.channel.broker.log.config.write_wait_ms);
        loop {
            if batch.stamp.is_some() && self.channel.pending_responses.failed_at.is_some() {
                return refused(Code::NotLeaderOrFollower);
            }
            let log = Arc::clone(&self.channel.broker.log);
            let topic = match log.partitions.get(name) {
                Some(topic) => topic,
                None if self.patience.is_over(Instant::now(), limit) => return refused(Code::NotLeaderOrFollower),
                None => match self.channel.settling(Box::pin(log.partition(name))).await? {
                    Ok(topic) => topic,
                    Err(rejection) => return Ok(self.refuse(name, index, &rejection)),
                },
            };
            match try_append_batch(&log, &topic, batch, is_behind) {
                Ok(AppendResult::Accepted(accepted)) => {
                    self.channel.broker.counters.add_records(accepted.count);
                    let base_offset = accepted.first_offset().0 as i64;
                    return Ok(PartitionAppend {
                        index,
                        accepted: Some((topic, accepted)),
                        code: Code::None,
                        base_offset,
                    });
                }
                Ok(AppendResult::Stored(offset)) => {
                    return Ok(PartitionAppend {
                        index,
                        accepted: None,
                        code: Code::None,
                        base_offset: offset.0 as i64,
                    });
                }
                // The client looks for the leader, and sends it there.
                Err(Blocked::Elsewhere(_)) => return refused(Code::NotLeaderOrFollower),
                Err(Blocked::NoLease | Blocked::RollingOver | Blocked::OtherSegment)
                    if self.patience.is_over(Instant::now(), limit) =>
                {
                    return refused(Code::NotLeaderOrFollower);
                }
                Err(Blocked::RollingOver) => {
                    // See `leader_wait`. A waiting request also holds its buffer, which other clients may need.
                    let delays_others = matches!(self.produced_to, ProducedPartitions::Several)
                        || self.channel.broker.buffers.is_scarce();
                    if delays_others && log.is_recovering(&topic) {
                        return refused(Code::NotLeaderOrFollower);
                    }
                    // In short steps, because a rollover that cannot finish turns into a recovery.
                    let _ = self.channel.settling(Box::pin(timeout(TRY_AGAIN, topic.wait_writable()))).await?;
                }
                Err(Blocked::Refused(rejection)) if is_behind && rejection.kind == ErrorKind::NotReady => {
                    return refused(Code::NotLeaderOrFollower);
                }
                Err(Blocked::Deleted) => {}
                Err(blocked) => {
                    if let Err(rejection) = self.channel.unblock(&topic, blocked).await? {
                        return Ok(self.refuse(name, index, &rejection));
                    }
                }
            }
        }
    }

    fn refuse(&mut self, topic: &str, index: i32, rejection: &BrokerError) -> PartitionAppend {
        if rejection.kind == ErrorKind::NotReady {
            self.patience.give_up(Instant::now());
        }
        tracing::debug!(topic, %rejection, "a record batch is refused");
        PartitionAppend::refused(index, rejection.kind.into())
    }
}

/// Until when a request may wait for leaders. That is the same for all its partitions, since the client has a time limit, too.
///
/// Requests that were sent behind one that has waited in vain are refused with it. If they waited anew, and a leader came, the
/// second batch of a new producer would be stored before its first, which would then be out of order for ever.
#[derive(Default)]
pub(super) struct Patience {
    until: Option<Instant>,
    /// When a request was refused after its wait.
    in_vain: Option<Instant>,
}

impl Patience {
    fn begin_request(&mut self, now: Instant) {
        self.in_vain = self.in_vain.filter(|refused| now < *refused + SENT_MEANWHILE);
        self.until = self.in_vain;
    }

    /// Has the time passed? It begins with the first wait, and ends after `limit`.
    fn is_over(&mut self, now: Instant, limit: Duration) -> bool {
        let is_over = now >= *self.until.get_or_insert(now + limit);
        if is_over {
            self.give_up(now);
        }
        is_over
    }

    fn give_up(&mut self, now: Instant) {
        self.in_vain.get_or_insert(now);
    }
}

/// The earliest numbered batch of each partition that was refused, and will come again. Whatever was sent behind it must not
/// be stored before it: a partition that does not know the producer yet takes any batch as its first, and librdkafka then
/// believes that all before it are stored, too.
#[derive(Default)]
pub(super) struct Awaited {
    /// With the time of the refusal.
    refused: HashMap<Box<str>, (ProducerSequence, Instant)>,
}

impl Awaited {
    fn begin_request(&mut self, now: Instant) {
        self.refused.retain(|_, (_, at)| now < *at + AWAITED_MAX);
    }

    /// Has the same producer to send another batch before this one?
    fn is_before(&self, partition: &str, stamp: ProducerSequence) -> bool {
        let Some((first, _)) = self.refused.get(partition) else { return false };
        // After the largest number comes zero.
        let behind = stamp.first.wrapping_sub(first.first) & i32::MAX;
        (first.producer_id, first.epoch) == (stamp.producer_id, stamp.epoch) && (1..1 << 30).contains(&behind)
    }

    /// Remembers a batch that was refused and will come again, and forgets one that was stored or refused for good.
    fn note(&mut self, partition: &str, stamp: ProducerSequence, code: Code) {
        if matches!(code, Code::NotLeaderOrFollower | Code::RequestTimedOut | Code::StorageError) {
            self.refused.insert(partition.into(), (stamp, Instant::now()));
        } else if !self.refused.is_empty() {
            self.refused.remove(partition);
        }
    }
}

impl Produced {
    /// Restarts the window in which batches sent behind a failed one are rejected. Called after a wait during which
    /// such batches stayed unread.
    pub(super) fn restart_failure_window(&mut self) {
        self.failed_at = self.failed_at.map(|_| Instant::now());
    }

    fn push(&mut self, reply: Reply) {
        // They are waited for one after the other, but are to be on their way to other nodes at once.
        for (_, accepted) in reply.partitions.iter().filter_map(|partition| partition.accepted.as_ref()) {
            if accepted.segment.has_other_replicas() {
                accepted.segment.start_writing();
            }
        }
        self.queue.push_back(reply);
    }
}

impl PendingResponses for Produced {
    fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    fn is_full(&self) -> bool {
        self.queue.len() >= REQUESTS_MAX
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>, log: &Arc<Log>, out: &mut Vec<u8>) -> Poll<()> {
        while let Some(reply) = self.queue.front_mut() {
            while let Some(partition) = reply.partitions.get_mut(reply.settled) {
                let was_accepted = partition.accepted.is_some();
                if partition.poll_settled(cx, log).is_pending() {
                    return Poll::Pending;
                }
                if was_accepted && partition.code != Code::None {
                    self.failed_at = Some(Instant::now());
                }
                reply.settled += 1;
            }
            if !reply.is_silent {
                reply.put(out);
            }
            self.queue.pop_front();
        }
        Poll::Ready(())
    }

    fn park(&mut self) {
        if self.queue.is_empty() {
            self.queue = VecDeque::new();
        }
    }
}

impl Drop for PartitionAppend {
    /// Nobody waits for its records any more; they are written all the same.
    fn drop(&mut self) {
        if let Some((_, accepted)) = &self.accepted {
            accepted.segment.write_pending();
        }
    }
}

impl Reply {
    fn put(&self, out: &mut Vec<u8>) {
        let start = begin_reply(out, self.correlation_id);
        put_count(out, self.topics.len());
        let mut partitions = self.partitions.iter();
        for (name, count) in &self.topics {
            put_string(out, name);
            put_count(out, *count);
            partitions.by_ref().take(*count).for_each(|partition| self.put_partition(out, partition));
        }
        if self.version >= 1 {
            // Nobody is throttled.
            out.put_i32(0);
        }
        end_reply(out, start, 0);
    }

    fn put_partition(&self, out: &mut Vec<u8>, partition: &PartitionAppend) {
        out.put_i32(partition.index);
        out.put_i16(partition.code as i16);
        out.put_i64(partition.base_offset);
        if self.version >= 2 {
            // The records keep the times that the client gave them.
            out.put_i64(-1);
        }
        if self.version >= 5 {
            // First offset kept: the client need not know.
            out.put_i64(-1);
        }
        if self.version >= 8 {
            // Errors of single records, and a text.
            put_count(out, 0);
            put_no_string(out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_behind_one_that_has_waited_in_vain_are_refused_with_it() {
        let (limit, begin) = (Duration::from_secs(5), Instant::now());
        let mut patience = Patience::default();
        patience.begin_request(begin);
        assert!(!patience.is_over(begin, limit));
        assert!(patience.is_over(begin + limit, limit));
        let soon = begin + limit + Duration::from_millis(1);
        patience.begin_request(soon);
        assert!(patience.is_over(soon, limit));
        let later = begin + limit + SENT_MEANWHILE;
        patience.begin_request(later);
        assert!(!patience.is_over(later, limit), "the client has heard of it, and sends again");
        let after_success = later + limit + Duration::from_millis(1);
        patience.begin_request(after_success);
        assert!(!patience.is_over(after_success, limit), "the last one did not wait in vain");
    }

    #[test]
    fn a_refused_batch_is_awaited_until_it_is_stored_or_given_up() {
        let stamp = |epoch, first| ProducerSequence { producer_id: 1, epoch, first, last: first };
        let mut awaited = Awaited::default();
        awaited.note("t", stamp(0, 5), Code::StorageError);
        let is_before = |awaited: &Awaited, epoch, first| awaited.is_before("t", stamp(epoch, first));
        assert!(is_before(&awaited, 0, 6) && !awaited.is_before("u", stamp(0, 6)));
        assert!(!is_before(&awaited, 0, 5) && !is_before(&awaited, 0, 4), "itself, and one that was sent earlier");
        assert!(!is_before(&awaited, 1, 0), "the client begins anew");
        awaited.note("t", stamp(0, i32::MAX), Code::NotLeaderOrFollower);
        assert!(is_before(&awaited, 0, 0), "the numbers begin anew");
        awaited.begin_request(Instant::now() + AWAITED_MAX);
        assert!(!is_before(&awaited, 0, 0), "it does not come any more");
        awaited.note("t", stamp(0, 5), Code::NotLeaderOrFollower);
        awaited.note("t", stamp(0, 5), Code::None);
        assert!(!is_before(&awaited, 0, 6), "it is stored");
    }
}
