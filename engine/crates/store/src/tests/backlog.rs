//! What reads from the device leave in the page cache. See [`crate::segment::backlog`].

use std::fs::File;
use std::io::{self, IoSlice};

use parking_lot::Mutex;
use walrus_common::platform::disk::CHUNK_BYTES;

use super::*;

const CHUNKS: u64 = 8;
/// Each record is a batch of its own.
const RECORD_BYTES: usize = 256 << 10;
const RECORDS: u64 = CHUNKS * CHUNK_BYTES / RECORD_BYTES as u64;

/// A disk with a page cache of its own, which a real one would not be on every file system.
#[derive(Debug, Default)]
struct CachingDisk {
    has_large_folios: bool,
    cache: Mutex<Cache>,
}

#[derive(Debug, Default)]
struct Cache {
    pages: std::collections::BTreeSet<u64>,
    loaded_pages: u64,
    loaded_chunks: u64,
}

fn pages(position: u64, length: u64) -> std::ops::Range<u64> {
    position / 4096..(position + length).div_ceil(4096)
}

impl Disk for CachingDisk {
    fn write(&self, file: &File, position: u64, pieces: &mut [IoSlice<'_>], _synced: bool) -> io::Result<()> {
        self.cache.lock().pages.extend(pages(position, pieces.iter().map(|piece| piece.len() as u64).sum()));
        RealDisk.write(file, position, pieces, false)
    }
    fn flush(&self, _file: &File) -> io::Result<()> {
        Ok(())
    }
    fn flush_up_to(&self, _file: &File, _end: u64) -> io::Result<()> {
        Ok(())
    }
    fn reserve(&self, _file: &File, _position: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }
    fn start_writeback(&self, _file: &File, _position: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }
    fn wait_for_writeback(&self, _file: &File, _position: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }
    fn read(&self, file: &File, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_ahead(file, position, buffer.len() as u64);
        RealDisk.read(file, position, buffer)
    }
    fn read_ahead(&self, _file: &File, position: u64, length: u64) {
        let cache = &mut *self.cache.lock();
        cache.loaded_pages += pages(position, length).filter(|page| cache.pages.insert(*page)).count() as u64;
    }
    fn load_chunk(&self, file: &File, position: u64) -> bool {
        assert!(position.is_multiple_of(CHUNK_BYTES));
        if self.has_large_folios {
            self.read_ahead(file, position, CHUNK_BYTES);
            self.cache.lock().loaded_chunks += 1;
        }
        self.has_large_folios
    }
    fn is_cached(&self, _file: &File, position: u64, length: usize) -> bool {
        let cache = self.cache.lock();
        pages(position, length as u64).all(|page| cache.pages.contains(&page))
    }
    fn evict(&self, _file: &File, position: u64, length: u64) {
        self.cache.lock().pages.retain(|page| !pages(position, length).contains(page));
    }
}

struct Fixture {
    segment: Segment,
    disk: Arc<CachingDisk>,
    file: File,
    _store: Store,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Writes an open segment, and evicts its first `cold` chunks.
    fn new(has_large_folios: bool, cold: u64) -> Self {
        let (dir, disk) =
            (tempfile::tempdir().unwrap(), Arc::new(CachingDisk { has_large_folios, ..Default::default() }));
        let store = Store::open_on(StoreConfig::new(dir.path()), Arc::<CachingDisk>::clone(&disk)).unwrap();
        let segment = store.create(spec(1, Durability::PageCache));
        for index in 0..RECORDS {
            segment.append_blocking(&[&vec![index as u8; RECORD_BYTES]], SplitPolicy::AllOrNone).unwrap();
            segment.wait_local_end_blocking(index + 1).unwrap();
        }
        let file = segment_file(&store, segment.spec().uid);
        disk.evict(&file, 0, cold * CHUNK_BYTES);
        disk.cache.lock().loaded_pages = 0;
        Fixture { segment, disk, file, _store: store, _dir: dir }
    }

    fn read(&self, index: u64) {
        let batches = self.segment.read(index, 1, 1).unwrap();
        assert_eq!(records_of(&batches[0]), [vec![index as u8; RECORD_BYTES]]);
    }

    fn read_all(&self) {
        (0..RECORDS).for_each(|index| self.read(index));
    }

    /// Returns `#` for each chunk that is wholly cached, and `.` for each other one.
    fn cached(&self) -> String {
        let is_cached = |chunk: u64| self.disk.is_cached(&self.file, (chunk * CHUNK_BYTES).max(DATA_START), 1 << 20);
        (0..CHUNKS).map(|chunk| if is_cached(chunk) { '#' } else { '.' }).collect()
    }

