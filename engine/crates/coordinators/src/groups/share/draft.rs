//! The rules of delivery. They edit a copy of a share partition, because the state itself changes only by events.
//!
//! ```text
//!             acquire              accept
//! Available ───────────▶ Locked ───────────▶ finished
//!     ▲                   │  │                  ▲
//!     └─ release, expiry ─┘  └──────▶ Dead ─────┘
//!                 reject, or the last delivery    its dead letter is committed
//! ```

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::Offset;

use super::failing::{DELIVERIES_MAX, FAILURES_MIN, LASTING_FAILURES, RECORDS_MAX, Verdicts, pause_after};
use super::partition::{Cause, Change, MemberHash, Outcomes, RESERVED_RECORDS, RecordState, Run, SharePartition};
use super::settings::Settings;
use super::step::{Ack, AckError, AckType, Acquired, Step, Token};

const ALL_OFFSETS: Range<Offset> = Offset(0)..Offset(u64::MAX);
/// A new lock's `since` is set this far in the future, so that the lock cannot expire while it is being committed.
/// `SharePartition::start_locks` normally resets it to the time of the commit.
const START_DELAY_MAX: Duration = Duration::from_mins(1);

/// What is left of a step's limits, across its partitions.
pub(super) struct Allowance {
    /// Offsets that the response can still take.
    pub(super) records: u64,
    /// Further unfinished records that the memory budget allows.
    pub(super) growth: u64,
}

pub(super) struct Draft<'a> {
    base: &'a SharePartition,
    settings: &'a Settings,
    now: Instant,
    next: Offset,
    runs: Vec<Run>,
    outcomes: Outcomes,
    verdicts: Verdicts,
}

impl<'a> Draft<'a> {
    pub(super) fn new(base: &'a SharePartition, settings: &'a Settings, now: Instant) -> Self {
        Draft {
            base,
            settings,
            now,
            next: base.next(),
            runs: base.runs().to_vec(),
            outcomes: Outcomes::default(),
            verdicts: Verdicts::default(),
        }
    }

    /// Returns what must be stored, if anything has changed.
    pub(super) fn into_change(self) -> Option<Change> {
        self.base.change_to(self.next, self.runs, self.outcomes, self.verdicts)
    }

    /// Undoes the locks that these requests of a session took from the offset `from` on.
    pub(super) fn give_back(&mut self, session: u64, requests: &Range<u64>, from: Offset) {
        let returns_all = injected_bugs::is_on(Bug::ReturnIgnoresToken) && !requests.is_empty();
        let is_named = |token: Token| token.session == session && (requests.contains(&token.request) || returns_all);
        let is_returned = |run: &Run| matches!(run.state, RecordState::Locked(_, token) if is_named(token));
        let Draft { now, settings, .. } = *self;
        self.update(from..ALL_OFFSETS.end, is_returned, |run| {
            let deliveries = run.deliveries - 1;
            // Backdate `since`, so that the record is available at once. Its backoff had already passed when the lock
            // was taken.
            let since = now.checked_sub(settings.backoff_after(deliveries)).unwrap_or(now);
            Some(Run { state: RecordState::Available, deliveries, since, has_just_failed: false, ..run })
        });
    }

    /// Finishes offsets that have no record for the group.
    pub(super) fn skip(&mut self, offsets: Range<Offset>) {
        if offsets.contains(&self.next) {
            self.next = offsets.end;
        }
        self.update(offsets, |_| true, |_| None);
    }

    /// Releases the locks whose time is up.
    pub(super) fn expire(&mut self) {
        let Draft { now, settings, .. } = *self;
        let has_expired =
            |run: &Run| matches!(run.state, RecordState::Locked(..)) && run.since + settings.lock_duration <= now;
        self.outcomes.expired += self.fail(ALL_OFFSETS, has_expired);
    }

