//! Scenario tests of the store's guarantees, run on every backend.
//!
//! A process crash is simulated by detaching the store's threads without a clean shutdown and reopening the directory.
//! A power failure also changes the boot id in `store.json`.

#![allow(
    clippy::unwrap_used,
    clippy::needless_pass_by_value,
    reason = "all scenarios share one signature and own their config"
)]

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use walrus_common::types::{Epoch, PartitionId};

use crate::disk::faulty::{Fault, FaultDisk};
use crate::format::DATA_START;
use crate::waiters::block_on;
use crate::*;

fn spec(partition_id: u64, durability: Durability) -> SegmentSpec {
    SegmentSpec {
        uid: SegmentUid { partition_id: PartitionId(partition_id), number: 1 },
        epoch: Epoch(3),
        durability,
        segment_entries: 1_000_000,
        segment_bytes: 1 << 30,
    }
}

fn record(index: u64) -> Vec<u8> {
    let mut bytes = format!("record {index} ").into_bytes();
    bytes.resize(20 + (index as usize * 37) % 900, index as u8);
    bytes
}

fn append(segment: &Segment, indices: std::ops::Range<u64>) -> Appended {
    let records: Vec<Vec<u8>> = indices.map(record).collect();
    let slices: Vec<&[u8]> = records.iter().map(Vec::as_slice).collect();
    segment.append_blocking(&slices, SplitPolicy::UpToLimit).unwrap()
}

fn append_durably(segment: &Segment, indices: std::ops::Range<u64>) {
    let end = indices.end;
    append(segment, indices);
    segment.wait_local_end_blocking(end).unwrap();
}

fn read_all(segment: &Segment, from: u64) -> Result<Vec<Vec<u8>>, StoreError> {
    let mut next = from;
    let mut out = Vec::new();
    loop {
        let batches = segment.read(next, u64::MAX, 100_000)?;
        if batches.is_empty() {
            return Ok(out);
        }
        for batch in batches {
            assert_eq!(batch.base_index, next, "batches are contiguous");
            let before = out.len();
            out.extend(records_of(&batch));
            assert_eq!((out.len() - before) as u64, batch.count);
            next += batch.count;
        }
    }
}

fn records_of(batch: &ReadBatch) -> Vec<Vec<u8>> {
    let mut rest = &batch.records[..];
    let mut out = Vec::new();
    while let Some((prefix, after)) = rest.split_first_chunk::<4>() {
        let (record, tail) = after.split_at(u32::from_le_bytes(*prefix) as usize);
        out.push(record.to_vec());
        rest = tail;
    }
    out
}

fn expect(segment: &Segment, indices: std::ops::Range<u64>) {
    let found = read_all(segment, indices.start).unwrap();
    assert_eq!(found.len() as u64, indices.end - indices.start);
    for (found, index) in found.iter().zip(indices) {
        assert_eq!(found, &record(index), "record {index}");
    }
}

/// Simulates a killed process: releases the directory lock without a clean shutdown.
fn crash(store: Store) {
    let threads = store.running.threads.lock().take();
    store.running.shared.queue.stop();
    store.running.shared.journal.stop();
    if let Some(threads) = threads {
        // Detach the threads. Their completed writes stay in the page cache.
        drop(threads);
    }
    drop(store);
}

fn pretend_reboot(dir: &Path) {
    let path = dir.join("store.json");
    let text = std::fs::read_to_string(&path).unwrap();
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    std::fs::write(&path, text.replace(boot.trim(), "another-boot")).unwrap();
}

fn segment_file(store: &Store, uid: SegmentUid) -> std::fs::File {
    std::fs::File::options().read(true).write(true).open(store.running.shared.files.path(uid)).unwrap()
}

