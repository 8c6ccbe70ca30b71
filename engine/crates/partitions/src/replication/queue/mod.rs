//! The outgoing replication queue for one follower node, shared by all segments that this node replicates to it.
//!
//! The segments [take turns](super::fair_queue), so a quiet one waits for at most one round of the others.
//!
//! The queue is bounded. A segment whose batch does not fit is marked as lagging, and catches up from its file later.
//!
//! ```text
//!  batch needed for the quorum ──▶ queue ──▶ sent at once by the appending thread, with everything queued
//!  any other batch ──────────────▶ queue ──▶ sent with the next urgent batch, or after 2 ms
//! ```
//! The delay saves messages. Each one wakes the follower, which at moderate load costs more than storing the record.
//!
//! With TLS the appending thread only wakes the sender task, so that it does not encrypt once per follower.
//!
//! A large batch is queued as a [loan](walrus_store::LentBatch): a reference to its range of the segment file, which is
//! sent with `sendfile` and needs no memory. The loan *lapses* if the file is truncated or closed before the batch is
//! sent, or if the range leaves the page cache. The follower then catches up from that batch on. TLS cannot send from a
//! file, so it gets buffered batches only.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use walrus_common::platform::net::CAN_SEND_FILES;
use walrus_common::types::{NodeId, SegmentUid};
use walrus_metadata::state::SegmentAt;
use walrus_security::Stream;
use walrus_store::{Segment, Submitted};

use super::fair_queue::{FairQueue, Flow};
use super::leader::LedSegments;
use super::messages::Message;
use super::send_buffer::Outgoing;

/// Maximum size of the queued batches that are in memory. They pin write buffers, and all queues together must leave
/// enough for local writes.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// A queue may pin at most the write buffer memory divided by this number.
const WAITING_SHARE: usize = 16;
/// Lower and upper bound of the limit on queued lent batches. Between them, the limit is the number of lent bytes that
/// left the queue within the last [`RATE_WINDOW`]. A slow link thus gets a short queue, which a rollover can soon drain.
const LENT_BYTES_MIN: usize = 4 << 20;
const LENT_BYTES_MAX: usize = 32 << 20;
const RATE_WINDOW: Duration = Duration::from_millis(500);

/// Maximum delay of a batch that is not needed for the quorum.
const GATHER_TIME: Duration = Duration::from_millis(2);
/// Queue size at which delayed batches are sent at once.
const GATHER_BYTES: usize = 64 << 10;

/// The outgoing replication queue for one node.
#[derive(Debug)]
pub struct ReplicaQueue {
    node_id: NodeId,
    waiting_bytes_max: usize,
    pub(super) waiting: Mutex<Waiting>,
    /// The thread that holds this lock sends for all segments. Lock it before `waiting`.
    outgoing: Mutex<Option<Outgoing>>,
    /// Whether the connection uses TLS.
    is_tls: AtomicBool,
    /// When the connection was lost, or `None` while connected.
    disconnected_since: Mutex<Option<Instant>>,
    /// When the follower last acknowledged records or sent a [heartbeat](super::heartbeat).
    progressed_at: Mutex<Option<Instant>>,
    /// The bytes that the connections have taken so far.
    sent_bytes: AtomicU64,
    /// The socket has not taken all that has left the queue.
    is_blocked: AtomicBool,
    /// The segments in which the follower may lag. Unlike `waiting`, this list is kept when the connection is lost.
    pub(super) may_lag: Mutex<BTreeSet<SegmentUid>>,
    /// The follower has been behind in one of those segments for at least `LATE_AFTER`.
    pub(super) is_late: AtomicBool,
    pub(super) wake: Notify,
}

#[derive(Debug, Default)]
pub(super) struct Waiting {
    connected: bool,
    items: FairQueue<Item>,
    /// Bytes of the batches in `items` that are in write buffers, that are lent, and that were read for a catch-up.
    pub(super) buffered_bytes: usize,
    lent_bytes: usize,
    pub(super) stored_bytes: usize,
    /// The segment of the item that left last. A round ends with its first large item, so only that one can take long.
    last_taken: Flow,
    /// The lent bytes that have recently left `items`.
    taken: Taken,
    /// The lent batches that could not be sent because their loans had lapsed, each with the index of its first record.
    pub(super) lapsed: Vec<(SegmentAt, u64)>,
    /// The deadline for sending `items`.
    due: Option<Instant>,
    pub(super) lagging: VecDeque<SegmentUid>,
    pub(super) commits: HashSet<SegmentAt>,
    /// Segments for which the follower's position must be requested again.
    pub(super) to_ask: HashSet<SegmentUid>,
}

