//! The committer, which makes the batches of all synced segments durable.
//!
//! ```text
//!  append ─▶ followers
//!     │
//!     ├─ no file or space yet ─▶ prepared in groups, which share the fsync of the directory
//!     ├─ small ─▶ a round of the journal, then the page cache ───────────────────────────┐
//!     └─ large ─▶ a synced write to its file ─▶ if that is reused: its range in a round ─┴─▶ local end
//! ```
//! It is a state machine that waits for nothing. A [driver](crate::backend) asks it for [jobs](Job), carries them out in
//! any order, and reports their results.
//!
//! Invariants:
//! 1. A segment has one [write](Write) in flight, of all its batches that are ready. What is acknowledged is therefore a
//!    prefix of the file, and writes in flight never share a block or a folio.
//! 2. A small write never waits for a large one or for another segment's file, except in the device. The large writes in
//!    flight are bounded, and their segments take turns.

mod delay;
mod job;
mod write;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::delay::StandingDelay;
pub(crate) use self::job::Job;
use self::job::Work;
use self::write::Write;
use super::journal::round::Draft;
use crate::Shared;
use crate::segment::Inner;
use crate::segment::state::Need;

/// The device has at most this many large writes, and no further one begins while they have this size. A round waits
/// for all of them, and so does each fsync of a rollover.
pub(crate) const WRITES_MAX: usize = 32;
const WRITING_BYTES_MAX: u64 = if cfg!(feature = "sim") { 16 << 10 } else { 4 << 20 };
/// The size of one write limits a partition's speed on a disk whose fsyncs are slow.
const WRITE_BYTES_MAX: u64 = if cfg!(feature = "sim") { 16 << 10 } else { 8 << 20 };
/// On a slow disk, this many rounds are in flight, so that a batch does not wait for the running fsync before its own.
pub(crate) const ROUNDS_MAX: usize = 4;
/// Rounds overlap only while one takes this long. On a faster disk, more rounds cost more than the overlap saves.
const SLOW_ROUND: Duration = Duration::from_millis(2);
/// One job at a time creates up to this many files. More jobs would only contend for the directory.
const CREATED_MAX: usize = 256;
/// A reservation can wait for the device, so several jobs share them.
const RESERVING_JOBS_MAX: usize = 4;
const RESERVED_MAX: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Committer {
    /// Never held for long, and no other lock is taken under it.
    inbox: Mutex<Inbox>,
    machine: Mutex<Machine>,
}

#[derive(Debug, Default)]
struct Inbox {
    /// Segments that are marked as queued.
    queued: Vec<Arc<Inner>>,
    /// Segments with a batch for their followers.
    unsent: Vec<Arc<Inner>>,
}

/// Segments in the order of their arrival, each with the time of its oldest batch.
type Line = VecDeque<(Arc<Inner>, Instant)>;

#[derive(Debug, Default)]
struct Machine {
    without_file: Line,
    without_space: Line,
    small: Line,
    large: Line,
    /// Large writes that are durable, and wait for a round.
    unrecorded: VecDeque<Write>,
    /// Writes that the journal could not take.
    refused: VecDeque<Write>,
    /// The jobs that have begun and were not handed to the driver yet.
    begun: Vec<Job>,
    /// The time of the oldest batch of each job in flight.
    in_flight: Vec<Instant>,
    is_creating: bool,
    reserving: usize,
    writes: usize,
    writing_bytes: u64,
    rounds: usize,
    round_began: Option<Instant>,
    /// How long the last round took.
    round_time: Duration,
}

/// Has the batches of a segment committed. The caller has marked it as queued.
pub(crate) fn push(segment: &Arc<Inner>) {
    segment.shared.committer.inbox.lock().queued.push(Arc::clone(segment));
    segment.shared.driver.wake();
}

/// Has the next batch of a segment sent to its followers, although it cannot be written yet.
pub(crate) fn push_unsent(segment: &Arc<Inner>) {
    segment.shared.committer.inbox.lock().unsent.push(Arc::clone(segment));
    segment.shared.driver.wake();
}

