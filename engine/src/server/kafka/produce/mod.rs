//! `Produce`: appends one record batch to each partition, and responds once all are committed.
//!
//! [`order`] explains how an idempotent producer's batches stay in order when one of them fails, and [`forward`] how a
//! producer with `acks=0` follows a leader that has moved.

pub(super) mod forward;
pub(super) mod init_producer_id;
pub(super) mod order;
mod transactional;
pub(super) mod validation;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use walrus_common::records::kafka::RecordBatch;

use self::forward::Redirect;
use self::order::FAILURE_WINDOW;
use self::transactional::Transaction;
use super::authorize::Guarded;
use super::connection::{Connection, Header, Request};
use super::errors::Code;
use super::internal_name;
use super::leader_wait::ProducedPartitions;
use super::messages::records::{PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceResponse};
use crate::access::Operation;
use crate::access::quotas::QuotaKind;
use crate::broker::{Broker, RETRY_INTERVAL};
use crate::error::{BrokerError, ErrorKind};
use crate::groups::kafka;
use crate::log::Log;
use crate::log::append::{Accepted, BatchOptions, Blocked, Payload};
use crate::log::partition::Partition;
use crate::log::transactions::{Producer, TransactionBlocked};
use crate::metrics::Counters;
use crate::server::connection::{Close, PendingResponses};

/// Maximum number of pending requests per connection.
const REQUESTS_MAX: usize = 1024;
/// The oldest supported version. Older ones carry message formats that Walrus does not store.
const VERSION_MIN: i16 = 3;
/// From this version on, batches may be compressed with zstd.
const ZSTD_VERSION: i16 = 7;

/// The queue of a connection's pending `Produce` responses.
#[derive(Default)]
pub(in crate::server) struct PendingProduces {
    queue: VecDeque<Reply>,
    /// When an accepted batch last failed. Idempotent batches are rejected for [`FAILURE_WINDOW`] afterwards, so that
    /// they cannot overtake its retry.
    failed_at: Option<Instant>,
}

struct Reply {
    header: Header,
    started: Instant,
    throttle_time_ms: i32,
    /// True for `acks=0`. The client expects no response, and would match one to the wrong request.
    is_acks_zero: bool,
    /// The topic names in request order, each with its number of entries in `partitions`.
    topics: Vec<(Box<str>, usize)>,
    partitions: Vec<PartitionAppend>,
    /// Number of leading partitions that have completed.
    completed: usize,
}

/// The state of one partition's batch.
struct PartitionAppend {
    index: i32,
    /// The append, until it has completed.
    accepted: Option<(Arc<Partition>, Accepted)>,
    code: Code,
    /// Which of the topic's rules the batch has violated. The code alone does not tell.
    message: Option<Arc<str>>,
    /// Offset of the first record, or −1 if the batch was rejected.
    base_offset: i64,
    /// The timestamp that the records were given, or −1 if they keep the producer's.
    append_time_ms: i64,
}

impl PartitionAppend {
    fn rejected(index: i32, code: Code) -> Self {
        PartitionAppend { index, accepted: None, code, message: None, base_offset: -1, append_time_ms: -1 }
    }

    fn poll_complete(&mut self, cx: &mut Context<'_>, log: &Arc<Log>) -> Poll<()> {
        let Some((partition, accepted)) = &self.accepted else { return Poll::Ready(()) };
        accepted.poll_outcome(cx, log, partition).map(|outcome| {
            if let Some(rejection) = outcome.rejection {
                (self.code, self.base_offset) = (rejection.kind.into(), -1);
            }
            self.accepted = None;
        })
    }
}

/// Admits a batch above `--max-frame-bytes` if its topic has a limit of its own that allows it.
#[cold]
fn check_large_batch(log: &Log, partition: &str, bytes: usize) -> Result<(), Code> {
    // The topic may be new. Clients retry after this error, but not after `MESSAGE_TOO_LARGE`.
    let partition = log.partitions.get(partition).ok_or(Code::UnknownTopicOrPartition)?;
    let limit = partition.chain().rules.max_batch_bytes.unwrap_or(0) as usize;
    // The node that accepted the setting may have more memory than this one.
    if bytes <= limit.min(log.config.batch_bytes_max()) { Ok(()) } else { Err(Code::MessageTooLarge) }
}

