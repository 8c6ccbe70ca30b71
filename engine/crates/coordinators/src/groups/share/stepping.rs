//! Applies a [`Step`]: first the acknowledgements of all its partitions, and then the acquisition, which depends on
//! what the member still holds.

use tokio::time::Instant;
use walrus_common::types::{Offset, PartitionId};

use super::draft::{Allowance, Draft};
use super::failing::{FAILURES_MIN, Pacing};
use super::last_delivery::Holdings;
use super::partition::{MemberHash, RECORD_BYTES, Run};
use super::{AckError, PartitionReply, PartitionStep, ShareEvent, ShareGroup, Step, StepReply};

/// A partition of a step, after its acknowledgements.
struct Settled<'a> {
    id: PartitionId,
    /// `None` if the group has not started the partition.
    draft: Option<Draft<'a>>,
    ack_error: Option<AckError>,
    /// The end of the records that the group may receive.
    end: Offset,
    acquires: bool,
}

/// What a step may lock.
#[derive(Clone, Copy)]
enum Grant {
    Nothing,
    /// A last delivery, or failing records from this run on.
    Apart(PartitionId, Run),
    /// Any records but those.
    Others,
}

impl ShareGroup {
    /// Returns the events and the reply of a step. Call [`ShareGroup::start_locks`] once the events are committed.
    pub(super) fn step(&mut self, step: &Step, now: Instant) -> (Vec<ShareEvent>, StepReply) {
        let settings = &self.settings;
        let member = MemberHash::of(&step.member);
        let is_member = self.members.contains_key(&step.member);
        let spare_bytes = self.memory.as_ref().map_or(0, |memory| self.spare_bytes(memory.budget()));
        let mut allowance = Allowance { records: step.max_records, growth: (spare_bytes / RECORD_BYTES) as u64 };
        let settle = |(id, asked): &(PartitionId, PartitionStep)| {
            let mut draft = self.partitions.get(id).map(|partition| Draft::new(partition, settings, now));
            let ack_error = match &mut draft {
                Some(draft) => settle(draft, step, asked, member),
                None => asked.acks.first().map(|ack| AckError::NotHeld(ack.offsets.start)),
            };
            let end = asked.bounds.map_or(Offset(0), |bounds| bounds.end(settings.reads_committed));
            Settled { id: *id, draft, ack_error, end, acquires: asked.acquires }
        };
        let settled: Vec<_> = step.partitions.iter().map(settle).collect();
        let holds = |deliveries| holds(&self.holdings, &settled, member, deliveries);
        let holds_last_delivery = || settings.isolated_last_delivery().is_some_and(holds);
        let grant = if !is_member || step.max_records == 0 || holds_last_delivery() {
            Grant::Nothing
        } else if settings.deliveries_max.is_none() {
            if holds(FAILURES_MIN + 1) {
                Grant::Others
            } else {
                grant_without_limit(&mut self.pacing, &settled, allowance.growth, now)
            }
        } else {
            let last = due_last_delivery(&settled, self.turn.is_of(member, now), allowance.growth);
            match last {
                Some((id, run)) if !holds(0) => {
                    self.turn.end();
                    Grant::Apart(id, run)
                }
                _ => {
                    if last.is_some() {
                        self.turn.offer(member, now);
                    }
                    if self.turn.is_of(member, now) { Grant::Nothing } else { Grant::Others }
                }
            }
        };

        let mut events = Vec::new();
        let replies = settled.into_iter().map(|Settled { id, draft, ack_error, end, acquires }| {
            let Some(mut draft) = draft else { return PartitionReply { ack_error, ..PartitionReply::default() } };
            let acquired = match grant {
                Grant::Others if acquires => draft.acquire(member, step.token, end, &mut allowance),
                Grant::Apart(chosen, run) if chosen == id => {
                    draft.acquire_apart(member, step.token, run, end, step.max_records.min(self.pacing.records_max()))
                }
                _ => Vec::new(),
            };
            let reply = PartitionReply {
                ack_error,
                acquired,
                has_locks: draft.has_locks_of(step.token.session),
                available: draft.available(end, allowance.growth),
                next_timeout: draft.next_timeout(),
            };
            events.extend(draft.into_change().map(|change| ShareEvent::Partition(id, Some(change))));
            reply
        });
        let partitions = replies.collect();
        if allowance.records < step.max_records {
            self.pacing.on_other_records(now);
        }

        let lock_duration = settings.lock_duration;
        (events, StepReply { is_member, lock_duration, reads_committed: settings.reads_committed, partitions })
    }

    /// Starts the locks that a step has taken.
    pub(super) fn start_locks(&mut self, step: &Step, now: Instant) {
        let acquiring = step.partitions.iter().filter(|(_, asked)| asked.acquires);
        for (id, _) in acquiring {
            if let Some(partition) = self.partitions.get_mut(id) {
                partition.start_locks(step.token, now);
            }
        }
    }
}

/// Applies everything that can end a lock.
fn settle(draft: &mut Draft<'_>, step: &Step, asked: &PartitionStep, member: MemberHash) -> Option<AckError> {
    draft.give_back(step.token.session, &step.returned, asked.sent_end);
    let deleted = asked.bounds.map(|bounds| Offset(0)..bounds.log_start);
    asked.skipped.iter().cloned().chain(deleted).for_each(|offsets| draft.skip(offsets));
    draft.expire();
    let ack_error = draft.acknowledge(member, step, &asked.acks).err();
    if step.closes {
        draft.close(step.token.session);
    }
    draft.retire();
    ack_error
}

/// Returns true if the member still holds a record, in any partition, that has had at least this many deliveries.
fn holds(holdings: &Holdings, settled: &[Settled<'_>], member: MemberHash, deliveries: u16) -> bool {
    let count = holdings.count(member, deliveries);
    let drafts = settled.iter().filter_map(|it| it.draft.as_ref());
    count > 0 && {
        let changes = drafts.map(|draft| draft.held_runs(member, deliveries));
        changes.fold(count, |count, (before, after)| count - before + after) > 0
    }
}

/// Chooses between the failing records and the others.
fn grant_without_limit(pacing: &mut Pacing, settled: &[Settled<'_>], growth: u64, now: Instant) -> Grant {
    if pacing.yields(now) && acquiring(settled).any(|(it, draft)| draft.has_others(it.end, growth)) {
        return Grant::Others;
    }
    let due = acquiring(settled).flat_map(|(it, draft)| draft.due_apart(it.end).map(|run| (it.id, run)));
    pacing.choose(due).map_or(Grant::Others, |(id, run)| Grant::Apart(id, run))
}

/// Iterates over the started partitions of which the member wants records.
fn acquiring<'a>(settled: &'a [Settled<'a>]) -> impl Iterator<Item = (&'a Settled<'a>, &'a Draft<'a>)> {
    settled.iter().filter(|it| it.acquires).filter_map(|it| Some((it, it.draft.as_ref()?)))
}

/// Returns a record that is due for its last delivery. Unless the member `has_turn`, only the first partition with
/// available records is considered. Nodes rotate the order of the partitions, so a last delivery that cannot be read is
/// not chosen in every step, which would starve the other partitions.
fn due_last_delivery(settled: &[Settled<'_>], has_turn: bool, growth: u64) -> Option<(PartitionId, Run)> {
    let with_records = acquiring(settled).filter(|(it, draft)| draft.available(it.end, growth) > 0);
    let mut candidates = with_records.take(if has_turn { usize::MAX } else { 1 });
    candidates.find_map(|(it, draft)| Some((it.id, draft.due_apart(it.end).next()?)))
}
