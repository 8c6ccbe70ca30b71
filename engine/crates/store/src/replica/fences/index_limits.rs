//! Index limits, which bound the records that a page-cache replica can have lost. The gap that recovery leaves in the
//! offsets after a possible loss ends at these limits. See `docs/decisions/005` and `tla/Restart.tla`.
//!
//! **Invariant: if a replica's durable fence entry has an index limit, the replica has never stored a record at or past
//! that index.**
//!
//! ```text
//!   records   0 ········ wanted ···················· granted  <=  the limit in `fences`
//!                           └── headroom, at a renewal ──┘
//! ```
//! A write past the limit waits until the marker thread has renewed it. That is rare, because the renewal starts when
//! half of the headroom is used. The headroom follows the partition's rate, so that a busy partition pays for about one
//! fsync per second and a quiet one gets a small gap.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::types::SegmentUid;

use super::Fences;
use crate::format::FenceEntry;
use crate::{SegmentSpec, StoreError};

/// The smallest headroom, in records. It bounds the renewals of a node at one per 16,384 records, however many
/// partitions share them. It is tiny in the simulation, so that writes run into the limit.
pub(crate) const HEADROOM_MIN: u64 = if cfg!(feature = "sim") { 4 } else { 1 << 15 };
/// The headroom should last this long at the recent rate.
const HEADROOM_TIME: Duration = Duration::from_secs(2);

/// Whether a batch is within its replica's index limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It may be written. So may later batches that end at or below this index, without asking again.
    AdmittedUpTo(u64),
    /// It may be written, and the caller should have [`Fences::renew_limits`] run in the background.
    RenewSoon,
    /// It must wait for [`Fences::renew_limits`].
    Refused,
}

/// The use of the index limits by this incarnation. It belongs to the fence entries and not to the segment handles,
/// because a renewal on behalf of a failed handle could otherwise lower the limit that its replacement relies on.
#[derive(Debug, Default)]
pub(super) struct Windows {
    by_uid: HashMap<SegmentUid, Window>,
    /// The windows that the next renewal covers.
    due: BTreeSet<SegmentUid>,
    /// The windows with more than the smallest headroom.
    wide: BTreeSet<SegmentUid>,
}

#[derive(Debug)]
struct Window {
    /// Batches that end at or below this index may be written. Never above the durable limit.
    granted: u64,
    /// The highest end of any batch that has asked for admission. Up to half of [`HEADROOM_MIN`] may have followed.
    wanted: u64,
    headroom: u64,
    /// A larger headroom would be of no use, because the segment ends first.
    headroom_max: u64,
    /// The value of `wanted` at the last renewal, and its time.
    renewed: (u64, Instant),
    /// A renewal is due or in progress.
    is_renewing: bool,
}

impl Window {
    /// Adapts the headroom to the rate since the last renewal, and returns the new limit.
    fn begin_renewal(&mut self, now: Instant) -> u64 {
        let (index, time) = std::mem::replace(&mut self.renewed, (self.wanted, now));
        let expected = u128::from(self.wanted - index) * HEADROOM_TIME.as_micros() / (now - time).as_micros().max(1);
        // At most double it, or a short burst would count as an enormous rate.
        let most = self.headroom.saturating_mul(2).min(self.headroom_max);
        self.headroom = (expected.min(u128::from(most)) as u64).max(HEADROOM_MIN);
        let limit = self.wanted + self.headroom;
        // Give up a higher grant now. A batch that was admitted under it during the write could pass the new limit.
        self.granted = self.granted.min(limit);
        limit
    }
}

impl Windows {
    pub(super) fn remove(&mut self, uid: SegmentUid) {
        self.by_uid.remove(&uid);
        self.due.remove(&uid);
        self.wide.remove(&uid);
    }

    /// Begins the renewal of all due windows. Returns the new limit and the headroom of each.
    fn begin_renewals(&mut self, now: Instant) -> Vec<(SegmentUid, u64, u64)> {
        let mut renewals = Vec::new();
        for uid in std::mem::take(&mut self.due) {
            let Some(window) = self.by_uid.get_mut(&uid) else { continue };
            let limit = window.begin_renewal(now);
            renewals.push((uid, limit, window.headroom));
            if window.headroom > HEADROOM_MIN {
                self.wide.insert(uid);
            } else {
                self.wide.remove(&uid);
            }
        }
        renewals
    }
}

impl Fences {
    /// Returns the limit of a replica that is registered while its predecessor begins. It passes on half of the
    /// predecessor's headroom, because a busy segment may end before it needs a renewal, which would pass on all of it.
    pub(super) fn inherited_limit(&self, uid: SegmentUid) -> u64 {
        let previous = self.get(SegmentUid { number: uid.number.saturating_sub(1), ..uid });
        let inherited = previous.and_then(|entry| entry.index_limit).unwrap_or(0) / 2;
        inherited.max(HEADROOM_MIN)
    }

