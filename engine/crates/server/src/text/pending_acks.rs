//! The queue of a connection's unacknowledged writes.
//!
//! The writes of one read are appended per partition and commit in any order, but their replies must be sent in request
//! order. A connection therefore keeps a FIFO of batches, and replies to a batch once all its parts have completed:
//!
//! ```text
//! requests   PUT a · PUT b · PUT a · PUT c          one read = one batch
//! parts      a: segment 7, indices 40..42   b: segment 2, 9..10   c: rejected
//! order      0 1 0 2                                 (left empty when there is one part)
//! replies    OK  OK  OK  ERR UnknownTopic            once a's and b's records are committed
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::time::Instant;
use walrus_broker::{Broker, route_appends};
use walrus_client::protocol::{Verb, reply};
use walrus_common::types::Offset;
use walrus_context::error::BrokerError;
use walrus_context::metrics::Counters;
use walrus_partitions::Log;
use walrus_partitions::append::Accepted;
use walrus_partitions::partition::Partition;

use super::errors::put_error;
use super::lines::frames_to_lines;
use super::metrics::{count_errors, count_requests};
use crate::connection::PendingResponses;

/// Maximum number of pending batches per connection.
const BATCHES_MAX: usize = 1024;
/// Maximum number of pending requests per connection.
const REQUESTS_MAX: u64 = 1 << 17;
/// Maximum number of finished batches kept for reuse.
const SPARE_MAX: usize = 16;
/// Number of `OK` frames that are copied to the output at once.
const OKS_AT_ONCE: usize = 256;

static OK_FRAMES: [u8; 6 * OKS_AT_ONCE] = ok_frames();

const fn ok_frames() -> [u8; 6 * OKS_AT_ONCE] {
    let frame = *b"\x02\0\0\0OK";
    let mut frames = [0; 6 * OKS_AT_ONCE];
    let mut at = 0;
    while at < frames.len() {
        frames[at] = frame[at % 6];
        at += 1;
    }
    frames
}

/// Consecutive records of one segment, or records that were rejected together.
struct Part {
    /// The local append, or `None` if the records were forwarded or rejected.
    accepted: Option<(Arc<Partition>, Accepted)>,
    /// Number of records.
    count: u32,
    /// Number of leading records that are committed. Valid once the part has completed.
    acked: u32,
    /// The error for the remaining records.
    rejection: Option<BrokerError>,
}

/// The kind of reply that a batch gets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplyKind {
    /// One `OK` per record.
    Puts,
    /// `OK <first offset> <count>` for all records together.
    Append {
        /// Offset of the first record.
        first_offset: Offset,
    },
    /// One `OK`; there are no records.
    Ping,
}

/// The verb of a batch's requests, and when the connection began to handle them.
#[derive(Clone, Copy)]
pub(crate) struct Started {
    /// `None` for a request that could not be parsed.
    verb: Option<Verb>,
    at: Instant,
}

impl Started {
    pub(crate) fn now(verb: Option<Verb>) -> Self {
        Started { verb, at: Instant::now() }
    }
}

/// The writes of one read, or a single other request, whose replies are written together.
pub(crate) struct Batch {
    first_request: u64,
    requests: u64,
    kind: ReplyKind,
    started: Started,
    parts: Vec<Part>,
    /// The index in `parts` for each request. Empty if there is only one part.
    order: Vec<u32>,
    /// Number of leading parts that have completed.
    completed: usize,
}

impl Batch {
    /// Adds records that this node has accepted. Returns the index of the new part.
    pub(crate) fn accepted(&mut self, partition: &Arc<Partition>, accepted: Accepted) -> u32 {
        self.add(Part {
            count: accepted.count as u32,
            accepted: Some((Arc::clone(partition), accepted)),
            acked: 0,
            rejection: None,
        })
    }

    /// Adds the parts that an `AppendRouter` produced.
    pub(crate) fn add_parts(&mut self, parts: impl Iterator<Item = route_appends::Part>) {
        for part in parts {
            match part {
                route_appends::Part::Here(partition, accepted) => self.accepted(&partition, accepted),
                route_appends::Part::Elsewhere { count, stored, rejection, .. } => {
                    self.answered(count, stored, rejection)
                }
            };
        }
    }

    /// Adds `count` forwarded records, of which the leader has committed the first `acked`.
    pub(crate) fn answered(&mut self, count: u32, acked: u32, rejection: Option<BrokerError>) -> u32 {
        self.add(Part { accepted: None, count, acked, rejection })
    }

    /// Adds `count` rejected records.
    pub(crate) fn rejected(&mut self, count: u32, rejection: BrokerError) -> u32 {
        self.add(Part { accepted: None, count, acked: 0, rejection: Some(rejection) })
    }

    /// Returns the number of records that this node has accepted.
    pub(crate) fn stored_here(&self) -> u64 {
        self.parts.iter().filter(|part| part.accepted.is_some()).map(|part| u64::from(part.count)).sum()
    }

