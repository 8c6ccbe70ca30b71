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
use walrus_wait::{WAIT_TIMEOUT, eventually};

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

fn store_on(dir: &Path) -> (Store, Arc<FaultDisk>) {
    let disk = Arc::new(FaultDisk::default());
    (Store::open_on(StoreConfig::new(dir), Arc::<FaultDisk>::clone(&disk)).unwrap(), disk)
}

fn new_store() -> (tempfile::TempDir, Store, Arc<FaultDisk>) {
    let dir = tempfile::tempdir().unwrap();
    let (store, disk) = store_on(dir.path());
    (dir, store, disk)
}

pub(crate) fn is_finished(segment: &Segment) -> bool {
    let mut finished = Box::pin(segment.finished());
    block_on(|cx| finished.as_mut().poll(cx))
}

/// Simulates a killed process: releases the directory lock without a clean shutdown.
fn crash(store: Store) {
    // Detach the threads. Their completed writes stay in the page cache.
    drop(store.running.threads.lock().take());
    store.running.shared.queue.stop();
    store.running.shared.driver.stop();
    drop(store);
}

fn pretend_reboot(dir: &Path) {
    let path = dir.join("store.json");
    let text = std::fs::read_to_string(&path).unwrap();
    let boot = walrus_common::platform::Platform::default().disk.boot_id();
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
        // Behaves as if the kernel were throttling writers, so that the store's threads do every write.
        mod io_uring_backend_under_pressure {
            $(#[test] $(#[$attribute])* fn $name() { super::with_backend(false, true, super::$name); })*
        }
        mod blocking_backend {
            $(#[test] $(#[$attribute])* fn $name() { super::with_backend(true, false, super::$name); })*
        }
        mod portable_backend {
            $(#[test] $(#[$attribute])* fn $name() {
                super::with_backend(true, false, |config| super::$name(crate::StoreConfig { is_portable: true, ..config }));
            })*
        }
    };
}

mod appends;
mod backlog;
mod blocking;
mod clean_restarts;
mod committer;
mod copies;
mod damage;
mod deferred;
mod faults;
mod files;
mod inspection;
#[cfg(target_os = "linux")]
mod lent_batches;
mod lists;
#[cfg(target_os = "linux")]
mod loans;
#[cfg(target_os = "linux")]
mod mapped_windows;
mod memory;
mod power_loss;
mod reads;
mod replicas;
mod restarts;
mod reuse;
mod synced_reuse;
mod writeback;
use self::committer::small_and_large_synced_writes_alternate_beside_a_reader;
use self::reuse::batches_of_any_size_overwrite_a_reused_file_in_whole_blocks;
use self::{appends::*, files::*, lists::*, memory::*, power_loss::*, reads::*, replicas::*, restarts::*};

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
    batches_of_any_size_overwrite_a_reused_file_in_whole_blocks,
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
    a_second_process_is_rejected_until_the_first_has_stopped,
    many_partitions_share_a_small_pool,
    only_synced_writes_go_to_the_ring,
    small_and_large_synced_writes_alternate_beside_a_reader,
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
