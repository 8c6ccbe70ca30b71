//! Tests of startup after a power failure: its cost, and which replicas become suspect.

use super::*;
use crate::replica::Certainty;
use crate::replica::fences::index_limits::HEADROOM_MIN;

const PARTITIONS: u64 = 100;

/// Journals several small synced batches for each of many partitions, crashes, and counts the fsyncs of the restart.
fn flushes_of_a_start(rebooted: bool) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    let segments: Vec<Segment> =
        (1..=PARTITIONS).map(|partition| store.create(spec(partition, Durability::Synced))).collect();
    for round in 0..3 {
        segments.iter().for_each(|segment| _ = append(segment, round..round + 1));
        segments.iter().for_each(|segment| segment.wait_local_end_blocking(round + 1).unwrap());
    }
    crash(store);
    if rebooted {
        pretend_reboot(dir.path());
    }
    let (store, disk) = store_on(dir.path());
    for partition in 1..=PARTITIONS {
        assert_eq!(store.recover(spec(partition, Durability::Synced)).unwrap().1.count, 3);
    }
    disk.flushes()
}

#[test]
fn startup_after_a_crash_fsyncs_each_active_partition_at_most_once() {
    for rebooted in [false, true] {
        let flushes = flushes_of_a_start(rebooted);
        assert!(flushes <= PARTITIONS + 20, "{flushes} fsyncs for {PARTITIONS} partitions, rebooted: {rebooted}");
    }
}

/// Without that fsync, another power failure could bring the torn bytes back, behind records that were appended since.
#[test]
fn after_a_reboot_recovery_fsyncs_a_file_only_if_it_truncated_a_torn_tail() {
    for torn_bytes in [0, 5] {
        let (dir, store, _) = new_store();
        let segment = store.create(spec(1, Durability::PageCache));
        [0..10, 10..20].into_iter().for_each(|batch| append_durably(&segment, batch));
        segment_file(&store, segment.spec().uid).set_len(segment.size_bytes() - torn_bytes).unwrap();
        crash(store);
        pretend_reboot(dir.path());
        let (store, disk) = store_on(dir.path());
        let before = disk.flushes();
        let count = store.recover(*segment.spec()).unwrap().1.count;
        assert_eq!((count, disk.flushes() - before), if torn_bytes > 0 { (10, 1) } else { (20, 0) });
    }
}

/// Invariant 6.
#[test]
fn after_a_reboot_a_replica_that_ran_out_of_space_is_fsynced_when_it_is_reopened() {
    let dir = tempfile::tempdir().unwrap();
    crash(store_on(dir.path()).0);
    pretend_reboot(dir.path());
    let (store, disk) = store_on(dir.path());
    let segment = store.create(spec(1, Durability::PageCache));
    append_durably(&segment, 0..10);
    segment.inner().fail_unwritten(&std::io::Error::from_raw_os_error(libc::ENOSPC), "reserving space");
    let before = disk.flushes();
    assert_eq!((empty_replica(&store, 1).local_end(), disk.flushes() - before), (10, 1));
}

/// Simulates a power failure and returns whether recovery reports a possible loss for each of two partitions.
fn possible_losses(config: &StoreConfig) -> [bool; 2] {
    pretend_reboot(&config.data_dir);
    let store = Store::open(config.clone()).unwrap();
    let possible_losses =
        [1, 2].map(|partition| store.recover(spec(partition, Durability::PageCache)).unwrap().1.possible_loss);
    crash(store);
    possible_losses
}