    /// Returns true if the batch has more than one part.
    pub(crate) fn is_split(&self) -> bool {
        self.parts.len() > 1
    }

    /// Maps each request to its part. `groups` yields the group of each request, and `counts` the number of records in
    /// each group. The parts must have been added in group order.
    pub(crate) fn set_order(&mut self, groups: impl Iterator<Item = u32>, counts: impl ExactSizeIterator<Item = u32>) {
        if counts.len() == self.parts.len() {
            // The common case: each group became exactly one part.
            self.order.extend(groups);
        } else {
            self.set_split_order(groups, counts);
        }
        assert_eq!(self.order.len() as u64, self.requests, "one part for each request");
    }

    /// Handles groups that were split, for example by a rollover. A group's requests fill its parts in order.
    #[cold]
    fn set_split_order(&mut self, groups: impl Iterator<Item = u32>, counts: impl Iterator<Item = u32>) {
        let mut left: Vec<u32> = self.parts.iter().map(|part| part.count).collect();
        let mut current = Vec::new();
        let mut part = 0;
        for mut count in counts {
            current.push(part);
            while count > 0 {
                count -= left[part];
                part += 1;
            }
        }
        for group in groups {
            let part = &mut current[group as usize];
            while left[*part] == 0 {
                *part += 1;
            }
            left[*part] -= 1;
            self.order.push(*part as u32);
        }
    }

    /// Starts replicating all parts now. `poll_complete` awaits them one by one, so each part's round trip would
    /// otherwise begin only after the previous one had ended.
    fn start_replication(&self) {
        for (_, accepted) in self.parts.iter().filter_map(|part| part.accepted.as_ref()) {
            if accepted.segment.has_other_replicas() {
                accepted.segment.start_writing();
            }
        }
    }

    fn add(&mut self, part: Part) -> u32 {
        self.parts.push(part);
        (self.parts.len() - 1) as u32
    }

    /// Ready once every part has completed. Polling them in order adds no latency, because the slowest part decides.
    fn poll_complete(&mut self, cx: &mut Context<'_>, log: &Arc<Log>) -> Poll<()> {
        while let Some(part) = self.parts.get_mut(self.completed) {
            if part.poll_complete(cx, log).is_pending() {
                return Poll::Pending;
            }
            self.completed += 1;
        }
        Poll::Ready(())
    }

    /// Records the metrics of a completed batch. Call it before [`Batch::put_replies`], which uses up `acked`.
    fn count(&self, counters: &Counters) {
        let Started { verb, at } = self.started;
        count_requests(counters, verb, self.requests);
        if matches!(verb, Some(Verb::Put | Verb::Append)) {
            counters.text.produce.observe_many(at.elapsed(), self.requests);
        }
        for part in &self.parts {
            if let Some(rejection) = &part.rejection {
                let failed = if self.kind == ReplyKind::Puts { part.count - part.acked } else { 1 };
                count_errors(counters, verb, rejection, failed.into());
            }
        }
    }

    fn put_replies(&mut self, out: &mut Vec<u8>) {
        match self.kind {
            ReplyKind::Ping => put_oks(out, 1),
            ReplyKind::Append { first_offset } => self.put_append_reply(first_offset, out),
            ReplyKind::Puts if self.parts.iter().all(|part| part.rejection.is_none()) => put_oks(out, self.requests),
            ReplyKind::Puts => self.put_individual_replies(out),
        }
    }

    /// Writes the reply to an `APPEND`. Its records form one batch in the log, so they commit or fail together.
    fn put_append_reply(&self, first_offset: Offset, out: &mut Vec<u8>) {
        let part = &self.parts[0];
        match &part.rejection {
            None => reply::put_appended(out, first_offset.0, u64::from(part.count)),
            Some(rejection) => put_error(out, rejection),
        }
    }

    /// Writes one reply per `PUT` in request order, for a batch in which some records failed.
    fn put_individual_replies(&mut self, out: &mut Vec<u8>) {
        let order = std::mem::take(&mut self.order);
        for request in 0..self.requests as usize {
            let part = &mut self.parts[order.get(request).map_or(0, |&part| part as usize)];
            match &part.rejection {
                Some(rejection) if part.acked == 0 => put_error(out, rejection),
                _ => {
                    part.acked -= 1;
                    put_oks(out, 1);
                }
            }
        }
        self.order = order;
    }
}

impl Part {
    fn poll_complete(&mut self, cx: &mut Context<'_>, log: &Arc<Log>) -> Poll<()> {
        let Some((partition, accepted)) = &self.accepted else { return Poll::Ready(()) };
        accepted.poll_outcome(cx, log, partition).map(|outcome| {
            self.acked = outcome.stored as u32;
            self.rejection = outcome.rejection;
        })
    }
}

impl Drop for PendingAcks {
    /// Writes the accepted records even though the client no longer waits for them.
    fn drop(&mut self) {
        let pending = self.queue.iter().flat_map(|batch| &batch.parts);
        pending.filter_map(|part| part.accepted.as_ref()).for_each(|(_, accepted)| accepted.segment.write_pending());
    }
}

