//! Tests of appends and of the limits of a segment.

use super::*;

pub fn appended_records_are_read_back(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    if !config.disable_io_uring && cfg!(target_os = "linux") {
        assert_eq!(store.backend(), "io_uring");
    }
    let segment = store.create(spec(1, Durability::PageCache));
    let mut next = 0;
    for size in [1, 2, 500, 3000, 1, 70] {
        let appended = append(&segment, next..next + size);
        assert_eq!((appended.first_index, appended.count), (next, size));
        next += size;
    }
    assert_eq!(segment.next_index(), next);
    segment.wait_local_end_blocking(next).unwrap();
    expect(&segment, 0..next);
}

pub fn synced_small_and_large_batches_are_read_back(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let segments: Vec<Segment> = (1..=5).map(|partition| store.create(spec(partition, Durability::Synced))).collect();
    std::thread::scope(|scope| {
        for segment in &segments {
            scope.spawn(|| {
                for index in 0..50 {
                    append_durably(segment, index..index + 1);
                }
                append_durably(segment, 50..1000);
                append_durably(segment, 1000..1001);
            });
        }
    });
    for segment in &segments {
        expect(segment, 0..1001);
    }
}

pub fn an_append_is_atomic_or_takes_what_fits(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let limited = SegmentSpec { segment_entries: 10, ..spec(1, Durability::PageCache) };
    let records: Vec<&[u8]> = vec![b"x"; 8];
    let segment = store.create(limited);
    assert!(!segment.append_blocking(&records, SplitPolicy::UpToLimit).unwrap().full);
    let second = segment.append_blocking(&records, SplitPolicy::UpToLimit).unwrap();
    assert_eq!((second.first_index, second.count, second.full), (8, 2, true));
    let segment = store.create(SegmentSpec { uid: SegmentUid { partition_id: PartitionId(2), number: 1 }, ..limited });
    segment.append_blocking(&records, SplitPolicy::AllOrNone).unwrap();
    let second = segment.append_blocking(&records, SplitPolicy::AllOrNone).unwrap();
    assert_eq!((second.first_index, second.count, second.full), (8, 8, true));
    segment.wait_local_end_blocking(16).unwrap();
}

pub fn limits_close_the_segment(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let segment = store.create(SegmentSpec { segment_bytes: 100_000, ..spec(1, Durability::PageCache) });
    let mut next = 0;
    while !append(&segment, next..next + 1).full {
        next += 1;
        assert!(next < 1000, "100 kB are full before 1,000 records");
    }
    assert!(matches!(segment.try_append(&[b"late"], SplitPolicy::UpToLimit), Err(StoreError::Closed)));
    segment.wait_local_end_blocking(next + 1).unwrap();
    assert!(segment.size_bytes() >= 100_000);
}
