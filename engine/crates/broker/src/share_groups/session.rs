//! A share session: the state of one member on one connection, in the Kafka or the text protocol.
//!
//! A lock can end without an acknowledgement in two ways. *Releasing* it counts as a delivery. *Returning* it does not,
//! and is done by a further step, which is called a *correction*.
//!
//! *Invariant:* the records of a lock go to the client at most once, and only a lock whose records were never sent is
//! returned. A delivery count is therefore never too low. It is too high only if a response is lost, or if the node
//! dies or loses the coordinator in the moment between a lock and its return.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Duration, Instant, sleep, sleep_until, timeout};
use walrus_common::platform::random::random_u64;
use walrus_common::records::RecordFormat;
use walrus_common::types::PartitionId;
use walrus_coordinators::groups::GroupError;
use walrus_coordinators::groups::share::{Ack, Bounds, PartitionStep, Step, StepReply, Token};
use walrus_partitions::partition::{Partition, Route};

use super::bounds;
use super::peers::{may_retry, retry_deadline, send_step};
use super::read::{Found, Size};
use super::response::{Exchange, Outcome, READ_SHARE_OF_LOCK, Response};
use super::stalls::{FAILED_READ_PAUSE, Stalls};
use super::waiters::{Observed, POLL_INTERVAL, Waiters};
use crate::{Broker, RETRY_INTERVAL};

/// A response takes no further batch once it has reached this size. The limit is needed because the memory for a
/// response is reserved only after its records have been read.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// How long an exchange may skip offsets that have no record before it returns without one.
const SKIP_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a member polls while the coordinator withholds records from it, because it holds a record on its last
/// delivery or is about to get one.
const WITHHELD_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time for which a session keeps the lock of a record that it cannot send.
const PARK_DURATION_MAX: Duration = Duration::from_secs(10);
/// An exchange that takes longer [is late](Exchange::is_late).
const LATE_AFTER: Duration = Duration::from_millis(250);

/// What a client wants from one partition.
pub struct Wanted {
    pub partition: Arc<Partition>,
    /// Ascending, and without overlaps.
    pub acks: Vec<Ack>,
    pub acquires: bool,
}

/// One member's session on one connection. Dropping it releases its locks.
pub struct ShareSession {
    broker: Arc<Broker>,
    group: String,
    member: String,
    format: RecordFormat,
    /// The token of the last step.
    token: Token,
    /// The last request whose records the caller has received. Those of later ones were never sent.
    last_completed: u64,
    /// Every partition that the session has used.
    partitions: BTreeMap<PartitionId, Arc<Waiters>>,
    /// The partitions that the last exchange could acquire from, with their routes before it.
    awaited: Vec<(PartitionId, Route)>,
    /// The time until the next step, if the session waits for no partition.
    poll_interval: Duration,
    /// The partitions in which a Kafka session holds records.
    locked: BTreeSet<PartitionId>,
    /// Delays the node's stop while `locked` is not empty.
    unsettled: Option<watch::Receiver<()>>,
    /// Has a receiver for each task that returns locks.
    corrections: watch::Sender<()>,
    /// Is dropped to end the waits of [`ShareSession::park`].
    parking: watch::Sender<()>,
    /// The first partition that had records in the last response. The next response starts with the partition after it,
    /// so that no partition starves.
    last_served: PartitionId,
    /// Limits a step to about what fits in a response, so that few locks have to be returned.
    records_max: u64,
    stalls: Stalls,
    /// An exchange may exceed its maximum of records to complete a batch. The coordinator does not know where batches
    /// end, so a step then locks all that it can, and the surplus is returned.
    pub completes_batches: bool,
}

impl ShareSession {
    /// Memory of a session for each of its partitions, including the wait.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) const PARTITION_BYTES: usize = 1024;

    /// Creates a session that reads Kafka batches from the partitions that this node leads, or values from any.
    pub fn new(broker: &Arc<Broker>, group: &str, member: &str, format: RecordFormat) -> Self {
        ShareSession {
            broker: Arc::clone(broker),
            group: group.to_owned(),
            member: member.to_owned(),
            format,
            token: Token { session: random_u64().unwrap_or_default(), request: 0 },
            last_completed: 0,
            partitions: BTreeMap::new(),
            awaited: Vec::new(),
            poll_interval: POLL_INTERVAL,
            locked: BTreeSet::new(),
            unsettled: None,
            corrections: watch::Sender::default(),
            parking: watch::Sender::default(),
            last_served: PartitionId(0),
            records_max: u64::MAX,
            stalls: Stalls::default(),
            completes_batches: false,
        }
    }

