//! The evicted records that a node holds in memory, and those that it is loading.
//!
//! Consumers may want more chunks at once than fit. A plain LRU cache would then drop each chunk before its consumer
//! came back for it, and no consumer would make progress. Loads therefore wait for memory in order, and a chunk keeps
//! its memory while a consumer is working through it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use walrus_common::types::{Offset, PartitionId};
use walrus_store::sealed::Extent;

use crate::error::BrokerError;

/// The usual size of a chunk. It is larger if it ends with a large batch.
pub const CHUNK_BYTES: u64 = if cfg!(feature = "sim") { 512 } else { 4 << 20 };
/// Memory for all chunks. A single chunk that is larger takes all of it.
pub(super) const BYTES_MAX: usize = if cfg!(feature = "sim") { 32 << 10 } else { 48 << 20 };
/// The least that a chunk is charged. It also bounds their number, and so the cost of choosing one to drop.
const OVERHEAD_BYTES: u64 = CHUNK_BYTES / 64;
/// How long a chunk waits for its consumer's next read while others need the memory.
const PROTECTION: Duration = Duration::from_secs(1);
/// How long it can be protected in all. Otherwise a consumer that repeats its reads could keep the memory for good.
const PROTECTION_MAX: Duration = Duration::from_secs(8);
/// A chunk or a failure that no reader has asked for in this time is dropped.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Interval at which the first waiting load looks for chunks that are no longer protected.
const MEMORY_CHECK: Duration = Duration::from_millis(5);
/// Maximum number of loads that are running or waiting.
const LOADS_MAX: usize = 4096;
/// Maximum number of loads that are running. It bounds the memory of the manifests and trailers that they read.
const RUNNING_MAX: usize = 16;

/// A partition, and the offset of one of its evicted records.
pub type Key = (PartitionId, Offset);

/// Consecutive batches of an evicted segment, as the bucket has returned them. A read verifies those that it returns.
pub struct Chunk {
    /// The base offset of the segment.
    pub base_offset: Offset,
    pub extent: Extent,
    pub bytes: Bytes,
    /// The first offsets of the next few chunks.
    pub ahead: Vec<Offset>,
    pub _memory: OwnedSemaphorePermit,
}

impl Chunk {
    pub fn offsets(&self) -> Range<Offset> {
        self.base_offset + self.extent.records.start..self.base_offset + self.extent.records.end
    }
}

/// What the cache has for an offset.
pub enum Lookup {
    Ready(Arc<Chunk>),
    /// The last load has failed. The next lookup starts another one.
    Failed(BrokerError),
    /// A load is in progress, or too many others are.
    Loading,
    /// The caller must load the chunk, and then call [`Chunks::finish_load`].
    Missing,
}

struct Cached {
    chunk: Arc<Chunk>,
    loaded: Instant,
    used: Instant,
    /// A read has reached its end.
    is_finished: bool,
}

impl Cached {
    fn is_protected(&self) -> bool {
        !self.is_finished && self.used.elapsed() < PROTECTION && self.loaded.elapsed() < PROTECTION_MAX
    }
}

#[derive(Default)]
struct Contents {
    /// By the chunk's first offset.
    ready: BTreeMap<Key, Cached>,
    /// By the offset that was asked for. A load that has failed stays until a reader has seen its error.
    loads: BTreeMap<Key, Option<(BrokerError, Instant)>>,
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
    /// Looks for the chunk with a record, on behalf of a reader.
    pub fn find(&self, key: Key) -> Lookup {
        let mut contents = self.contents.lock();
        if let Some(cached) = contents.holder(key) {
            cached.used = Instant::now();
            return Lookup::Ready(Arc::clone(&cached.chunk));
        }
        if let Some(Some((error, _))) = contents.loads.get(&key).cloned() {
            contents.loads.remove(&key);
            return Lookup::Failed(error);
        }
        if contents.begin_load(key) { Lookup::Missing } else { Lookup::Loading }
    }

    /// Returns true if the caller should load a chunk in advance, and then call [`Chunks::finish_load`]. That never
    /// delays the loads that a reader is waiting for.
    pub fn begin_prefetch(&self, key: Key) -> bool {
        let mut contents = self.contents.lock();
        contents.loads.len() < RUNNING_MAX / 2 && contents.holder(key).is_none() && contents.begin_load(key)
    }

    /// Ends a load. `Ok(None)` means that it was given up.
    pub fn finish_load(&self, key: Key, result: Result<Option<Chunk>, BrokerError>) {
        let now = Instant::now();
        let mut contents = self.contents.lock();
        contents.loads.remove(&key);
        match result {
            Ok(Some(chunk)) => {
                let first = (key.0, chunk.offsets().start);
                let cached = Cached { chunk: Arc::new(chunk), loaded: now, used: now, is_finished: false };
                contents.ready.insert(first, cached);
            }
            Ok(None) => {}
            Err(error) => _ = contents.loads.insert(key, Some((error, now))),
        }
    }

    /// Records that a read has reached the end of the chunk with this record, so that its memory may be taken.
    pub fn release(&self, key: Key) {
        if let Some(cached) = self.contents.lock().holder(key) {
            cached.is_finished = true;
        }
    }

    /// Drops the chunk that starts with this record.
    pub fn discard(&self, first: Key) {
        self.contents.lock().ready.remove(&first);
    }