pub(super) fn only_replicas_without_a_clean_marker_are_suspect_after_power_loss(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segments = [1, 2].map(|partition| store.create(spec(partition, Durability::PageCache)));
    store.record_replicas(&segments.clone().map(|segment| (segment, true)), None).unwrap();
    let is_clean = |segment: &Segment| {
        let entry = store.running.shared.fences.get(segment.spec().uid).unwrap();
        entry.clean_length == Some(segment.local_end()) && segment.inner().state().is_clean()
    };
    assert!(segments.iter().all(is_clean), "the segments are still empty");
    for segment in &segments {
        append_durably(segment, 0..5);
        assert!(!is_clean(segment), "the marker is removed before a record is acknowledged");
    }
    // A segment is clean once it is fsynced and a whole flush interval has passed without a write.
    let shared = &store.running.shared;
    shared.background.schedule.lock().flush_all(shared);
    (0..2).for_each(|_| shared.background.schedule.lock().end_interval(shared));
    while !segments.iter().all(is_clean) {
        std::thread::yield_now();
    }
    append_durably(&segments[1], 5..6);
    drop(segments);
    crash(store);
    assert_eq!(possible_losses(&config), [false, true]);
}

/// Simulates a power failure and reopens the store.
fn after_a_crash(config: &StoreConfig, before: Store) -> Store {
    crash(before);
    pretend_reboot(&config.data_dir);
    Store::open(config.clone()).unwrap()
}

fn empty_replica(store: &Store, partition: u64) -> Segment {
    store.open_replica(spec(partition, Durability::PageCache), Arc::new(NoopObserver)).unwrap().0
}

fn wait_until_clean(store: &Store, segment: &Segment) {
    let length = || store.running.shared.fences.get(segment.spec().uid).and_then(|entry| entry.clean_length);
    eventually("the segment has a clean marker", || length() == Some(segment.local_end()));
}

fn certainty(store: &Store, segment: &Segment) -> Certainty {
    fence(store, segment, 100).unwrap().certainty
}

pub(super) fn an_empty_replica_registered_with_a_busy_one_is_not_suspect(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let [busy, empty] = [1, 2].map(|partition| empty_replica(&store, partition));
    [&busy, &empty].into_iter().for_each(|segment| store.follow(segment, true));
    // The first record of one segment registers all of them.
    let written = busy.spec().uid;
    store.record_replicas(&[(busy, true), (empty, true)], Some(written)).unwrap();
    let store = after_a_crash(&config, store);
    assert_eq!(certainty(&store, &empty_replica(&store, 2)), Certainty::Exact);
    assert_eq!(certainty(&store, &empty_replica(&store, 1)), Certainty::AtLeast, "it may have had records");
}

pub(super) fn a_segment_opened_after_a_crash_is_suspect_only_if_it_had_records(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let [unused, used] = [1, 2].map(|partition| spec(partition, Durability::PageCache).uid);
    store.record_ahead(&[unused, used]).unwrap();
    let store = after_a_crash(&config, store);
    // A new replication stream writes to one of them before this node learns that the previous segment is recovered.
    store.record_replicas(&[(empty_replica(&store, 2), false)], Some(used)).unwrap();
    store.withdraw(&[unused, used]).unwrap();
    let store = after_a_crash(&config, store);
    assert_eq!(certainty(&store, &empty_replica(&store, 1)), Certainty::Exact);
    assert_eq!(certainty(&store, &empty_replica(&store, 2)), Certainty::AtLeast, "its records may be lost");
}

pub(super) fn an_empty_replica_registered_before_a_crash_survives_the_next_crash(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    store.record_ahead(&[1, 2].map(|partition| spec(partition, Durability::PageCache).uid)).unwrap();
    let store = after_a_crash(&config, store);
    // The segments are opened only now. One replica's stream is already connected, and the other's connects later.
    let [announced, asked] = [1, 2].map(|partition| empty_replica(&store, partition));
    store.follow(&announced, true);
    store.follow(&asked, false);
    assert!(store.is_suspect(&asked), "this node cannot rule out that it had records");
    store.clear_suspect(&[(asked.clone(), Epoch(3))]).unwrap();
    [&announced, &asked].into_iter().for_each(|segment| wait_until_clean(&store, segment));
    let store = after_a_crash(&config, store);
    for partition in [1, 2] {
        assert_eq!(certainty(&store, &empty_replica(&store, partition)), Certainty::Exact);
    }
}