    /// Decides whether a page-cache replica may write `records` now. Does no I/O.
    pub(crate) fn admit(&self, spec: &SegmentSpec, records: Range<u64>) -> Admission {
        let mut windows = self.windows.lock();
        let Windows { by_uid, due, wide } = &mut *windows;
        let window = if let Some(window) = by_uid.get_mut(&spec.uid) {
            window
        } else {
            let Some(granted) = self.get(spec.uid).and_then(|entry| entry.index_limit) else {
                return Admission::AdmittedUpTo(u64::MAX);
            };
            let headroom = granted.saturating_sub(records.start).max(HEADROOM_MIN);
            if headroom > HEADROOM_MIN {
                wide.insert(spec.uid);
            }
            by_uid.entry(spec.uid).or_insert(Window {
                granted,
                wanted: records.start,
                headroom,
                headroom_max: spec.segment_entries,
                renewed: (records.start, Instant::now()),
                is_renewing: false,
            })
        };
        window.wanted = window.wanted.max(records.end);
        let begins_renewal = !window.is_renewing && window.wanted + window.headroom / 2 > window.granted;
        if begins_renewal {
            window.is_renewing = true;
            due.insert(spec.uid);
        }
        if records.end > window.granted {
            Admission::Refused
        } else if begins_renewal {
            Admission::RenewSoon
        } else {
            // A renewal may lower the limit, but never below `wanted + HEADROOM_MIN`, and `wanted` only rises. These
            // records therefore stay within the limit, and none of them would have begun a renewal.
            let renewal_at = window.granted.saturating_sub(window.headroom / 2);
            Admission::AdmittedUpTo(renewal_at.min(window.wanted + HEADROOM_MIN / 2))
        }
    }

    /// Makes the limits due whose partitions have slowed down, so that a past burst does not leave a large gap. Returns
    /// true if any limit is due.
    pub(crate) fn review_limits(&self, now: Instant) -> bool {
        let mut windows = self.windows.lock();
        let Windows { by_uid, due, wide } = &mut *windows;
        for uid in wide.iter() {
            if let Some(window) = by_uid.get_mut(uid).filter(|window| now >= window.renewed.1 + HEADROOM_TIME) {
                window.is_renewing = true;
                due.insert(*uid);
            }
        }
        !due.is_empty()
    }