    pub fn group(&self) -> &str {
        &self.group
    }

    pub fn member(&self) -> &str {
        &self.member
    }

    /// Returns the memory that the session needs once it has also used these partitions.
    pub fn bytes_with(&self, ids: impl Iterator<Item = PartitionId>) -> usize {
        let partitions = self.partitions.len() + ids.filter(|id| !self.partitions.contains_key(id)).count();
        (1 + partitions) * (Self::PARTITION_BYTES + self.group.len()) + self.member.len()
    }

    /// Applies acknowledgements, then acquires and reads up to `max_records` and about `max_bytes`. It never waits for
    /// new records. `wanted` must not name a partition twice.
    ///
    /// The caller must send the records, or call [`ShareSession::give_back`].
    ///
    /// # Errors
    ///
    /// Fails if no coordinator has answered in time. The acknowledgements may have been applied.
    pub async fn exchange(
        &mut self,
        mut wanted: Vec<Wanted>,
        max_records: u64,
        max_bytes: usize,
    ) -> Result<Exchange, GroupError> {
        wanted.sort_by_key(|it| (it.partition.id <= self.last_served, it.partition.id));
        let is_settling = self.broker.share_groups.is_settling.load(Ordering::Relaxed);
        let max_records = if is_settling && self.format == RecordFormat::Kafka { 0 } else { max_records };
        let began = Instant::now();
        let exchange = self.acquire(&mut wanted, max_records, max_bytes.clamp(1, RESPONSE_BYTES_MAX)).await?;
        self.last_completed = self.token.request;
        Ok(Exchange { is_late: began.elapsed() >= LATE_AFTER, ..exchange })
    }

    /// Sends steps until one has records, or until it is clear that the next one would have none either.
    async fn acquire(
        &mut self,
        wanted: &mut [Wanted],
        max_records: u64,
        max_bytes: usize,
    ) -> Result<Exchange, GroupError> {
        let began = Instant::now();
        let is_rounded = self.completes_batches && max_records > 0;
        let locks_max = if is_rounded { u64::MAX } else { max_records };
        let size = Size { bytes: max_bytes, records: if is_rounded { max_records } else { u64::MAX } };
        let mut stalled_since = None;
        loop {
            // The records of a slow read are kept for a step that can lock them, which starts with their partition.
            let ahead = (max_records > 0).then(|| self.stalls.update()).flatten();
            if let Some(ahead) = &ahead {
                wanted.sort_by_key(|it| it.partition.id != ahead.partition_id);
            }

            let (reply, is_inconclusive) = self.step(wanted, locks_max.min(self.records_max)).await?;
            if let Some(index) = reply.partitions.iter().position(|reply| !reply.acquired.is_empty()) {
                self.last_served = wanted[index].partition.id;
            }
            let Response { exchange, corrections, slow_read } =
                Response::read(&self.broker, self.format, wanted, reply, size, ahead).await;
            let mut exchange = Exchange { is_inconclusive, ..exchange };

            let records = exchange.outcomes.iter().map(|outcome| outcome.found.count()).sum();
            let is_partial = !corrections.is_empty();
            self.records_max = next_records_max(self.records_max, records, exchange.bytes(), max_bytes, is_partial);
            let correction = is_partial.then(|| self.correct(self.token.request, corrections, false));
            self.park(&exchange);
            slow_read.into_iter().for_each(|read| self.stalls.on_slow_read(read));
            for Outcome { partition, found, .. } in exchange.outcomes.iter().filter(|it| it.found.bytes == 0) {
                found.error.iter().for_each(|error| self.stalls.on_failed_read(partition.id, error.clone()));
            }

            // If there are records, respond at once. The correction needs a commit of its own, and continues in the
            // background. Only a surplus is returned first, or the client's next fetch could pass over it.
            if exchange.bytes() > 0 || max_records == 0 {
                if let Some(correction) = correction.filter(|_| is_rounded) {
                    let _ = correction.await;
                }
                return Ok(exchange);
            }

            let has_ack_error = exchange.outcomes.iter().any(|it| it.ack_error.is_some());
            let acquiring = || wanted.iter().filter(|it| it.acquires).map(|it| it.partition.id);
            // Other sessions may take the records during each slow read, so even that wait needs a limit.
            let deadline = if acquiring().any(|id| self.stalls.is_reading(id)) {
                began + self.broker.context.request_timeout()
            } else if acquiring().any(|id| self.stalls.contains(id)) {
                // Without this pause, the caller would retry the failed read in a busy loop.
                *stalled_since.get_or_insert_with(Instant::now) + FAILED_READ_PAUSE
            } else if is_partial {
                began + SKIP_TIMEOUT
            } else {
                return Ok(exchange);
            };

            let continues = match correction {
                // None of the locked offsets gave a record, but the next ones or the other partitions may.
                Some(correction) => correction.await.unwrap_or(false) && !has_ack_error && Instant::now() < deadline,
                None => !has_ack_error && self.wait_beside_stalls(max_records, deadline).await,
            };
            if !continues {
                for (outcome, _) in exchange.outcomes.iter_mut().zip(&*wanted).filter(|(_, it)| it.acquires) {
                    outcome.found.error = self.stalls.cause(outcome.partition.id);
                }
                return Ok(Exchange { is_inconclusive: true, ..exchange });
            }
        }
    }

