//! S7: what a disk has promised to a recovery, it keeps, across restarts too. Disks are told from each other by
//! their addresses, see [`crate::platform::disk::address`]. And S3: a recovery decides once where its segment ends.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::trace;
use crate::types::SegmentUid;

#[derive(Default)]
struct Promises {
    /// The newest epoch that a recovery was told of, by disk and segment.
    told: BTreeMap<(usize, SegmentUid), u64>,
    /// The disk that has promised something last, until somebody asks.
    newest: Option<usize>,
    /// Where segments are to end, by the epoch of the recovery.
    ends: BTreeMap<(SegmentUid, u64), u64>,
    broken: Option<String>,
}

thread_local! {
    static PROMISES: RefCell<Promises> = RefCell::default();
}

/// The disk that has made the newest promise since the last call.
pub fn take_newest() -> Option<usize> {
    PROMISES.with_borrow_mut(|promises| promises.newest.take())
}

/// A recovery is about to hear that nothing older than `epoch` will be taken.
pub(crate) fn told(disk: usize, uid: SegmentUid, epoch: u64) {
    PROMISES.with_borrow_mut(|promises| {
        let told = promises.told.entry((disk, uid)).or_default();
        *told = epoch.max(*told);
        promises.newest = Some(disk);
    });
    trace::note("fence", format!("segment {uid}: nothing older than epoch {epoch} is taken"));
}

/// Records of this epoch were taken.
pub(crate) fn taken(disk: usize, uid: SegmentUid, epoch: u64) {
    PROMISES.with_borrow_mut(|promises| {
        if let Some(told) = promises.told.get(&(disk, uid)).filter(|told| **told > epoch) {
            let broken = format!("S7: segment {uid}: records of epoch {epoch} were taken, and {told} was promised");
            promises.broken.get_or_insert(broken);
        }
    });
}

/// The recovery in this epoch wants the segment to end behind so many records.
pub(crate) fn decided(uid: SegmentUid, epoch: u64, count: u64) {
    PROMISES.with_borrow_mut(|promises| {
        let before = *promises.ends.entry((uid, epoch)).or_insert(count);
        if before != count {
            let broken = format!("S3: segment {uid} is to end at {before} and at {count} in epoch {epoch}");
            promises.broken.get_or_insert(broken);
        }
    });
}

/// Topics of which this disk takes part in a recovery that has not ended.
pub fn in_recovery(disk: usize) -> Vec<u64> {
    PROMISES.with_borrow(|promises| {
        promises.told.keys().filter(|(address, _)| *address == disk).map(|(_, uid)| uid.partition_id).collect()
    })
}

/// The segment is closed and whole: nothing that was promised for it matters any more.
pub(crate) fn forgotten(disk: usize, uid: SegmentUid) {
    PROMISES.with_borrow_mut(|promises| promises.told.remove(&(disk, uid)));
}

/// The first promise that was not kept.
pub fn broken() -> Option<String> {
    PROMISES.with_borrow(|promises| promises.broken.clone())
}