    /// Applies all acknowledgements or none. As in Kafka, those before the start offset have no effect, and those of
    /// other finished offsets fail. A text client may repeat any of them.
    ///
    /// If the step is a retry, its first attempt may already have finished, released or rejected the records. Doing
    /// so again is then not an error.
    pub(super) fn acknowledge(&mut self, member: MemberHash, step: &Step, acks: &[Ack]) -> Result<(), AckError> {
        let is_retry = !step.returned.is_empty();
        let ignores_finished = is_retry || step.is_of_text_client();
        let is_held = |run: &Run| matches!(run.state, RecordState::Locked(holder, _) if holder == member);
        for Ack { offsets, kind } in acks {
            let may_be_done = is_retry && matches!(kind, AckType::Release | AckType::Reject);
            let foreign = self.runs[self.overlapping(offsets)].iter().find(|run| !is_held(run) && !may_be_done);
            if let Some(first) = foreign.map(|run| run.first).or((offsets.end > self.next).then_some(self.next)) {
                return Err(AckError::NotHeld(first.max(offsets.start)));
            }
            if !ignores_finished && let Some(finished) = self.first_finished(offsets) {
                return Err(AckError::NotHeld(finished));
            }
            if *kind == AckType::Renew && !self.settings.may_renew {
                return Err(AckError::RenewDisabled);
            }
        }
        let since = self.now;
        for Ack { offsets, kind } in acks.iter().cloned() {
            if matches!(kind, AckType::Accept | AckType::Reject) {
                self.verdicts.finished += self.count_failing(&offsets, is_held);
            }
            match kind {
                AckType::Accept => self.outcomes.accepted += self.update(offsets, is_held, |_| None),
                AckType::Release => self.outcomes.released += self.fail(offsets, is_held),
                AckType::Reject => {
                    self.outcomes.rejected += self.set_state(offsets, is_held, RecordState::Dead(Cause::Rejected));
                }
                AckType::Renew => drop(self.update(offsets, is_held, |run| Some(Run { since, ..run }))),
            }
        }
        Ok(())
    }

    /// Releases the locks of a session. Locks are selected by session rather than by member, so that a delayed request
    /// cannot release those of the member's next session.
    pub(super) fn close(&mut self, session: u64) {
        if injected_bugs::is_on(Bug::CloseIgnoresToken) {
            self.set_state(ALL_OFFSETS, |run| matches!(run.state, RecordState::Locked(..)), RecordState::Available);
        }
        self.outcomes.released += self.fail(ALL_OFFSETS, |run| is_locked_by(run, session));
    }

    pub(super) fn has_locks_of(&self, session: u64) -> bool {
        self.runs.iter().any(|run| is_locked_by(run, session))
    }

    /// Marks the available records that have used up their deliveries as dead. If the group has no dead-letter topic,
    /// also finishes all dead records.
    pub(super) fn retire(&mut self) {
        let exhausted = RecordState::Dead(Cause::Exhausted);
        if let Some(limit) = self.settings.deliveries_max {
            let is_exhausted = |run: &Run| run.state == RecordState::Available && run.deliveries >= limit;
            self.outcomes.exhausted += self.set_state(ALL_OFFSETS, is_exhausted, exhausted);
        } else {
            // The limit has gone with the dead-letter topic, and no worker has rejected these records.
            self.set_state(ALL_OFFSETS, |run| run.state == exhausted, RecordState::Available);
        }
        if !self.settings.has_dead_letter_topic {
            self.finish_dead(ALL_OFFSETS);
        }
    }

    pub(super) fn finish_dead(&mut self, offsets: Range<Offset>) {
        self.update(offsets, |run| matches!(run.state, RecordState::Dead(_)), |_| None);
    }

    /// Returns how many runs `member` held before the edits, and how many it holds now. Only runs that have had at
    /// least this many deliveries count.
    pub(super) fn held_runs(&self, member: MemberHash, deliveries: u16) -> (usize, usize) {
        let is_held = |run: &&Run| {
            run.deliveries >= deliveries && matches!(run.state, RecordState::Locked(holder, _) if holder == member)
        };
        (self.base.runs().iter().filter(is_held).count(), self.runs.iter().filter(is_held).count())
    }

    /// Iterates over the records below `end` that are due, and must not come with others: last deliveries, or failing
    /// records if there is no limit. Call [`Draft::retire`] first.
    pub(super) fn due_apart(&self, end: Offset) -> impl Iterator<Item = Run> {
        let end = if self.places_apart() > 0 { end } else { Offset(0) };
        self.due_runs(end).filter(|run| self.is_kept_apart(run))
    }

    /// Locks up to `count` of the records that [`Draft::due_apart`] has returned: those of `first`, and then later
    /// ones with the same delivery count.
    pub(super) fn acquire_apart(
        &mut self,
        member: MemberHash,
        token: Token,
        first: Run,
        end: Offset,
        count: u64,
    ) -> Vec<Acquired> {
        let mut count = count.min(self.places_apart());
        if first.has_just_failed && first.deliveries >= LASTING_FAILURES {
            // Successes elsewhere keep `count` high, so a healthy record could share every delivery with poison.
            let failed_together = self.due_like(first, end).filter(|run| run.since == first.since);
            let together: u64 = failed_together.map(|run| run.count()).sum();
            if together > 1 {
                count = count.min(together / 2);
            }
        }

        let acquired = redeliveries(self.due_like(first, end), &mut count);
        self.lock(&acquired, RecordState::Locked(member, token));
        acquired
    }

