//! The load and the verification of the `queue` workload, in which the workers of a share group drain a backlog.
//!
//! ```text
//!  load:    write the backlog ─▶ workers join ─go▶ poll and accept, until the time or the backlog is nearly used up
//!  verify:  one new worker takes the rest, which must be exactly the records that were not accepted
//! ```

#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use walrus_drivers::{DriverError, Polls, Queue, QueueWorker, Session, Setup};

use super::WorkerError;
use super::acks::{self, Ranges};
use super::assignment::Assignment;
use super::load::{Limit, ProducerLoop, Progress};
use super::protocol::{Drained, Load};
use super::record::Checker;
use super::verify::{AckedSet, Verification};
use super::write::with_samples;

/// The load ends when the backlog has this many polls left for each worker. Otherwise a fetch could find it empty and
/// wait, which would delay the acknowledgements that it carries and count as the broker's time.
const SPARE_POLLS: u64 = 2;

/// Writes the backlog, and lets the workers drain it once `ready` returns true. The result lists the accepted records
/// as acknowledged.
pub(super) fn run(
    setup: &Setup,
    session: &dyn Session,
    load: &Load,
    queue: Queue,
    ready: fn() -> Result<bool, WorkerError>,
) -> Result<Drained, WorkerError> {
    let mut writer = ProducerLoop::new(0, &Assignment::of(setup), &setup.topics, load.record_bytes, load.body);
    let unlimited = Limit::new(Instant::now(), None, None);
    writer.prefill(session.producer(0)?.as_mut(), queue.records, setup.in_flight_bytes, &unlimited)?;
    let workers = in_parallel(0..queue.workers, |_| session.join_queue(Polls::Measured))?;
    if !ready()? {
        return Err(std::io::Error::other("expected `go`").into());
    }
    let goal = queue.records.saturating_sub(SPARE_POLLS * u64::from(queue.workers * queue.poll_records));
    let progress = Progress::default();
    let start = Instant::now();
    let is_late = || load.seconds.is_some_and(|seconds| start.elapsed().as_secs_f64() >= seconds);
    let work = |mut worker: Box<dyn QueueWorker + '_>| {
        let tally = Tally::new(&setup.topics[0], queue.records, &progress);
        tally.work(worker.as_mut(), |_| progress.records.load(Relaxed) >= goal || is_late())
    };
    let tallies = with_samples(start, &progress, || in_parallel(workers, work))?;
    let duration_s = start.elapsed().as_secs_f64();
    let mut followed = Verification::default();
    tallies.iter().for_each(|tally| followed.add(&tally.found));
    let acked = merge(tallies.iter().flat_map(|tally| &tally.accepted), &mut followed);
    Ok(Drained {
        duration_s,
        records: progress.records.load(Relaxed),
        bytes: progress.bytes.load(Relaxed),
        rejected: tallies.iter().map(|tally| tally.refused).sum(),
        acked_sets: vec![AckedSet { producer: 0, sent: queue.records, acked }],
        followed,
        ..Drained::default()
    })
}

/// Takes the rest of the backlog, and checks that every record has then been accepted once. Records count as missing if
/// none arrives for `idle_timeout`.
pub(super) fn verify(
    setup: &Setup,
    session: &dyn Session,
    accepted: &AckedSet,
    idle_timeout: Duration,
) -> Result<Verification, WorkerError> {
    let left = accepted.sent - count(&accepted.acked);
    let progress = Progress::default();
    let mut worker = session.join_queue(Polls::Large)?;
    let mut last_record_at = Instant::now();
    let tally = Tally::new(&setup.topics[0], accepted.sent, &progress).work(worker.as_mut(), |has_records| {
        let taken = progress.records.load(Relaxed);
        if has_records {
            last_record_at = Instant::now();
            // A broker that ignores acknowledgements would never run out of records.
            return taken > accepted.sent;
        }
        taken >= left || last_record_at.elapsed() >= idle_timeout
    })?;
    // The caller would take redeliveries for records that are stored twice.
    let mut found = Verification { duplicates: 0, ..tally.found };
    let all = merge(accepted.acked.iter().chain(&tally.accepted), &mut found);
    found.missing = accepted.sent - count(&all);
    Ok(found)
}

/// Calls `job` for each item on a thread of its own.
fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    job: impl Fn(I) -> Result<T, DriverError> + Sync,
) -> Result<Vec<T>, WorkerError> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| job(item))).collect();
        threads.into_iter().map(|thread| Ok(thread.join().map_err(|_| WorkerError::Panic)??)).collect()
    })
}

/// Returns the union of half-open ranges, and counts their overlaps in `found`.
fn merge<'a>(ranges: impl Iterator<Item = &'a (u64, u64)>, found: &mut Verification) -> Ranges {
    let mut sorted: Vec<_> = ranges.copied().collect();
    sorted.sort_unstable();
    let mut union = Ranges::new();
    for (start, end) in sorted {
        let first_new = union.last().map_or(start, |last| last.1.clamp(start, end));
        found.accepted_twice += first_new - start;
        acks::push(&mut union, first_new, end);
    }
    union
}

fn count(ranges: &[(u64, u64)]) -> u64 {
    ranges.iter().map(|(start, end)| end - start).sum()
}

/// What one worker has received and accepted. Workers share only counters, so that they do not wait for each other.
struct Tally<'a> {
    checker: Checker,
    /// The number of records in the backlog.
    written: u64,
    progress: &'a Progress,
    /// Half-open ranges of sequence numbers, in the order in which the broker confirmed them.
    accepted: Vec<(u64, u64)>,
    /// Records whose acknowledgement the broker refused.
    refused: u64,
    /// Its `duplicates` are the redeliveries.
    found: Verification,
}

/// The intact records of one poll.
#[derive(Default)]
struct Received {
    sequences: Vec<(u64, u64)>,
    bytes: u64,
}

impl<'a> Tally<'a> {
    fn new(topic: &str, written: u64, progress: &'a Progress) -> Self {
        let checker = Checker::new(topic);
        Tally { checker, written, progress, accepted: Vec::new(), refused: 0, found: Verification::default() }
    }

    /// Polls until `is_over`, whose argument says whether the last poll had records, and then closes the worker.
    fn work(
        mut self,
        worker: &mut dyn QueueWorker,
        mut is_over: impl FnMut(bool) -> bool,
    ) -> Result<Self, DriverError> {
        let mut held = Received::default();
        loop {
            let mut next = Received::default();
            let is_accepted = worker.poll(&mut |deliveries, record| self.check(deliveries, record, &mut next))?;
            self.settle(&held, is_accepted);
            held = next;
            if is_over(!held.sequences.is_empty()) {
                self.settle(&held, worker.close()?);
                return Ok(self);
            }
        }
    }

    fn check(&mut self, deliveries: u16, record: &[u8], received: &mut Received) {
        self.found.duplicates += u64::from(deliveries > 1);
        match self.checker.open(record) {
            None => self.found.altered += 1,
            Some(header) if header.producer != 0 || header.sequence >= self.written => self.found.never_sent += 1,
            Some(header) => {
                acks::push(&mut received.sequences, header.sequence, header.sequence + 1);
                received.bytes += record.len() as u64;
            }
        }
    }

    /// Records the broker's answer to the acknowledgement of `held`.
    fn settle(&mut self, held: &Received, is_accepted: bool) {
        let records = count(&held.sequences);
        if is_accepted {
            self.accepted.extend(&held.sequences);
            self.progress.records.fetch_add(records, Relaxed);
            self.progress.bytes.fetch_add(held.bytes, Relaxed);
        } else {
            self.refused += records;
        }
    }
}