#[derive(Debug)]
pub(super) enum Item {
    Message(Flow, Vec<u8>),
    Batch {
        segment: Segment,
        at: SegmentAt,
        batch: Submitted,
    },
    /// Batches read from the segment file for a lagging follower.
    Stored {
        segment: Segment,
        at: SegmentAt,
        batches: Bytes,
    },
}

impl Item {
    fn flow_and_bytes(&self) -> (Flow, usize) {
        match self {
            Item::Message(flow, bytes) => (*flow, bytes.len()),
            Item::Batch { at, batch, .. } => (Some(at.uid), batch.total_bytes()),
            Item::Stored { at, batches, .. } => (Some(at.uid), batches.len()),
        }
    }

    fn buffered_bytes(&self) -> usize {
        if let Item::Batch { batch: Submitted::Buffered(batch), .. } = self { batch.total_bytes() } else { 0 }
    }

    fn stored_bytes(&self) -> usize {
        if let Item::Stored { batches, .. } = self { batches.len() } else { 0 }
    }

    fn lent_bytes(&self) -> usize {
        if let Item::Batch { batch: Submitted::Lent(batch), .. } = self { batch.total_bytes() } else { 0 }
    }
}

/// Counts bytes in consecutive windows of [`RATE_WINDOW`].
#[derive(Debug, Default)]
struct Taken {
    /// When the current window began.
    since: Option<Instant>,
    current: usize,
    previous: usize,
}

impl Taken {
    fn add(&mut self, bytes: usize, now: Instant) {
        self.advance(now);
        self.current += bytes;
    }

    /// Returns the bytes of the current or the previous window, whichever has more.
    fn recently(&mut self, now: Instant) -> usize {
        self.advance(now);
        self.current.max(self.previous)
    }

    fn advance(&mut self, now: Instant) {
        let age = now - *self.since.get_or_insert(now);
        if age >= RATE_WINDOW {
            let previous = if age < 2 * RATE_WINDOW { self.current } else { 0 };
            *self = Taken { since: Some(now), current: 0, previous };
        }
    }
}

impl Waiting {
    /// Takes the first item.
    pub(super) fn pop(&mut self) -> Option<Item> {
        let item = self.items.pop()?;
        self.last_taken = item.flow_and_bytes().0;
        self.stored_bytes -= item.stored_bytes();
        self.buffered_bytes -= item.buffered_bytes();
        if item.lent_bytes() > 0 {
            self.lent_bytes -= item.lent_bytes();
            self.taken.add(item.lent_bytes(), Instant::now());
        }
        if self.items.is_empty() {
            assert_eq!(self.batch_bytes(), 0, "invariant 4: an empty queue holds no bytes");
            self.due = None;
        }
        Some(item)
    }

    fn batch_bytes(&self) -> usize {
        self.buffered_bytes + self.lent_bytes + self.stored_bytes
    }

    /// Adds an item that must be sent `within` this time. Returns true if that moved the deadline forward.
    fn push(&mut self, item: Item, within: Duration) -> bool {
        self.buffered_bytes += item.buffered_bytes();
        self.lent_bytes += item.lent_bytes();
        self.stored_bytes += item.stored_bytes();
        let (flow, bytes) = item.flow_and_bytes();
        self.items.push(flow, bytes, item);

        let within = if self.batch_bytes() >= GATHER_BYTES { Duration::ZERO } else { within };
        let due = Instant::now() + within;
        let is_sooner = self.due.is_none_or(|known| due < known);
        if is_sooner {
            self.due = Some(due);
        }
        is_sooner
    }
}

impl ReplicaQueue {
    /// Creates an empty, disconnected queue. `pool_bytes` is the size of this node's write buffers.
    pub fn new(node_id: NodeId, pool_bytes: usize) -> Self {
        let waiting_bytes_max = WAITING_BYTES_MAX.min(pool_bytes / WAITING_SHARE);
        ReplicaQueue {
            node_id,
            waiting_bytes_max,
            waiting: Mutex::default(),
            outgoing: Mutex::new(None),
            is_tls: AtomicBool::new(false),
            disconnected_since: Mutex::new(Some(Instant::now())),
            progressed_at: Mutex::new(None),
            sent_bytes: AtomicU64::new(0),
            is_blocked: AtomicBool::new(false),
            may_lag: Mutex::default(),
            is_late: AtomicBool::new(false),
            wake: Notify::new(),
        }
    }

