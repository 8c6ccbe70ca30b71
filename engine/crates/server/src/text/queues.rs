//! `TAKE` and `ACK`, with which a connection works as a member of share groups.
//!
//! Unlike a `FETCH`, a `TAKE` cannot simply be dropped and repeated. Records that it has locked but will not send must
//! be given back, or they would wait for their locks to expire, and lose one of their deliveries.

use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use walrus_broker::share_groups::{Exchange, TextWorker};
use walrus_client::protocol::Request;
use walrus_client::protocol::command::DEFAULT_FETCH_BYTES;
use walrus_client::protocol::queue::{self, DELIVERY_OVERHEAD_BYTES, OffsetList, put_delivery, put_taken_head};
use walrus_common::platform::net::has_peer_closed;
use walrus_common::records::PREFIX_BYTES;
use walrus_common::types::Offset;
use walrus_context::access::quotas::QuotaKind;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::groups::share::{Ack, AckType};

use super::authorize::authorize;
use super::connection::Connection;
use super::errors::lone_reply;
use super::metrics::{count_errors, count_requests};
use super::requests::fetch_bytes;
use crate::connection::Close;
use crate::gate;
use crate::reply_memory::ReplyMemory;

/// Maximum number of share groups in which a connection is a member.
const GROUPS_MAX: usize = 16;
/// Interval at which a waiting `TAKE` checks that its client is still connected. Otherwise the records that a
/// disconnected client holds from earlier requests would stay locked until the wait ends.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

enum Failure {
    /// The client gets an `ERR` reply.
    Rejected(BrokerError),
    Closed(Close),
}

impl From<BrokerError> for Failure {
    fn from(rejection: BrokerError) -> Self {
        Failure::Rejected(rejection)
    }
}

impl From<Close> for Failure {
    fn from(close: Close) -> Self {
        Failure::Closed(close)
    }
}

/// The arguments of a `TAKE`.
#[derive(Clone, Copy)]
struct Take<'a> {
    request: Request<'a>,
    topic: &'a str,
    max_records: u64,
    deadline: Instant,
}

impl Connection {
    /// Executes a `TAKE` or an `ACK`, and queues its reply. All earlier requests must have completed.
    pub(super) async fn execute_as_member(&mut self, request: Request<'_>, group: &str) -> Result<(), Close> {
        count_requests(&self.channel.broker.counters, Some(request.verb()), 1);
        match self.serve_member(request, group).await {
            Ok(()) => {}
            Err(Failure::Closed(close)) => return Err(close),
            Err(Failure::Rejected(rejection)) => {
                count_errors(&self.channel.broker.counters, Some(request.verb()), &rejection, 1);
                self.put_short_reply(Err(&rejection));
            }
        }
        Ok(())
    }

    async fn serve_member(&mut self, request: Request<'_>, group: &str) -> Result<(), Failure> {
        self.admit(request).await?;
        let mut worker = self.remove_worker(group)?;
        let served = match request {
            Request::Take { topic, max_records, wait_ms, .. } => {
                let wait_ms = wait_ms.unwrap_or(0).min(self.channel.broker.context.config.max_fetch_wait_ms);
                let deadline = Instant::now() + Duration::from_millis(wait_ms);
                self.take(&mut worker, Take { request, topic, max_records, deadline }).await
            }
            Request::Ack { topic, ack_type, offsets, .. } => {
                self.ack(&mut worker, topic, acks(ack_type, offsets)).await
            }
            _ => unreachable!("only TAKE and ACK need a member"),
        };
        if worker.has_joined() {
            self.workers.push(worker);
        }
        served
    }

    /// Passes the [lease gate](gate), and checks the current ACLs.
    async fn admit(&mut self, request: Request<'_>) -> Result<(), Failure> {
        let context = Arc::clone(&self.channel.broker.context);
        if !context.lease.is_valid() && !self.channel.send_while(Box::pin(gate::wait_for_lease(&context))).await? {
            return Err(BrokerError::isolated().into());
        }
        Ok(self.authorize_now(request)?)
    }

    fn authorize_now(&mut self, request: Request<'_>) -> Result<(), BrokerError> {
        self.channel.session.refresh();
        authorize(&self.channel.session, request)
    }

    /// Moves the group's worker out of the connection, or creates one.
    fn remove_worker(&mut self, group: &str) -> Result<TextWorker, BrokerError> {
        if let Some(index) = self.workers.iter().position(|worker| worker.session().group() == group) {
            return Ok(self.workers.swap_remove(index));
        }
        if self.workers.len() >= GROUPS_MAX {
            let text = format!("a connection can work in {GROUPS_MAX} share groups; open another one");
            return Err(BrokerError::new(ErrorKind::BadRequest, text));
        }
        Ok(TextWorker::new(&self.channel.broker, group, self.channel.session.owner(), self.channel.client_address()))
    }

    async fn ack(&mut self, worker: &mut TextWorker, partition: &str, acks: Vec<Ack>) -> Result<(), Failure> {
        self.channel.send_while(Box::pin(worker.acknowledge(partition, acks))).await??;
        self.put_short_reply(Ok(()));
        Ok(())
    }

