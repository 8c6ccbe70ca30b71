//! The evicted records that a node holds in memory, and those that it is loading.
//!
//! Consumers may want more chunks at once than fit, and may come back for theirs only after minutes. A plain LRU cache
//! would then download each chunk many times before it is read. Three rules prevent that:
//!
//! - A reader's first chunk has the size of its request. Later ones, with those that are loaded ahead, are at most as
//!   large as all that it has read without a pause.
//! - A load waits for memory only briefly. It is repeated if its reader is still there.
//! - Unread records are dropped only in exchange for [`READ_PER_DROPPED`] times as many that were read, or if the cache
//!   has stalled, because its chunks are abandoned.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use walrus_common::types::{Offset, PartitionId};
use walrus_context::error::BrokerError;
use walrus_store::sealed::Extent;

/// The size of a sequential reader's chunks. One is larger only if it consists of a single large batch.
pub const CHUNK_BYTES: u64 = if cfg!(feature = "sim") { 512 } else { 4 << 20 };
/// The size of a chunk for a small request.
const CHUNK_BYTES_MIN: u64 = CHUNK_BYTES / 16;
/// Memory for all chunks. A single chunk that is larger takes all of it.
pub(super) const BYTES_MAX: usize = if cfg!(feature = "sim") { 32 << 10 } else { 48 << 20 };
/// Minimum memory that is charged for a chunk. This also bounds the number of chunks, and so the cost of the scan that
/// chooses one to drop.
const OVERHEAD_BYTES: u64 = CHUNK_BYTES / 64;
/// A chunk with unread records is not dropped for this long after its last use, even if other loads need the memory.
const PROTECTION: Duration = Duration::from_secs(1);
/// Maximum time after its load for which a chunk is protected. Otherwise a consumer that keeps reading the same records
/// could hold the memory forever.
const PROTECTION_MAX: Duration = Duration::from_secs(8);
/// A failure, or a chunk that has been read, is dropped if no reader has asked for it in this time.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Bytes that must have been read for each unread byte that is dropped.
const READ_PER_DROPPED: u64 = 4;
/// How long a load waits for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_millis(200);
/// The cache has stalled if nothing was read for this long, and may then drop unread chunks. This must exceed
/// [`MEMORY_TIMEOUT`]: a fetch can leave loads behind that still wait for memory, and those must time out before they
/// could declare a stall and drop the chunks that the same consumer is about to read.
const STALLED_AFTER: Duration = Duration::from_millis(300);
/// Interval at which the first waiting load looks for chunks that are no longer protected.
const MEMORY_CHECK: Duration = Duration::from_millis(5);
/// Maximum number of loads that are running or waiting.
const LOADS_MAX: usize = 4096;
/// Maximum number of loads that are running. It bounds the memory of the manifests and trailers that they read.
const RUNNING_MAX: usize = 16;

/// A partition, and the offset of one of its evicted records.
pub(crate) type Key = (PartitionId, Offset);

/// A chunk that is to be loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// The offset of a record that it must hold.
    pub offset: Offset,
    pub bytes: u64,
    /// Size of the chunks that its reader has read directly before it.
    pub preceding_bytes: u64,
}

/// Consecutive batches of an evicted segment, as the bucket has returned them. A read verifies those that it returns.
pub(crate) struct Chunk {
    /// The base offset of the segment.
    pub base_offset: Offset,
    pub extent: Extent,
    pub bytes: Bytes,
    /// See [`Wanted::preceding_bytes`].
    pub preceding_bytes: u64,
    /// The chunks to load once this one is being read.
    pub ahead: Vec<Wanted>,
    pub _memory: OwnedSemaphorePermit,
}

impl Chunk {
    pub(crate) fn offsets(&self) -> Range<Offset> {
        self.base_offset + self.extent.records.start..self.base_offset + self.extent.records.end
    }

    fn size(&self) -> u64 {
        self.extent.bytes.end - self.extent.bytes.start
    }
}

/// What the cache has for an offset.
pub(crate) enum Lookup {
    Ready(Arc<Chunk>),
    /// The last load has failed. The next lookup starts another one.
    Failed(BrokerError),
    /// A load is in progress, or too many others are.
    Loading,
    /// The caller must load the chunk, and then call [`Chunks::finish_load`].
    Missing(Wanted),
}

