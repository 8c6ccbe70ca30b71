//! Tests of the buffer pool that all segments share.

use walrus_common::platform::disk::PIECES_MAX;

use super::*;
use crate::buffer::pool::CHUNK_BYTES;

pub fn many_partitions_share_a_small_pool(config: StoreConfig) {
    let store = Store::open(StoreConfig { pool_bytes: 512 * 1024, ..config }).unwrap();
    let segments: Vec<Segment> =
        (0..100).map(|partition| store.create(spec(partition, Durability::PageCache))).collect();
    std::thread::scope(|scope| {
        for half in segments.chunks(50) {
            scope.spawn(move || {
                for round in 0..20 {
                    for segment in half {
                        append(segment, round * 10..(round + 1) * 10);
                    }
                }
            });
        }
    });
    for segment in &segments {
        segment.wait_local_end_blocking(200).unwrap();
        expect(segment, 0..200);
    }
}

/// No append is awaited, so all of them are buffered before any is written.
pub fn thousands_of_partitions_have_records_pending_at_once(config: StoreConfig) {
    const PARTITIONS: u64 = 4000;
    let store = Store::open(config).unwrap();
    let segments: Vec<Segment> =
        (1..=PARTITIONS).map(|partition| store.create(spec(partition, Durability::PageCache))).collect();
    let record = record(7);
    for segment in &segments {
        segment.try_append(&[&record], SplitPolicy::AllOrNone).expect("the default pool fits all of them");
    }
    for segment in &segments {
        segment.wait_local_end_blocking(1).unwrap();
        assert_eq!(read_all(segment, 0).unwrap(), [&record[..]]);
    }
}

pub fn a_batch_with_more_chunks_than_the_iovec_limit_is_written(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let record = vec![b'x'; (PIECES_MAX + 10) * CHUNK_BYTES];
    for (partition, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        let segment = store.create(spec(partition, durability));
        append(&segment, 0..1);
        segment.append_blocking(&[&record], SplitPolicy::AllOrNone).unwrap();
        append_durably(&segment, 2..3);
        let found = read_all(&segment, 0).unwrap();
        assert_eq!(found.len(), 3);
        assert!(found[1] == record, "the same bytes");
    }
}

/// The write queue must not grow with the number of records written or segments deleted.
pub fn inline_writes_do_not_grow_the_queue(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let queue = &store.running.shared.queue;
    let segment = store.create(spec(1, Durability::PageCache));
    for index in 0..2_000 {
        append_durably(&segment, index..index + 1);
    }
    assert!(queue.len() <= 1, "{} entries for one segment", queue.len());
    for partition in 2..2_000 {
        let segment = store.create(spec(partition, Durability::PageCache));
        append_durably(&segment, 0..1);
        segment.abandon();
        store.remove(segment.spec().uid).unwrap();
    }
    assert!(queue.len() <= 1_024, "{} entries for segments that are gone", queue.len());
}

/// Records the name of the thread that starts a segment's first write.
#[derive(Debug, Default)]
struct FirstWriter(std::sync::OnceLock<String>);

impl Observer for FirstWriter {
    fn submitted(&self, _: &Segment, _: &Submitted) {
        self.0.get_or_init(|| std::thread::current().name().unwrap().to_owned());
    }

    fn progressed(&self, _: &Segment) {}
}

/// Otherwise the appends of a burst pile up in the pool, behind the writes in the ring.
pub fn only_synced_writes_go_to_the_ring(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let committer = if store.backend() == "io_uring" { "walrus-uring" } else { "walrus-commit" };
    for (partition, durability, expected) in
        [(1, Durability::PageCache, "walrus-write"), (2, Durability::Synced, committer)]
    {
        let writer = Arc::new(FirstWriter::default());
        let segment = store.create_observed(spec(partition, durability), Arc::<FirstWriter>::clone(&writer));
        // The segment has no file yet, so this thread must hand the batch over.
        append_durably(&segment, 0..1_000);

        let found = writer.0.get().unwrap();
        assert!(found.starts_with(expected), "{found} wrote a {durability:?} batch");
    }
}
