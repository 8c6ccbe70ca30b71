//! Tests of segment file creation, batch alignment and footers.

use super::*;
use crate::format::{BatchHeader, DATA_START, FOOTER_BYTES, Footer};

pub fn a_file_made_ahead_takes_appends_that_come_meanwhile(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let exists = |partition_id| store.running.shared.files.path(spec(partition_id, Durability::PageCache).uid).exists();
    for partition_id in 0..50 {
        let segment = store.create(spec(partition_id, Durability::PageCache));
        assert!(!exists(partition_id));
        std::thread::scope(|scope| {
            scope.spawn(|| segment.make_file_ahead());
            append_durably(&segment, 0..20);
        });
        append_durably(&segment, 20..40);
        segment.make_file_ahead();
        expect(&segment, 0..40);
    }
    let empty = store.create(spec(100, Durability::PageCache));
    empty.make_file_ahead();
    assert!(exists(100));
    let synced = store.create(spec(101, Durability::Synced));
    synced.make_file_ahead();
    assert!(!exists(101), "creating it would need an fsync");
    let closed = store.create(spec(102, Durability::PageCache));
    closed.abandon();
    closed.make_file_ahead();
    assert!(!exists(102), "it may have been removed already");
    crash(store);
    let store = Store::open(config).unwrap();
    let (_, recovered) = store.recover(spec(100, Durability::PageCache)).unwrap();
    assert_eq!(recovered.count, 0);
    let (recovered, found) = store.recover(spec(7, Durability::PageCache)).unwrap();
    assert_eq!(found.count, 40);
    expect(&recovered, 0..40);
}

pub fn large_batches_are_aligned_and_readers_never_see_the_padding(config: StoreConfig) {
    const RECORDS: u64 = 4_000;
    let store = Store::open(config.clone()).unwrap();
    let tail = {
        let segment = store.create(spec(1, Durability::PageCache));
        for index in 0..RECORDS {
            append(&segment, index..index + 1);
        }
        segment.wait_local_end_blocking(RECORDS).unwrap();
        expect(&segment, 0..RECORDS);
        segment.size_bytes()
    };
    let file = std::fs::read(store.running.shared.files.path(spec(1, Durability::PageCache).uid)).unwrap();
    let (mut position, mut ends, mut filled) = (DATA_START, Vec::new(), Vec::new());
    while position < tail {
        let header = BatchHeader::decode(&file[position as usize..]).unwrap();
        position += header.total_bytes();
        ends.push(position);
        filled.extend((header.filler > 0).then(|| header.end_index()));
    }
    // A writer thread may take any batch before it is padded, so only some are aligned.
    assert!(config.hand_over_always || ends.iter().any(|end| end % (256 * 1024) == 0), "{ends:?}");
    crash(store);
    let store = Store::open(config).unwrap();
    let (segment, found) = store.recover(spec(1, Durability::PageCache)).unwrap();
    assert_eq!((found.count, found.corrupt_ranges.len()), (RECORDS, 0));
    for end in filled {
        expect(&segment, end - 2..RECORDS);
    }
}

pub fn segments_that_end_together_all_get_footers_before_the_store_stops(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segments: Vec<Segment> =
        (1..=40).map(|partition_id| store.create(spec(partition_id, Durability::PageCache))).collect();
    let known: Vec<(Segment, bool)> = segments.iter().map(|segment| (segment.clone(), true)).collect();
    store.record_replicas(&known, None).unwrap();
    for segment in &segments {
        append_durably(segment, 0..20);
    }
    // The last one stays open.
    for segment in &segments[..39] {
        segment.end_at(20);
    }
    store.shutdown();
    drop(store);
    let store = Store::open(config).unwrap();
    let has_entry =
        |partition_id| store.running.shared.fences.get(spec(partition_id, Durability::PageCache).uid).is_some();
    for partition_id in 1..=39 {
        let bytes =
            std::fs::read(store.running.shared.files.path(spec(partition_id, Durability::PageCache).uid)).unwrap();
        let footer = Footer::decode(&bytes[bytes.len() - FOOTER_BYTES..]).unwrap();
        assert_eq!((footer.uid.partition_id, footer.count), (PartitionId(partition_id), 20));
        assert!(!has_entry(partition_id), "a finished segment needs no fence entry");
    }
    assert!(has_entry(40), "it may still be fenced");
}

pub fn a_file_that_cannot_be_made_ahead_is_made_by_the_first_write(config: StoreConfig) {
    let disk = Arc::new(FaultDisk::default());
    let store = Store::open_on(config, Arc::clone(&disk) as Arc<dyn Disk>).unwrap();
    let segment = store.create(spec(1, Durability::PageCache));
    disk.set(Fault::Write { errno: libc::ENOSPC, after_bytes: 10 });
    segment.make_file_ahead();
    disk.set(Fault::None);
    append_durably(&segment, 0..20);
    expect(&segment, 0..20);
}

#[test]
fn only_a_large_segment_overruns_its_limit_and_by_at_most_half() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    let open = |partition| {
        let segment = store.create(SegmentSpec { segment_entries: 32, ..spec(partition, Durability::PageCache) });
        segment.allow_overrun();
        segment
    };
    let (small, large, record) = (open(1), open(2), vec![7; 1 << 20]);
    assert_eq!(append(&small, 0..40), Appended { first_index: 0, count: 32, full: true, overruns: false });
    let appended: Vec<Appended> =
        (0..40).map(|_| large.append_blocking(&[&record], SplitPolicy::UpToLimit).unwrap()).collect();
    assert!(appended.iter().all(|it| !it.full && it.overruns == (it.first_index == 31)));
    assert_eq!(append(&large, 40..47).count, 7);
    // The gap after a possible loss allows for one oversized append or for an overrun, but not for both.
    assert!(matches!(large.try_append(&[b"a", b"b"], SplitPolicy::AllOrNone), Err(StoreError::Closed)));
    assert!(!large.is_open() && large.next_index() == 47);
}