struct Cached {
    chunk: Arc<Chunk>,
    loaded: Instant,
    used: Instant,
    /// Estimated size of the records after the furthest read.
    unread_bytes: u64,
}

impl Cached {
    fn is_protected(&self) -> bool {
        self.used.elapsed() < PROTECTION && self.loaded.elapsed() < PROTECTION_MAX
    }
}

#[derive(Default)]
struct Contents {
    /// By the chunk's first offset.
    ready: BTreeMap<Key, Cached>,
    /// By the offset that was asked for. A load that has failed stays until a reader has seen its error.
    loads: HashMap<Key, Option<(BrokerError, Instant)>>,
    /// Number of unread bytes that may be dropped. It grows by one for every `READ_PER_DROPPED` bytes that are read.
    credit_bytes: u64,
    /// When unread records were last read, or dropped because of a stall.
    progressed_at: Option<Instant>,
}

pub struct Chunks {
    contents: Mutex<Contents>,
    /// One permit per byte. A chunk holds its permits for as long as the cache or a read has it.
    memory: Arc<Semaphore>,
    /// Queues the loads that wait for memory.
    waiting: AsyncMutex<()>,
    pub running: Semaphore,
}

impl Default for Chunks {
    fn default() -> Self {
        Chunks {
            contents: Mutex::default(),
            memory: Arc::new(Semaphore::new(BYTES_MAX)),
            waiting: AsyncMutex::default(),
            running: Semaphore::new(RUNNING_MAX),
        }
    }
}

impl Contents {
    fn holder(&mut self, key: Key) -> Option<&mut Cached> {
        let (first, cached) = self.ready.range_mut(..=key).next_back()?;
        (first.0 == key.0 && cached.chunk.offsets().contains(&key.1)).then_some(cached)
    }

    /// Registers a load, unless there is one already or there are too many.
    fn begin_load(&mut self, key: Key) -> bool {
        let begins = self.loads.len() < LOADS_MAX && !self.loads.contains_key(&key);
        if begins {
            self.loads.insert(key, None);
        }
        begins
    }
}

