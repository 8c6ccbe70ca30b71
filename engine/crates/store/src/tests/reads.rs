//! The cost of reads near the tail, and reads that must not block.

use super::*;
use crate::format::BATCH_HEADER_BYTES;

#[test]
fn consumers_near_the_tail_read_only_their_new_batches() {
    let (_dir, store, disk) = new_store();
    let segment = store.create(spec(1, Durability::PageCache));
    for end in 1..=300 {
        append_durably(&segment, end - 1..end);
        // Three consumers that poll at different intervals.
        for from in [1, 3, 10].into_iter().filter(|step| end % step == 0).map(|step| end - step) {
            let (before, stored) = (disk.read_bytes(), segment.bytes_from(from));
            let batches = segment.try_read(from, u64::MAX, 1 << 20).unwrap();
            assert!(batches.iter().flat_map(records_of).eq((from..end).map(record)));
            let needed: usize = batches.iter().map(|batch| BATCH_HEADER_BYTES + batch.records.len()).sum();
            assert_eq!((disk.read_bytes() - before, stored), (needed as u64, needed as u64));
        }
    }
    assert_eq!(segment.written_bytes(), (0..300).map(|index| 4 + record(index).len() as u64).sum::<u64>());
}

#[test]
fn a_read_that_ends_within_a_batch_continues_there() {
    let (_dir, store, _) = new_store();
    let segment = store.create(spec(1, Durability::PageCache));
    (0..5).for_each(|batch| append_durably(&segment, batch * 10..batch * 10 + 10));
    for from in (0..48).step_by(3) {
        let batches = segment.try_read(from, 3, 1 << 20).unwrap();
        assert!(batches.iter().flat_map(records_of).eq((from..from + 3).map(record)));
    }
}

#[test]
fn try_read_declines_large_uncached_unloaded_and_corrupt_reads() {
    let (_dir, store, disk) = new_store();
    let spec = spec(1, Durability::PageCache);
    let segment = store.create(spec);
    (0..20).for_each(|batch| append_durably(&segment, batch * 50..batch * 50 + 50));
    assert!(segment.try_read(0, u64::MAX, 1000).is_some());
    assert!(segment.try_read(0, u64::MAX, 1 << 20).is_none(), "large");
    assert!(store.sealed(spec, 1000).try_read(0, 1, 1000).is_none(), "the index is not loaded");
    disk.set(Fault::Unreadable);
    assert!(segment.try_read(0, 1, 1000).is_none(), "not cached");
    disk.set(Fault::None);
    segment_file(&store, spec.uid).write_all_at(b"?", DATA_START + 70).unwrap();
    assert!(segment.try_read(0, 1, 1000).is_none(), "corrupt");
    assert_eq!(disk.blocking_reads(), 0);
}

pub fn reads_start_anywhere_and_keep_their_limits(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let segment = store.create(spec(1, Durability::PageCache));
    for start in (0..3000).step_by(100) {
        append_durably(&segment, start..start + 100);
    }
    for from in [0, 1, 99, 100, 101, 1555, 2999] {
        let one = segment.read(from, 1, 1).unwrap();
        assert_eq!(one.len(), 1);
        assert_eq!(records_of(&one[0]), [record(from)], "one record however small the limit");
        let some = segment.read(from, 150, 1 << 20).unwrap();
        assert_eq!(some.iter().map(|batch| batch.count).sum::<u64>(), 150.min(3000 - from));
        let bytes: usize = segment.read(from, u64::MAX, 20_000).unwrap().iter().map(|batch| batch.records.len()).sum();
        assert!(bytes <= 20_000, "{bytes}");
        expect(&segment, from..3000);
    }
    assert!(segment.read(3000, 1, 1).unwrap().is_empty());
}

#[test]
fn a_large_batch_is_reported_only_for_its_own_records() {
    let (_dir, store, _) = new_store();
    let segment = store.create(spec(1, Durability::PageCache));
    for records in [0..1, 1..21, 21..22] {
        append_durably(&segment, records);
    }
    let bytes = BATCH_HEADER_BYTES + (1..21).map(|index| 4 + record(index).len()).sum::<usize>();

    let above = |limit_bytes| [0, 1, 20, 21].map(|index| segment.batch_bytes_above(index, limit_bytes));
    assert_eq!(above(bytes - 1), [None, Some(bytes), Some(bytes), None]);
    assert_eq!(above(bytes), [None; 4]);
}
