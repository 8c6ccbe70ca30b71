//! What waits to be sent to a node that keeps copies: the batches of every segment that this node leads and the other
//! one has a copy of, in one order.
//!
//! The queue is bounded. A segment that does not fit is a *laggard*: it is fed from its file when there is room.
//!
//! ```text
//!  batch for which somebody waits ──▶ queue ──▶ sent at once, by who brought it, with all that waits
//!  batch that enough others get ────▶ queue ──▶ sent with the next one of these, or after 2 ms
//! ```
//! Each message wakes a process at the other end, which at everyday load costs more than storing the record.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, TryLockError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;
use walrus_common::platform::lock::lock;
use walrus_common::platform::net::TcpStream;
use walrus_common::types::SegmentUid;
use walrus_metadata::state::SegmentAt;
use walrus_store::{Batch, Segment};

use super::messages::Message;
use super::send_buffer::Outgoing;

/// Batches that wait for one node's socket, in bytes. They hold memory of the write buffers, of
/// which all streams together must leave enough for the local writes.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// The share of the write buffers that one stream may hold, at most.
const WAITING_SHARE: usize = 16;

/// How long a batch for which nobody waits may stay in the queue.
const GATHER_TIME: Duration = Duration::from_millis(2);
/// With so many bytes they are sent all the same.
const GATHER_BYTES: usize = 64 << 10;

/// What waits to be sent to one node.
#[derive(Debug)]
pub struct ReplicaQueue {
    node_id: u64,
    waiting_bytes_max: usize,
    pub(super) waiting: Mutex<Waiting>,
    /// Who holds it sends for all. Locked before `waiting`.
    outgoing: Mutex<Option<Outgoing>>,
    /// Since when there is no connection.
    away_since: Mutex<Option<Instant>>,
    pub(super) wake: Notify,
}

#[derive(Debug, Default)]
pub(super) struct Waiting {
    connected: bool,
    items: VecDeque<Item>,
    /// Bytes of the batches in `items`.
    bytes: usize,
    /// When `items` are to be sent at the latest.
    due: Option<Instant>,
    pub(super) laggards: VecDeque<SegmentUid>,
    pub(super) commits: HashSet<SegmentAt>,
    /// Segments whose copies are to be asked anew where they are.
    pub(super) to_ask: HashSet<SegmentUid>,
}

#[derive(Debug)]
pub(super) enum Item {
    Message(Vec<u8>),
    Batch {
        segment: Segment,
        at: SegmentAt,
        batch: Arc<Batch>,
    },
    /// Batches out of the file, for a laggard.
    Stored {
        segment: Segment,
        at: SegmentAt,
        batches: Bytes,
    },
}

impl Item {
    fn bytes(&self) -> usize {
        match self {
            Item::Message(_) => 0,
            Item::Batch { batch, .. } => batch.total_bytes(),
            Item::Stored { batches, .. } => batches.len(),
        }
    }
}

impl Waiting {
    /// Takes the first item.
    pub(super) fn pop(&mut self) -> Option<Item> {
        let item = self.items.pop_front()?;
        self.bytes -= item.bytes();
        if self.items.is_empty() {
            self.due = None;
        }
        Some(item)
    }

    /// Adds an item that is to be sent within this time. Returns true if that is sooner than it was.
    fn push(&mut self, item: Item, within: Duration) -> bool {
        self.bytes += item.bytes();
        self.items.push_back(item);
        let within = if self.bytes >= GATHER_BYTES { Duration::ZERO } else { within };
        let due = Instant::now() + within;
        let is_sooner = self.due.is_none_or(|known| due < known);
        if is_sooner {
            self.due = Some(due);
        }
        is_sooner
    }
}

impl ReplicaQueue {
    /// An empty queue to a node that is not connected yet; `pool_bytes`: memory for write buffers of this node.
    pub fn new(node_id: u64, pool_bytes: usize) -> Self {
        let waiting_bytes_max = WAITING_BYTES_MAX.min(pool_bytes / WAITING_SHARE);
        ReplicaQueue {
            node_id,
            waiting_bytes_max,
            waiting: Mutex::default(),
            outgoing: Mutex::new(None),
            away_since: Mutex::new(Some(Instant::now())),
            wake: Notify::new(),
        }
    }