    /// Returns the follower's node id.
    pub(crate) fn node_id(&self) -> NodeId {
        self.node_id
    }

    /// Returns how long the follower has been disconnected, or `None` if it is connected.
    pub(crate) fn disconnected_for(&self) -> Option<Duration> {
        self.disconnected_since.lock().map(|since| since.elapsed())
    }

    /// Records that the follower has got work done.
    pub(super) fn record_progress(&self, at: Instant) {
        *self.progressed_at.lock() = Some(at);
    }

    /// Returns when the follower last got work done, for any segment.
    pub(super) fn progressed_at(&self) -> Option<Instant> {
        *self.progressed_at.lock()
    }

    /// Returns how many bytes have been sent since this node started.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if lent batches can be sent, which needs `sendfile` and a connection without TLS. While
    /// disconnected, the answer is that for the last connection. Before the first one, it assumes no TLS.
    pub(crate) fn can_send_files(&self) -> bool {
        (CAN_SEND_FILES || cfg!(feature = "sim")) && !self.is_tls.load(Ordering::Relaxed)
    }

    /// Queues a message for immediate sending. Returns false, and drops the message, if there is no connection.
    pub(crate) fn push_message(&self, message: &Message) -> bool {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        self.push(Item::Message(message.segment(), bytes))
    }

    /// Like [`ReplicaQueue::push_message`], for any item.
    pub(super) fn push(&self, item: Item) -> bool {
        let mut queue = self.waiting.lock();
        let connected = queue.connected;
        if connected {
            queue.push(item, Duration::ZERO);
        }
        drop(queue);
        self.wake();
        connected
    }

    /// Queues a batch. If `is_awaited`, the next [`ReplicaQueue::send_due`] sends it; otherwise it may be delayed.
    /// Returns false, without queuing it, if the queue is disconnected or full, or cannot send it.
    pub(crate) fn push_batch(&self, segment: &Segment, at: SegmentAt, batch: &Submitted, is_awaited: bool) -> bool {
        let mut queue = self.waiting.lock();
        let (bytes, bytes_max) = match batch {
            Submitted::Buffered(_) => (queue.buffered_bytes, self.waiting_bytes_max),
            // The store lent this batch because the follower had no TLS connection when the write began, but it may
            // have one now. Sending the file's bytes directly would bypass the encryption.
            Submitted::Lent(_) if !self.can_send_files() => return false,
            Submitted::Lent(_) => {
                (queue.lent_bytes, queue.taken.recently(Instant::now()).clamp(LENT_BYTES_MIN, LENT_BYTES_MAX))
            }
        };
        let full = bytes > 0 && bytes + batch.total_bytes() > bytes_max;
        if !queue.connected || full {
            return false;
        }
        let item = Item::Batch { segment: segment.clone(), at, batch: batch.clone() };
        let is_sooner = queue.push(item, if is_awaited { Duration::ZERO } else { GATHER_TIME });
        drop(queue);
        if is_sooner && !is_awaited {
            // The sender task must set a timer for the new deadline.
            self.wake();
        }
        true
    }

    /// Makes all queued items due now.
    pub(crate) fn hurry(&self) {
        let mut queue = self.waiting.lock();
        if !queue.items.is_empty() {
            queue.due = Some(Instant::now());
            drop(queue);
            self.wake();
        }
    }

    /// Returns the deadline for sending, or `None` if the queue is empty.
    pub(super) fn due(&self) -> Option<Instant> {
        self.waiting.lock().due
    }

    /// Returns true if something of a segment is queued, or is being written to the socket.
    pub(super) fn has_unsent(&self, uid: SegmentUid) -> bool {
        let waiting = self.waiting.lock();
        let is_being_sent = waiting.last_taken == Some(uid) && self.is_blocked.load(Ordering::Relaxed);
        is_being_sent || waiting.items.bytes_of(uid).is_some()
    }

    /// Returns about how many bytes a segment has queued, or `None` if it has nothing.
    pub(super) fn bytes_of(&self, uid: SegmentUid) -> Option<usize> {
        self.waiting.lock().items.bytes_of(uid)
    }