impl Connection {
    /// Appends the batches of one request of `bytes` and queues its response.
    pub(super) async fn produce(&mut self, request: Request<'_>, bytes: usize) -> Result<(), Close> {
        let ProduceRequest { transactional_id, acks, topic_data, .. } = request.decode()?;
        if acks != 0 && self.redirect == Redirect::Signalled {
            return Ok(());
        }
        self.channel.session.refresh();
        let transactional_id = transactional_id.map(|id| id.transactional_id(&self.channel.session, Operation::Write));
        let transactional_id = transactional_id.transpose().map_err(|(code, _)| code);
        let now = Instant::now();
        self.leader_deadline.begin_request(now);
        self.pending_retries.begin_request(now);
        self.channel.pending_responses.failed_at.take_if(|failed| now >= *failed + FAILURE_WINDOW);
        for topic in &topic_data {
            topic.partition_data.iter().for_each(|sent| self.produced_to.add(topic.name.echo(), sent.index));
        }
        let mut transaction = transactional_id
            .ok()
            .flatten()
            .map(|id| Transaction::new(&self.channel.broker.log, id, request.header.version));
        // Each topic is checked once, because denials are logged and counted.
        let mut checked = Vec::new();
        if let Some(transaction) = &mut transaction {
            checked.extend(topic_data.iter().map(|topic| self.writable(topic.name)));
            let allowed = topic_data.iter().zip(&checked).filter_map(|(topic, name)| Some((topic, name.ok()?)));
            let batches = allowed.filter(|(_, name)| !kafka::is_internal(name)).flat_map(|(topic, name)| {
                topic.partition_data.iter().map(move |sent| (name, sent.index, sent.records.unwrap_or_default()))
            });
            let (batches, log) = (batches.collect(), Arc::clone(&self.channel.broker.log));
            self.channel.send_while(Box::pin(transaction.verify_all(&log, batches))).await?;
        }
        let (mut partitions, mut checked) = (Vec::new(), checked.into_iter());
        for topic in &topic_data {
            let name = transactional_id.and_then(|_| checked.next().unwrap_or_else(|| self.writable(topic.name)));
            for sent in &topic.partition_data {
                partitions.push(match name {
                    Ok(name) if (-1..=1).contains(&acks) => {
                        let (batch, version) = (sent.records.unwrap_or_default(), request.header.version);
                        let appended =
                            self.append(name, sent.index, batch, version, acks == -1, transaction.as_mut()).await?;
                        if acks == 0 && appended.code == Code::NotLeaderOrFollower {
                            Box::pin(self.append_at_leader(name, sent.index, batch, version)).await?
                        } else {
                            appended
                        }
                    }
                    Ok(_) => PartitionAppend::rejected(sent.index, Code::InvalidRequiredAcks),
                    Err(code) => PartitionAppend::rejected(sent.index, code),
                });
            }
        }
        let throttle_time_ms = self.channel.charge(QuotaKind::Produce, bytes);
        if acks == 0
            && let Some(failed) = partitions.iter().find(|partition| partition.code != Code::None)
        {
            request.header.count(&self.channel.broker.counters, partitions.iter().map(|partition| partition.code));
            // With `acks=0`, closing the connection is the only way to tell the client of a failure.
            let text = format!("a Produce request with acks=0 has failed with {:?}", failed.code);
            return Err(Close::Rejected(BrokerError::new(ErrorKind::BadRequest, text)));
        }
        let topics = topic_data.iter().map(|topic| (topic.name.echo().into(), topic.partition_data.len())).collect();
        self.channel.pending_responses.push(Reply {
            header: request.header,
            started: now,
            throttle_time_ms,
            is_acks_zero: acks == 0,
            topics,
            partitions,
            completed: 0,
        });
        Ok(())
    }

