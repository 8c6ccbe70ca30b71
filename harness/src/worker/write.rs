//! The load job: runs one thread per producer while the main thread reports progress.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use walrus_drivers::{DriverError, Session, Setup};

use super::{SAMPLE_EVERY, SAMPLE_OFTEN, WorkerError, ready, send_event};
use crate::worker::histogram::Latencies;
use crate::worker::load::ack_log::AckLog;
use crate::worker::load::{Limit, ProducerLoop, ProducerResult, Progress, Schedule};
use crate::worker::protocol::{Drained, Event, Load};
use crate::worker::read::Tails;
use crate::worker::record::Assignment;
use crate::worker::verify::AckedSet;

/// A barrier that releases the producers when the clock starts.
#[derive(Default)]
struct Gate {
    run: OnceLock<SharedLoad>,
    open: Mutex<bool>,
    opened: Condvar,
}

/// State shared by all producers during the load.
struct SharedLoad {
    limit: Limit,
    schedule: Option<Schedule>,
}

impl Gate {
    /// Releases the producers. `None` makes them exit without sending.
    fn open(&self, run: Option<SharedLoad>) {
        if let Some(run) = run {
            let _ = self.run.set(run);
        }
        *self.open.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.opened.notify_all();
    }

    fn wait(&self) -> Option<&SharedLoad> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.opened.wait_while(open, |open| !*open).unwrap_or_else(PoisonError::into_inner));
        self.run.get()
    }
}

/// A message from a producer thread to the main thread.
enum ProducerMessage {
    Ready,
    Done(Box<ProducerResult>),
    Failed(DriverError),
}

/// Runs the load and returns after the last acknowledgement.
pub(super) fn run(setup: &Setup, session: &dyn Session, load: &Load) -> Result<Drained, WorkerError> {
    let assignment = Assignment { producers: setup.producers, topics: setup.topics.len() as u32 };
    let progress: Vec<Progress> = (0..setup.producers).map(|_| Progress::default()).collect();
    let gate = Gate::default();
    let (messages, inbox) = mpsc::channel();
    std::thread::scope(|scope| {
        let tails = if load.tail { Some(Tails::start(scope, setup, session, assignment)?) } else { None };
        for (id, progress) in (0..setup.producers).zip(&progress) {
            let (messages, gate) = (messages.clone(), &gate);
            scope.spawn(move || run_producer(setup, session, load, id, gate, progress, &messages));
        }
        drop(messages);
        let outcome = coordinate(setup, load, &gate, tails.as_ref(), &progress, &inbox);
        gate.open(None);
        match (outcome, tails) {
            (Ok(mut drained), Some(tails)) => {
                drained.latency_us = tails.finish(drained.records)?.percentiles_us();
                Ok(drained)
            }
            (outcome, tails) => {
                tails.map(Tails::stop).transpose()?;
                outcome
            }
        }
    })
}

/// Runs one producer thread.
fn run_producer(
    setup: &Setup,
    session: &dyn Session,
    load: &Load,
    id: u32,
    gate: &Gate,
    progress: &Progress,
    messages: &Sender<ProducerMessage>,
) {
    let work = || -> Result<Option<ProducerResult>, DriverError> {
        let mut producer = session.producer(id)?;
        let assignment = Assignment { producers: setup.producers, topics: setup.topics.len() as u32 };
        let ack_log = load.ack_log.as_deref().map(|path| AckLog::open(path, id)).transpose();
        let ack_log = ack_log.map_err(|source| DriverError::Io { what: "opening the ack log".into(), source })?;
        let producer_loop = ProducerLoop::new(id, assignment, &setup.topics, load.record_bytes).with_ack_log(ack_log);
        let _ = messages.send(ProducerMessage::Ready);
        let Some(run) = gate.wait() else { return Ok(None) };
        let window = (!setup.one_in_flight).then_some(setup.in_flight_bytes);
        let result = match &run.schedule {
            Some(schedule) => producer_loop.run_open(producer.as_mut(), schedule, &run.limit, progress),
            None => producer_loop.run_closed(producer.as_mut(), window, &run.limit, progress),
        };
        result.inspect_err(|_| run.limit.abort()).map(Some)
    };
    let _ = match work() {
        Ok(Some(result)) => messages.send(ProducerMessage::Done(Box::new(result))),
        Ok(None) => Ok(()),
        Err(error) => messages.send(ProducerMessage::Failed(error)),
    };
}

