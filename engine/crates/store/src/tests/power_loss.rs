//! After a crash of the machine: what a start costs, and what it need not doubt.

use std::time::{Duration, Instant};

use super::*;
use crate::replica::Certainty;
use crate::write::background_fsync::flush_dirty;

const TOPICS: u64 = 100;

/// Many topics with several small synced batches each, which the journal holds in turns; then a crash, and a
/// start on a disk that counts.
fn flushes_of_a_start(rebooted: bool) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    let segments: Vec<Segment> = (1..=TOPICS).map(|topic| store.create(spec(topic, Durability::Synced))).collect();
    for round in 0..3 {
        segments.iter().for_each(|segment| _ = append(segment, round..round + 1));
        segments.iter().for_each(|segment| segment.wait_local_end_blocking(round + 1).unwrap());
    }
    crash(store);
    if rebooted {
        pretend_reboot(dir.path());
    }
    let disk = Arc::new(FaultDisk::default());
    let store = Store::open_on(StoreConfig::new(dir.path()), Arc::clone(&disk) as Arc<dyn Disk>).unwrap();
    for topic in 1..=TOPICS {
        assert_eq!(store.recover(spec(topic, Durability::Synced)).unwrap().1.count, 3);
    }
    disk.flushes()
}

#[test]
fn a_start_after_a_crash_flushes_each_active_topic_once_at_most() {
    for rebooted in [false, true] {
        let flushes = flushes_of_a_start(rebooted);
        assert!(flushes <= TOPICS + 20, "{flushes} flushes for {TOPICS} topics, rebooted: {rebooted}");
    }
}

/// What recoveries of two topics find after the machine has crashed: may records be missing?
fn doubts(config: &StoreConfig) -> [bool; 2] {
    pretend_reboot(&config.data_dir);
    let store = Store::open(config.clone()).unwrap();
    let doubts = [1, 2].map(|topic| store.recover(spec(topic, Durability::PageCache)).unwrap().1.possible_loss);
    crash(store);
    doubts
}

pub(super) fn only_what_was_not_settled_is_in_doubt_after_a_crash_of_the_machine(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segments = [1, 2].map(|topic| store.create(spec(topic, Durability::PageCache)));
    store.record_replicas(&segments.clone().map(|segment| (segment, true)), None).unwrap();
    let is_settled = |segment: &Segment| {
        let entry = store.running.shared.fences.get(segment.spec().uid).unwrap();
        entry.settled == Some(segment.local_end()) && lock(&segment.inner().state).settled
    };
    assert!(segments.iter().all(is_settled), "nobody has written to them");
    for segment in &segments {
        append_durably(segment, 0..5);
        assert!(!is_settled(segment), "it is off the record before anything is acknowledged");
    }
    // Flushed, and not written to until the next flush.
    flush_dirty(&store.running.shared);
    flush_dirty(&store.running.shared);
    while !segments.iter().all(is_settled) {
        std::thread::yield_now();
    }
    append_durably(&segments[1], 5..6);
    drop(segments);
    crash(store);
    assert_eq!(doubts(&config), [false, true]);
}

/// A replica's store after a crash of the machine.
fn after_a_crash(config: &StoreConfig, before: Store) -> Store {
    crash(before);
    pretend_reboot(&config.data_dir);
    Store::open(config.clone()).unwrap()
}

fn empty_replica(store: &Store, topic: u64) -> Segment {
    store.open_replica(spec(topic, Durability::PageCache), Arc::new(Nobody)).unwrap().0
}

fn wait_until_settled(store: &Store, segment: &Segment) {
    let given_up = Instant::now() + Duration::from_secs(20);
    let length = || store.running.shared.fences.get(segment.spec().uid).and_then(|entry| entry.settled);
    while length() != Some(segment.local_end()) {
        assert!(Instant::now() < given_up, "segment {} does not settle", segment.spec().uid);
        std::thread::yield_now();
    }
}

fn certainty(store: &Store, segment: &Segment) -> Certainty {
    fence(store, segment, 100).unwrap().certainty
}

pub(super) fn an_empty_copy_that_was_put_on_record_along_with_a_busy_one_is_never_in_doubt(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let [busy, empty] = [1, 2].map(|topic| empty_replica(&store, topic));
    [&busy, &empty].into_iter().for_each(|segment| store.follow(segment, true));
    // The first record of one has all of them put on record.
    let written = busy.spec().uid;
    store.record_replicas(&[(busy, true), (empty, true)], Some(written)).unwrap();
    let store = after_a_crash(&config, store);
    assert_eq!(certainty(&store, &empty_replica(&store, 2)), Certainty::Exact);
    assert_eq!(certainty(&store, &empty_replica(&store, 1)), Certainty::AtLeast, "it may have had records");
}

pub(super) fn a_segment_that_begins_after_a_crash_is_in_doubt_only_if_it_had_records(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let [unused, used] = [1, 2].map(|topic| spec(topic, Durability::PageCache).uid);
    store.record_ahead(&[unused, used]).unwrap();
    let store = after_a_crash(&config, store);
    // A stream was made anew and feeds one of them, before this node hears that the segment before it is recovered.
    store.record_replicas(&[(empty_replica(&store, 2), false)], Some(used)).unwrap();
    store.withdraw(&[unused, used]).unwrap();
    let store = after_a_crash(&config, store);
    assert_eq!(certainty(&store, &empty_replica(&store, 1)), Certainty::Exact);
    assert_eq!(certainty(&store, &empty_replica(&store, 2)), Certainty::AtLeast, "what it had is lost");
}

pub(super) fn an_empty_copy_that_was_on_record_before_a_crash_survives_the_next_one(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    store.record_ahead(&[1, 2].map(|topic| spec(topic, Durability::PageCache).uid)).unwrap();
    let store = after_a_crash(&config, store);
    // Only now are the segments opened. The stream to one replica stood, to the other it is made later.
    let [told, asked] = [1, 2].map(|topic| empty_replica(&store, topic));
    store.follow(&told, true);
    store.follow(&asked, false);
    assert!(store.is_suspect(&asked), "it may have had records, for all that is known here");
    store.clear_suspect(&[(asked.clone(), 3)]).unwrap();
    [&told, &asked].into_iter().for_each(|segment| wait_until_settled(&store, segment));
    let store = after_a_crash(&config, store);
    for topic in [1, 2] {
        assert_eq!(certainty(&store, &empty_replica(&store, topic)), Certainty::Exact);
    }
}

pub(super) fn a_copy_without_records_that_was_fenced_survives_a_crash_before_its_seal(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let copy = empty_replica(&store, 1);
    assert_eq!(certainty(&store, &copy), Certainty::Exact);
    let store = after_a_crash(&config, store);
    assert_eq!(certainty(&store, &empty_replica(&store, 1)), Certainty::Exact);
}
