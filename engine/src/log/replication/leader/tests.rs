//! What the leader of a replicated segment counts and tells.

use walrus_common::types::{Durability, SegmentUid};
use walrus_store::disk::faulty::{Fault, FaultDisk};
use walrus_store::{SegmentSpec, SplitPolicy, Store, StoreConfig};

use super::*;

struct LedSegments {
    _dir: tempfile::TempDir,
    disk: Arc<FaultDisk>,
    _store: Store,
    segment: Segment,
    leading: Arc<LedSegment>,
}

/// A segment that is led here, with copies on nodes from 2 on.
fn led(durability: Durability, needed: usize, last_node: u64) -> LedSegments {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(FaultDisk::default());
    let store = Store::open_on(StoreConfig::new(dir.path()), Arc::clone(&disk) as _).unwrap();
    let uid = SegmentUid { partition_id: 1, number: 1 };
    let spec = SegmentSpec { uid, epoch: 1, durability, segment_entries: 1000, segment_bytes: 1 << 20 };
    let streams = (2..=last_node).map(|node| Arc::new(ReplicaQueue::new(node, 64 << 20))).collect();
    let leading = LedSegment::new(SegmentAt { uid, epoch: 1 }, Vec::new(), needed, streams, Lease::endless());
    let leading = Arc::new(leading);
    let segment = store.create_observed(spec, Arc::<LedSegment>::clone(&leading));
    LedSegments { _dir: dir, disk, _store: store, segment, leading }
}

#[test]
fn as_many_copies_as_are_needed_get_a_record_at_once_and_those_that_lag_get_it_later() {
    let LedSegments { segment, leading, .. } = &led(Durability::PageCache, 2, 4);
    let awaited = || leading.awaited(&lock(&leading.progress));
    for node in 2..=4 {
        leading.position(node, 0, 0);
    }
    assert_eq!(awaited(), 0b010, "one beside this node; they are equal, so the topic decides");
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    for node in 2..=4 {
        leading.position(node, 5, 0);
    }
    leading.stored(segment, 4, 5);
    assert_eq!(awaited(), 0b100, "the others have not answered yet");
    leading.stored(segment, 2, 5);
    leading.refused(4);
    assert_eq!(awaited(), 0b001, "a copy that is away is not waited for");
    assert!(leading.short_of(segment, 5).is_empty(), "it has everything, and node 3 gets it");
    assert_eq!(leading.short_of(segment, 6), [4]);
    let LedSegments { leading, .. } = &led(Durability::PageCache, 4, 4);
    assert_eq!(leading.awaited(&lock(&leading.progress)), 0b111, "all are needed");
}

#[test]
fn a_copy_that_lacks_what_a_failed_leader_had_sent_stays_in_doubt() {
    let LedSegments { disk, segment, leading, .. } = &led(Durability::PageCache, 3, 4);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    // The leader cannot write the next five. The three others can, and so they are committed.
    disk.set(Fault::Write { errno: libc::EIO, after_bytes: 0 });
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    assert!(segment.wait_local_end_blocking(10).is_err());
    for node in 2..=4 {
        leading.stored(segment, node, 10);
    }
    assert_eq!(segment.committed(), 10);
    // The machine of node 3 goes down and loses them, which it says when it is back.
    leading.position(3, 5, 77);
    assert_eq!(leading.stored(segment, 3, 5), None, "five committed records are not there");
    assert_eq!(leading.stored(segment, 3, 10), Some((10, 77)), "now they are");
}

#[test]
fn a_reconnected_follower_is_sent_the_high_watermark_of_an_idle_segment() {
    let LedSegments { segment, leading, .. } = &led(Durability::PageCache, 2, 3);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    leading.stored(segment, 2, 5);
    leading.position(3, 5, 0);
    assert!(leading.take_commit_due(3));
    assert!(lock(&leading.streams[1].waiting).commits.contains(&leading.at));
}

#[test]
fn a_copy_in_doubt_is_whole_again_although_its_segment_never_rests() {
    let LedSegments { segment, leading, .. } = &led(Durability::PageCache, 2, 3);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    leading.position(2, 0, 77);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(10).unwrap();
    assert_eq!(leading.stored(segment, 2, 4), None, "it may once have acknowledged the fifth");
    assert_eq!(leading.stored(segment, 2, 5), Some((5, 77)), "what came later it cannot have lost");
}

/// The leader's disk hangs; the others commit what was submitted, and the next records wait.
#[test]
fn records_behind_a_write_that_hangs_are_seen_waiting() {
    let LedSegments { disk, segment, leading, .. } = &led(Durability::Synced, 2, 3);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    leading.stored(segment, 2, 5);
    // The leader's own copy is counted a moment after its waiters are woken.
    while segment.committed() < 5 {
        std::thread::yield_now();
    }
    assert_eq!(leading.waiting(segment), None);

    let hanging = disk.hang();
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    while lock(&leading.progress).submitted < 10 {
        std::thread::yield_now();
    }
    leading.stored(segment, 2, 10);
    leading.stored(segment, 3, 10);
    assert_eq!((segment.committed(), leading.waiting(segment)), (10, None), "two copies are enough");
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    assert!(leading.waiting(segment).is_some(), "nothing of 10..15 is submitted, and somebody waits for it");
    drop(hanging);
    segment.wait_local_end_blocking(15).unwrap();
}