    async fn take(&mut self, worker: &mut TextWorker, take: Take<'_>) -> Result<(), Failure> {
        // Limit the reply to what the quota allows per second. That keeps the following pause short, which matters
        // because the client's locks keep running out during it.
        let rate = self.channel.meter.rate(QuotaKind::Consume).map_or(u64::MAX, NonZeroU64::get);
        let max_bytes = fetch_bytes(&self.channel.broker, Some(rate.min(DEFAULT_FETCH_BYTES)));
        let leader_deadline = Instant::now() + self.channel.broker.context.request_timeout();
        let mut memory = ReplyMemory::default();

        loop {
            let taking = Box::pin(worker.take(take.topic, take.max_records, max_bytes));
            let mut exchange = self.channel.send_while(taking).await??;
            self.channel.longest_lock = self.channel.longest_lock.max(exchange.lock_duration);
            let count = exchange.outcomes.iter().map(|outcome| outcome.found.count() as usize).sum::<usize>();
            let bytes = exchange.bytes() + count * DELIVERY_OVERHEAD_BYTES;

            if count == 0 {
                memory = ReplyMemory::default();
                // An empty reply tells a worker that the queue is drained, so send one only if that is certain. If it
                // is not, for example because a partition has no leader, keep trying for at least the request timeout,
                // and then fail.
                let is_inconclusive = take.max_records > 0 && (exchange.is_inconclusive || !exchange.is_member);
                let deadline = if is_inconclusive { take.deadline.max(leader_deadline) } else { take.deadline };
                if take.max_records == 0 || !self.wait_for_records(worker, Take { deadline, ..take }).await? {
                    if is_inconclusive {
                        return Err(BrokerError::no_leader().into());
                    }
                    return Ok(self.send_taken(0, Vec::new(), memory).await?);
                }
            } else if exchange.is_late && has_peer_closed(self.channel.stream.socket()) {
                self.channel.send_while(Box::pin(worker.session().give_back(&mut exchange))).await?;
                return Err(
                    BrokerError::new(ErrorKind::NotReady, "the connection was closed during the request").into()
                );
            } else {
                // The permission may have been revoked while the step waited for a coordinator.
                let allowed = self.authorize_now(take.request);
                if allowed.is_ok() && memory.grow(&self.channel.memory.replies, bytes).is_ok() {
                    self.channel.charge(QuotaKind::Consume, exchange.bytes());
                    return Ok(self.send_taken(count, encode(exchange, bytes), memory).await?);
                }

                self.channel.send_while(Box::pin(worker.session().give_back(&mut exchange))).await?;
                allowed?;
                self.channel.wait_for_memory(&mut memory, bytes).await??;
            }

            self.admit(take.request).await?;
        }
    }

    /// Returns true if another attempt is due, and false if the time is up or the client has gone.
    async fn wait_for_records(&mut self, worker: &TextWorker, take: Take<'_>) -> Result<bool, Failure> {
        // Keep polling the same future across the checks. A new wait after each check would lose the connection's place
        // among the waiting workers.
        let mut waiting = pin!(worker.session().wait(take.max_records, take.deadline));
        loop {
            let woken = self.channel.send_while(pin!(timeout(CHECK_INTERVAL, &mut waiting))).await?;
            match woken {
                _ if has_peer_closed(self.channel.stream.socket()) => return Ok(false),
                Ok(is_due) => return Ok(is_due),
                Err(_) if self.channel.broker.context.lease.is_isolated() => return Err(BrokerError::isolated().into()),
                Err(_) => {}
            }
        }
    }

    /// Sends the reply to `TAKE`. Its records cannot be read again, so they keep their memory until they are sent.
    async fn send_taken(&mut self, count: usize, list: Vec<u8>, memory: ReplyMemory) -> Result<(), Close> {
        if self.uses_lines() {
            return self.send_list_as_lines(&format!("OK {count}"), &list).await;
        }
        put_taken_head(&mut self.channel.output.small, count, list.len());
        self.channel.output.push_records(vec![Bytes::from(list).into()]);
        self.channel.output.hold(memory.into_reservation());
        self.channel.drain_and_send().await
    }

    fn put_short_reply(&mut self, outcome: Result<(), &BrokerError>) {
        let reply = lone_reply(outcome.map(|()| None), self.uses_lines());
        self.channel.output.small.extend_from_slice(&reply);
    }
}

/// Converts the records to the list of a reply, and counts them as consumed.
fn encode(exchange: Exchange, bytes_max: usize) -> Vec<u8> {
    let mut list = Vec::with_capacity(bytes_max);
    for record in exchange.taken() {
        put_delivery(&mut list, record.partition, record.offset.0, record.deliveries.into(), record.value);
    }
    for outcome in exchange.outcomes {
        let count = outcome.found.count();
        outcome.partition.consumed.add(count, outcome.found.bytes - PREFIX_BYTES * count as usize);
    }
    list
}

fn acks(ack_type: queue::AckType, offsets: OffsetList<'_>) -> Vec<Ack> {
    let kind = match ack_type {
        queue::AckType::Accept => AckType::Accept,
        queue::AckType::Release => AckType::Release,
        queue::AckType::Reject => AckType::Reject,
        queue::AckType::Renew => AckType::Renew,
    };
    offsets.ranges().map(|range| Ack { offsets: Offset(*range.start())..Offset(range.end() + 1), kind }).collect()
}