impl Committer {
    /// Returns the jobs that can begin now, and when to ask again unless the driver is woken earlier.
    pub(crate) fn poll(&self, shared: &Shared) -> (Vec<Job>, Option<Instant>) {
        let mut machine = self.machine.lock();
        let Inbox { queued, unsent } = std::mem::take(&mut *self.inbox.lock());
        let has_news = !queued.is_empty();
        unsent.iter().chain(&queued).for_each(write::send_early);
        for segment in queued {
            machine.route(segment);
        }

        let now = Instant::now();
        let due = machine.begin_rounds(shared, now);
        machine.begin_writes();
        machine.begin_preparations();
        if (has_news || machine.awaits_round()) && shared.journal.begin_growth() {
            machine.begin(Work::Grow, now);
        }

        shared.health.standing_delay.record(machine.oldest(), now);
        (std::mem::take(&mut machine.begun), due)
    }

    /// Ends a job, and acknowledges the batches that it has made durable.
    pub(crate) fn finish(&self, shared: &Shared, job: Job, result: io::Result<()>) {
        let Job { work, since, began } = job;
        let took = began.elapsed();
        if matches!(work, Work::Round { .. } | Work::Large { .. } | Work::Alone(_)) {
            shared.health.synced_writes.observe(took);
        }

        match work {
            Work::Create(_) => self.machine.lock().is_creating = false,
            Work::Reserve(_) => self.machine.lock().reserving -= 1,
            Work::Grow => {}
            Work::Deferred(write) => write.complete_deferred(result),
            Work::Large { write, file } => {
                drop(file);
                self.machine.lock().end_write(&write);
                if result.is_ok() && write.needs_round() {
                    self.machine.lock().unrecorded.push_back(write.in_file());
                } else {
                    write.complete(result);
                }
            }
            Work::Alone(write) => {
                self.machine.lock().end_write(&write);
                write.complete(result);
            }
            Work::Round { round, mut writes } => {
                if result.is_ok() {
                    writes.drain(..).for_each(Write::complete_journaled);
                }
                shared.journal.end(shared, round, &result);
                let mut machine = self.machine.lock();
                machine.refused.extend(writes);
                machine.rounds -= 1;
                machine.round_time = took;
            }
        }

        let mut machine = self.machine.lock();
        let index = machine.in_flight.iter().position(|other| *other == since).expect("the job has begun");
        machine.in_flight.swap_remove(index);
        drop(machine);
        shared.driver.wake();
    }

    /// Returns true if no batch waits and no job is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        let machine = self.machine.lock();
        machine.oldest().is_none() && self.inbox.lock().queued.is_empty()
    }
}

impl Machine {
    fn begin(&mut self, work: Work, since: Instant) {
        self.in_flight.push(since);
        self.begun.push(Job { work, since, began: Instant::now() });
    }

    /// Puts a queued segment into the line for what it needs next.
    fn route(&mut self, segment: Arc<Inner>) {
        let Some((need, since)) = segment.state().need() else { return };
        match need {
            Need::File => self.without_file.push_back((segment, since)),
            Need::Space => self.without_space.push_back((segment, since)),
            Need::Round => self.small.push_back((segment, since)),
            Need::Device => self.large.push_back((segment, since)),
            Need::PageCache => match self.take(segment, need, WRITE_BYTES_MAX) {
                Some(write) if write.is_deferred() => self.begin(Work::Deferred(write), since),
                Some(write) => self.begin_write(write, false),
                None => {}
            },
        }
    }

    /// Begins a write of up to `bytes_max`. If the segment needs something else by now, routes it again instead.
    fn take(&mut self, segment: Arc<Inner>, need: Need, bytes_max: u64) -> Option<Write> {
        let write = Write::begin(&segment, need, bytes_max);
        if write.is_none() {
            self.route(segment);
        }
        write
    }