    /// Returns the name of a topic if the client may write to it.
    fn writable<'a>(&self, topic: Guarded<'a>) -> Result<&'a str, Code> {
        topic.topic(&self.channel.session, Operation::Write).map_err(|(code, _)| code)
    }

    /// Validates one batch and appends it.
    async fn append(
        &mut self,
        name: &str,
        index: i32,
        batch: &[u8],
        version: i16,
        acks_all: bool,
        transaction: Option<&mut Transaction<'_>>,
    ) -> Result<PartitionAppend, Close> {
        let rejected = |code| Ok(PartitionAppend::rejected(index, code));
        if version < VERSION_MIN {
            return rejected(Code::UnsupportedVersion);
        }
        if kafka::is_internal(name) {
            return rejected(Code::InvalidTopic);
        }
        let Some(name) = internal_name(name, index) else { return rejected(Code::UnknownTopicOrPartition) };
        if batch.len() > self.channel.broker.log.config.max_frame_bytes
            && let Err(code) = check_large_batch(&self.channel.broker.log, &name, batch.len())
        {
            return rejected(code);
        }
        let mut batch = match RecordBatch::parse(batch) {
            Ok(batch) if batch.is_zstd() && version < ZSTD_VERSION => {
                return rejected(Code::UnsupportedCompressionType);
            }
            Ok(batch) => batch,
            Err(bad) => {
                tracing::debug!(partition = %name, %bad, "rejected a record batch");
                return rejected(bad.into());
            }
        };
        if batch.is_compressed()
            && let Err(bad) = self.validator.validate(&self.channel.broker.log.read_budget.decoders, &mut batch).await
        {
            tracing::debug!(partition = %name, %bad, "rejected a compressed record batch");
            return rejected(bad.into());
        }
        let transaction = transaction.filter(|_| batch.is_transactional());
        if batch.is_transactional() && transaction.is_none() {
            return rejected(Code::TransactionalIdAuthorizationFailed);
        }
        let Some(stamp) = batch.stamp else {
            return self
                .append_batch(&name, index, batch, BatchOptions { is_behind: false, acks_all, user: None }, None)
                .await;
        };
        let is_behind = self.pending_retries.has_earlier(&name, stamp);
        let user = self.channel.session.principal().map(|user| self.channel.broker.log.names.hash(user.name()));
        let options = BatchOptions { is_behind, acks_all, user };
        let partition = self.append_batch(&name, index, batch, options, transaction).await?;
        if !is_behind || partition.code == Code::None {
            self.pending_retries.record_outcome(&name, stamp, partition.code);
        }
        Ok(partition)
    }

    /// Appends a valid batch, waiting for a leader if there is none. `transaction` is given for a transactional batch.
    async fn append_batch(
        &mut self,
        name: &str,
        index: i32,
        batch: RecordBatch<'_>,
        options: BatchOptions,
        mut transaction: Option<&mut Transaction<'_>>,
    ) -> Result<PartitionAppend, Close> {
        let rejected = |code| Ok(PartitionAppend::rejected(index, code));
        let limit = Duration::from_millis(self.channel.broker.log.config.request_timeout_ms);
        loop {
            if batch.stamp.is_some() && self.channel.pending_responses.failed_at.is_some() {
                return rejected(Code::NotLeaderOrFollower);
            }
            let log = Arc::clone(&self.channel.broker.log);
            let partition = match log.partitions.get(name) {
                Some(partition) => partition,
                None if self.leader_deadline.is_over(Instant::now(), limit) => {
                    return rejected(Code::NotLeaderOrFollower);
                }
                None => match self.channel.send_while(Box::pin(log.partition(name))).await? {
                    Ok(partition) => partition,
                    Err(rejection) => return Ok(self.reject(name, index, &rejection)),
                },
            };
            let appended = if let Some((transaction, stamp)) = transaction.as_deref_mut().zip(batch.stamp) {
                let producer = Producer { id: stamp.producer_id, epoch: stamp.epoch };
                let result = transaction.result(&partition, producer);
                let verified = result.and_then(Result::ok);
                match log.append_transactional(&partition, batch, transaction.id_hash(), verified, options) {
                    Ok(accepted) => Ok(accepted),
                    Err(TransactionBlocked::Append(blocked)) => Err(blocked),
                    Err(TransactionBlocked::Unprepared | TransactionBlocked::Unverified) => {
                        match result {
                            // A later leader may have stored the batch, and only it could recognize the duplicate.
                            Some(Err(_)) if !log.knows_tail(&partition) => return rejected(Code::NotLeaderOrFollower),
                            Some(Err(code)) => return rejected(code),
                            _ if self.leader_deadline.is_over(Instant::now(), limit) => {
                                return rejected(Code::NotLeaderOrFollower);
                            }
                            _ => {}
                        }
                        self.channel.send_while(Box::pin(transaction.verify(&log, producer, vec![partition]))).await?;
                        continue;
                    }
                }
            } else {
                log.append(&partition, Payload::Batch { batch, options })
            };
            match appended {
                Ok(accepted) => {
                    self.channel.broker.counters.add_records(accepted.count);
                    let base_offset = accepted.first_offset().0 as i64;
                    return Ok(PartitionAppend {
                        index,
                        append_time_ms: accepted.append_time_ms.map_or(-1, |time_ms| time_ms as i64),
                        accepted: Some((partition, accepted)),
                        code: Code::None,
                        message: None,
                        base_offset,
                    });
                }
                Err(Blocked::Duplicate(offset)) => {
                    return Ok(PartitionAppend {
                        index,
                        accepted: None,
                        code: Code::None,
                        message: None,
                        base_offset: offset.0 as i64,
                        append_time_ms: -1,
                    });
                }
                // The client refreshes its metadata and retries at the leader.
                Err(Blocked::Elsewhere(_)) => return rejected(Code::NotLeaderOrFollower),
                Err(Blocked::NoLease | Blocked::RollingOver | Blocked::OtherSegment)
                    if self.leader_deadline.is_over(Instant::now(), limit) =>
                {
                    return rejected(Code::NotLeaderOrFollower);
                }
                Err(Blocked::RollingOver) => {
                    // See `leader_wait`. A waiting request also holds its buffer, which other clients may need.
                    let delays_others = matches!(self.produced_to, ProducedPartitions::Several)
                        || self.channel.broker.buffers.is_scarce();
                    if delays_others && log.is_recovering(&partition) {
                        return rejected(Code::NotLeaderOrFollower);
                    }
                    // Wait in short steps, because a rollover that cannot finish turns into a recovery.
                    let _ =
                        self.channel.send_while(Box::pin(timeout(RETRY_INTERVAL, partition.wait_writable()))).await?;
                }
                Err(Blocked::Rejected(rejection)) if options.is_behind && rejection.kind == ErrorKind::NotReady => {
                    return rejected(Code::NotLeaderOrFollower);
                }
                Err(Blocked::Deleted) => {}
                Err(blocked) => {
                    if let Err(rejection) = self.channel.unblock(&partition, blocked).await? {
                        return Ok(self.reject(name, index, &rejection));
                    }
                }
            }
        }
    }

    fn reject(&mut self, partition: &str, index: i32, rejection: &BrokerError) -> PartitionAppend {
        if rejection.kind == ErrorKind::NotReady {
            self.leader_deadline.expire(Instant::now());
        }
        tracing::debug!(partition, %rejection, "rejected a record batch");
        let mut rejected = PartitionAppend::rejected(index, rejection.kind.into());
        if matches!(rejection.kind, ErrorKind::InvalidRecord | ErrorKind::InvalidTimestamp) {
            rejected.message = Some(Arc::clone(&rejection.text));
        }
        rejected
    }
}

