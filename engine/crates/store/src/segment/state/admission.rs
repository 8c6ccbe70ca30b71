//! Decides which appends a segment accepts, and what became of those that it has accepted.

use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::{Epoch, SegmentUid};

use super::{FooterState, State};
use crate::flush::throttle::Allowance;
use crate::format::DATA_START;
use crate::{Appended, BatchError, OVERRUN_RECORDS_MAX, SegmentSpec, StoreError};

/// Only a segment of this size may overrun its limits. A smaller one would gain too little time.
pub(crate) const OVERRUN_FROM_BYTES: u64 = if cfg!(feature = "sim") { DATA_START + 1024 } else { 32 << 20 };

/// Whether a segment accepts records past its limits. See [`crate::Segment::allow_overrun`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Overrun {
    #[default]
    Forbidden,
    Allowed,
    /// An append has reported that it reached a limit.
    Begun,
}

#[derive(Debug, Default)]
pub(super) struct AdmissionState {
    /// Local appends are rejected, for good. Replicated batches are not: a follower's handle is always closed.
    closed: bool,
    overrun: Overrun,
    failure: Option<StoreError>,
    /// Appends from an older epoch are rejected. It only increases.
    fence_epoch: Epoch,
    sealed_count: Option<u64>,
    /// The replica has a durable fence entry.
    registered: bool,
    /// Records below this index are within the index limit. It saves most batches the lock of the node's limits.
    admitted_end: u64,
    /// Waits for the commit of a record below this index fail with [`StoreError::Undecided`].
    undecided_below: u64,
    /// What writers may append while the backlog is at its limit.
    allowance: Option<Allowance>,
}

impl AdmissionState {
    pub(super) fn fail(&mut self, failure: StoreError) {
        self.failure.get_or_insert(failure);
    }
}

impl State {
    pub(crate) fn failure(&self) -> Option<&StoreError> {
        self.admission.failure.as_ref()
    }

    pub(crate) fn fence_epoch(&self) -> Epoch {
        self.admission.fence_epoch
    }

    pub(crate) fn sealed_count(&self) -> Option<u64> {
        self.admission.sealed_count
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.admission.registered
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.admission.closed
    }

    /// Returns true if the segment is sealed or has failed.
    pub(crate) fn has_ended(&self) -> bool {
        self.sealed_count().is_some() || self.failure().is_some()
    }

    pub(crate) fn close(&mut self) {
        self.admission.closed = true;
    }

    /// Starts to reject appends from epochs older than `epoch`.
    pub(crate) fn fence(&mut self, epoch: Epoch) {
        self.admission.fence_epoch = self.admission.fence_epoch.max(epoch);
    }

    /// Ends the segment at `count`. Returns false if it was sealed already, as it may be when it is abandoned.
    pub(crate) fn seal(&mut self, count: u64) -> bool {
        self.close();
        self.admission.sealed_count.replace(count).is_none()
    }

    pub(crate) fn register(&mut self) {
        self.admission.registered = true;
    }

    /// Returns true if the records below `end` are known to be within the index limit.
    pub(crate) fn is_admitted(&self, end: u64) -> bool {
        end <= self.admission.admitted_end
    }

    /// Remembers that the records below `end` are within the index limit. An unregistered replica must keep asking,
    /// because its registration may give it a lower limit.
    pub(crate) fn record_admission(&mut self, end: u64) {
        if self.is_registered() {
            self.admission.admitted_end = end;
        }
    }

    pub(crate) fn allow_overrun(&mut self) {
        self.admission.overrun = Overrun::Allowed;
    }

    /// Replaces the allowance with the one that `renew` derives from it, and returns that.
    pub(crate) fn renew_allowance(&mut self, renew: impl FnOnce(Option<Allowance>) -> Allowance) -> Allowance {
        *self.admission.allowance.insert(renew(self.admission.allowance))
    }