/// The FIFO of one connection's pending batches.
#[derive(Default)]
pub(crate) struct PendingAcks {
    queue: VecDeque<Batch>,
    spare: Vec<Batch>,
    /// Total number of requests queued.
    pushed: u64,
    /// Total number of requests whose replies have been written.
    answered: u64,
    /// The connection is in [line mode](super::lines).
    pub(super) uses_lines: bool,
}

impl PendingAcks {
    /// Returns an empty batch for the next `requests` `PUT`s. The caller fills it and calls [`PendingAcks::push`].
    pub(crate) fn puts(&mut self, requests: u64) -> Batch {
        self.batch(Started::now(Some(Verb::Put)), requests, ReplyKind::Puts)
    }

    /// Queues the reply to an `APPEND` that this node has accepted.
    pub(crate) fn push_append(&mut self, started: Started, partition: &Arc<Partition>, accepted: Accepted) {
        let first_offset = accepted.first_offset();
        let mut batch = self.batch(started, 1, ReplyKind::Append { first_offset });
        batch.accepted(partition, accepted);
        self.push(batch);
    }

    /// Queues the reply to an `APPEND` that went through an `AppendRouter`.
    pub(crate) fn push_routed_append(&mut self, started: Started, part: Option<route_appends::Part>) {
        match part {
            Some(route_appends::Part::Here(partition, accepted)) => self.push_append(started, &partition, accepted),
            Some(route_appends::Part::Elsewhere { rejection: Some(rejection), .. }) => {
                self.push_rejection(started, rejection);
            }
            Some(route_appends::Part::Elsewhere { first_offset, count, .. }) => {
                self.push_answered_append(started, first_offset, u64::from(count));
            }
            None => self.push_rejection(started, BrokerError::no_leader_for_append()),
        }
    }

    fn push_answered_append(&mut self, started: Started, first_offset: Offset, count: u64) {
        let mut batch = self.batch(started, 1, ReplyKind::Append { first_offset });
        batch.answered(count as u32, count as u32, None);
        self.push(batch);
    }

    /// Queues an error reply.
    pub(crate) fn push_rejection(&mut self, started: Started, rejection: BrokerError) {
        let mut batch = self.batch(started, 1, ReplyKind::Puts);
        batch.rejected(1, rejection);
        self.push(batch);
    }

    /// Queues an `OK` reply.
    pub(crate) fn push_ok(&mut self) {
        let batch = self.batch(Started::now(Some(Verb::Ping)), 1, ReplyKind::Ping);
        self.push(batch);
    }

    /// Queues the replies of a batch.
    pub(crate) fn push(&mut self, batch: Batch) {
        assert_eq!(batch.first_request, self.pushed, "batches are pushed in the order of their requests");
        self.pushed += batch.requests;
        batch.start_replication();
        self.queue.push_back(batch);
    }

    fn batch(&mut self, started: Started, requests: u64, kind: ReplyKind) -> Batch {
        let mut batch = self.spare.pop().unwrap_or_else(|| Batch {
            first_request: 0,
            requests: 0,
            kind,
            started,
            parts: Vec::new(),
            order: Vec::new(),
            completed: 0,
        });
        batch.first_request = self.pushed;
        batch.requests = requests;
        batch.kind = kind;
        batch.started = started;
        batch
    }

    fn recycle(&mut self, mut batch: Batch) {
        if self.spare.len() < SPARE_MAX {
            batch.parts.clear();
            batch.order.clear();
            batch.completed = 0;
            self.spare.push(batch);
        }
    }
}

impl PendingResponses for PendingAcks {
    fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    fn is_full(&self) -> bool {
        self.queue.len() >= BATCHES_MAX || self.pushed - self.answered >= REQUESTS_MAX
    }

    fn poll_responses(&mut self, cx: &mut Context<'_>, broker: &Broker, out: &mut Vec<u8>) -> Poll<()> {
        while let Some(batch) = self.queue.front_mut() {
            if batch.poll_complete(cx, &broker.log).is_pending() {
                return Poll::Pending;
            }
            assert_eq!(batch.first_request, self.answered, "replies go out in the order of the requests");
            batch.count(&broker.counters);
            let start = out.len();
            batch.put_replies(out);
            if self.uses_lines {
                frames_to_lines(out, start);
            }
            self.answered += batch.requests;
            if let Some(batch) = self.queue.pop_front() {
                self.recycle(batch);
            }
        }
        Poll::Ready(())
    }

    fn release_memory(&mut self) {
        if self.queue.is_empty() && self.spare.len() > 1 {
            self.spare = Vec::new();
        }
    }
}

/// Writes `count` `OK` frames in bulk.
fn put_oks(out: &mut Vec<u8>, count: u64) {
    let mut rest = count as usize;
    while rest > 0 {
        let step = rest.min(OKS_AT_ONCE);
        out.extend_from_slice(&OK_FRAMES[..6 * step]);
        rest -= step;
    }
}