    /// Returns the connection, if there is one, and the number of bytes that wait to be written to it.
    pub(crate) fn unsent(&self) -> Option<(Arc<Stream>, usize)> {
        let unsent =
            self.outgoing.lock().as_ref().map(|outgoing| (Arc::clone(outgoing.stream()), outgoing.unsent_bytes()));
        // `send_due` leaves its items to the thread that holds that lock.
        self.wake();
        let waiting = self.waiting.lock();
        unsent.map(|(stream, bytes)| (stream, bytes + waiting.batch_bytes()))
    }

    /// Makes the follower catch up in the segments whose lent batches were not sent.
    pub(super) fn rewind_lapsed(&self, led: &LedSegments) {
        let lapsed = std::mem::take(&mut self.waiting.lock().lapsed);
        for (at, from) in lapsed {
            if let Some((_, leading)) = led.get(at.uid).filter(|(_, leading)| leading.at == at) {
                leading.rewind(self.node_id, from);
            }
        }
    }

    fn is_due(&self) -> bool {
        self.due().is_some_and(|due| due <= Instant::now())
    }

    /// Sends the queued items on the calling thread if any are due. The sender task handles partial writes, errors and
    /// items that arrive meanwhile. With TLS it handles everything.
    pub(crate) fn send_due(&self) {
        if !self.is_due() {
            return;
        }
        if self.is_tls.load(Ordering::Relaxed) {
            return self.wake();
        }
        // If another thread is sending, leave the items to it. They are not forgotten, because that thread checks the
        // deadline again after it unlocks.
        let Some(mut outgoing) = self.outgoing.try_lock() else { return };
        let sent_all = self.send_through(&mut outgoing).unwrap_or(false);
        drop(outgoing);
        if !sent_all || self.is_due() {
            self.wake();
        }
    }

    /// Like [`ReplicaQueue::send_due`], for the sender task. Returns false if the socket is full. The caller must check
    /// [`ReplicaQueue::due`] afterwards, because other threads may have left items to it.
    pub(super) fn send(&self) -> io::Result<bool> {
        let mut outgoing = self.outgoing.lock();
        let is_half_sent = outgoing.as_ref().is_some_and(|outgoing| !outgoing.is_empty());
        if is_half_sent || self.is_due() { self.send_through(&mut outgoing) } else { Ok(true) }
    }

    fn send_through(&self, outgoing: &mut Option<Outgoing>) -> io::Result<bool> {
        let Some(outgoing) = outgoing else { return Err(io::ErrorKind::NotConnected.into()) };
        if outgoing.is_empty() {
            let mut waiting = self.waiting.lock();
            outgoing.collect(&mut waiting);
            if !outgoing.is_empty() && !waiting.lagging.is_empty() {
                // That has made room for more of a catch-up.
                self.wake();
            }
        }

        let unsent_bytes = outgoing.unsent_bytes();
        let sent_all = outgoing.send(|at, from| {
            self.waiting.lock().lapsed.push((at, from));
            self.wake();
        });
        self.sent_bytes.fetch_add((unsent_bytes - outgoing.unsent_bytes()) as u64, Ordering::Relaxed);
        self.is_blocked.store(outgoing.unsent_bytes() > 0, Ordering::Relaxed);
        sent_all
    }

    /// Starts sending on a new connection.
    pub(super) fn connect(&self, stream: &Arc<Stream>) {
        self.is_tls.store(stream.is_tls(), Ordering::Relaxed);
        *self.outgoing.lock() = Some(Outgoing::new(Arc::clone(stream)));
        self.waiting.lock().connected = true;
        *self.disconnected_since.lock() = None;
    }

    /// Drops the connection and everything that was queued for it.
    pub(super) fn disconnect(&self) {
        *self.outgoing.lock() = None;
        *self.waiting.lock() = Waiting::default();
        self.disconnected_since.lock().get_or_insert_with(Instant::now);
    }

    /// Schedules a segment for catch-up from its file.
    pub(crate) fn push_lagging(&self, uid: SegmentUid) {
        self.waiting.lock().lagging.push_back(uid);
        self.wake();
    }

    /// Schedules a `Commit` message, which is skipped if a batch carries the high watermark first.
    pub(crate) fn push_commit(&self, at: SegmentAt) {
        let mut queue = self.waiting.lock();
        let first = queue.commits.is_empty();
        queue.commits.insert(at);
        drop(queue);
        if first {
            self.wake();
        }
    }

    /// Wakes the sender task.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