    /// Fails unless the segment accepts a local append of `count` records that cannot be split. During an overrun,
    /// closes the segment if they would pass the hard limit.
    pub(crate) fn admit_local(&mut self, spec: &SegmentSpec, count: u64) -> Result<(), StoreError> {
        self.ensure_open(spec)?;
        if self.next_index() >= spec.segment_entries && self.next_index() + count > self.hard_limits(spec).0 {
            self.close();
            return Err(StoreError::Closed);
        }
        Ok(())
    }

    /// Fails if the segment has failed, is closed or is fenced.
    pub(crate) fn ensure_open(&self, spec: &SegmentSpec) -> Result<(), StoreError> {
        match self.failure() {
            Some(failure) => Err(failure.clone()),
            None if self.is_closed() || self.fence_epoch() > spec.epoch => Err(StoreError::Closed),
            None => Ok(()),
        }
    }

    /// Fails unless the replica accepts batches from a sender at `epoch`. Clears a failure that has left no trace.
    pub(crate) fn admit_replicated(&mut self, epoch: Epoch, is_disk_blocked: bool) -> Result<(), BatchError> {
        if self.fence_epoch() > epoch && !injected_bugs::is_on(Bug::StaleEpochAccepted) {
            return Err(BatchError::Fenced { fence_epoch: self.fence_epoch() });
        }
        let Some(failure) = self.failure() else { return Ok(()) };
        // An in-flight write or a failed fsync may have left unknown bytes in the file.
        if !self.is_intact() || !self.is_drained() || is_disk_blocked {
            return Err(failure.clone().into());
        }
        // The shortage is over and left the file intact, so replication may resume. Local appends may not.
        self.admission.failure = None;
        self.close();
        Ok(())
    }

    /// Returns true if the file is as this handle wrote it: nothing has failed, except for lack of space.
    pub(crate) fn is_intact(&self) -> bool {
        !self.fsync_failed() && self.failure().is_none_or(StoreError::is_shortage)
    }

    /// Returns the number of records and the file size at which the segment closes.
    pub(crate) fn hard_limits(&self, spec: &SegmentSpec) -> (u64, u64) {
        let SegmentSpec { segment_entries: entries, segment_bytes: bytes, .. } = *spec;
        if self.admission.overrun == Overrun::Forbidden || self.file_end() < OVERRUN_FROM_BYTES {
            return (entries, bytes);
        }
        (entries.saturating_add((entries / 2).min(OVERRUN_RECORDS_MAX)), bytes.saturating_add(bytes / 2))
    }

    /// Applies the segment's limits after `count` records were appended, and describes that append.
    pub(crate) fn finish_append(&mut self, spec: &SegmentSpec, count: u64) -> Appended {
        let has_reached = |(entries, bytes)| self.next_index() >= entries || self.file_end() >= bytes;
        let full = has_reached(self.hard_limits(spec));
        let may_overrun = !full && self.admission.overrun == Overrun::Allowed;
        let overruns = may_overrun && has_reached((spec.segment_entries, spec.segment_bytes));
        self.admission.closed |= full;
        if overruns {
            self.admission.overrun = Overrun::Begun;
        }
        Appended { first_index: self.next_index() - count, count, full, overruns }
    }

    /// Declares the outcome of the records appended so far unknown, unless they are committed.
    pub(crate) fn mark_undecided(&mut self) {
        self.admission.undecided_below = self.next_index();
    }

    /// Returns the outcome of the records below `index`, which the high watermark has not passed, if it is final.
    pub(crate) fn outcome(&self, uid: SegmentUid, index: u64) -> Option<Result<(), StoreError>> {
        match self.sealed_count() {
            Some(count) if count >= index => Some(Ok(())),
            // Takes precedence over `Cut`: an abandoned segment may have been sealed with these records.
            _ if self.admission.undecided_below >= index => Some(Err(StoreError::Undecided { uid })),
            Some(_) => Some(Err(StoreError::Cut { uid })),
            None => None,
        }
    }

    pub(super) fn check_admission(&self, uid: SegmentUid) {
        let is_sealed = self.sealed_count().is_some();
        assert!(!is_sealed || self.is_closed(), "segment {uid} is sealed but open");
        assert!(is_sealed || self.footer == FooterState::NotRequested, "segment {uid} got a footer before its seal");
    }
}
