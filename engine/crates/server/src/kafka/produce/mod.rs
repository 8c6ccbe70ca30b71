//! `Produce`: appends one record batch to each partition, and responds once all are committed.
//!
//! [`order`] explains how an idempotent producer's batches stay in order when one of them fails, and [`forward`] how a
//! producer with `acks=0` follows a leader that has moved.

mod append;
pub(super) mod decompress;
pub(super) mod forward;
pub(super) mod order;
mod record_errors;
mod transactional;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_common::types::Offset;
use walrus_context::access::Operation;
use walrus_context::access::quotas::QuotaKind;
use walrus_context::budget::Reservation;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::metrics::Counters;
use walrus_coordinators::internal_topic::is_internal;
use walrus_partitions::Log;
use walrus_partitions::append::Accepted;
use walrus_partitions::partition::Partition;

use self::forward::Redirect;
use self::order::FAILURE_WINDOW;
use self::record_errors::{RECORD_ERRORS_MAX, RECORD_ERRORS_VERSION};
use self::transactional::Transaction;
use super::authorize::Guarded;
use super::connection::Connection;
use super::errors::Code;
use super::internal_name;
use super::leaders::Hints;
use super::messages::records::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, PartitionProduceResponse, ProduceRequest, ProduceResponse,
    TopicProduceData, TopicProduceResponse,
};
use super::messages::topics::MetadataResponseBroker;
use super::request::{Header, Request};
use super::request_size::{MEMORY_PER_ELEMENT, UNRESERVED_BYTES};
use super::wire::Tagged;
use crate::connection::{Channel, Close, PendingResponses};
use crate::reply_memory::ReplyMemory;

/// Maximum number of pending requests per connection.
const REQUESTS_MAX: usize = 1024;

/// The queue of a connection's pending `Produce` responses.
#[derive(Default)]
pub(crate) struct PendingProduces {
    queue: VecDeque<Reply>,
    /// The sum of `unreserved_bytes` over `queue`. It is at most [`UNRESERVED_BYTES`].
    unreserved_bytes: usize,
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
    /// The addresses of the leaders that `partitions` name.
    endpoints: Vec<MetadataResponseBroker>,
    /// Number of leading partitions that have completed.
    completed: usize,
    memory: QueuedMemory,
}

/// Accounts for the memory of a [`Reply`] while it is queued.
struct QueuedMemory {
    _reservation: Option<Reservation>,
    /// The memory of a user's reply that has no reservation.
    unreserved_bytes: usize,
}

/// Whether a request belongs to a transaction.
enum Transactional<'a> {
    No,
    /// The client may not use the transactional id that it has sent.
    Denied(Code),
    Yes {
        transaction: Transaction<'a>,
        /// The result of [`Connection::writable`] for each topic. A topic is checked only once, because denials are
        /// logged and counted.
        names: Vec<Result<&'a str, Code>>,
    },
}

/// Estimates the memory of a request's [`Reply`].
fn reply_bytes(request: &ProduceRequest<'_>) -> usize {
    let topics = request.topic_data.iter();
    topics.map(|topic| topic.name.echo().len() + MEMORY_PER_ELEMENT * (1 + topic.partition_data.len())).sum()
}

/// The state of one partition's batch.
struct PartitionAppend {
    index: i32,
    /// The append, until it has completed.
    accepted: Option<(Arc<Partition>, Accepted)>,
    code: Code,
    /// Which of the topic's rules the batch has violated. The code alone does not tell.
    message: Option<Arc<str>>,
    record_errors: Vec<BatchIndexAndErrorMessage<'static>>,
    /// Where the client should retry.
    leader: Option<LeaderIdAndEpoch>,
    /// Offset of the first record, or −1 if the batch was rejected.
    base_offset: i64,
    /// The timestamp that the records were given, or −1 if they keep the producer's.
    append_time_ms: i64,
}