    /// Returns the locks of the oversized records in the last step, but only after a while. If they were returned at
    /// once, every step would lock them again, and none would reach the records behind them.
    fn park(&self, exchange: &Exchange) {
        for Outcome { partition, found, .. } in &exchange.outcomes {
            let Some(sent_end) = found.oversized else { continue };
            let partitions = vec![(partition.id, PartitionStep { sent_end, ..Default::default() })];
            let returning = self.correction(self.token.request, partitions, false);
            let duration = (exchange.lock_duration / READ_SHARE_OF_LOCK).min(PARK_DURATION_MAX);
            let mut parking = self.parking.subscribe();
            tokio::spawn(async move {
                let _ = timeout(duration, parking.changed()).await;
                returning.await
            });
        }
    }

    /// Like [`ShareSession::wait`], but also returns true when the slow read has finished.
    async fn wait_beside_stalls(&mut self, max_records: u64, deadline: Instant) -> bool {
        // If this future is dropped, so are the stalls. The next step then simply tries their partitions again.
        let mut stalls = std::mem::take(&mut self.stalls);
        let may_succeed = tokio::select! {
            biased;
            may_succeed = self.wait(max_records, deadline) => may_succeed,
            () = stalls.read_finished() => true,
        };
        self.stalls = stalls;
        may_succeed
    }

    /// Undoes the locks of the last exchange, whose records the caller will not send.
    pub async fn give_back(&self, exchange: &mut Exchange) {
        let with_records = exchange.outcomes.iter_mut().filter(|outcome| outcome.found.bytes > 0);
        let partitions = with_records.map(|outcome| {
            outcome.found = Found::default();
            (outcome.partition.id, PartitionStep::default())
        });
        let returning = self.correct(self.token.request, partitions.collect(), false);
        let _ = returning.await;
    }

    /// Waits after an exchange without records, until another one may succeed. Returns false at the deadline, and when
    /// the broker stops.
    pub async fn wait(&self, max_records: u64, deadline: Instant) -> bool {
        if Instant::now() >= deadline {
            return false;
        }
        let waits = self.awaited.iter().map(|(id, route)| self.partitions[id].wait(*route, max_records));
        let mut waits: FuturesUnordered<_> = waits.collect();
        tokio::select! {
            biased;
            () = self.broker.context.shutdown.stopping() => false,
            () = sleep_until(deadline) => false,
            () = sleep(self.poll_interval), if self.awaited.is_empty() => true,
            Some(()) = waits.next() => true,
        }
    }

    /// Releases the session's locks, and waits until that is committed or has failed.
    pub async fn close(mut self) {
        if let Some(releasing) = self.release() {
            let _ = releasing.await;
        }
    }

    fn release(&mut self) -> Option<JoinHandle<bool>> {
        self.parking = watch::Sender::default();
        let partitions: Vec<_> = self.partitions.keys().map(|id| (*id, PartitionStep::default())).collect();
        let releasing = (!partitions.is_empty()).then(|| self.correct(self.last_completed + 1, partitions, true));
        self.partitions.clear();
        releasing
    }