/// Waits until all producers are ready, starts the clock, reports samples and merges the results.
fn coordinate(
    setup: &Setup,
    load: &Load,
    gate: &Gate,
    tails: Option<&Tails<'_>>,
    progress: &[Progress],
    inbox: &Receiver<ProducerMessage>,
) -> Result<Drained, WorkerError> {
    for _ in progress {
        match inbox.recv().map_err(|_| WorkerError::Panic)? {
            ProducerMessage::Failed(error) => return Err(error.into()),
            ProducerMessage::Ready | ProducerMessage::Done(_) => {}
        }
    }
    if !ready()? {
        return Err(std::io::Error::other("expected `go`").into());
    }
    let start = Instant::now();
    let warmup = Duration::from_secs_f64(load.warmup_s);
    let kill_at = load.kill_at_s.map(Duration::from_secs_f64);
    let schedule = load.rate_per_s.map(|rate| {
        let mut schedule = Schedule::new(start, setup.producers, rate, warmup);
        schedule.kill_at = kill_at;
        schedule
    });
    let limit = Limit::new(start, load.seconds, load.payload_bytes);
    if let (Some(tails), Some(schedule)) = (tails, schedule) {
        tails.set_schedule(schedule);
    }
    gate.open(Some(SharedLoad { limit, schedule }));
    let sample_every = if kill_at.is_some() { SAMPLE_OFTEN } else { SAMPLE_EVERY };
    let results = sample_until_done(start, sample_every, progress, inbox)?;
    Ok(merge_results(start, results, progress))
}

fn sample_until_done(
    start: Instant,
    sample_every: Duration,
    progress: &[Progress],
    inbox: &Receiver<ProducerMessage>,
) -> Result<Vec<ProducerResult>, WorkerError> {
    let mut results = Vec::new();
    let mut next_sample = start + sample_every;
    let mut failure = None;
    while results.len() < progress.len() {
        match inbox.recv_timeout(next_sample.saturating_duration_since(Instant::now())) {
            Ok(ProducerMessage::Done(result)) => results.push(*result),
            Ok(ProducerMessage::Failed(error)) => failure = failure.or(Some(error)),
            Ok(ProducerMessage::Ready) => {}
            Err(RecvTimeoutError::Timeout) => {
                sample(start, progress)?;
                next_sample += sample_every;
            }
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    match failure {
        Some(error) => Err(error.into()),
        None if results.len() < progress.len() => Err(WorkerError::Panic),
        None => Ok(results),
    }
}

/// Sends the totals of all producers to the harness.
pub(super) fn sample(start: Instant, progress: &[Progress]) -> Result<(), std::io::Error> {
    let (records, bytes) = sums(progress);
    send_event(&Event::Sample { t_ms: start.elapsed().as_millis() as u64, records, bytes })
}

/// Returns the total records and bytes of all producers.
pub(super) fn sums(progress: &[Progress]) -> (u64, u64) {
    use std::sync::atomic::Ordering::Relaxed;
    progress
        .iter()
        .map(|p| (p.records.load(Relaxed), p.bytes.load(Relaxed)))
        .fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
}

fn merge_results(start: Instant, results: Vec<ProducerResult>, progress: &[Progress]) -> Drained {
    let (records, bytes) = sums(progress);
    let last_ack = results.iter().map(|r| r.last_ack).max().unwrap_or(start);
    let (mut latencies, mut lateness) = (Latencies::default(), Latencies::default());
    let mut acked_sets: Vec<AckedSet> = Vec::new();
    let mut rejected = 0;
    let pause = results.iter().filter_map(|result| result.longest_pause).max();
    for result in results {
        latencies.add(&result.latencies);
        lateness.add(&result.lateness);
        rejected += result.rejected;
        acked_sets.push(result.acked_set);
    }
    acked_sets.sort_by_key(|acked_set| acked_set.producer);
    Drained {
        duration_s: last_ack.saturating_duration_since(start).as_secs_f64(),
        records,
        bytes,
        rejected,
        acked_sets,
        latency_us: latencies.percentiles_us(),
        longest_pause_ms: pause.map(|pause| pause.as_secs_f64() * 1e3),
        lateness_us: lateness.percentiles_us(),
    }
}