    fn begin_preparations(&mut self) {
        let take = |line: &mut Line, count: usize| {
            let since = line.front()?.1;
            Some((line.drain(..count.min(line.len())).map(|(segment, _)| segment).collect(), since))
        };
        if !self.is_creating
            && let Some((segments, since)) = take(&mut self.without_file, CREATED_MAX)
        {
            self.is_creating = true;
            self.begin(Work::Create(segments), since);
        }
        while self.reserving < RESERVING_JOBS_MAX
            && let Some((segments, since)) = take(&mut self.without_space, RESERVED_MAX)
        {
            self.reserving += 1;
            self.begin(Work::Reserve(segments), since);
        }
    }

    fn begin_writes(&mut self) {
        while self.writes < WRITES_MAX && self.writing_bytes < WRITING_BYTES_MAX {
            if let Some(write) = self.refused.pop_front() {
                self.begin_write(write, false);
            } else if let Some((segment, _)) = self.large.pop_front() {
                if let Some(write) = self.take(segment, Need::Device, WRITE_BYTES_MAX) {
                    self.begin_write(write, true);
                }
            } else {
                return;
            }
        }
    }

    /// Begins a write that has its own fsync. Unless `is_enough` to make its own range durable, that is of the file.
    fn begin_write(&mut self, write: Write, is_enough: bool) {
        self.writes += 1;
        self.writing_bytes += write.bytes;
        let since = write.since();
        let work = match is_enough.then(|| write.open()) {
            Some(Ok(file)) => Work::Large { write, file },
            Some(Err(_)) | None => Work::Alone(write),
        };
        self.begin(work, since);
    }

    fn end_write(&mut self, write: &Write) {
        self.writes -= 1;
        self.writing_bytes -= write.bytes;
    }

    fn awaits_round(&self) -> bool {
        !self.small.is_empty() || !self.unrecorded.is_empty()
    }

    /// Begins the rounds that are due. Returns the time of the next one, if it waits for nothing else.
    fn begin_rounds(&mut self, shared: &Shared, now: Instant) -> Option<Instant> {
        while self.awaits_round() && !shared.journal.awaits_zone() {
            if self.rounds > 0 {
                if self.rounds == ROUNDS_MAX || self.round_time < SLOW_ROUND {
                    return None;
                }
                // The rounds are spread over the duration of one. Otherwise the first batches of a burst would each take
                // a round, and all the others would wait for a whole fsync.
                let due = self.round_began? + self.round_time / ROUNDS_MAX as u32;
                if now < due {
                    return Some(due);
                }
            }

            let mut draft = shared.journal.draft();
            let writes = self.fill(&mut draft);
            let Some(since) = writes.iter().map(Write::since).min() else { continue };
            match shared.journal.begin(shared, draft, writes.iter().map(|write| &write.segment)) {
                Some(round) => {
                    self.rounds += 1;
                    self.round_began = Some(now);
                    self.begin(Work::Round { round, writes }, since);
                }
                None => self.refused.extend(writes),
            }
        }
        None
    }

    /// Adds as many waiting writes to a round as fit, and returns them.
    fn fill(&mut self, draft: &mut Draft) -> Vec<Write> {
        let mut writes = Vec::new();
        while draft.fits(write::JOURNALED_BYTES_MAX) {
            let write = if let Some(write) = self.unrecorded.pop_front() {
                write
            } else if let Some((segment, _)) = self.small.pop_front() {
                let Some(write) = self.take(segment, Need::Round, u64::MAX) else { continue };
                write
            } else {
                break;
            };
            write.add_to(draft);
            writes.push(write);
        }
        writes
    }

    /// Returns the time of the oldest batch that is not durable.
    fn oldest(&self) -> Option<Instant> {
        let lines = [&self.without_file, &self.without_space, &self.small, &self.large];
        let waiting = lines.into_iter().filter_map(|line| Some(line.front()?.1));
        let taken = [&self.unrecorded, &self.refused].into_iter().filter_map(|line| line.front().map(Write::since));
        waiting.chain(taken).chain(self.in_flight.iter().copied()).min()
    }
}