    /// The node at the other end.
    pub fn node_id(&self) -> u64 {
        self.node_id
    }

    /// How long the node could not be reached.
    pub fn away_for(&self) -> Option<Duration> {
        lock(&self.away_since).map(|since| since.elapsed())
    }

    /// Sends a message. False, and nothing is sent, while there is no connection.
    pub fn push_message(&self, message: &Message) -> bool {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        self.push(Item::Message(bytes))
    }

    /// As [`ReplicaQueue::push_message`], whatever it is.
    pub(super) fn push(&self, item: Item) -> bool {
        let mut queue = lock(&self.waiting);
        let connected = queue.connected;
        if connected {
            queue.push(item, Duration::ZERO);
        }
        drop(queue);
        self.wake();
        connected
    }

    /// Takes a batch, to be sent by [`ReplicaQueue::send_due`] if somebody waits for it, else with others. False, and it
    /// is not taken, without a connection or room.
    pub fn push_batch(&self, segment: &Segment, at: SegmentAt, batch: &Arc<Batch>, is_awaited: bool) -> bool {
        let mut queue = lock(&self.waiting);
        let full = queue.bytes > 0 && queue.bytes + batch.total_bytes() > self.waiting_bytes_max;
        if !queue.connected || full {
            return false;
        }
        let item = Item::Batch { segment: segment.clone(), at, batch: Arc::clone(batch) };
        let is_sooner = queue.push(item, if is_awaited { Duration::ZERO } else { GATHER_TIME });
        drop(queue);
        if is_sooner && !is_awaited {
            // The stream's task looks at the clock.
            self.wake();
        }
        true
    }

    /// What waits is to be sent now.
    pub fn hurry(&self) {
        let mut queue = lock(&self.waiting);
        if !queue.items.is_empty() {
            queue.due = Some(Instant::now());
            drop(queue);
            self.wake();
        }
    }

    /// When what waits is to be sent at the latest; `None`: nothing waits.
    pub(super) fn due(&self) -> Option<Instant> {
        lock(&self.waiting).due
    }

    /// Bytes of the batches that wait.
    pub(super) fn waiting_bytes(&self) -> usize {
        lock(&self.waiting).bytes
    }

    fn is_due(&self) -> bool {
        self.due().is_some_and(|due| due <= Instant::now())
    }

    /// If something is due, sends what waits, here and now. The stream's task does the rest: what the socket does not take,
    /// what comes meanwhile, and errors.
    pub fn send_due(&self) {
        if !self.is_due() {
            return;
        }
        let mut outgoing = match self.outgoing.try_lock() {
            Ok(outgoing) => outgoing,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            // Whoever has it looks again after letting go of it.
            Err(TryLockError::WouldBlock) => return,
        };
        let sent_all = self.send_through(&mut outgoing).unwrap_or(false);
        drop(outgoing);
        if !sent_all || self.is_due() {
            self.wake();
        }
    }

    /// As [`ReplicaQueue::send_due`], for the stream's task: true if nothing is left that the socket did not take. Others
    /// may have left something to the task meanwhile, so it looks at [`ReplicaQueue::due`] next.
    pub(super) fn send(&self) -> io::Result<bool> {
        let mut outgoing = lock(&self.outgoing);
        let is_half_sent = outgoing.as_ref().is_some_and(|outgoing| !outgoing.is_empty());
        if is_half_sent || self.is_due() { self.send_through(&mut outgoing) } else { Ok(true) }
    }

    fn send_through(&self, outgoing: &mut Option<Outgoing>) -> io::Result<bool> {
        let Some(outgoing) = outgoing else { return Err(io::ErrorKind::NotConnected.into()) };
        outgoing.collect(&mut lock(&self.waiting));
        outgoing.send()
    }