impl PendingProduces {
    /// Restarts the window in which batches sent behind a failed one are rejected. Called after a wait during which
    /// such batches stayed unread.
    pub(super) fn restart_failure_window(&mut self) {
        self.failed_at = self.failed_at.map(|_| Instant::now());
    }

    fn push(&mut self, reply: Reply) {
        // Start replicating all partitions at once. They are awaited one by one, which would serialize the round trips.
        for (_, accepted) in reply.partitions.iter().filter_map(|partition| partition.accepted.as_ref()) {
            if accepted.segment.has_other_replicas() {
                accepted.segment.start_writing();
            }
        }
        self.queue.push_back(reply);
    }
}

impl PendingResponses for PendingProduces {
    fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    fn is_full(&self) -> bool {
        self.queue.len() >= REQUESTS_MAX
    }

    fn poll_responses(&mut self, cx: &mut Context<'_>, broker: &Broker, out: &mut Vec<u8>) -> Poll<()> {
        while let Some(reply) = self.queue.front_mut() {
            while let Some(partition) = reply.partitions.get_mut(reply.completed) {
                let was_accepted = partition.accepted.is_some();
                if partition.poll_complete(cx, &broker.log).is_pending() {
                    return Poll::Pending;
                }
                if was_accepted && partition.code != Code::None {
                    self.failed_at = Some(Instant::now());
                }
                reply.completed += 1;
            }
            if reply.is_acks_zero {
                reply.header.count(&broker.counters, reply.partitions.iter().map(|partition| partition.code));
            } else {
                reply.put(&broker.counters, out);
            }
            broker.counters.kafka.produce.observe(reply.started.elapsed());
            self.queue.pop_front();
        }
        Poll::Ready(())
    }

    fn release_memory(&mut self) {
        if self.queue.is_empty() {
            self.queue = VecDeque::new();
        }
    }
}

impl Drop for PartitionAppend {
    /// Writes the accepted records even though the client no longer waits for them.
    fn drop(&mut self) {
        if let Some((_, accepted)) = &self.accepted {
            accepted.segment.write_pending();
        }
    }
}

impl Reply {
    fn put(&self, counters: &Counters, out: &mut Vec<u8>) {
        let mut partitions = self.partitions.iter().map(|partition| PartitionProduceResponse {
            index: partition.index,
            error_code: partition.code,
            base_offset: partition.base_offset,
            log_append_time_ms: partition.append_time_ms,
            error_message: partition.message.as_deref(),
            ..Default::default()
        });
        let responses = self.topics.iter().map(|(name, count)| TopicProduceResponse {
            name,
            partition_responses: partitions.by_ref().take(*count).collect(),
        });
        let response = ProduceResponse { responses: responses.collect(), throttle_time_ms: self.throttle_time_ms };
        self.header.put_response(counters, out, &response);
    }
}
