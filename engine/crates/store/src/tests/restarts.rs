//! Tests of what the store finds after a shutdown or a crash.

use super::*;

pub fn a_clean_restart_loses_nothing(config: StoreConfig) {
    let disk_id;
    {
        let store = Store::open(config.clone()).unwrap();
        disk_id = store.disk_id();
        append(&store.create(spec(1, Durability::PageCache)), 0..500);
        append_durably(&store.create(spec(2, Durability::Synced)), 0..10);
        store.shutdown();
    }
    pretend_reboot(&config.data_dir);
    // After a clean shutdown the journal is not needed, so it may be unreadable.
    let journal = config.data_dir.join("journal");
    std::fs::remove_file(&journal).unwrap();
    std::fs::create_dir(&journal).unwrap();
    let store = Store::open(config).unwrap();
    expect(&store.recover(spec(2, Durability::Synced)).unwrap().0, 0..10);
    assert_eq!(store.disk_id(), disk_id);
    let (segment, recovered) = store.recover(spec(1, Durability::PageCache)).unwrap();
    assert_eq!((recovered.count, recovered.epoch, recovered.possible_loss), (500, Epoch(3), false));
    expect(&segment, 0..500);
    assert!(matches!(segment.try_append(&[b"no"], SplitPolicy::UpToLimit), Err(StoreError::Closed)));
}

pub fn a_crash_of_the_process_loses_nothing_acknowledged(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    for (partition, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        let segment = store.create(spec(partition, durability));
        append_durably(&segment, 0..300);
        append_durably(&segment, 300..301);
    }
    crash(store);
    let store = Store::open(config).unwrap();
    for (partition, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        let (segment, recovered) = store.recover(spec(partition, durability)).unwrap();
        assert_eq!((recovered.count, recovered.possible_loss), (301, false));
        assert!(recovered.corrupt_ranges.is_empty());
        expect(&segment, 0..301);
    }
}

pub fn a_torn_tail_is_cut(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..10);
    let whole = segment.size_bytes();
    append_durably(&segment, 10..20);
    let end = segment.size_bytes();
    crash(store);
    let store = Store::open(config.clone()).unwrap();
    // Simulate a torn write of the second batch.
    segment_file(&store, spec(1, Durability::PageCache).uid).set_len(end - 5).unwrap();
    let (segment, recovered) = store.recover(spec(1, Durability::PageCache)).unwrap();
    assert_eq!((recovered.count, recovered.corrupt_ranges.len()), (10, 0));
    assert_eq!(segment.size_bytes(), whole);
    expect(&segment, 0..10);
}

pub fn corruption_below_the_flushed_mark_is_reported_and_later_records_are_kept(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..10);
    let second = segment.size_bytes();
    append_durably(&segment, 10..20);
    append_durably(&segment, 20..30);
    store.shutdown();
    drop(store);
    let store = Store::open(config).unwrap();
    segment_file(&store, segment.spec().uid).write_all_at(&[0xff; 80], second).unwrap();
    let (segment, recovered) = store.recover(spec(1, Durability::PageCache)).unwrap();
    assert_eq!(recovered.count, 30);
    assert_eq!(recovered.corrupt_ranges.first(), Some(&(10..20)));
    assert_eq!(recovered.corrupt_ranges.len(), 1);
    assert!(matches!(segment.read(12, 1, 1), Err(StoreError::Corrupt { first_index: 12, end_index: 20, .. })));
    expect(&segment, 20..30);
    let before = segment.read(0, 100, 1 << 20).unwrap();
    assert_eq!(before.iter().map(|batch| batch.count).sum::<u64>(), 10, "records before the corruption are served");
}

pub fn a_flipped_bit_is_corrupt_and_never_skipped(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..10);
    let file = segment_file(&store, segment.spec().uid);
    let mut byte = [0];
    file.read_exact_at(&mut byte, DATA_START + 90).unwrap();
    file.write_all_at(&[byte[0] ^ 1], DATA_START + 90).unwrap();
    assert!(matches!(segment.read(0, 10, 1 << 20), Err(StoreError::Corrupt { first_index: 0, end_index: 10, .. })));
}

pub fn a_machine_restart_is_reported(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    for (partition, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        append_durably(&store.create(spec(partition, durability)), 0..5);
    }
    crash(store);
    pretend_reboot(&config.data_dir);
    let store = Store::open(config).unwrap();
    assert!(store.recover(spec(1, Durability::PageCache)).unwrap().1.possible_loss);
    let (_, synced) = store.recover(spec(2, Durability::Synced)).unwrap();
    assert_eq!((synced.count, synced.possible_loss), (5, false));
}