    /// Renews all due limits with one fsync. After an error they stay due.
    pub(crate) fn renew_limits(&self, now: Instant) -> Result<(), StoreError> {
        let mut inner = self.inner.lock();
        let renewals = self.windows.lock().begin_renewals(now);
        let mut changed = Vec::new();
        for &(uid, limit, headroom) in &renewals {
            let Some(entry) = self.get(uid) else { continue };
            // A suspect replica may have acknowledged records up to its old limit that it no longer has.
            let lowest = entry.index_limit.filter(|_| !self.is_complete(&entry));
            changed.push(FenceEntry { index_limit: Some(limit).max(lowest), ..entry });
            // Let the next segment start with this headroom. Its limit only rises here, because it may be in use.
            let next = self.get(uid.next()).filter(|next| next.index_limit.is_some_and(|limit| limit < headroom));
            let is_renewed = renewals.binary_search_by_key(&uid.next(), |(uid, ..)| *uid).is_ok();
            changed.extend(next.filter(|_| !is_renewed).map(|next| FenceEntry { index_limit: Some(headroom), ..next }));
        }
        let result = inner.put(changed);
        let mut windows = self.windows.lock();
        for (uid, limit, _) in renewals {
            if result.is_err() {
                windows.due.insert(uid);
            } else if let Some(window) = windows.by_uid.get_mut(&uid) {
                window.granted = limit;
                window.is_renewing = false;
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::{Durability, Epoch};

    use super::super::EntryKind;
    use super::super::tests::{open, uid};
    use super::Admission::{AdmittedUpTo, Refused, RenewSoon};
    use super::*;

    const MIN: u64 = HEADROOM_MIN;

    fn spec(number: u64) -> SegmentSpec {
        let durability = Durability::PageCache;
        SegmentSpec { uid: uid(number), epoch: Epoch(1), durability, segment_entries: 6 * MIN, segment_bytes: 1 << 30 }
    }

    /// Returns fences in which segments 1 and 2 are registered.
    fn registered(dir: &std::path::Path) -> Fences {
        let fences = open(dir, 0);
        fences.register(&[(uid(1), EntryKind::Fresh), (uid(2), EntryKind::Plain)]).unwrap();
        fences
    }

    fn limit(fences: &Fences, number: u64) -> Option<u64> {
        fences.get(uid(number)).unwrap().index_limit
    }

    /// Renews the due limits as if `elapsed` had passed since segment 1 was last renewed.
    fn renew_after(fences: &Fences, elapsed: Duration) {
        let now = fences.windows.lock().by_uid[&uid(1)].renewed.1 + elapsed;
        fences.review_limits(now);
        fences.renew_limits(now).unwrap();
    }

    #[test]
    fn a_replica_whose_entry_was_created_by_a_fence_never_gets_a_limit() {
        let dir = tempfile::tempdir().unwrap();
        let fences = open(dir.path(), 0);
        fences.record([uid(1), uid(2)], |entry| entry.fence_epoch = Epoch(1)).unwrap();
        fences.register_ahead(&[uid(2)]).unwrap();
        fences.register(&[(uid(1), EntryKind::Clean)]).unwrap();
        assert_eq!(fences.admit(&spec(1), 0..9 * MIN), AdmittedUpTo(u64::MAX));
        assert_eq!([1, 2].map(|number| limit(&fences, number)), [None, None]);
    }

    #[test]
    fn a_limit_is_renewed_when_half_of_it_is_used_and_is_never_passed() {
        let dir = tempfile::tempdir().unwrap();
        let fences = registered(dir.path());
        let admit = |records| fences.admit(&spec(1), records);
        assert_eq!(admit(0..MIN / 2), AdmittedUpTo(MIN / 2));
        assert_eq!(admit(MIN / 2..MIN / 2 + 1), RenewSoon);
        assert_eq!(admit(MIN / 2 + 1..MIN), AdmittedUpTo(MIN / 2));
        assert_eq!(admit(MIN..MIN + 1), Refused);
        renew_after(&fences, Duration::from_secs(60));
        assert_eq!(admit(MIN..MIN + 1), AdmittedUpTo(MIN + 1 + MIN / 2));
        assert_eq!(admit(MIN + 1..2 * MIN + 1), RenewSoon);
        assert_eq!(limit(&open(dir.path(), 1), 1), Some(2 * MIN + 1));
    }

    #[test]
    fn the_headroom_follows_the_rate_and_passes_to_later_segments() {
        let dir = tempfile::tempdir().unwrap();
        let fences = registered(dir.path());
        let mut end = 0;
        for (millis, headroom) in [(1, 2), (1, 4), (1, 6), (4_000, 3)] {
            let start = std::mem::replace(&mut end, limit(&fences, 1).unwrap());
            assert_eq!(fences.admit(&spec(1), start..end), RenewSoon);
            renew_after(&fences, Duration::from_millis(millis));
            assert_eq!(limit(&fences, 1), Some(end + headroom * MIN));
        }
        fences.register_ahead(&[uid(3)]).unwrap();
        assert_eq!([2, 3].map(|number| limit(&fences, number)), [Some(6 * MIN), Some(3 * MIN)]);

        renew_after(&fences, HEADROOM_TIME / 2);
        assert_eq!(limit(&fences, 1), Some(end + 3 * MIN), "a short pause changes nothing");
        renew_after(&fences, HEADROOM_TIME);
        assert_eq!(limit(&fences, 1), Some(end + MIN));
        let later = Instant::now() + 100 * HEADROOM_TIME;
        assert!(!fences.review_limits(later), "the smallest headroom costs no more writes");
        assert_eq!(fences.admit(&spec(1), end..end + MIN + 1), Refused);
        fences.forget(&[uid(1)]).unwrap();
        assert!(!fences.review_limits(later));
        assert_eq!(fences.admit(&spec(2), 0..1), AdmittedUpTo(1 + MIN / 2), "its limit is high, but may be lowered");
        assert!(fences.review_limits(later), "an inherited headroom shrinks too");
    }

    #[test]
    fn the_limit_of_a_suspect_replica_is_not_lowered() {
        let dir = tempfile::tempdir().unwrap();
        let fences = registered(dir.path());
        fences.admit(&spec(1), 0..5 * MIN);
        renew_after(&fences, Duration::from_secs(60));
        let fences = open(dir.path(), 1);
        assert_eq!(fences.admit(&spec(1), 0..1), AdmittedUpTo(1 + MIN / 2));
        renew_after(&fences, Duration::from_secs(60));
        assert_eq!(limit(&fences, 1), Some(6 * MIN));
    }

    #[test]
    fn a_failed_renewal_grants_nothing_and_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let fences = registered(dir.path());
        assert_eq!(fences.admit(&spec(1), 0..2 * MIN), Refused);
        let file = fences.inner.lock().file.take();
        assert!(fences.renew_limits(Instant::now()).is_err());
        assert_eq!(fences.admit(&spec(1), 0..2 * MIN), Refused);
        fences.inner.lock().file = file;
        fences.renew_limits(Instant::now()).unwrap();
        assert_eq!(fences.admit(&spec(1), 0..2 * MIN), AdmittedUpTo(2 * MIN + MIN / 2));
    }
}
