//! The load job: runs one thread per producer and consumer while the main thread reports progress.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use walrus_drivers::{DEFAULT_SEGMENT_BYTES, DriverError, Session, Setup, Usage};

use super::follow::Followers;
use super::keys::Keys;
use super::{SAMPLE_EVERY, SAMPLE_OFTEN, WorkerError, send_event};
use crate::assignment::Assignment;
use crate::histogram::Latencies;
use crate::load::ack_log::AckLog;
use crate::load::{Limit, ProducerLoop, ProducerResult, Progress, Schedule};
use crate::protocol::{Drained, Event, Load, Sample};

/// Bytes that each producer writes before a burst: about one large batch.
const PRIMING_BYTES: u64 = 1 << 20;
/// Time limit for the records that precede the load.
const PREFILL_S_MAX: f64 = 120.0;

/// The state that the threads of a load share.
struct Job<'a> {
    setup: &'a Setup,
    session: &'a dyn Session,
    load: &'a Load,
    assignment: Assignment,
    followers: &'a Followers,
    progress: Vec<Progress>,
    /// Releases the producers when the clock starts. `None` makes them exit without sending.
    started: OnceLock<Option<(Instant, Limit<'a>)>>,
}

/// A message to the main thread, from a producer or from the harness.
enum Message {
    Ready,
    Done(Box<ProducerResult>),
    Failed(DriverError),
    Command(String),
}

/// Runs the load and returns after the last acknowledgement. The clock starts when `ready` returns true.
pub(super) fn run(
    setup: &Setup,
    session: &dyn Session,
    load: &Load,
    ready: fn() -> Result<bool, WorkerError>,
) -> Result<Drained, WorkerError> {
    let followers = Followers::new(setup, load);
    let progress = (0..setup.producers).map(|_| Progress { is_ramping: load.has_ramp.into(), ..Progress::default() });
    let job = Job {
        setup,
        session,
        load,
        assignment: Assignment::of(setup),
        followers: &followers,
        progress: progress.collect(),
        started: OnceLock::new(),
    };
    let mut drained = std::thread::scope(|scope| {
        let job = &job;
        let followers = &followers;
        let consumers: Vec<_> =
            (0..followers.consumers()).map(|id| scope.spawn(move || followers.run(session, id))).collect();
        let (messages, inbox) = mpsc::channel();
        for id in 0..setup.producers {
            let messages = messages.clone();
            scope.spawn(move || job.run_producer(id, &messages));
        }
        let commands = load.is_steered().then_some(messages);

        let outcome =
            job.coordinate(&inbox, commands, ready).inspect(|drained| followers.catch_up(&drained.acked_sets));
        if let Some((_, limit)) = job.started.get_or_init(|| None) {
            limit.abort();
        }
        followers.stop();

        let mut end_to_end = Latencies::default();
        for consumer in consumers {
            end_to_end.add(&consumer.join().map_err(|_| WorkerError::Panic)??);
        }
        let mut drained = outcome?;
        if followers.consumers() > 0 && load.rate_per_s.is_some() && load.lag_bytes.is_none() {
            drained.end_to_end = Some(end_to_end);
        }
        Ok::<_, WorkerError>(drained)
    })?;

    drop(job);
    drained.followed = followers.finish();
    Ok(drained)
}

impl<'a> Job<'a> {
    /// Returns the rate of this producer if it is the quiet one.
    fn quiet_per_s(&self, id: u32) -> Option<f64> {
        self.load.quiet_per_s.filter(|_| id + 1 == self.setup.producers)
    }

    fn schedule(&self, start: Instant) -> Option<Schedule> {
        let warmup = Duration::from_secs_f64(self.load.warmup_s);
        let mut schedule = Schedule::new(start, self.setup.producers, self.load.rate_per_s?, warmup);
        schedule.prefilled = self.prefill_records();
        schedule.timed_until = self.load.timed_until_s.map_or(Duration::MAX, Duration::from_secs_f64);
        Some(schedule)
    }

    /// Returns the number of records that each producer sends before the clock starts.
    fn prefill_records(&self) -> u64 {
        let Job { setup, load, .. } = self;
        // The first producer has the most partitions.
        let route = self.assignment.route(0);
        if let Some(retention_bytes) = setup.retention_bytes.filter(|_| load.fills_retention) {
            // From here on, each rollover deletes a segment.
            let stored_bytes = retention_bytes + setup.segment_bytes.unwrap_or(DEFAULT_SEGMENT_BYTES);
            let records = stored_bytes as f64 * load.body.compression_ratio(setup.codec) / load.record_bytes.mean();
            return records as u64 * route.slots() as u64 / self.assignment.producers_per_topic();
        }

        // The first record opens the connection, and makes a broker prepare the partition's files and the producer's
        // state. Both happen once in the life of a real producer, but would be a noticeable part of a short round.
        if load.is_burst {
            route.period().max(PRIMING_BYTES / load.record_bytes.max as u64)
        } else if load.primes_partitions {
            route.period()
        } else {
            0
        }
    }