    /// From now on things are sent through this connection.
    pub(super) fn connect(&self, stream: &Arc<TcpStream>) {
        *lock(&self.outgoing) = Some(Outgoing::new(Arc::clone(stream)));
        lock(&self.waiting).connected = true;
        *lock(&self.away_since) = None;
    }

    /// The connection is gone, and what was to be sent through it is forgotten.
    pub(super) fn disconnect(&self) {
        *lock(&self.outgoing) = None;
        *lock(&self.waiting) = Waiting::default();
        lock(&self.away_since).get_or_insert_with(Instant::now);
    }

    /// A segment wants to be fed from its file.
    pub fn push_laggard(&self, uid: SegmentUid) {
        lock(&self.waiting).laggards.push_back(uid);
        self.wake();
    }

    /// A commit is to be told soon, unless a batch carries it.
    pub fn push_commit(&self, at: SegmentAt) {
        let mut queue = lock(&self.waiting);
        let first = queue.commits.is_empty();
        queue.commits.insert(at);
        drop(queue);
        if first {
            self.wake();
        }
    }

    /// Has the task look at the queue again.
    pub fn wake(&self) {
        self.wake.notify_one();
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use tokio::io::AsyncReadExt;
    use walrus_common::platform::net::{bind, connect};
    use walrus_common::types::Durability;
    use walrus_store::{Observer, SegmentSpec, SplitPolicy, Store, StoreConfig};

    use super::*;
    use crate::log::replication::messages::APPEND_HEAD_BYTES;

    /// Keeps the last batch that was submitted.
    #[derive(Debug, Default)]
    struct Keep(Mutex<Option<Arc<Batch>>>);

    impl Observer for Keep {
        fn submitted(&self, _: &Segment, batch: &Arc<Batch>) {
            *lock(&self.0) = Some(Arc::clone(batch));
        }
        fn progressed(&self, _: &Segment) {}
    }

    /// A segment and a batch of it.
    fn batch() -> (tempfile::TempDir, Store, Segment, Arc<Batch>) {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
        let uid = SegmentUid { partition_id: 1, number: 1 };
        let spec = SegmentSpec {
            uid,
            epoch: 1,
            durability: Durability::PageCache,
            segment_entries: 9,
            segment_bytes: 1 << 20,
        };
        let keep = Arc::new(Keep::default());
        let segment = store.create_observed(spec, Arc::<Keep>::clone(&keep));
        segment.try_append(&[b"x"], SplitPolicy::AllOrNone).expect("there is room");
        segment.wait_local_end_blocking(1).expect("written");
        let batch = lock(&keep.0).take().expect("submitted");
        (dir, store, segment, batch)
    }

    #[tokio::test]
    async fn a_batch_for_which_nobody_waits_goes_with_the_next_one_for_which_somebody_does() {
        let (_dir, _store, segment, batch) = batch();
        let at = SegmentAt { uid: segment.spec().uid, epoch: 1 };
        let listener = bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let (stream, accepted) = tokio::join!(connect(&address), listener.accept());
        let mut other_end = accepted.expect("accepts").0;
        let queue = ReplicaQueue::new(2, 64 << 20);
        assert!(!queue.push_batch(&segment, at, &batch, true), "there is no connection");

        queue.connect(&Arc::new(stream.expect("connects")));
        assert!(queue.push_batch(&segment, at, &batch, false));
        queue.send_due();
        assert!(queue.due().is_some(), "it waits for company");
        assert!(queue.push_batch(&segment, at, &batch, true));
        queue.send_due();
        assert_eq!(queue.due(), None, "both are sent");
        let each = APPEND_HEAD_BYTES + batch.total_bytes();
        other_end.read_exact(&mut vec![0; 2 * each]).await.expect("both come");

        assert!(queue.push_batch(&segment, at, &batch, false));
        queue.hurry();
        assert!(queue.send().expect("sent"), "by the stream's task");
        other_end.read_exact(&mut vec![0; each]).await.expect("it comes");
    }
}
