//! `Produce`: appends one record batch to each partition, and responds once all are committed.
//!
//! [`order`] explains how an idempotent producer's batches stay in order when one of them fails, and [`forward`] what
//! happens to a batch whose leader has moved. A large request is handled in [`parts`].

mod abandoned;
mod append;
mod attempt;
pub(super) mod decompress;
mod forward;
pub(super) mod order;
mod partition_append;
pub(super) mod parts;
pub(super) mod receive;
mod record_errors;
pub(super) mod redirect;
mod transactional;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_common::records::kafka;
use walrus_context::access::Operation;
use walrus_context::access::quotas::QuotaKind;
use walrus_context::budget::Reservation;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::metrics::Counters;
use walrus_coordinators::internal_topic::is_internal;

use self::append::Placed;
use self::forward::Misdirected;
use self::order::FAILURE_WINDOW;
use self::partition_append::PartitionAppend;
use self::record_errors::{RECORD_ERRORS_MAX, RECORD_ERRORS_VERSION};
use self::redirect::Redirect;
use self::transactional::Transaction;
use super::authorize::Guarded;
use super::connection::Connection;
use super::errors::Code;
use super::internal_name;
use super::leaders::Hints;
use super::messages::records::{
    PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData, TopicProduceResponse,
};
use super::messages::topics::MetadataResponseBroker;
use super::old_routes::OldRoutes;
use super::request::{Header, Request};
use super::request_size::{MEMORY_PER_ELEMENT, UNRESERVED_BYTES};
use super::wire::Tagged;
use crate::connection::{Channel, Close, PendingResponses};

/// Maximum number of pending requests per connection.
const REQUESTS_MAX: usize = 1024;

/// The queue of a connection's pending `Produce` responses.
#[derive(Default)]
pub(crate) struct PendingProduces {
    queue: VecDeque<Reply>,
    /// The completed parts of a request whose last part is still to come.
    earlier_parts: Option<Box<Reply>>,
    /// The sum of `unreserved_bytes` over all replies. It is at most [`UNRESERVED_BYTES`].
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
    /// False if a further part of the request follows.
    is_last: bool,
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
    reservations: Vec<Reservation>,
    /// The memory of a user's reply that has no reservation.
    unreserved_bytes: usize,
}

/// How much of a request is handled at once: all of it, or [a part](parts).
#[derive(Clone, Copy)]
struct Extent {
    bytes: usize,
    /// See [`Terms::skipped_bytes`].
    skipped_bytes: usize,
    /// When the first part was handled, unless this is it.
    first_part_at: Option<Instant>,
    is_last: bool,
}

/// What applies to all batches of a request.
struct Terms<'a> {
    version: i16,
    acks: i16,
    /// How long the client waits for the response.
    timeout: Duration,
    started: Instant,
    /// The transactional id, if the client may use it.
    transactional_id: Option<&'a str>,
    old_routes: OldRoutes,
    /// The size of a batch whose records were too large to be read, or 0.
    skipped_bytes: usize,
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

impl<'a> Transactional<'a> {
    fn transaction(&mut self) -> Option<&mut Transaction<'a>> {
        if let Transactional::Yes { transaction, .. } = self { Some(transaction) } else { None }
    }
}

impl Connection {
    /// Appends the batches of one request of `bytes` and queues its response.
    pub(super) async fn produce(&mut self, request: Request<'_>, bytes: usize) -> Result<(), Close> {
        let (sent, memory) = self.decode_and_reserve(request).await?;
        let whole = Extent { bytes, skipped_bytes: 0, first_part_at: None, is_last: true };
        self.append_request(request.header, sent, memory, whole).await
    }