    /// Returns true if [`Draft::acquire`] would lock an offset.
    pub(super) fn has_others(&self, end: Offset, growth: u64) -> bool {
        self.new_offsets(end, growth) > 0 || self.due_runs(end).any(|run| !self.is_kept_apart(&run))
    }

    /// Locks offsets below `end`: first those that wait for a redelivery, then new ones. It passes over those that are
    /// [kept apart](Draft::due_apart). Call [`Draft::retire`] first.
    pub(super) fn acquire(
        &mut self,
        member: MemberHash,
        token: Token,
        end: Offset,
        allowance: &mut Allowance,
    ) -> Vec<Acquired> {
        let state = RecordState::Locked(member, token);
        let due = self.due_runs(end).filter(|run| !self.is_kept_apart(run));
        let mut acquired = redeliveries(due, &mut allowance.records);
        self.lock(&acquired, state);

        let count = self.new_offsets(end, allowance.growth).min(allowance.records);
        if count > 0 {
            allowance.growth -= count.saturating_sub(self.already_charged());
            allowance.records -= count;
            let since = self.now + START_DELAY_MAX;
            let run =
                Run { first: self.next, end: self.next + count, deliveries: 1, state, since, has_just_failed: false };
            Acquired { offsets: run.offsets(), deliveries: 1 }.append_to(&mut acquired);
            self.next = run.end;
            self.runs.push(run);
        }
        acquired
    }

    /// Returns the number of offsets below `end` that could be locked now.
    pub(super) fn available(&self, end: Offset, growth: u64) -> u64 {
        self.due_runs(end).map(|run| run.count()).sum::<u64>() + self.new_offsets(end, growth)
    }

    /// Returns the time until the next lock or backoff ends.
    pub(super) fn next_timeout(&self) -> Option<Duration> {
        let next = self.runs.iter().filter_map(|run| self.deadline(run)).filter(|at| *at > self.now).min();
        next.map(|at| at - self.now)
    }

    /// Returns the offset below which all records are finished.
    fn start_offset(&self) -> Offset {
        self.runs.first().map_or(self.next, |run| run.first)
    }

    /// Returns the first of these offsets that is finished, and lies after the start offset.
    fn first_finished(&self, offsets: &Range<Offset>) -> Option<Offset> {
        let mut next = offsets.start.max(self.start_offset());
        for run in &self.runs[self.overlapping(offsets)] {
            if run.first > next {
                break;
            }
            next = run.end;
        }
        (next < offsets.end).then_some(next)
    }

    /// Iterates over the records of [`Draft::due_apart`] from `first` on that have its delivery count.
    fn due_like(&self, first: Run, end: Offset) -> impl Iterator<Item = Run> {
        self.due_apart(end).filter(move |run| run.first >= first.first && run.deliveries == first.deliveries)
    }

    fn is_kept_apart(&self, run: &Run) -> bool {
        self.is_set_aside(run) || self.settings.isolated_last_delivery() == Some(run.deliveries + 1)
    }

    /// Returns true if the records are failing, and wait for their next delivery.
    fn is_set_aside(&self, run: &Run) -> bool {
        self.settings.deliveries_max.is_none() && run.state == RecordState::Available && run.deliveries >= FAILURES_MIN
    }

    /// Returns how many records [`Draft::acquire_apart`] may lock. A failing one needs a place, and the others have one.
    fn places_apart(&self) -> u64 {
        if self.settings.deliveries_max.is_some() { 1 } else { self.free_places() }
    }

    /// Returns how many further records `share.partition.max.record.locks` allows.
    fn free_places(&self) -> u64 {
        let counted = if self.settings.has_extensions {
            self.runs.iter().filter(|run| !self.is_set_aside(run)).map(Run::count).sum()
        } else {
            // Kafka also counts the finished records after the start offset, so one held record stops its partition.
            self.next - self.start_offset()
        };
        self.settings.unfinished_max.saturating_sub(counted)
    }

    fn backoff(&self, run: &Run) -> Duration {
        let backoff = self.settings.backoff_after(run.deliveries);
        if run.has_just_failed && self.is_set_aside(run) { backoff.max(pause_after(run.deliveries)) } else { backoff }
    }

    fn deadline(&self, run: &Run) -> Option<Instant> {
        match run.state {
            RecordState::Available => Some(run.since + self.backoff(run)),
            RecordState::Locked(..) => Some(run.since + self.settings.lock_duration),
            RecordState::Dead(_) => None,
        }
    }

