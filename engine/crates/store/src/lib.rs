//! The segment store: files of batches, group commit, recovery.
//!
//! ```text
//! Segment::try_append          Segment::wait_watermark        Segment::read
//!        │ copy, under a short lock         ▲ wakes once a batch      │ CRC checked
//!        ▼                                  │                         ▼
//!     batch ─▶ appender::Queue ─▶ uring / blocking / journal ─▶ segment file
//!                                                  background: writeback, flush, footer
//! ```
//!
//! What always holds here (`conformance.rs` checks it on every backend):
//! 1. A record below the watermark was written to the kernel (page-cache tier) or flushed to the
//!    device (synced tier) before the watermark passed it. Process memory never counts.
//! 2. Indices are dense and rise in the order of the appends; the watermark only rises.
//! 3. `read` returns records below the watermark only, byte for byte as they were appended.
//! 4. After the first failed write or flush a segment acknowledges nothing more.
//! 5. Recovery keeps every acknowledged record (of the tier's promise), cuts only what never was
//!    acknowledged, and reports damage instead of skipping it.

mod backend;
pub mod disk;
mod error;
pub mod format;
mod recovery;
mod replica;
mod segment;
mod waiters;
mod write;

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use walrus_common::platform::disk::{Disk, RealDisk};
use walrus_common::platform::lock::lock;
use walrus_common::records::RecordFormat;
use walrus_common::types::{DirectoryStamp, Durability, Member, SegmentUid};

use self::backend::threads::Threads;
pub use self::disk::health::Health;
use self::disk::segment_files::Files;
pub use self::disk::stall_detector::StallDetector;
pub use self::error::StoreError;
use self::recovery::data_dir::Identity;
use self::recovery::startup::{FlushedAtStart, Start};
use self::replica::fences::Fences;
pub use self::replica::raw_batches::{BatchError, EncodedBatches};
pub use self::replica::{Certainty, FencedReplica};
pub use self::segment::Segment;
use self::segment::state::State;
use self::write::background_fsync::Background;
pub use self::write::batch::Batch;
use self::write::buffer_pool::Pool;

/// Settings of a [`Store`].
#[derive(Debug, Clone)]
pub struct StoreConfig {
    /// Directory that holds everything; made if it is missing.
    pub data_dir: PathBuf,
    /// Use the blocking backend even where io_uring works.
    pub disable_io_uring: bool,
    /// Memory for batches that are not written yet, for the whole node. Default 64 MiB.
    pub pool_bytes: usize,
    /// How often data of the page-cache tier is flushed in the background. Default 5,000 ms.
    pub flush_interval_ms: u64,
    /// Leave every write to the store's threads, as if the kernel were holding writers back.
    #[cfg(test)]
    pub(crate) hand_over_always: bool,
}

impl StoreConfig {
    /// The defaults, in `data_dir`.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        StoreConfig {
            data_dir: data_dir.into(),
            disable_io_uring: false,
            pool_bytes: 64 * 1024 * 1024,
            flush_interval_ms: 5_000,
            #[cfg(test)]
            hand_over_always: false,
        }
    }
}

/// What a segment is, fixed at its opening.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentSpec {
    /// Its identity.
    pub uid: SegmentUid,
    /// Fences writers; stamped into each batch.
    pub epoch: u64,
    /// Tier of its acknowledgements.
    pub durability: Durability,
    /// It is full once it holds this many records.
    pub segment_entries: u64,
    /// It is full once it holds this many bytes of batches.
    pub segment_bytes: u64,
}

/// How much of an append may be taken when the segment's entry limit is in its midst.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SplitPolicy {
    /// All records in one batch, or none; may exceed the limit (the segment is full afterwards).
    AllOrNone,
    /// As many records as the segment has room for.
    UpToLimit,
}

/// Outcome of an append that was accepted (not yet durable: wait for the watermark).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// Index of the first record within the segment.
    pub first_index: u64,
    /// How many records were taken, from the front.
    pub count: u64,
    /// The limit is reached; the segment takes nothing more and wants to be rolled over.
    pub full: bool,
}