    fn limit(&self, start: Instant, seconds: Option<f64>) -> Limit<'a> {
        let mut limit = Limit::new(start, seconds, self.load.payload_bytes);
        limit.followers = Some(self.followers);
        limit
    }

    /// Runs one producer thread.
    fn run_producer(&self, id: u32, messages: &Sender<Message>) {
        let _ = match self.produce(id, messages) {
            Ok(Some(result)) => messages.send(Message::Done(Box::new(result))),
            Ok(None) => Ok(()),
            Err(error) => messages.send(Message::Failed(error)),
        };
    }

    /// Prepares a producer, and sends its records once the clock starts. Returns `None` if it never does.
    fn produce(&self, id: u32, messages: &Sender<Message>) -> Result<Option<ProducerResult>, DriverError> {
        let Job { setup, load, .. } = self;
        let mut producer = self.session.producer(id)?;
        if let Some(keys) = Keys::of(setup) {
            producer = keys.prepend(producer);
        }

        let ack_log = load.ack_log.as_deref().map(|path| AckLog::open(path, id)).transpose();
        let ack_log = ack_log.map_err(|source| DriverError::Io { what: "opening the ack log".into(), source })?;
        let pauses_after = load.pauses_after_s.or(load.has_ramp.then_some(0.0)).map(Duration::from_secs_f64);
        let mut producer_loop =
            ProducerLoop::new(id, &self.assignment, &setup.partition_names(), load.record_bytes, load.body)
                .with_ack_log(ack_log)
                .with_pauses(pauses_after.filter(|_| self.quiet_per_s(id).is_none()));

        self.followers.wait_ready()?;
        let limit = self.limit(Instant::now(), Some(PREFILL_S_MAX));
        producer_loop.prefill(producer.as_mut(), self.prefill_records(), setup.in_flight_bytes, &limit)?;
        let share = load.payload_bytes.filter(|_| load.is_burst).map(|bytes| bytes / u64::from(setup.producers));
        let has_prebuilt = share.is_some_and(|bytes| producer_loop.prebuild(producer.as_mut(), bytes));
        let _ = messages.send(Message::Ready);

        let Some((start, limit)) = self.started.wait() else { return Ok(None) };
        let quiet = self.quiet_per_s(id).map(|rate| Schedule::new(*start, 1, rate, Duration::ZERO));
        let window = (!setup.one_in_flight).then_some(setup.in_flight_bytes);
        let progress = &self.progress[id as usize];
        let result = match quiet.or(self.schedule(*start)) {
            Some(schedule) => producer_loop.run_open(producer.as_mut(), &schedule, limit, progress),
            None if matches!(setup.usage, Usage::Transactions { .. }) => {
                producer_loop.run_transactions(producer.as_mut(), limit, progress)
            }
            None => producer_loop.run_closed(producer.as_mut(), window, limit, progress),
        };

        if has_prebuilt {
            // Freeing the batches would take CPU time while other producers are still being timed. The worker runs
            // only this job, so its exit frees them.
            std::mem::forget(producer);
        }
        result.inspect_err(|_| limit.abort()).map(Some)
    }

    /// Waits until all producers and consumers are ready, starts the clock, reports samples and merges the results.
    fn coordinate(
        &self,
        inbox: &Receiver<Message>,
        commands: Option<Sender<Message>>,
        ready: fn() -> Result<bool, WorkerError>,
    ) -> Result<Drained, WorkerError> {
        let Job { load, progress, .. } = self;
        for _ in progress {
            if let Message::Failed(error) = inbox.recv().map_err(|_| WorkerError::Panic)? {
                return Err(error.into());
            }
        }
        if !ready()? {
            return Err(std::io::Error::other("expected `go`").into());
        }

        if let Some(commands) = commands {
            forward_commands(commands);
        }

        let start = Instant::now();
        let limit = self.limit(start, load.seconds.filter(|_| !load.has_ramp));
        if let Some(schedule) = self.schedule(start) {
            let _ = self.followers.schedule.set(schedule);
        }
        let _ = self.started.set(Some((start, limit)));

        let has_short_pauses = load.pauses_after_s.is_some() && load.rate_per_s.is_some();
        let sample_every = if has_short_pauses || load.lag_bytes.is_some() { SAMPLE_OFTEN } else { SAMPLE_EVERY };
        let mut results = Vec::new();
        let mut next_sample = start + sample_every;
        while results.len() < progress.len() {
            match inbox.recv_timeout(next_sample.saturating_duration_since(Instant::now())) {
                Ok(Message::Done(result)) => results.push(*result),
                Ok(Message::Failed(error)) => return Err(error.into()),
                Ok(Message::Ready) => {}
                Ok(Message::Command(command)) => self.obey(&command),
                Err(RecvTimeoutError::Timeout) => {
                    send_event(&Event::Sample(self.sample(start)))?;
                    next_sample += sample_every;
                }
                Err(RecvTimeoutError::Disconnected) => return Err(WorkerError::Panic),
            }
        }
        Ok(self.merge(start, results))
    }

    fn obey(&self, command: &str) {
        let Some(Some((_, limit))) = self.started.get() else { return };
        match command {
            "measure" => self.progress.iter().for_each(|progress| progress.is_ramping.store(false, Relaxed)),
            "pause" => self.followers.set_paused(true),
            "resume" => self.followers.set_paused(false),
            _ => limit.stop(),
        }
    }

    /// Returns the progress, with what the harness needs to steer the load.
    fn sample(&self, start: Instant) -> Sample {
        let mut sample = sample(start, &self.progress);
        if self.load.has_ramp {
            let busy = (0..).zip(&self.progress).filter(|(id, _)| self.quiet_per_s(*id).is_none());
            let per_slot =
                busy.map(|(id, progress)| progress.bytes.load(Relaxed) / self.assignment.route(id).slots() as u64);
            let payload_bytes = per_slot.min().unwrap_or(0) * self.assignment.producers_per_topic();
            sample.partition_bytes = (payload_bytes as f64 / self.load.body.compression_ratio(self.setup.codec)) as u64;
        }
        if self.load.lag_bytes.is_some() {
            let prefilled = self.prefill_records() * u64::from(self.setup.producers);
            sample.read_records = self.followers.read_records().min().unwrap_or(0).saturating_sub(prefilled);
        }
        sample
    }

    fn merge(&self, start: Instant, mut results: Vec<ProducerResult>) -> Drained {
        results.sort_by_key(|result| result.acked_set.producer);
        let (records, bytes) = sums(&self.progress);
        let last_ack = results.iter().map(|result| result.last_ack).max().unwrap_or(start);
        let pause = results.iter().filter_map(|result| result.longest_pause).max();
        let mut latencies = Latencies::default();
        let mut lateness = Latencies::default();
        let mut quiet = Latencies::default();
        for result in &results {
            if self.quiet_per_s(result.acked_set.producer).is_some() {
                quiet.add(&result.latencies);
            } else {
                latencies.add(&result.latencies);
                lateness.add(&result.lateness);
            }
        }
        Drained {
            duration_s: last_ack.saturating_duration_since(start).as_secs_f64(),
            records,
            bytes,
            rejected: results.iter().map(|result| result.rejected).sum(),
            acked_sets: results.into_iter().map(|result| result.acked_set).collect(),
            latencies,
            quiet,
            lateness,
            longest_pause_ms: pause.map(|pause| pause.as_secs_f64() * 1e3),
            ..Drained::default()
        }
    }
}