    fn loaded_bytes(&self) -> u64 {
        self.disk.cache.lock().loaded_pages * 4096
    }
}

#[test]
fn a_backlog_is_loaded_once_and_evicted_behind_its_reader_with_and_without_large_folios() {
    for has_large_folios in [true, false] {
        let fixture = Fixture::new(has_large_folios, CHUNKS);
        fixture.read_all();
        assert_eq!(fixture.cached(), "#.....##");
        assert_eq!(fixture.disk.cache.lock().loaded_chunks, if has_large_folios { CHUNKS - 1 } else { 0 });
        assert!(fixture.loaded_bytes() < CHUNKS * CHUNK_BYTES + 2 * RECORD_BYTES as u64);
    }
}

#[test]
fn pages_that_were_cached_before_stay_cached() {
    for (cold, expected) in [(0, "########"), (5, "#..#####")] {
        let fixture = Fixture::new(true, cold);
        fixture.read_all();
        assert_eq!(fixture.cached(), expected);
    }
}

#[test]
fn a_seek_loads_only_its_own_range_and_the_next() {
    let fixture = Fixture::new(true, CHUNKS);
    [40, 10, 25].into_iter().for_each(|index| fixture.read(index));
    assert!(fixture.loaded_bytes() < 7 * RECORD_BYTES as u64);
}

#[test]
fn a_consumer_just_behind_another_reads_from_the_cache() {
    let fixture = Fixture::new(true, CHUNKS);
    for index in 0..RECORDS {
        fixture.read(index);
        fixture.read(index.saturating_sub(6));
    }
    assert!(fixture.loaded_bytes() < CHUNKS * CHUNK_BYTES + 2 * RECORD_BYTES as u64);
}

#[test]
fn a_backlog_that_is_read_again_stays_cached() {
    let fixture = Fixture::new(true, CHUNKS);
    fixture.read_all();
    fixture.read_all();
    assert_eq!(fixture.cached(), "########");
}

/// Runs on the real page cache, whatever that supports.
#[test]
#[cfg(target_os = "linux")]
fn a_bit_flip_in_a_backlog_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    let segment = store.create(spec(1, Durability::PageCache));
    for index in 0..RECORDS {
        segment.append_blocking(&[&vec![7; RECORD_BYTES]], SplitPolicy::AllOrNone).unwrap();
        segment.wait_local_end_blocking(index + 1).unwrap();
    }
    let file = segment_file(&store, segment.spec().uid);
    file.write_all_at(&[6], 6 * CHUNK_BYTES + RECORD_BYTES as u64 / 4).unwrap();
    file.sync_all().unwrap();
    RealDisk.evict(&file, 0, (CHUNKS + 1) * CHUNK_BYTES);
    let is_corrupt = |index: &u64| segment.read_zero_copy(*index, 1, 1 << 19, RecordFormat::Plain).is_err();
    assert_eq!((0..RECORDS).filter(is_corrupt).count(), 1);
}

/// Reads from `next` on with large reads, up to the end or an error. Returns where it has stopped.
fn read_far(segment: &Segment, mut next: u64, end: u64) -> u64 {
    while next < end
        && let Ok(batches) = segment.read(next, end - next, 3 * RECORD_BYTES)
    {
        for record in batches.iter().flat_map(records_of) {
            assert!(record == vec![next as u8; RECORD_BYTES], "record {next} has changed");
            next += 1;
        }
    }
    next
}

#[test]
fn only_a_backlog_is_read_ahead_and_never_beyond_a_damaged_batch() {
    use std::os::unix::fs::FileExt;
    for (cold, damaged) in [(CHUNKS, 20), (CHUNKS, 21), (CHUNKS, 22), (0, 20)] {
        let fixture = Fixture::new(true, cold);
        let segment = &fixture.segment;
        let position = segment.inner().state().position_before(damaged) + 1000;
        fixture.file.write_all_at(&[0xff], position).unwrap();
        assert_eq!(read_far(segment, 0, 8), 8);
        let prepared = segment::read_ahead::read(segment.inner(), 8, 1, 1, segment::read_ahead::Access::Copying);
        assert_eq!(prepared.is_some(), cold > 0);
        assert_eq!(read_far(segment, 9, RECORDS), damaged);
        assert_eq!(read_far(segment, damaged + 1, RECORDS), RECORDS);
    }
}