/// Hears what happens to a segment that other nodes hold copies of. Called by whichever thread
/// writes, without the segment's lock: it must not block.
pub trait Observer: Send + Sync + std::fmt::Debug {
    /// A batch is closed and about to be written. Called for one batch of a segment at a time, in
    /// their order.
    fn submitted(&self, segment: &Segment, batch: &Arc<Batch>);
    /// The watermark has moved, or the segment has failed.
    fn progressed(&self, segment: &Segment);
}

/// A run of consecutive records, as they lie on disk, CRC-checked.
#[derive(Debug, Clone)]
pub struct ReadBatch {
    /// How they are written.
    pub form: RecordFormat,
    /// Index within the segment of the first record in `records`. Record batches are read whole, so that the first one
    /// may begin before what was asked for.
    pub base_index: u64,
    /// Number of records.
    pub count: u64,
    /// When they were written, in milliseconds since 1970.
    pub time_ms: u64,
    /// The records.
    pub records: Bytes,
}

/// What recovery found in a segment that was open when the process ended.
#[derive(Debug, Clone)]
pub struct Recovered {
    /// Records that are there: the segment's length.
    pub count: u64,
    /// Epoch stamped in the last batch, 0 if there is none.
    pub epoch: u64,
    /// Acknowledged records may be missing beyond `count` (page-cache tier, the machine restarted).
    pub possible_loss: bool,
    /// Damaged index ranges below the flushed mark; reads there answer `Corrupt`.
    pub damaged: Vec<std::ops::Range<u64>>,
}

/// The store of one node. Cheap to clone; it stops when the last clone is dropped or after
/// [`Store::shutdown`]. Handles of segments may outlive it, but write nothing more.
#[derive(Clone, Debug)]
pub struct Store {
    running: Arc<Running>,
}

/// What the store's threads and segments share.
#[derive(Debug)]
pub(crate) struct Shared {
    disk: Arc<dyn Disk>,
    files: Files,
    fences: Fences,
    pool: Arc<Pool>,
    queue: write::group_commit::Queue,
    #[cfg(feature = "sim")]
    under_way: backend::sim::UnderWay,
    slow_writes: write::group_commit::SlowWrites,
    journal: write::journal::Journal,
    readers: segment::read::Readers,
    background: Background,
    settling: replica::clean_marker::Settling,
    health: Arc<Health>,
    flush_interval_ms: u64,
    /// A flush has failed, so this run cannot end cleanly.
    flush_failed: AtomicBool,
    /// Files that lack something on the device since then, perhaps.
    unsound: Mutex<HashSet<SegmentUid>>,
    /// The machine restarted since the last run, and that run did not end cleanly.
    machine_crashed: bool,
    /// What a file holds at the start is on the device: the machine has restarted, or the journal's replay
    /// has flushed these.
    flushed: FlushedAtStart,
}

impl Shared {
    /// May the page cache show more of the segment's file than is on the device? So it is after a failed flush.
    fn is_suspect(&self, uid: SegmentUid) -> bool {
        lock(&self.unsound).contains(&uid) || self.fences.get(uid).is_some_and(|entry| entry.damaged)
    }

    /// Is there space in the pool? If not, what fills it is written: it may belong to nobody who waits.
    /// (What becomes pending after this look is written too, see `Inner::hand_over`.)
    fn space(&self) -> Option<()> {
        if self.pool.has_space() {
            return Some(());
        }
        self.queue.write_pending();
        None
    }
}

/// The threads; stopped and joined once.
#[derive(Debug)]
struct Running {
    shared: Arc<Shared>,
    config: StoreConfig,
    backend: &'static str,
    identity: Identity,
    threads: Mutex<Option<Threads>>,
}

impl Store {
    /// Opens or creates the data directory, takes its lock, and replays the journal.
    pub fn open(config: StoreConfig) -> Result<Store, StoreError> {
        Self::open_on(config, Arc::new(RealDisk))
    }