pub(super) fn an_empty_fenced_replica_survives_a_crash_before_its_seal(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let replica = empty_replica(&store, 1);
    assert_eq!(certainty(&store, &replica), Certainty::Exact);
    let store = after_a_crash(&config, store);
    assert_eq!(certainty(&store, &empty_replica(&store, 1)), Certainty::Exact);
}

/// Returns a registered segment that has an index limit.
fn limited(store: &Store, spec: SegmentSpec) -> Segment {
    let segment = store.create(spec);
    store.record_replicas(&[(segment.clone(), true)], Some(spec.uid)).unwrap();
    segment
}

fn index_limit(store: &Store, segment: &Segment) -> u64 {
    store.running.shared.fences.get(segment.spec().uid).unwrap().index_limit.unwrap()
}

pub(super) fn the_index_limit_covers_every_record_that_was_stored(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segment = limited(&store, spec(1, Durability::PageCache));
    // Empty records, in lists that are large enough for an unbuffered write.
    let append_empty = |count: u64| {
        let appended = segment.try_append_list(&vec![0; 4 * count as usize], count).unwrap();
        segment.wait_local_end_blocking(appended.first_index + count).unwrap();
        assert!(segment.local_end() <= index_limit(&store, &segment));
    };
    append_empty(HEADROOM_MIN / 2 + 1);
    eventually("the limit is renewed before a write has to wait", || index_limit(&store, &segment) != HEADROOM_MIN);
    append_empty(3 * HEADROOM_MIN);
    let stored = segment.local_end();
    segment_file(&store, segment.spec().uid).set_len(0).unwrap();

    let store = after_a_crash(&config, store);
    let fenced = fence(&store, &empty_replica(&store, 1), 100).unwrap();
    assert_eq!((fenced.length, fenced.certainty), (0, Certainty::AtLeast));
    assert!((stored..=stored + 4 * HEADROOM_MIN).contains(&fenced.index_limit.unwrap()), "{fenced:?}");
}

/// The failure drops the batch, so no write follows that would wake the fence.
#[test]
fn a_fence_is_woken_if_the_segment_failed_while_its_write_waited_for_the_index_limit() {
    let (_dir, store, _) = new_store();
    let segment = limited(&store, spec(1, Durability::PageCache));
    let renewal = store.running.shared.clean_markers.lock_order();
    segment.try_append_list(&vec![0; 8 * HEADROOM_MIN as usize], 2 * HEADROOM_MIN).unwrap();
    segment.start_writing();
    segment.inner().fail(&std::io::Error::from_raw_os_error(libc::EIO), "fsync");
    let (done, drained) = std::sync::mpsc::channel();
    let inner = Arc::clone(segment.inner());
    std::thread::spawn(move || {
        inner.drain();
        done.send(())
    });
    while segment.inner().waiters.is_empty() {
        std::thread::yield_now();
    }
    drop(renewal);
    drained.recv_timeout(WAIT_TIMEOUT).unwrap();
}

pub(super) fn only_a_suspect_page_cache_replica_reports_its_index_limit(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let reported = |partition, durability, suspect, limit| {
        let segment = limited(&store, spec(partition, durability));
        append_durably(&segment, 0..5);
        let change = |entry: &mut format::FenceEntry| (entry.suspect, entry.index_limit) = (suspect, Some(limit));
        store.running.shared.fences.record([segment.spec().uid], change).unwrap();
        fence(&store, &segment, 100).unwrap().index_limit
    };
    assert_eq!(reported(1, Durability::PageCache, true, 5), Some(5));
    assert_eq!(reported(2, Durability::PageCache, true, 4), None, "the limit is outdated");
    assert_eq!(reported(3, Durability::PageCache, false, 5), None);
    assert_eq!(reported(4, Durability::Synced, true, 5), None);
}
