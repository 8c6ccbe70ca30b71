//! Checks that each replica of a synced segment keeps, across a crash, the bytes that it has reported as durable.
//!
//! Clients would see such a loss only if it struck a write quorum at once. Otherwise a repair hides it.
//!
//! Disks are identified by [`crate::platform::disk::address`].

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::types::SegmentUid;

thread_local! {
    /// The file position up to which each replica is durable, by disk and segment.
    static ENDS: RefCell<BTreeMap<(usize, SegmentUid), u64>> = RefCell::default();
}

/// Records that a replica counts as durable up to the file position `end`.
pub fn stored(disk: usize, uid: SegmentUid, end: u64) {
    ENDS.with_borrow_mut(|ends| ends.insert((disk, uid), end));
}

/// Records that a seal may shorten the replica.
pub fn sealed(disk: usize, uid: SegmentUid) {
    ENDS.with_borrow_mut(|ends| ends.remove(&(disk, uid)));
}

/// Runs `crash` and ignores what it stores. Dropping a store finishes its pending writes, but the next incarnation
/// starts from a copy of the directory that was made before.
pub fn ignoring(crash: impl FnOnce()) {
    let ends = ENDS.take();
    crash();
    ENDS.set(ends);
}

/// Removes and returns the durable ends of a disk's replicas.
pub fn take(disk: usize) -> Vec<(SegmentUid, u64)> {
    let of_disk = |(address, _): &(usize, SegmentUid), _: &mut u64| *address == disk;
    ENDS.with_borrow_mut(|ends| ends.extract_if(.., of_disk).map(|((_, uid), end)| (uid, end)).collect())
}

/// Checks a disk whose store has just started. `length_of` returns `None` for a file that has been deleted.
///
/// # Panics
///
/// Panics if a file ends before its durable bytes do.
pub fn started(disk: usize, length_of: impl Fn(SegmentUid) -> Option<u64>) {
    for (uid, end) in take(disk) {
        let length = length_of(uid).unwrap_or(end);
        assert!(length >= end, "S1: a replica of segment {uid} was durable up to byte {end}, and now has {length}");
    }
}