    /// As [`Store::open`], on another disk than the real one.
    pub fn open_on(config: StoreConfig, disk: Arc<dyn Disk>) -> Result<Store, StoreError> {
        let store = Self::begin(config, disk)?;
        store.begun(None);
        Ok(store)
    }

    /// As [`Store::open_on`], for a directory that holds more than the store knows of: that has to bear
    /// [`Store::mark`] too, and then [`Store::begun`] is to be called.
    pub fn begin(config: StoreConfig, disk: Arc<dyn Disk>) -> Result<Store, StoreError> {
        let health = Arc::new(Health::default());
        let Start { identity, files, fences, flushed } = Start::new(&config, &disk, &health)?;
        let (queue, waking) = backend::threads::make_queue(&config, &*disk);
        let (background, tasks) = Background::new();
        let shared = Arc::new(Shared {
            disk,
            files,
            fences,
            pool: Arc::new(Pool::new(config.pool_bytes)),
            queue,
            #[cfg(feature = "sim")]
            under_way: backend::sim::UnderWay::default(),
            slow_writes: write::group_commit::SlowWrites::new(),
            journal: write::journal::Journal::new(config.data_dir.join("journal"), identity.journal_id()),
            readers: segment::read::Readers::default(),
            background,
            settling: replica::clean_marker::Settling::default(),
            health,
            flush_interval_ms: config.flush_interval_ms,
            flush_failed: AtomicBool::new(false),
            unsound: Mutex::default(),
            machine_crashed: identity.machine_crashed(),
            flushed,
        });
        #[cfg(test)]
        if config.hand_over_always {
            shared.slow_writes.pin();
        }
        let threads = Threads::start(&shared, waking, tasks);
        let threads = threads.map_err(|error| StoreError::io("starting the store's threads", error))?;
        let backend = threads.backend();
        let threads = Mutex::new(Some(threads));
        Ok(Store { running: Arc::new(Running { shared, config, backend, identity, threads }) })
    }

    /// Every file of the directory bears the mark of this run. `member`: as whom the node is one of a cluster.
    pub fn begun(&self, member: Option<Member>) {
        let Running { shared, config, identity, .. } = &*self.running;
        let marked = write::journal::mark(&config.data_dir.join("journal"), identity.journal_id(), &*shared.disk);
        identity.all_marked(marked.unwrap_or(false), member);
    }

    /// What all files of the directory bear.
    pub fn mark(&self) -> DirectoryStamp {
        self.running.identity.mark()
    }

    /// As whom the directory was last a member of a cluster.
    pub fn member(&self) -> Option<Member> {
        self.running.identity.member()
    }

    /// Random id made once with the data directory.
    pub fn disk_id(&self) -> u128 {
        self.running.identity.disk_id()
    }