    /// Appends the batches of a request or of a part of it, and queues their results.
    async fn append_request(
        &mut self,
        header: Header,
        ProduceRequest { transactional_id, acks, timeout_ms, topic_data }: ProduceRequest<'_>,
        memory: QueuedMemory,
        extent: Extent,
    ) -> Result<(), Close> {
        if acks != 0 && self.redirect == Redirect::Signalled {
            return Ok(());
        }

        let started = self.begin_produce(&topic_data, extent.first_part_at);
        let mut transactional = self.verify_transaction(transactional_id, &topic_data, header.version).await?;
        let terms = Terms {
            version: header.version,
            acks,
            timeout: Duration::from_millis(timeout_ms.max(0) as u64),
            started,
            transactional_id: transactional.transaction().map(|transaction| transaction.id()),
            old_routes: self.old_routes(),
            skipped_bytes: extent.skipped_bytes,
        };
        let mut partitions = self.append_all(&topic_data, &terms, &mut transactional).await?;

        let rejection = partitions.iter().map(|partition| partition.code).find(|code| *code != Code::None);
        let mut endpoints = Vec::new();
        if rejection.is_some() && acks != 0 && header.version >= RECORD_ERRORS_VERSION {
            // The results of all parts are kept until the last, so only that one may have record errors.
            let errors_max = if extent.is_last { RECORD_ERRORS_MAX } else { 0 };
            endpoints = Box::pin(self.explain_rejections(&topic_data, &mut partitions, errors_max)).await;
        }
        let has_record_errors = rejection.is_some() && partitions.iter().any(|it| !it.record_errors.is_empty());

        let bytes = extent.bytes + extent.skipped_bytes;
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
            is_last: extent.is_last,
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
        let sent: ProduceRequest<'_> = request.decode()?;
        let needed = self.reply_bytes(&sent);
        if let Some(memory) = self.try_reserve_reply(needed) {
            return Ok((sent, memory));
        }

        // Drop the decoded request during the wait, because no reservation covers its arrays yet.
        drop(sent);
        let memory = Box::pin(self.wait_for_reply_memory(needed)).await?;
        Ok((request.decode()?, memory))
    }

    /// Estimates the memory of a request's [`Reply`]. Only that of a user counts.
    fn reply_bytes(&self, request: &ProduceRequest<'_>) -> usize {
        if self.channel.memory.replies.user().is_none() {
            return 0;
        }
        let topics = request.topic_data.iter();
        topics.map(|topic| topic.name.echo().len() + MEMORY_PER_ELEMENT * (1 + topic.partition_data.len())).sum()
    }

    /// Accounts for a [`Reply`] of `bytes`, unless that has to wait.
    fn try_reserve_reply(&self, bytes: usize) -> Option<QueuedMemory> {
        if self.channel.pending_responses.unreserved_bytes + bytes <= UNRESERVED_BYTES {
            return Some(QueuedMemory { reservations: Vec::new(), unreserved_bytes: bytes });
        }
        Some(QueuedMemory { reservations: vec![self.channel.memory.replies.try_reserve(bytes)?], unreserved_bytes: 0 })
    }

    /// Brings the connection's state up to date for a request that writes to `topics`. Returns its start time.
    fn begin_produce(&mut self, topics: &[TopicProduceData<'_>], first_part_at: Option<Instant>) -> Instant {
        self.channel.session.refresh();

        let now = Instant::now();
        self.leader_deadline.begin_request(now);
        let responses = &mut self.channel.pending_responses;
        if let Some(since) = first_part_at {
            // The client learns of the failures in earlier parts only after the last. If their guards expired from the
            // time of each failure, the request that is pipelined behind this one could overtake their retries.
            self.pending_retries.restart_since(since, now);
            responses.failed_at = responses.failed_at.map(|failed| if failed >= since { now } else { failed });
        } else {
            self.pending_retries.begin_request(now);
            responses.expire_failure_window(now);
        }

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
            let sent = topic.partition_data.iter();
            sent.filter_map(move |sent| Some((internal_name(name, sent.index)?, sent.records.unwrap_or_default())))
        });
        let batches: Vec<_> = batches.collect();
        let first =
            batches.first().and_then(|(name, batch)| Some((kafka::Header::read(batch)?.producer(), name.clone())));