impl Chunks {
    /// Looks for the chunk with a record, on behalf of a reader that asks for `request_bytes`.
    pub(crate) fn find(&self, key: Key, request_bytes: usize) -> Lookup {
        let mut contents = self.contents.lock();
        if let Some(cached) = contents.holder(key) {
            cached.used = Instant::now();
            return Lookup::Ready(Arc::clone(&cached.chunk));
        }
        if let Some(Some((error, _))) = contents.loads.get(&key).cloned() {
            contents.loads.remove(&key);
            return Lookup::Failed(error);
        }
        if !contents.begin_load(key) {
            return Lookup::Loading;
        }
        let preceding = key.1.0.checked_sub(1).and_then(|before| contents.holder((key.0, Offset(before))));
        let preceding_bytes = preceding.map_or(0, |cached| cached.chunk.preceding_bytes + cached.chunk.size());
        let bytes = preceding_bytes.max(request_bytes as u64).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES);
        Lookup::Missing(Wanted { offset: key.1, bytes, preceding_bytes })
    }

    /// Returns true if the caller should load a chunk in advance, and then call [`Chunks::finish_load`]. That never
    /// delays the loads that a reader is waiting for.
    pub(crate) fn begin_prefetch(&self, key: Key) -> bool {
        let mut contents = self.contents.lock();
        contents.loads.len() < RUNNING_MAX / 2 && contents.holder(key).is_none() && contents.begin_load(key)
    }

    /// Ends a load. `Ok(None)` means that it was given up.
    pub(crate) fn finish_load(&self, key: Key, result: Result<Option<Chunk>, BrokerError>) {
        let now = Instant::now();
        let mut contents = self.contents.lock();
        contents.loads.remove(&key);
        match result {
            Ok(Some(chunk)) => {
                let first = (key.0, chunk.offsets().start);
                let cached = Cached { unread_bytes: chunk.size(), chunk: Arc::new(chunk), loaded: now, used: now };
                contents.ready.insert(first, cached);
            }
            Ok(None) => {}
            Err(error) => _ = contents.loads.insert(key, Some((error, now))),
        }
    }

    /// Records that a reader has read the chunk that contains `key` up to the offset `next`.
    pub(crate) fn record_read(&self, key: Key, next: Offset) {
        let mut contents = self.contents.lock();
        let Some(cached) = contents.holder(key) else { return };
        let Range { start, end } = cached.chunk.offsets();
        let unread_bytes =
            (u128::from(cached.chunk.size()) * u128::from(end.since(next))).div_ceil(u128::from(end - start));
        let read_bytes = cached.unread_bytes.saturating_sub(unread_bytes as u64);
        cached.unread_bytes -= read_bytes;
        if read_bytes > 0 {
            let credit_max = BYTES_MAX as u64 / READ_PER_DROPPED;
            contents.credit_bytes = credit_max.min(contents.credit_bytes + read_bytes / READ_PER_DROPPED);
            contents.progressed_at = Some(Instant::now());
        }
    }

    /// Drops the chunk that starts with this record.
    pub(crate) fn discard(&self, first: Key) {
        self.contents.lock().ready.remove(&first);
    }

    /// Drops the fully read chunks and the failed loads that have been idle for `IDLE_MAX`. Call it periodically.
    pub fn drop_idle(&self) {
        let mut contents = self.contents.lock();
        contents.ready.retain(|_, cached| cached.unread_bytes > 0 || cached.used.elapsed() < IDLE_MAX);
        contents.loads.retain(|_, failure| failure.as_ref().is_none_or(|(_, at)| at.elapsed() < IDLE_MAX));
        walrus_bucket::pool::release_idle();
    }

    /// Returns the memory for a chunk that a reader needs now, or `None` if there is none within [`MEMORY_TIMEOUT`].
    pub(crate) async fn reserve(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let reserve = async {
            let _first = self.waiting.lock().await;
            // The first attempt must not drop chunks because of a stall. The request that started this load may be
            // about to read other cached chunks, which would show that they are not abandoned.
            let mut has_waited = false;
            loop {
                if let Some(memory) = self.take_memory(bytes, has_waited) {
                    return memory;
                }
                tokio::time::sleep(MEMORY_CHECK).await;
                has_waited = true;
            }
        };
        tokio::time::timeout(MEMORY_TIMEOUT, reserve).await.ok()
    }

    /// Returns the memory for a chunk that is loaded in advance, unless a reader is waiting for memory.
    pub(crate) fn try_reserve(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let _first = self.waiting.try_lock().ok()?;
        self.take_memory(bytes, false)
    }

    /// Drops chunks until the memory is free: first those that were read, and then the least recently used.
    fn take_memory(&self, bytes: u64, may_end_stall: bool) -> Option<OwnedSemaphorePermit> {
        let mut contents = self.contents.lock();
        let is_stalled = may_end_stall && contents.progressed_at.is_none_or(|at| at.elapsed() >= STALLED_AFTER);
        loop {
            if let Ok(memory) = Arc::clone(&self.memory).try_acquire_many_owned(permits_for(bytes)) {
                return Some(memory);
            }
            let may_drop = |cached: &Cached| {
                cached.unread_bytes == 0
                    || !cached.is_protected() && (is_stalled || cached.unread_bytes <= contents.credit_bytes)
            };
            let candidates = contents.ready.iter().filter(|(_, cached)| may_drop(cached));
            let victim = *candidates.min_by_key(|(_, cached)| (cached.unread_bytes > 0, cached.used))?.0;
            let unread_bytes = contents.ready.remove(&victim).map_or(0, |cached| cached.unread_bytes);
            match contents.credit_bytes.checked_sub(unread_bytes) {
                Some(left) => contents.credit_bytes = left,
                None => contents.progressed_at = Some(Instant::now()),
            }
        }
    }
}