    /// Drops what no reader is using. Call it periodically.
    pub fn drop_idle(&self) {
        let mut contents = self.contents.lock();
        contents.ready.retain(|_, cached| cached.used.elapsed() < IDLE_MAX);
        contents.loads.retain(|_, failure| failure.as_ref().is_none_or(|(_, at)| at.elapsed() < IDLE_MAX));
    }

    /// Waits for the memory of a chunk that a reader needs now.
    pub async fn reserve(&self, bytes: u64) -> OwnedSemaphorePermit {
        let _first = self.waiting.lock().await;
        loop {
            if let Some(memory) = self.take_memory(bytes, |cached| !cached.is_protected()) {
                return memory;
            }
            tokio::time::sleep(MEMORY_CHECK).await;
        }
    }

    /// Returns the memory for a chunk that is loaded in advance, unless that would cost another one that is in use.
    pub fn try_reserve(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let _first = self.waiting.try_lock().ok()?;
        self.take_memory(bytes, |cached| cached.is_finished || cached.used.elapsed() > IDLE_MAX / 2)
    }

    /// Drops chunks that `may_drop` until the memory is free: first those that were read to their end, and then the
    /// least recently used.
    fn take_memory(&self, bytes: u64, may_drop: impl Fn(&Cached) -> bool) -> Option<OwnedSemaphorePermit> {
        let permits = bytes.max(OVERHEAD_BYTES).min(BYTES_MAX as u64) as u32;
        loop {
            if let Ok(memory) = Arc::clone(&self.memory).try_acquire_many_owned(permits) {
                return Some(memory);
            }
            let mut contents = self.contents.lock();
            let candidates = contents.ready.iter().filter(|(_, cached)| may_drop(cached));
            let victim = *candidates.min_by_key(|(_, cached)| (!cached.is_finished, cached.used))?.0;
            contents.ready.remove(&victim);
        }
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use futures_util::FutureExt;
    use walrus_common::types::SegmentUid;

    use super::*;
    use crate::error::ErrorKind;

    const ID: PartitionId = PartitionId(1);
    const HALF: u64 = BYTES_MAX as u64 / 2;

    /// Loads a chunk of ten records that takes half of the memory.
    async fn load(chunks: &Chunks, first: u64) {
        let key = (ID, Offset(first));
        assert!(matches!(chunks.find(key), Lookup::Missing) && matches!(chunks.find(key), Lookup::Loading));
        let extent = Extent::new(SegmentUid { partition_id: ID, number: 1 }, first..first + 10, 0..HALF);
        let memory = chunks.reserve(HALF).await;
        let chunk = Chunk { base_offset: Offset(0), extent, bytes: Bytes::new(), ahead: Vec::new(), _memory: memory };
        assert_eq!(chunk.offsets(), key.1..key.1 + 10);
        chunks.finish_load(key, Ok(Some(chunk)));
    }

    fn cached(chunks: &Chunks) -> Vec<u64> {
        chunks.contents.lock().ready.keys().map(|(_, offset)| offset.0).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_chunk_keeps_its_memory_until_it_is_read_or_has_waited_long_enough() {
        let chunks = Chunks::default();
        let start = Instant::now();
        load(&chunks, 0).await;
        load(&chunks, 10).await;
        assert!(chunks.try_reserve(HALF).is_none() && chunks.reserve(HALF).now_or_never().is_none());
        assert!(matches!(chunks.find((PartitionId(2), Offset(19))), Lookup::Missing));

        chunks.release((ID, Offset(19)));
        load(&chunks, 20).await;
        assert_eq!((cached(&chunks), start.elapsed()), (vec![0, 20], Duration::ZERO));

        tokio::time::advance(PROTECTION / 2).await;
        assert!(matches!(chunks.find((ID, Offset(9))), Lookup::Ready(_)));
        load(&chunks, 30).await;
        assert!((PROTECTION..PROTECTION + 2 * MEMORY_CHECK).contains(&start.elapsed()));
        assert_eq!(cached(&chunks), [0, 30], "the least recently used one goes");
        assert!(!chunks.begin_prefetch((ID, Offset(35))) && chunks.begin_prefetch((ID, Offset(40))));

        tokio::time::advance(IDLE_MAX / 2).await;
        assert!(chunks.try_reserve(HALF).is_some());
        chunks.drop_idle();
        assert_eq!(cached(&chunks), [30]);
        tokio::time::advance(IDLE_MAX / 2).await;
        chunks.drop_idle();
        assert_eq!(chunks.memory.available_permits(), BYTES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn reads_protect_a_chunk_only_for_a_limited_time() {
        let chunks = Chunks::default();
        let start = Instant::now();
        load(&chunks, 0).await;
        while chunks.reserve(2 * HALF).now_or_never().is_none() {
            tokio::time::advance(PROTECTION / 2).await;
            assert!(matches!(chunks.find((ID, Offset(0))), Lookup::Ready(_)) && start.elapsed() <= PROTECTION_MAX);
        }
        assert_eq!(start.elapsed(), PROTECTION_MAX);
    }

    #[test]
    fn a_failure_is_reported_once_and_then_the_load_is_repeated() {
        let chunks = Chunks::default();
        let key = (ID, Offset(0));
        assert!(matches!(chunks.find(key), Lookup::Missing));
        chunks.finish_load(key, Err(BrokerError::new(ErrorKind::Timeout, "")));
        assert!(matches!(chunks.find(key), Lookup::Failed(_)) && matches!(chunks.find(key), Lookup::Missing));
    }
}