/// A killed process leaves dirty pages in files that the next process never opens.
pub fn a_clean_shutdown_also_fsyncs_data_of_earlier_incarnations(config: StoreConfig) {
    for (graceful, may_be_lost) in [(false, true), (true, false)] {
        let store = Store::open(config.clone()).unwrap();
        let partition = 1 + u64::from(graceful);
        append_durably(&store.create(spec(partition, Durability::PageCache)), 0..5);
        crash(store);
        let store = Store::open(config.clone()).unwrap();
        if graceful {
            store.shutdown();
        }
        // Without a shutdown, this is like a failed startup.
        drop(store);
        pretend_reboot(&config.data_dir);
        let store = Store::open(config.clone()).unwrap();
        assert_eq!(store.recover(spec(partition, Durability::PageCache)).unwrap().1.possible_loss, may_be_lost);
    }
}

pub fn the_journal_restores_what_the_segment_file_lost(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segment = store.create(spec(1, Durability::Synced));
    for index in 0..20 {
        append_durably(&segment, index..index + 1);
    }
    let path = store.running.shared.files.path(segment.spec().uid);
    crash(store);
    // Simulate a power failure before the segment's own pages reached the device.
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_len(DATA_START + 100).unwrap();
    pretend_reboot(&config.data_dir);
    let store = Store::open(config.clone()).unwrap();
    let (segment, recovered) = store.recover(spec(1, Durability::Synced)).unwrap();
    assert_eq!((recovered.count, recovered.possible_loss), (20, false));
    expect(&segment, 0..20);
}

pub fn a_sealed_segment_reads_with_and_without_its_footer(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..400);
    append_durably(&segment, 400..500);
    segment.close();
    segment.end_at(500);
    segment.end_at(500);
    store.shutdown();
    drop(store);
    for footer in [true, false] {
        let store = Store::open(config.clone()).unwrap();
        if !footer {
            let file = segment_file(&store, segment.spec().uid);
            file.set_len(file.metadata().unwrap().len() - 1).unwrap();
        }
        let sealed = store.sealed(spec(1, Durability::PageCache), 500);
        expect(&sealed, 0..500);
        expect(&sealed, 450..500);
        assert!(sealed.read(500, 1, 1).unwrap().is_empty());
        assert!(matches!(sealed.try_append(&[b"no"], SplitPolicy::UpToLimit), Err(StoreError::Closed)));
    }
}

pub fn removed_segments_are_gone(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let segments: Vec<Segment> =
        (1..=3).map(|partition| store.create(spec(partition, Durability::PageCache))).collect();
    for segment in &segments {
        append_durably(segment, 0..3);
    }
    assert_eq!(store.list().unwrap().len(), 3);
    store.remove(segments[1].spec().uid).unwrap();
    store.remove(segments[1].spec().uid).unwrap();
    let left: Vec<u64> = store.list().unwrap().iter().map(|uid| uid.partition_id.0).collect();
    assert_eq!(left, [1, 3]);
    assert!(segments[1].read(0, 1, 1).is_err());
}

pub fn a_second_process_is_rejected_until_the_first_has_stopped(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    match Store::open(config.clone()) {
        Err(StoreError::InUse { pid, .. }) => assert_eq!(pid, std::process::id()),
        other => panic!("expected InUse, got {other:?}"),
    }
    drop(store);
    Store::open(config).unwrap();
}

pub fn everything_pending_is_written_before_the_store_stops(config: StoreConfig) {
    for round in 0..20 {
        let store = Store::open(config.clone()).unwrap();
        let of_round = |partition| SegmentSpec {
            uid: SegmentUid { partition_id: PartitionId(partition), number: round + 1 },
            ..spec(1, Durability::Synced)
        };
        // Small batches: while one is in the journal, the next one is pending.
        for segment in (1..=4).map(|partition| store.create(of_round(partition))) {
            for index in 0..10 + round {
                append(&segment, index..index + 1);
            }
        }
        store.shutdown();
        drop(store);
        let store = Store::open(config.clone()).unwrap();
        for partition in 1..=4 {
            assert_eq!(store.recover(of_round(partition)).unwrap().1.count, 10 + round);
        }
    }
}