/// Starts a thread that passes the harness's commands on, up to `stop`. It holds the input from now until then, so that
/// a `stop` that follows the end of the load is not taken for the next command.
fn forward_commands(commands: Sender<Message>) {
    let (locked, wait_locked) = mpsc::channel::<()>();
    // The thread is not scoped, because a failed load cannot wait for the next command.
    std::thread::spawn(move || {
        let lines = std::io::stdin().lines();
        drop(locked);
        for command in lines.map_while(Result::ok).take_while(|command| command != "stop") {
            let _ = commands.send(Message::Command(command));
        }
        let _ = commands.send(Message::Command("stop".into()));
    });
    let _ = wait_locked.recv();
}

/// Runs `job`, and meanwhile sends samples of its progress to the harness.
pub(super) fn with_samples<T>(start: Instant, progress: &Progress, job: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        let (_done, over) = mpsc::channel::<()>();
        scope.spawn(move || {
            while over.recv_timeout(SAMPLE_EVERY) == Err(RecvTimeoutError::Timeout) {
                let _ = send_event(&Event::Sample(sample(start, std::slice::from_ref(progress))));
            }
        });
        job()
    })
}

/// Returns the totals of all producers.
fn sample(start: Instant, progress: &[Progress]) -> Sample {
    let (records, bytes) = sums(progress);
    Sample { t_ms: start.elapsed().as_millis() as u64, records, bytes, ..Sample::default() }
}

/// Returns the total records and bytes of all producers.
fn sums(progress: &[Progress]) -> (u64, u64) {
    progress.iter().fold((0, 0), |sum, one| (sum.0 + one.records.load(Relaxed), sum.1 + one.bytes.load(Relaxed)))
}