    /// Sends a step until the coordinator answers. It takes the acknowledgements out of `wanted`. Also returns whether
    /// the step lacked the bounds of a partition that it should acquire from.
    async fn step(&mut self, wanted: &mut [Wanted], max_records: u64) -> Result<(StepReply, bool), GroupError> {
        self.awaited.clear();
        if self.partitions.len() > wanted.len() {
            self.partitions.retain(|_, waiters| waiters.partition.route() != Route::Deleted);
        }

        let waiters: Vec<_> = wanted.iter().map(|it| self.waiters_of(&it.partition)).collect();
        let partitions = wanted.iter_mut().map(|Wanted { partition, acks, acquires }| {
            let acquires = *acquires && !self.stalls.contains(partition.id);
            (partition.id, PartitionStep { acks: std::mem::take(acks), acquires, ..Default::default() })
        });
        let mut step = Step { max_records, partitions: partitions.collect(), ..self.empty_step() };
        let observed = add_bounds(&self.broker, &mut step, &waiters, self.format).await;

        let deadline = retry_deadline(&self.broker);
        let first = self.token.request + 1;
        loop {
            // Each attempt gets a new token, and returns the locks of the earlier attempts. If attempts shared a token,
            // a delayed return that was meant for an earlier one would unlock records that a later one has sent to the
            // client.
            self.token.request += 1;
            step.token = self.token;
            step.returned = first..self.token.request;

            if let Some(reply) = send_step(&self.broker, &step, deadline).await {
                record(&waiters, &observed, &reply);
                self.record_reply(&step, &observed, &reply);
                let mut partitions = step.partitions.iter().zip(&observed);
                let is_inconclusive = partitions.any(|((_, asked), before)| {
                    asked.acquires && asked.bounds.is_none() && before.route != Route::Deleted
                });
                return Ok((reply, is_inconclusive));
            }

            if !may_retry(&self.broker, deadline).await {
                self.correct(
                    first,
                    wanted.iter().map(|it| (it.partition.id, PartitionStep::default())).collect(),
                    false,
                );
                return Err(GroupError::NoCoordinator);
            }
        }
    }

    /// Notes where the session holds records, and what its next wait is for.
    fn record_reply(&mut self, step: &Step, observed: &[Observed], reply: &StepReply) {
        let replies = step.partitions.iter().zip(&reply.partitions);
        // Records are available, but the coordinator has given this member none. Poll instead of joining the waiters,
        // where this session would use up wake-ups that are meant for members that can take the records.
        let is_withheld = reply.partitions.iter().all(|it| it.acquired.is_empty())
            && replies.clone().any(|((_, asked), reply)| asked.acquires && reply.available > 0);
        self.poll_interval = if is_withheld && reply.is_member { WITHHELD_POLL_INTERVAL } else { POLL_INTERVAL };
        if reply.is_member && !is_withheld {
            let acquiring = step.partitions.iter().zip(observed).filter(|((_, asked), _)| asked.acquires);
            self.awaited.extend(acquiring.map(|((id, _), before)| (*id, before.route)));
        }
        // Only a Kafka session delays the node's stop. A text session acquires from the partitions of all nodes, so
        // waiting for it would gain nothing.
        if self.format == RecordFormat::Kafka {
            for ((id, _), reply) in replies {
                let _ = if reply.has_locks { self.locked.insert(*id) } else { self.locked.remove(id) };
            }
            let subscribe = || self.broker.share_groups.unsettled.subscribe();
            let unsettled = self.unsettled.take();
            self.unsettled = (!self.locked.is_empty()).then(|| unsettled.unwrap_or_else(subscribe));
        }
    }

    /// Starts a task that returns the locks of the requests from `first` on. With `closes`, it also releases the
    /// session's other locks. The task yields true if it succeeds. If it fails, the locks expire.
    fn correct(&self, first: u64, partitions: Vec<(PartitionId, PartitionStep)>, closes: bool) -> JoinHandle<bool> {
        tokio::spawn(self.correction(first, partitions, closes))
    }

