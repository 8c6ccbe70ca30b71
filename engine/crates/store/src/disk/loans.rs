//! Tracks, for each segment file, what was lent to sockets and what was verified recently. See
//! [`crate::segment::lend`] for the invariants.

use std::collections::HashMap;
use std::fs::Metadata;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::SegmentUid;

/// How long a verified range of an unchanged, cached file may be sent again without verification.
const VERIFIED_TIME: Duration = Duration::from_secs(30);
/// A file must have been unchanged for this long before its change time is relied on. File times are coarse, so a write
/// shortly after another one may not advance them.
const SETTLE_MS: i64 = 100;
/// Maximum number of disjoint verified ranges per file.
const RANGES_MAX: usize = 16;

/// The loans of all files. The lock is never held during I/O.
#[derive(Debug, Default)]
pub(crate) struct Loans(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    files: HashMap<SegmentUid, Entry>,
    last_version: u64,
}

#[derive(Debug, Default)]
struct Entry {
    /// Sockets may refer to the bytes below this position. The kernel does not report when they stop.
    lent_end: u64,
    /// Unique among all entries, and renewed by every truncation. `None` during one.
    version: Option<u64>,
    verified: Option<Verified>,
}

/// The inode and change time of a file.
pub(crate) type Stamp = (u64, i64, i64);

pub(crate) fn stamp_of(file: &Metadata) -> Stamp {
    (file.ino(), file.ctime(), file.ctime_nsec())
}

/// The ranges that were verified since `since`, while the file had `stamp`.
#[derive(Debug)]
struct Verified {
    stamp: Stamp,
    since: Instant,
    ranges: Vec<Range<u64>>,
}

/// The state of a file at the start of a read.
#[derive(Debug)]
pub(crate) struct Ticket {
    version: u64,
    /// Identifies the [`Verified`] to which the read may add its range.
    since: Option<Instant>,
    /// A range that needs no verification. It may be empty.
    pub(crate) verified: Range<u64>,
}

impl Loans {
    /// Starts a read of `range`. Returns `None` while the file is being truncated.
    pub(crate) fn begin(&self, uid: SegmentUid, file: &Metadata, range: &Range<u64>) -> Option<Ticket> {
        let stamp = stamp_of(file);
        let is_settled = file.ctime() * 1000 + file.ctime_nsec() / 1_000_000 + SETTLE_MS <= now_ms() as i64;
        let Table { files, last_version } = &mut *self.0.lock();
        let entry = files.entry(uid).or_insert_with(|| Entry { version: Some(next(last_version)), ..Entry::default() });
        let version = entry.version?;

        let is_outdated = |verified: &Verified| verified.stamp != stamp || verified.since.elapsed() >= VERIFIED_TIME;
        if entry.verified.as_ref().is_some_and(is_outdated) {
            entry.verified = None;
        }
        if is_settled && entry.verified.is_none() {
            entry.verified = Some(Verified { stamp, since: Instant::now(), ranges: Vec::new() });
        }
        let mut ranges = entry.verified.iter().flat_map(|verified| &verified.ranges);
        let verified = ranges.find(|verified| overlap(verified, range)).cloned().unwrap_or_default();
        Some(Ticket { version, since: entry.verified.as_ref().map(|verified| verified.since), verified })
    }

    /// Records that the read has verified `range` and lends parts of it. Returns false if it must lend nothing, because
    /// the file was truncated or removed in the meantime.
    pub(crate) fn commit(&self, uid: SegmentUid, ticket: &Ticket, mut range: Range<u64>) -> bool {
        let mut table = self.0.lock();
        let Some(entry) = table.files.get_mut(&uid).filter(|entry| entry.version == Some(ticket.version)) else {
            return false;
        };
        entry.lent_end = entry.lent_end.max(range.end);
        if let Some(verified) = entry.verified.as_mut().filter(|verified| Some(verified.since) == ticket.since) {
            let around = range.start.saturating_sub(1)..range.end + 1;
            for merged in verified.ranges.extract_if(.., |other| overlap(other, &around)) {
                range = range.start.min(merged.start)..range.end.max(merged.end);
            }
            verified.ranges.truncate(RANGES_MAX - 1);
            verified.ranges.insert(0, range);
        }
        true
    }

    /// Makes the next reads of the file verify everything again.
    pub(crate) fn distrust(&self, uid: SegmentUid) {
        if let Some(entry) = self.0.lock().files.get_mut(&uid) {
            entry.verified = None;
        }
    }

    /// Forgets a file that has been unlinked, and so will never change again.
    pub(crate) fn forget(&self, uid: SegmentUid) {
        self.0.lock().files.remove(&uid);
    }

    /// Prevents new loans of a file until the returned guard is dropped, also by reads that have already begun.
    pub(crate) fn suspend(&self, uid: SegmentUid) -> Suspended<'_> {
        let mut table = self.0.lock();
        let entry = table.files.entry(uid).or_default();
        entry.version = None;
        entry.verified = None;
        Suspended { loans: self, uid, lent_end: entry.lent_end }
    }
}

/// Keeps a file from being lent while it is truncated.
pub(crate) struct Suspended<'a> {
    loans: &'a Loans,
    uid: SegmentUid,
    /// The file must not be truncated in place below this position.
    pub(crate) lent_end: u64,
}

impl Drop for Suspended<'_> {
    fn drop(&mut self) {
        let Table { files, last_version } = &mut *self.loans.0.lock();
        match files.get_mut(&self.uid) {
            Some(entry) if entry.lent_end > 0 => entry.version = Some(next(last_version)),
            _ => drop(files.remove(&self.uid)),
        }
    }
}

fn next(last_version: &mut u64) -> u64 {
    *last_version += 1;
    *last_version
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

#[cfg(test)]
mod tests {
    use walrus_common::types::PartitionId;

    use super::*;

    #[test]
    fn adjacent_verified_ranges_are_merged() {
        let loans = Loans::default();
        let uid = SegmentUid { partition_id: PartitionId(1), number: 1 };
        let settled = std::fs::metadata(env!("CARGO_MANIFEST_PATH")).unwrap();
        let begin = || loans.begin(uid, &settled, &(10..20)).unwrap();
        [10..20, 0..10, 20..30, 31..40].into_iter().for_each(|range| assert!(loans.commit(uid, &begin(), range)));
        assert_eq!(begin().verified, 0..30);
    }

    #[test]
    fn a_read_that_overlaps_a_truncation_or_removal_lends_nothing() {
        let (loans, uid) = (Loans::default(), SegmentUid { partition_id: PartitionId(1), number: 1 });
        let file = tempfile::tempfile().unwrap().metadata().unwrap();
        let begin = || loans.begin(uid, &file, &(0..10));
        for lent_end in [0, 10] {
            let before = begin().unwrap();
            let suspended = loans.suspend(uid);
            assert_eq!(suspended.lent_end, lent_end);
            assert!(begin().is_none() && !loans.commit(uid, &before, 0..99));
            drop(suspended);
            let after = begin().unwrap();
            assert!(!loans.commit(uid, &before, 0..99) && loans.commit(uid, &after, 0..10));
        }
        let before = begin().unwrap();
        loans.forget(uid);
        assert!(!loans.commit(uid, &before, 0..10));
    }
}