/// Returns the memory that a chunk of this size is charged.
pub(crate) fn permits_for(bytes: u64) -> u32 {
    bytes.max(OVERHEAD_BYTES).min(BYTES_MAX as u64) as u32
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use walrus_common::types::SegmentUid;
    use walrus_context::error::ErrorKind;

    use super::*;

    const ID: PartitionId = PartitionId(1);
    const HALF: u64 = BYTES_MAX as u64 / 2;

    fn key(offset: u64) -> Key {
        (ID, Offset(offset))
    }

    /// Loads a chunk of ten records, and asks again for as long as there is no memory.
    async fn load(chunks: &Chunks, first: u64, bytes: u64) -> Wanted {
        let Lookup::Missing(wanted) = chunks.find(key(first), 0) else { panic!("the chunk is known") };
        assert!(matches!(chunks.find(key(first), 0), Lookup::Loading));
        let memory = loop {
            if let Some(memory) = chunks.reserve(bytes).await {
                break memory;
            }
        };
        let chunk = Chunk {
            base_offset: Offset(0),
            extent: Extent::new(SegmentUid { partition_id: ID, number: 1 }, first..first + 10, 0..bytes),
            bytes: Bytes::new(),
            preceding_bytes: wanted.preceding_bytes,
            ahead: Vec::new(),
            _memory: memory,
        };
        chunks.finish_load(key(first), Ok(Some(chunk)));
        wanted
    }

    fn cached(chunks: &Chunks) -> Vec<u64> {
        chunks.contents.lock().ready.keys().map(|(_, offset)| offset.0).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_grow_with_what_their_reader_has_read() {
        let chunks = Chunks::default();
        let mut sizes = vec![load(&chunks, 0, CHUNK_BYTES_MIN).await.bytes];
        for first in (10..70).step_by(10) {
            let bytes = sizes.iter().sum::<u64>().min(CHUNK_BYTES);
            sizes.push(load(&chunks, first, bytes).await.bytes);
        }
        assert_eq!(sizes, [1, 1, 2, 4, 8, 16, 16].map(|factor| factor * CHUNK_BYTES_MIN));
        let elsewhere = chunks.find((PartitionId(2), Offset(70)), 1 << 20);
        assert!(matches!(elsewhere, Lookup::Missing(Wanted { bytes: 1_048_576, preceding_bytes: 0, .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_chunk_waits_for_a_slow_reader_and_a_read_one_gives_way_at_once() {
        let chunks = Chunks::default();
        load(&chunks, 0, HALF).await;
        load(&chunks, 10, HALF).await;
        tokio::time::advance(100 * IDLE_MAX).await;
        chunks.drop_idle();
        chunks.record_read(key(10), Offset(11));
        assert!(chunks.reserve(HALF).await.is_none() && chunks.try_reserve(HALF).is_none());
        assert_eq!(cached(&chunks), [0, 10]);

        chunks.record_read(key(11), Offset(20));
        assert!(chunks.try_reserve(HALF).is_some());
        assert!(!chunks.begin_prefetch(key(5)) && chunks.begin_prefetch(key(10)));
        chunks.record_read(key(0), Offset(10));
        chunks.drop_idle();
        assert_eq!(chunks.memory.available_permits(), BYTES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_chunks_give_way_one_per_stall_or_for_what_others_have_read() {
        const SIZE: u64 = BYTES_MAX as u64 / 8;
        let chunks = Chunks::default();
        let start = Instant::now();
        for first in (0..80).step_by(10) {
            load(&chunks, first, SIZE).await;
        }
        load(&chunks, 100, SIZE).await;
        assert!((PROTECTION..PROTECTION + 3 * MEMORY_CHECK).contains(&start.elapsed()));
        assert!(chunks.reserve(SIZE).await.is_none(), "the stall has just ended");
        for first in (100..).step_by(10).take(READ_PER_DROPPED as usize) {
            assert!(chunks.try_reserve(SIZE).is_none());
            chunks.record_read(key(first), Offset(first + 10));
            load(&chunks, first + 10, SIZE).await;
        }
        let memory = chunks.try_reserve(SIZE);
        assert!(memory.is_some() && chunks.try_reserve(SIZE).is_none());
        assert_eq!(cached(&chunks), [20, 30, 40, 50, 60, 70, 140]);
    }

    #[tokio::test(start_paused = true)]
    async fn reads_protect_a_chunk_only_for_a_limited_time() {
        let chunks = Chunks::default();
        let start = Instant::now();
        load(&chunks, 0, HALF).await;
        while chunks.reserve(2 * HALF).await.is_none() {
            assert!(matches!(chunks.find(key(0), 0), Lookup::Ready(_)));
        }
        assert!((PROTECTION_MAX..PROTECTION_MAX + MEMORY_TIMEOUT).contains(&start.elapsed()));
    }

    #[test]
    fn a_failure_is_reported_once_and_then_the_load_is_repeated() {
        let chunks = Chunks::default();
        assert!(matches!(chunks.find(key(0), 0), Lookup::Missing(_)));
        chunks.finish_load(key(0), Err(BrokerError::new(ErrorKind::Timeout, "")));
        assert!(matches!([0; 2].map(|_| chunks.find(key(0), 0)), [Lookup::Failed(_), Lookup::Missing(_)]));
    }
}