    /// The backend in use: `io_uring` or `blocking`.
    pub fn backend(&self) -> &'static str {
        self.running.backend
    }

    /// Opens a new, empty segment for appends. Touches no file before the first append or
    /// [`Segment::make_file_ahead`].
    pub fn create(&self, spec: SegmentSpec) -> Segment {
        Segment::new(&self.running.shared, spec, 0, self.fresh_state(spec), None)
    }

    /// As [`Store::create`], for a segment that other nodes hold copies of too: its records are
    /// committed by [`Segment::commit`], not by being stored here.
    pub fn create_observed(&self, spec: SegmentSpec, observer: Arc<dyn Observer>) -> Segment {
        Segment::new(&self.running.shared, spec, 0, self.fresh_state(spec), Some(observer))
    }

    /// A recovery may have been faster than the opening: what was promised to it binds the new handle.
    fn fresh_state(&self, spec: SegmentSpec) -> State {
        let entry = self.running.shared.fences.get(spec.uid);
        let promised = entry.map_or(0, |entry| entry.promised);
        let settled = entry.is_some_and(|entry| entry.settled.is_some());
        State { loaded: true, promised, settled, ..State::default() }
    }

    /// Recovers a segment that an earlier run left open: cuts the torn tail, flushes what is
    /// there, and returns a handle that reads (appends answer `Closed`).
    pub fn recover(&self, spec: SegmentSpec) -> Result<(Segment, Recovered), StoreError> {
        recovery::recover(&self.running.shared, spec)
    }

    /// A handle to a segment that metadata shows sealed at `count`. Cheap: opens no file.
    pub fn sealed(&self, spec: SegmentSpec, count: u64) -> Segment {
        let segment = Segment::new(
            &self.running.shared,
            spec,
            count,
            // Nobody ends its file through this handle.
            State { sealed_count: Some(count), finishing: true, unfinished: true, ..State::default() },
            None,
        );
        segment.close();
        segment
    }

    /// Segments that have a file, in order of uid. For removing leftovers of deleted topics.
    pub fn list(&self) -> Result<Vec<SegmentUid>, StoreError> {
        self.running.shared.files.list().map_err(|error| StoreError::io("listing the segment files", error))
    }

    /// Removes a segment's file. Unknown ones are fine. Readers that are at it may fail.
    pub fn remove(&self, uid: SegmentUid) -> Result<(), StoreError> {
        self.running.shared.files.remove(uid).map_err(|error| StoreError::io(format!("removing segment {uid}"), error))
    }

    /// Gives up what the device cannot read of a segment's file, so that the rest can be opened: there is damage then, and
    /// the copy is in doubt. Reads all of it. Blocking I/O.
    pub fn salvage(&self, uid: SegmentUid) -> Result<(), StoreError> {
        recovery::salvage::salvage(&self.running.shared, uid)
    }

    /// Gives the file of a segment another name beside its own, which is returned: it stays there when the segment is removed,
    /// for people to look at.
    pub fn keep_aside(&self, uid: SegmentUid) -> Result<PathBuf, StoreError> {
        let kept = self.running.shared.files.keep_aside(uid);
        kept.map_err(|error| StoreError::io(format!("linking the file of segment {uid}"), error))
    }

    /// Waits until the pool has space again (see [`StoreError::PoolEmpty`]).
    pub async fn pool_available(&self) {
        let shared = &self.running.shared;
        shared.pool.waiters().until(|| shared.space()).await;
    }

    /// Bytes in the file of a segment; 0 if there is none.
    pub fn file_bytes(&self, uid: SegmentUid) -> u64 {
        std::fs::metadata(self.running.shared.files.path(uid)).map_or(0, |file| file.len())
    }

    /// Free bytes on the file system of the segments; 0 if that cannot be told.
    pub fn free_bytes(&self) -> u64 {
        disk::segment_files::free_bytes(self.running.shared.files.dir())
    }

    /// Whether the disk answers and takes records.
    pub fn health(&self) -> &Arc<Health> {
        &self.running.shared.health
    }

    /// If the disk takes no records, and it is time to look again, tries whether it does by now. True: it
    /// does from now on. Blocking I/O.
    pub fn try_again(&self) -> bool {
        let shared = &self.running.shared;
        let refused = |error| StoreError::shortage(&error).unwrap_or_else(|| StoreError::io("trying to write", error));
        shared.health.is_trial_due()
            && shared.health.note_trial(disk::health::try_out(&shared.files, &*shared.disk).map_err(refused))
    }

    /// Writes what is buffered, flushes everything, stops the threads. The next start knows that
    /// nothing was lost.
    pub fn shutdown(&self) {
        self.running.stop(true);
    }
}

impl Running {
    /// `in_order`: not merely dropped, as by a start that fails.
    fn stop(&self, in_order: bool) {
        let Some(threads) = lock(&self.threads).take() else { return };
        let flushed = threads.stop(&self.shared);
        // What a run before this one has written may be in nobody's care here.
        let all_flushed = || in_order && recovery::flush_all(&self.shared.files, &*self.shared.disk).is_ok();
        if flushed && (!self.identity.inherits_unflushed() || all_flushed()) {
            self.identity.end_run();
        }
        // Handles of segments may live on.
        self.shared.files.close();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop(false);
    }
}

#[cfg(test)]
mod tests;
