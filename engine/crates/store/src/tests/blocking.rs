//! Tests of invariant 8: request threads do not wait for the file system.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::task::{Context, Waker};

use super::faults::without_threads;
use super::writeback::fill;
use super::*;
use crate::write::spare::HALF_BYTES_MIN;

/// Appends and polls once, as a connection does. Returns true if the record was written on this thread.
fn is_written_here(segment: &Segment, bytes: usize) -> bool {
    let list = [&(bytes as u32).to_le_bytes()[..], &vec![7; bytes]].concat();
    let end = segment.try_append_list(&list, 1).unwrap().first_index + 1;
    segment.start_writing();
    segment.poll_local_end(end, &mut Context::from_waker(Waker::noop())).is_ready()
}

/// This test hangs if the appending thread touches the stalled disk.
#[test]
fn creating_allocating_and_reopening_a_file_are_left_to_the_stores_threads() {
    let (_dir, store, disk) = new_store();
    let [new, full, evicted] = [1, 2, 3].map(|partition| store.create(spec(partition, Durability::PageCache)));
    [&full, &evicted].into_iter().for_each(|segment| append_durably(segment, 0..100));
    assert!(is_written_here(&evicted, 64 << 10), "the file is open and has space");
    let stall = disk.hang();
    assert!(!is_written_here(&new, 100) && !is_written_here(&full, 2 << 20));
    store.running.shared.files.close();
    assert!(!is_written_here(&evicted, 64 << 10));
    drop(stall);
    for (segment, end) in [(new, 1), (full, 101), (evicted, 102)] {
        segment.wait_local_end_blocking(end).unwrap();
    }
}

/// This test hangs if reading an entry waits for the write of another.
#[test]
fn fence_entries_can_be_read_while_the_file_is_being_written() {
    let (_dir, store, disk) = new_store();
    let uid = spec(1, Durability::PageCache).uid;
    std::thread::scope(|scope| {
        let (_stall, written) = (disk.hang(), disk.written());
        scope.spawn(|| store.record_ahead(&[uid]).unwrap());
        while disk.written() == written {
            std::thread::yield_now();
        }
        assert!(store.running.shared.fences.get(uid).is_none(), "the entry is not durable yet");
    });
    assert!(store.running.shared.fences.get(uid).is_some());
}

fn allocated_bytes(file: &File) -> u64 {
    file.metadata().unwrap().blocks() * 512
}

fn can_preallocate(dir: &Path) -> bool {
    let file = tempfile::tempfile_in(dir).unwrap();
    RealDisk.reserve(&file, 0, 1 << 20).unwrap();
    allocated_bytes(&file) > 0
}

/// Fills a segment past its half, waits for the spare file, and returns the spec of the successor.
fn successor_with_a_spare(store: &Store, partition: u64) -> SegmentSpec {
    let first = SegmentSpec { segment_bytes: 2 * HALF_BYTES_MIN, ..spec(partition, Durability::PageCache) };
    let segment = store.create(first);
    while segment.size_bytes() < HALF_BYTES_MIN {
        fill(&segment, 1);
    }
    while !store.running.shared.spares.has(first.uid.next()) {
        std::thread::yield_now();
    }
    SegmentSpec { uid: first.uid.next(), ..first }
}

#[test]
fn the_successor_of_a_busy_segment_needs_no_allocation_and_survives_a_crash() {
    let (dir, store, disk) = new_store();
    let [used, unused] = [1, 2].map(|partition| successor_with_a_spare(&store, partition));
    let unused_path = store.running.shared.files.spare_path(unused.uid);
    let is_allocated = allocated_bytes(&File::open(&unused_path).unwrap()) >= unused.segment_bytes;
    assert_eq!(is_allocated, can_preallocate(dir.path()));
    assert_eq!(store.list().unwrap().len(), 2, "a spare file is not a replica");
    disk.set(Fault::Full);
    let segment = store.create(used);
    append_durably(&segment, 0..10_000);
    crash(store);
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    expect(&store.recover(used).unwrap().0, 0..10_000);
    assert_eq!(store.recover(unused).unwrap().1.count, 0);
    while unused_path.exists() {
        std::thread::yield_now();
    }
}

#[test]
fn a_partition_that_leaves_keeps_no_spare_file() {
    let (_dir, store, _) = new_store();
    let spares = &store.running.shared.spares;
    let segment = store.create(spec(1, Durability::PageCache));
    let next = segment.spec().uid.next();
    segment.make_file_ahead();
    spares.make(segment.inner(), 1 << 20);
    assert!(spares.has(next));

    spares.keep_for_an_hour(next);
    segment.record_departure();
    eventually("the file is deleted", || !store.running.shared.files.spare_path(next).exists());
}

#[test]
fn spare_files_are_deleted_when_the_disk_is_full() {
    let (_dir, store, disk) = new_store();
    let path = store.running.shared.files.spare_path(successor_with_a_spare(&store, 1).uid);
    assert!(path.exists());
    disk.set(Fault::Full);
    let other = store.create(spec(2, Durability::PageCache));
    append(&other, 0..1);
    assert!(other.wait_local_end_blocking(1).is_err() && !path.exists());
}

#[test]
fn preallocated_space_is_released_unless_a_write_is_in_flight() {
    let (_dir, store, _) = new_store();
    let shared = without_threads(&store);
    let segments: Vec<Segment> = (1..=100).map(|id| store.create(spec(id, Durability::PageCache))).collect();
    segments.iter().for_each(|segment| append_durably(segment, 0..5));
    let is_released = |segment: &Segment| {
        let reserved_end = segment.inner().state().reserved_end();
        reserved_end == segment.size_bytes() && allocated_bytes(&segment_file(&store, segment.spec().uid)) < 100_000
    };
    let (busy, idle) = segments.split_first().unwrap();
    append(busy, 5..10);
    let write = write::group_commit::prepare(Arc::clone(busy.inner())).unwrap();
    shared.space.reclaim(shared);
    assert!(idle.iter().all(is_released) && !is_released(busy));
    let result = write.run();
    write::group_commit::complete(write, result);
    shared.space.reclaim(shared);
    assert!(is_released(busy));
    append_durably(busy, 10..15);
    expect(busy, 0..15);
}

#[test]
fn an_unfinished_output_counts_as_part_of_the_reserve() {
    let (_dir, store, _) = new_store();
    let uid = SegmentUid::rewritten(PartitionId(1), 1, 1);
    let output = store.create(SegmentSpec { uid, ..spec(1, Durability::PageCache) });
    let ordinary = store.create(spec(2, Durability::PageCache));
    [&output, &ordinary].into_iter().for_each(|segment| append_durably(segment, 0..5));
    let space = &store.running.shared.space;
    assert_eq!(space.output_bytes(), output.size_bytes());
    let reserve = store.reserve_bytes();
    assert_eq!(reserve, (store.total_bytes().unwrap() / 20).min(1 << 30));
    // Other writers may change the free space between the two calls.
    let has_reserve = |_| space.available_to(output.inner()) > space.available_to(ordinary.inner()) + reserve / 2;
    assert!((0..10).any(has_reserve), "only the output may use the reserve");
    output.abandon();
    while space.output_bytes() > 0 {
        std::thread::yield_now();
    }
}