impl PartitionAppend {
    fn rejected(index: i32, code: Code) -> Self {
        PartitionAppend {
            index,
            accepted: None,
            code,
            message: None,
            record_errors: Vec::new(),
            leader: None,
            base_offset: -1,
            append_time_ms: -1,
        }
    }

    /// Describes a batch that an earlier request has stored at `offset`.
    fn stored(index: i32, offset: Offset) -> Self {
        let mut append = Self::rejected(index, Code::None);
        append.base_offset = offset.0 as i64;
        append
    }

    fn accepted(index: i32, partition: Arc<Partition>, accepted: Accepted) -> Self {
        let mut append = Self::stored(index, accepted.first_offset());
        append.append_time_ms = accepted.append_time_ms.map_or(-1, |time_ms| time_ms as i64);
        append.accepted = Some((partition, accepted));
        append
    }

    fn poll_complete(&mut self, cx: &mut Context<'_>, log: &Arc<Log>) -> Poll<()> {
        let Some((partition, accepted)) = &self.accepted else { return Poll::Ready(()) };
        accepted.poll_outcome(cx, log, partition).map(|outcome| {
            if let Some(rejection) = outcome.rejection {
                self.code = rejection.kind.into();
                self.base_offset = -1;
            }
            self.accepted = None;
        })
    }
}

impl Connection {
    /// Appends the batches of one request of `bytes` and queues its response.
    pub(super) async fn produce(&mut self, request: Request<'_>, bytes: usize) -> Result<(), Close> {
        let header = request.header;
        let (ProduceRequest { transactional_id, acks, topic_data, .. }, memory) =
            self.decode_and_reserve(request).await?;
        if acks != 0 && self.redirect == Redirect::Signalled {
            return Ok(());
        }

        let started = self.begin_produce(&topic_data);
        let mut transactional = self.verify_transaction(transactional_id, &topic_data, header.version).await?;
        let mut partitions = self.append_all(&topic_data, acks, header.version, &mut transactional).await?;

        let rejection = partitions.iter().map(|partition| partition.code).find(|code| *code != Code::None);
        let mut endpoints = Vec::new();
        if rejection.is_some() && acks != 0 && header.version >= RECORD_ERRORS_VERSION {
            endpoints = Box::pin(self.explain_rejections(&topic_data, &mut partitions)).await;
        }
        let has_record_errors = rejection.is_some() && partitions.iter().any(|it| !it.record_errors.is_empty());

        let throttle_time_ms = self.channel.charge(QuotaKind::Produce, bytes).max(self.channel.charge_time());
        if acks == 0
            && let Some(code) = rejection
        {
            header.count(&self.channel.broker.counters, partitions.iter().map(|partition| partition.code));
            // With `acks=0`, closing the connection is the only way to tell the client of a failure.
            let text = format!("a Produce request with acks=0 has failed with {code:?}");
            return Err(Close::Rejected(BrokerError::new(ErrorKind::BadRequest, text)));
        }

        let topics = topic_data.iter().map(|topic| (topic.name.echo().into(), topic.partition_data.len())).collect();
        self.channel.pending_responses.push(Reply {
            header,
            started,
            throttle_time_ms,
            is_acks_zero: acks == 0,
            topics,
            partitions,
            endpoints,
            completed: 0,
            memory,
        });

        if has_record_errors {
            // The memory of record errors is not reserved from any budget. Wait until this response has left the queue,
            // so that a connection holds at most one such response.
            self.channel.drain().await?;
            self.channel.pending_responses.restart_failure_window();
        }
        Ok(())
    }