        let log = Arc::clone(&self.channel.broker.log);
        let mut transaction = Transaction::new(&log, id, version);
        self.channel.send_while(Box::pin(transaction.verify_all(&log, batches))).await?;
        if let Some((producer, name)) = first {
            self.check_not_abandoned(&transaction, producer, &name)?;
        }
        Ok(Transactional::Yes { transaction, names })
    }

    /// Appends, forwards or rejects each batch, and returns the results in the order of the request.
    async fn append_all<'a>(
        &mut self,
        topics: &[TopicProduceData<'a>],
        terms: &Terms<'_>,
        transactional: &mut Transactional<'a>,
    ) -> Result<Vec<PartitionAppend>, Close> {
        let mut results = Vec::new();
        // These are forwarded last and together, so that the request waits for one round trip.
        let mut misdirected = Vec::new();
        let mut misdirected_names = HashSet::new();

        for (position, topic) in topics.iter().enumerate() {
            let name = match transactional {
                Transactional::No => self.writable(topic.name),
                Transactional::Denied(code) => Err(*code),
                Transactional::Yes { names, .. } => names[position],
            };
            let name = name.and_then(|name| match terms.acks {
                -1..=1 => Ok(name),
                _ => Err(Code::InvalidRequiredAcks),
            });

            for sent in &topic.partition_data {
                let name = match name {
                    Ok(name) => name,
                    Err(code) => {
                        results.push(PartitionAppend::rejected(sent.index, code));
                        continue;
                    }
                };

                // A request can name a partition twice, and the second batch must not overtake the first.
                if misdirected_names.contains(&(name, sent.index)) {
                    misdirected_names.clear();
                    let earlier = std::mem::take(&mut misdirected);
                    Box::pin(self.forward(earlier, terms, transactional.transaction(), &mut results)).await?;
                }

                let batch = sent.records.unwrap_or_default();
                match self.append(name, sent.index, batch, terms, transactional.transaction()).await? {
                    Placed::Here(append) => results.push(append),
                    Placed::Elsewhere(partition) => {
                        misdirected.push(Misdirected::new(results.len(), name, sent.index, batch, partition));
                        misdirected_names.insert((name, sent.index));
                        results.push(PartitionAppend::rejected(sent.index, Code::NotLeaderOrFollower));
                    }
                }
            }
        }

        if !misdirected.is_empty() {
            Box::pin(self.forward(misdirected, terms, transactional.transaction(), &mut results)).await?;
        }
        Ok(results)
    }

    /// Adds the invalid records or the current leader to each rejection. Returns the addresses of those leaders.
    async fn explain_rejections(
        &mut self,
        topics: &[TopicProduceData<'_>],
        partitions: &mut [PartitionAppend],
        mut errors_left: usize,
    ) -> Vec<MetadataResponseBroker> {
        let mut hints = Hints::default();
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
    async fn wait_for_reply_memory(&mut self, bytes: usize) -> Result<QueuedMemory, Close> {
        self.channel.drain().await?;
        let mut memory = self.try_reserve_reply(bytes);
        if memory.is_none() {
            let bytes = bytes.min(self.channel.memory.replies.limit() / 2);
            let reserving = self.channel.retry_for_memory(|shares| shares.replies.try_reserve_message(bytes).ok_or(()));
            memory = reserving.await?.ok().map(|it| QueuedMemory { reservations: vec![it], unreserved_bytes: 0 });
        }

        self.channel.pending_responses.restart_failure_window();
        let text = "too many replies are waiting for their clients";
        memory.ok_or_else(|| Close::Rejected(BrokerError::new(ErrorKind::Overloaded, text)))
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
        reply.partitions.iter().for_each(PartitionAppend::start_replicating);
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

            let mut reply = self.queue.pop_front().expect("it is at the front");
            if let Some(earlier) = self.earlier_parts.take() {
                reply = earlier.followed_by(reply);
            }
            if !reply.is_last {
                self.earlier_parts = Some(Box::new(reply));
                continue;
            }

            if reply.is_acks_zero {
                reply.header.count(&broker.counters, reply.partitions.iter().map(|partition| partition.code));
            } else {
                reply.put(&broker.counters, out);
            }
            broker.counters.kafka.produce.observe(reply.started.elapsed());
            self.unreserved_bytes -= reply.memory.unreserved_bytes;
        }
        Poll::Ready(())
    }

    fn release_memory(&mut self) {
        if self.queue.is_empty() {
            self.queue = VecDeque::new();
        }
    }
}

impl Reply {
    /// Joins the results of two consecutive parts of a request.
    fn followed_by(mut self, later: Reply) -> Reply {
        for (name, count) in later.topics {
            match self.topics.last_mut() {
                Some((last, total)) if *last == name => *total += count,
                _ => self.topics.push((name, count)),
            }
        }
        self.partitions.extend(later.partitions);
        for endpoint in later.endpoints {
            if self.endpoints.iter().all(|known| known.node_id != endpoint.node_id) {
                self.endpoints.push(endpoint);
            }
        }
        self.memory.reservations.extend(later.memory.reservations);
        self.memory.unreserved_bytes += later.memory.unreserved_bytes;

        let Reply { header, throttle_time_ms, is_acks_zero, is_last, .. } = later;
        Reply { header, throttle_time_ms, is_acks_zero, is_last, ..self }
    }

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