    /// Iterates over the available records below `end` whose backoff is over.
    fn due_runs(&self, end: Offset) -> impl Iterator<Item = Run> {
        let below = self.runs.iter().take_while(move |run| run.first < end);
        let due = below.filter(|run| run.state == RecordState::Available && self.deadline(run) <= Some(self.now));
        due.map(move |run| Run { end: run.end.min(end), ..*run })
    }

    /// Returns how many offsets from `next` on the limits allow.
    fn new_offsets(&self, end: Offset, growth: u64) -> u64 {
        let below_limit = self.free_places().min(RECORDS_MAX.saturating_sub(self.unfinished()));
        end.since(self.next).min(below_limit).min(self.already_charged() + growth)
    }

    /// Returns the number of further unfinished records that need no more memory than the partition has.
    fn already_charged(&self) -> u64 {
        self.base.unfinished().max(RESERVED_RECORDS).saturating_sub(self.unfinished())
    }

    fn unfinished(&self) -> u64 {
        self.runs.iter().map(Run::count).sum()
    }

    /// Returns the indexes of the runs that have one of these offsets.
    fn overlapping(&self, offsets: &Range<Offset>) -> Range<usize> {
        let first = self.runs.partition_point(|run| run.end <= offsets.start);
        if offsets.is_empty() { first..first } else { first..self.runs.partition_point(|run| run.first < offsets.end) }
    }

    /// Returns the number of selected records within `offsets` that were failing when they were locked.
    fn count_failing(&self, offsets: &Range<Offset>, selects: impl Fn(&Run) -> bool) -> u64 {
        let runs = self.runs[self.overlapping(offsets)].iter();
        let failing = runs.filter(|run| run.deliveries > FAILURES_MIN && selects(run));
        failing.map(|run| run.end.min(offsets.end) - run.first.max(offsets.start)).sum()
    }

    /// Ends the selected locks as failed deliveries, and returns their number.
    fn fail(&mut self, offsets: Range<Offset>, selects: impl Fn(&Run) -> bool) -> u64 {
        self.verdicts.has_failed |= self.count_failing(&offsets, &selects) > 0;
        let since = self.now;
        let state = RecordState::Available;
        self.update(offsets, selects, |run| Some(Run { state, since, has_just_failed: true, ..run }))
    }

    fn lock(&mut self, acquired: &[Acquired], state: RecordState) {
        let since = self.now + START_DELAY_MAX;
        for Acquired { offsets, deliveries } in acquired.iter().cloned() {
            self.update(offsets, |_| true, |run| Some(Run { deliveries, state, since, ..run }));
        }
    }

    fn set_state(&mut self, offsets: Range<Offset>, selects: impl Fn(&Run) -> bool, state: RecordState) -> u64 {
        let since = self.now;
        self.update(offsets, selects, |run| Some(Run { state, since, ..run }))
    }

    /// Replaces the parts of the selected runs that lie within `offsets`. `None` finishes a part. Returns the number
    /// of records in those parts.
    fn update(
        &mut self,
        offsets: Range<Offset>,
        selects: impl Fn(&Run) -> bool,
        replace: impl Fn(Run) -> Option<Run>,
    ) -> u64 {
        let indexes = self.overlapping(&offsets);
        let runs = &self.runs[indexes.clone()];
        if !runs.iter().any(&selects) {
            return 0;
        }
        let mut count = 0;
        let mut updated = Vec::with_capacity(runs.len() + 2);
        for &run in runs {
            if !selects(&run) {
                updated.push(run);
                continue;
            }
            let part = Run { first: run.first.max(offsets.start), end: run.end.min(offsets.end), ..run };
            count += part.count();
            let parts = [Some(Run { end: part.first, ..run }), replace(part), Some(Run { first: part.end, ..run })];
            updated.extend(parts.into_iter().flatten().filter(|it| it.count() > 0));
        }
        self.runs.splice(indexes, updated);
        count
    }
}

/// Returns the next deliveries of the first records in `due`, and subtracts their number from `allowed`.
fn redeliveries(due: impl Iterator<Item = Run>, allowed: &mut u64) -> Vec<Acquired> {
    let mut acquired = Vec::new();
    for run in due {
        if *allowed == 0 {
            break;
        }
        let count = run.count().min(*allowed);
        let deliveries = (run.deliveries + 1).min(DELIVERIES_MAX);
        Acquired { offsets: run.first..run.first + count, deliveries }.append_to(&mut acquired);
        *allowed -= count;
    }
    acquired
}

fn is_locked_by(run: &Run, session: u64) -> bool {
    matches!(run.state, RecordState::Locked(_, token) if token.session == session)
}