/// Runs each scenario on each backend.
macro_rules! on_every_backend {
    ($($(#[$attribute:meta])* $name:ident),* $(,)?) => {
        mod io_uring_backend {
            $(#[test] $(#[$attribute])* fn $name() { super::with_backend(false, false, super::$name); })*
        }
        // Behaves as if the kernel were throttling writers, so that the io_uring thread does every write.
        mod io_uring_backend_under_pressure {
            $(#[test] $(#[$attribute])* fn $name() { super::with_backend(false, true, super::$name); })*
        }
        mod blocking_backend {
            $(#[test] $(#[$attribute])* fn $name() { super::with_backend(true, false, super::$name); })*
        }
    };
}

mod blocking;
mod faults;
mod files;
mod lists;
#[cfg(target_os = "linux")]
mod loans;
mod memory;
mod power_loss;
mod reads;
mod replicas;
mod writeback;
use self::files::*;
use self::lists::*;
use self::memory::*;
use self::power_loss::*;
use self::replicas::*;

on_every_backend!(
    appended_records_are_read_back,
    synced_small_and_large_batches_are_read_back,
    an_append_is_atomic_or_takes_what_fits,
    only_replicas_without_a_clean_marker_are_suspect_after_power_loss,
    an_empty_replica_registered_with_a_busy_one_is_not_suspect,
    an_empty_replica_registered_before_a_crash_survives_the_next_crash,
    a_segment_opened_after_a_crash_is_suspect_only_if_it_had_records,
    an_empty_fenced_replica_survives_a_crash_before_its_seal,
    the_index_limit_covers_every_record_that_was_stored,
    only_a_suspect_page_cache_replica_reports_its_index_limit,
    lists_and_records_follow_one_another,
    a_large_list_is_in_the_kernel_when_the_append_returns,
    lists_of_many_writers_are_dense_and_in_their_order,
    the_observer_sees_lists_too,
    lists_fill_a_segment_and_end_it,
    a_list_that_cannot_be_written_ends_the_segment,
    a_file_made_ahead_takes_appends_that_come_meanwhile,
    a_file_that_cannot_be_made_ahead_is_made_by_the_first_write,
    large_batches_are_aligned_and_readers_never_see_the_padding,
    segments_that_end_together_all_get_footers_before_the_store_stops,
    limits_close_the_segment,
    a_clean_restart_loses_nothing,
    a_crash_of_the_process_loses_nothing_acknowledged,
    a_torn_tail_is_cut,
    corruption_below_the_flushed_mark_is_reported_and_later_records_are_kept,
    a_flipped_bit_is_corrupt_and_never_skipped,
    a_machine_restart_is_reported,
    a_clean_shutdown_also_fsyncs_data_of_earlier_incarnations,
    the_journal_restores_what_the_segment_file_lost,
    a_sealed_segment_reads_with_and_without_its_footer,
    removed_segments_are_gone,
    a_second_process_and_an_unsupported_version_are_rejected,
    many_partitions_share_a_small_pool,
    #[ignore = "slow"]
    inline_writes_do_not_grow_the_queue,
    #[ignore = "slow"]
    thousands_of_partitions_have_records_pending_at_once,
    a_batch_with_more_chunks_than_the_iovec_limit_is_written,
    reads_start_anywhere_and_keep_their_limits,
    replicas_are_byte_identical,
    a_replica_accepts_batches_larger_than_its_buffer_pool,
    corruption_is_repaired_batch_by_batch,
    a_replica_accepts_only_the_next_batch_of_its_segment,
    a_fence_holds_across_restarts,
    a_sealed_replica_stays_closed_across_restarts,
    a_fenced_leader_rejects_appends,
    a_replica_is_suspect_after_power_loss_until_it_is_cleared,
    a_seal_truncates_later_records_and_completes_waiters,
    an_incomplete_replica_serves_its_records_and_catches_up_to_the_seal,
    a_new_handle_inherits_the_fence_epoch,
    #[ignore = "slow"]
    everything_pending_is_written_before_the_store_stops,
);

fn with_backend(disable_io_uring: bool, hand_over_always: bool, scenario: fn(StoreConfig)) {
    let dir = tempfile::tempdir().unwrap();
    scenario(StoreConfig { disable_io_uring, hand_over_always, ..StoreConfig::new(dir.path().join("data")) });
}

fn appended_records_are_read_back(config: StoreConfig) {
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

fn synced_small_and_large_batches_are_read_back(config: StoreConfig) {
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

fn an_append_is_atomic_or_takes_what_fits(config: StoreConfig) {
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

fn limits_close_the_segment(config: StoreConfig) {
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

fn a_clean_restart_loses_nothing(config: StoreConfig) {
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

fn a_crash_of_the_process_loses_nothing_acknowledged(config: StoreConfig) {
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

fn a_torn_tail_is_cut(config: StoreConfig) {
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

fn corruption_below_the_flushed_mark_is_reported_and_later_records_are_kept(config: StoreConfig) {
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

fn a_flipped_bit_is_corrupt_and_never_skipped(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..10);
    let file = segment_file(&store, segment.spec().uid);
    let mut byte = [0];
    file.read_exact_at(&mut byte, DATA_START + 90).unwrap();
    file.write_all_at(&[byte[0] ^ 1], DATA_START + 90).unwrap();
    assert!(matches!(segment.read(0, 10, 1 << 20), Err(StoreError::Corrupt { first_index: 0, end_index: 10, .. })));
}

fn a_machine_restart_is_reported(config: StoreConfig) {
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
fn a_clean_shutdown_also_fsyncs_data_of_earlier_incarnations(config: StoreConfig) {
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

fn the_journal_restores_what_the_segment_file_lost(config: StoreConfig) {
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

fn a_sealed_segment_reads_with_and_without_its_footer(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..400);
    append_durably(&segment, 400..500);
    segment.close();
    segment.seal(500).unwrap();
    segment.seal(500).unwrap();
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

fn removed_segments_are_gone(config: StoreConfig) {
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

fn a_second_process_and_an_unsupported_version_are_rejected(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    match Store::open(config.clone()) {
        Err(StoreError::InUse { pid, .. }) => assert_eq!(pid, std::process::id()),
        other => panic!("expected InUse, got {other:?}"),
    }
    drop(store);
    let path = config.data_dir.join("store.json");
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, text.replace("\"format_version\": 4", "\"format_version\": 1")).unwrap();
    assert!(matches!(Store::open(config), Err(StoreError::Version { found: 1, wanted: 4, .. })));
}

fn reads_start_anywhere_and_keep_their_limits(config: StoreConfig) {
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

fn everything_pending_is_written_before_the_store_stops(config: StoreConfig) {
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