    /// Returns the work of [`ShareSession::correct`]. A release waits for it, even if it has not started.
    fn correction(
        &self,
        first: u64,
        partitions: Vec<(PartitionId, PartitionStep)>,
        closes: bool,
    ) -> impl Future<Output = bool> + use<> {
        let waiters: Vec<_> = partitions.iter().map(|(id, _)| Arc::clone(&self.partitions[id])).collect();
        let token = Token { request: self.token.request + 1, ..self.token };
        let mut step = Step { token, returned: first..token.request, closes, partitions, ..self.empty_step() };
        let broker = Arc::clone(&self.broker);
        let format = self.format;
        let unsettled = broker.share_groups.unsettled.subscribe();
        let corrections = self.corrections.clone();
        let correcting = (!closes).then(|| corrections.subscribe());

        async move {
            let _running = (unsettled, correcting);
            if closes {
                // Wait for the corrections in flight. If the release overtook one of them, it would count a delivery
                // for records that were never sent.
                corrections.closed().await;
            }

            let observed = add_bounds(&broker, &mut step, &waiters, format).await;
            let deadline = retry_deadline(&broker);
            loop {
                if let Some(reply) = send_step(&broker, &step, deadline).await {
                    record(&waiters, &observed, &reply);
                    return true;
                }
                // Do not use `may_retry`, which gives up when the node is stopping. The locks must be returned even
                // then.
                sleep(RETRY_INTERVAL).await;
                if Instant::now() >= deadline || broker.context.lease.is_isolated() {
                    return false;
                }
            }
        }
    }

    fn empty_step(&self) -> Step {
        Step { group: self.group.clone(), member: self.member.clone(), ..Step::default() }
    }

    fn waiters_of(&mut self, partition: &Arc<Partition>) -> Arc<Waiters> {
        let find = || {
            let key = format!("{}/{}", partition.id.0, self.group);
            self.broker.share_groups.waiters.get(&key, || Waiters::new(Arc::clone(partition)))
        };
        Arc::clone(self.partitions.entry(partition.id).or_insert_with(find))
    }
}

impl Drop for ShareSession {
    fn drop(&mut self) {
        // Keep the locks of a Kafka session if this node is isolated. The node has then closed the connection itself,
        // and the client may still acknowledge its records through another node.
        let may_continue = self.format == RecordFormat::Kafka && self.broker.context.lease.is_isolated();
        if !may_continue && tokio::runtime::Handle::try_current().is_ok() {
            self.release();
        }
    }
}

/// Returns the maximum number of records for the next step, given the `records` and `bytes` of the last response.
/// `is_partial` says that this response lacked some of the locked offsets.
///
/// A batch that is sent whole may contain records that were not acquired, so `bytes / records` can be far above the
/// real record size. A limit that followed that estimate could shrink without need. It therefore falls only if records
/// have not fitted, and otherwise always rises.
fn next_records_max(current: u64, records: u64, bytes: usize, max_bytes: usize, is_partial: bool) -> u64 {
    let fitting = records * max_bytes as u64 / bytes.max(1) as u64;
    if is_partial && bytes > max_bytes / 2 {
        records
    } else {
        fitting.max(current.saturating_add(records.div_ceil(16)))
    }
}

/// Fills in the bounds of a step's partitions, which `waiters` has in the same order.
async fn add_bounds(broker: &Broker, step: &mut Step, waiters: &[Arc<Waiters>], format: RecordFormat) -> Vec<Observed> {
    let observed = waiters.iter().map(|waiters| waiters.observe()).collect();
    for (waiters, (_, asked)) in waiters.iter().zip(&mut step.partitions) {
        asked.bounds = bounds::here(&broker.log, &waiters.partition).await;
    }
    if format == RecordFormat::Plain {
        let missing = step.partitions.iter().filter(|(_, asked)| asked.acquires && asked.bounds.is_none());
        let missing = missing.map(|(id, _)| *id).collect();
        let mut found = Box::pin(bounds::from_leaders(broker, missing, None)).await;
        for (id, asked) in &mut step.partitions {
            // Values cannot be read beyond the last stable offset, whatever the group's isolation level.
            asked.bounds = found.remove(id).or(asked.bounds).map(|it| Bounds { high_watermark: it.last_stable, ..it });
        }
    }
    observed
}

fn record(waiters: &[Arc<Waiters>], observed: &[Observed], reply: &StepReply) {
    for ((waiters, before), reply) in waiters.iter().zip(observed).zip(&reply.partitions) {
        waiters.record(*before, reply);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_a_step_follows_the_size_of_the_records() {
        assert_eq!(next_records_max(u64::MAX, 2, 900, 1000, true), 2, "large records have not fitted");
        assert_eq!(next_records_max(2, 2, 20, 1000, false), 100, "small ones follow");
        assert_eq!(next_records_max(100, 1, 900, 1000, false), 101, "one record of a large batch");
        assert_eq!(next_records_max(100, 0, 0, 1000, true), 100, "only markers");
    }
}