    /// Decodes a request and reserves the memory of its [`Reply`], which may have to wait.
    async fn decode_and_reserve<'a>(
        &mut self,
        request: Request<'a>,
    ) -> Result<(ProduceRequest<'a>, QueuedMemory), Close> {
        let mut sent: ProduceRequest<'_> = request.decode()?;
        let needed = if self.channel.memory.replies.user().is_some() { reply_bytes(&sent) } else { 0 };

        let mut reservation = None;
        if self.channel.pending_responses.unreserved_bytes + needed > UNRESERVED_BYTES {
            reservation = self.channel.memory.replies.try_reserve(needed);
            if reservation.is_none() {
                // Drop the decoded request during the wait, because no reservation covers its arrays yet.
                drop(sent);
                reservation = Box::pin(self.wait_for_reply_memory(needed)).await?;
                sent = request.decode()?;
            }
        }

        let unreserved_bytes = if reservation.is_some() { 0 } else { needed };
        Ok((sent, QueuedMemory { _reservation: reservation, unreserved_bytes }))
    }

    /// Brings the connection's state up to date for a request that writes to `topics`. Returns its start time.
    fn begin_produce(&mut self, topics: &[TopicProduceData<'_>]) -> Instant {
        self.channel.session.refresh();

        let now = Instant::now();
        self.leader_deadline.begin_request(now);
        self.pending_retries.begin_request(now);
        self.channel.pending_responses.expire_failure_window(now);

        for topic in topics {
            topic.partition_data.iter().for_each(|sent| self.produced_to.add(topic.name.echo(), sent.index));
        }
        now
    }

    /// Verifies a request's batches with the coordinator of its transaction, if it names one.
    async fn verify_transaction<'a>(
        &mut self,
        id: Option<Guarded<'a>>,
        topics: &[TopicProduceData<'a>],
        version: i16,
    ) -> Result<Transactional<'a>, Close> {
        let Some(id) = id else { return Ok(Transactional::No) };
        let id = match id.transactional_id(&self.channel.session, Operation::Write) {
            Ok(id) => id,
            Err((code, _)) => return Ok(Transactional::Denied(code)),
        };

        let names: Vec<_> = topics.iter().map(|topic| self.writable(topic.name)).collect();
        let allowed = topics.iter().zip(&names).filter_map(|(topic, name)| Some((topic, name.ok()?)));
        let batches = allowed.filter(|(_, name)| !is_internal(name)).flat_map(|(topic, name)| {
            topic.partition_data.iter().map(move |sent| (name, sent.index, sent.records.unwrap_or_default()))
        });
        let batches = batches.collect();

        let log = Arc::clone(&self.channel.broker.log);
        let mut transaction = Transaction::new(&log, id, version);
        self.channel.send_while(Box::pin(transaction.verify_all(&log, batches))).await?;
        Ok(Transactional::Yes { transaction, names })
    }

    /// Appends or rejects each batch, in the order of the request.
    async fn append_all(
        &mut self,
        topics: &[TopicProduceData<'_>],
        acks: i16,
        version: i16,
        transactional: &mut Transactional<'_>,
    ) -> Result<Vec<PartitionAppend>, Close> {
        let mut partitions = Vec::new();
        for (position, topic) in topics.iter().enumerate() {
            let (name, mut transaction) = match transactional {
                Transactional::No => (self.writable(topic.name), None),
                Transactional::Denied(code) => (Err(*code), None),
                Transactional::Yes { transaction, names } => (names[position], Some(transaction)),
            };

            for sent in &topic.partition_data {
                partitions.push(match name {
                    Ok(name) if (-1..=1).contains(&acks) => {
                        let batch = sent.records.unwrap_or_default();
                        let transaction = transaction.as_deref_mut();
                        let appended = self.append(name, sent.index, batch, version, acks == -1, transaction).await?;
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
        Ok(partitions)
    }

    /// Adds the invalid records or the current leader to each rejection. Returns the addresses of those leaders.
    async fn explain_rejections(
        &mut self,
        topics: &[TopicProduceData<'_>],
        partitions: &mut [PartitionAppend],
    ) -> Vec<MetadataResponseBroker> {
        let mut hints = Hints::default();
        let mut errors_left = RECORD_ERRORS_MAX;
        let mut partitions = partitions.iter_mut();

        for topic in topics {
            // Using the unchecked name is safe here: a partition gets one of the codes below only after the client's
            // permission for its topic has been checked.
            let name = topic.name.echo();
            for (sent, append) in topic.partition_data.iter().zip(&mut partitions) {
                if append.code == Code::NotLeaderOrFollower {
                    let Channel { broker, session, port, .. } = &self.channel;
                    let partition = internal_name(name, sent.index).and_then(|name| broker.log.partitions().get(&name));
                    append.leader = partition.and_then(|it| hints.find(&broker.context, session, &port.name, it.id));
                } else if matches!(append.code, Code::InvalidRecord | Code::InvalidTimestamp)
                    && append.message.is_some()
                    && errors_left > 0
                {
                    let batch = sent.records.unwrap_or_default();
                    let found = self.find_record_errors(name, sent.index, batch, append.code, errors_left).await;
                    append.record_errors = found.unwrap_or_default();
                    errors_left -= append.record_errors.len();
                }
            }
        }

        hints.into_endpoints()
    }

    /// Waits until a [`Reply`] of `bytes` may be queued. A small reply waits only for the connection's earlier replies,
    /// and needs no reservation. Otherwise a user's slow consumers could use up its reply memory and block its
    /// producers.
    async fn wait_for_reply_memory(&mut self, bytes: usize) -> Result<Option<Reservation>, Close> {
        self.channel.drain().await?;
        let mut memory = ReplyMemory::default();
        if bytes > UNRESERVED_BYTES {
            let bytes = bytes.min(self.channel.memory.replies.limit() / 2);
            self.channel.wait_for_memory(&mut memory, bytes).await?.map_err(Close::Rejected)?;
        }
        self.channel.pending_responses.restart_failure_window();
        Ok(memory.into_reservation())
    }

    /// Returns the name of a topic if the client may write to it.
    fn writable<'a>(&self, topic: Guarded<'a>) -> Result<&'a str, Code> {
        topic.topic(&self.channel.session, Operation::Write).map_err(|(code, _)| code)
    }
}

impl PendingProduces {
    /// Restarts the window in which idempotent batches are rejected after a failed one. Call it after any wait during
    /// which the connection did not read. The window could otherwise expire while the batches that were sent behind the
    /// failed one are still unread, and they would overtake its retry.
    pub(super) fn restart_failure_window(&mut self) {
        self.failed_at = self.failed_at.map(|_| Instant::now());
    }

    /// Accepts idempotent batches again if [`FAILURE_WINDOW`] has passed since the last failure.
    fn expire_failure_window(&mut self, now: Instant) {
        if self.failed_at.is_some_and(|failed| now >= failed + FAILURE_WINDOW) {
            self.failed_at = None;
        }
    }

    fn push(&mut self, reply: Reply) {
        // Start replicating all partitions now. `poll_responses` awaits them one by one, so each partition's round trip
        // would otherwise begin only after the previous one had ended.
        for (_, accepted) in reply.partitions.iter().filter_map(|partition| partition.accepted.as_ref()) {
            if accepted.segment.has_other_replicas() {
                accepted.segment.start_writing();
            }
        }
        self.unreserved_bytes += reply.memory.unreserved_bytes;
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
            self.unreserved_bytes -= reply.memory.unreserved_bytes;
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
    fn put(&mut self, counters: &Counters, out: &mut Vec<u8>) {
        let mut partitions = self.partitions.iter_mut().map(|partition| PartitionProduceResponse {
            index: partition.index,
            error_code: partition.code,
            base_offset: partition.base_offset,
            log_append_time_ms: partition.append_time_ms,
            record_errors: std::mem::take(&mut partition.record_errors),
            current_leader: Tagged(partition.leader.take()),
            error_message: partition.message.as_deref(),
            ..Default::default()
        });
        let responses = self.topics.iter().map(|(name, count)| TopicProduceResponse {
            name,
            partition_responses: partitions.by_ref().take(*count).collect(),
        });
        let response = ProduceResponse {
            responses: responses.collect(),
            throttle_time_ms: self.throttle_time_ms,
            node_endpoints: std::mem::take(&mut self.endpoints),
        };
        self.header.put_response(counters, out, &response);
    }
}
