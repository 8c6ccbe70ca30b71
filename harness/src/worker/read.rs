//! The jobs that read: verification, the timed read, and consumers that follow the end of the log.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, mpsc};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use walrus_drivers::{Consumer, DriverError, Session, Setup};

use super::write::sample;
use super::{SAMPLE_EVERY, WorkerError, ready};
use crate::worker::histogram::Latencies;
use crate::worker::load::{Progress, Schedule};
use crate::worker::protocol::Drained;
use crate::worker::record;
use crate::worker::record::Assignment;
use crate::worker::verify::{AckedSet, TopicVerifier, Verification};

/// If no record arrives for this long, the remaining ones count as missing.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A topic that has returned records is exhausted after this long without more. The wait is not measured, because the
/// clock stops at the last record.
const END_OF_TOPIC_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one fetch.
pub(super) const FETCH_WAIT: Duration = Duration::from_millis(100);
/// How long to wait for unexpected records after the last expected one.
const EXTRA_WAIT: Duration = Duration::from_millis(20);

/// Runs `job(topic)` for every topic on a few threads; stops at the first error.
pub(super) fn for_each_topic<F>(topics: usize, threads: u32, job: F) -> Result<(), WorkerError>
where
    F: Fn(usize) -> Result<(), DriverError> + Sync,
{
    let next = AtomicUsize::new(0);
    let work = || -> Result<(), DriverError> {
        loop {
            let topic = next.fetch_add(1, Ordering::Relaxed);
            if topic >= topics {
                return Ok(());
            }
            job(topic).inspect_err(|_| next.store(topics, Ordering::Relaxed))?;
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads.max(1)).map(|_| scope.spawn(work)).collect();
        for thread in threads {
            thread.join().map_err(|_| WorkerError::Panic)??;
        }
        Ok(())
    })
}

/// Reads every topic to its end and checks it against the acknowledged records.
pub(super) fn verify(
    setup: &Setup,
    session: &dyn Session,
    acked_sets: &[AckedSet],
    threads: u32,
) -> Result<Verification, WorkerError> {
    let assignment = Assignment { producers: setup.producers, topics: setup.topics.len() as u32 };
    let (found, all) = mpsc::channel();
    for_each_topic(setup.topics.len(), threads, |topic| {
        let mut verifier = TopicVerifier::new(assignment, topic, &setup.topics[topic], acked_sets);
        let mut consumer = session.consumer(topic, false)?;
        let mut last_record_at = Instant::now();
        loop {
            let complete = verifier.is_complete();
            let wait = if complete { EXTRA_WAIT } else { FETCH_WAIT };
            let records = consumer.fetch(wait, &mut |record| verifier.accept(record))?;
            if records > 0 {
                last_record_at = Instant::now();
            } else if complete || last_record_at.elapsed() > IDLE_TIMEOUT {
                break;
            }
        }
        let _ = found.send(verifier.finish());
        Ok(())
    })?;
    drop(found);
    let mut sum = Verification::default();
    for verification in all {
        sum.add(&verification);
    }
    Ok(sum)
}

/// Signals readiness, then reads `records` records as fast as possible.
pub(super) fn measure(
    setup: &Setup,
    session: &dyn Session,
    records: u64,
    threads: u32,
) -> Result<Drained, WorkerError> {
    let progress = [Progress::default()];
    let (done, over) = mpsc::channel::<()>();
    // Connecting and looking up the start offsets are not part of the measurement.
    let consumers: Vec<Mutex<Box<dyn Consumer + '_>>> = (0..setup.topics.len())
        .map(|topic| session.consumer(topic, false).map(Mutex::new))
        .collect::<Result<_, _>>()?;
    if !ready()? {
        return Err(std::io::Error::other("expected `go`").into());
    }
    let start = Instant::now();
    let last_ns = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let progress = &progress;
        scope.spawn(move || {
            while over.recv_timeout(SAMPLE_EVERY) == Err(mpsc::RecvTimeoutError::Timeout) {
                let _ = sample(start, progress);
            }
        });
        let result = for_each_topic(setup.topics.len(), threads, |topic| {
            // The lock is uncontended, because each topic is read by one thread.
            let mut consumer = consumers[topic].lock().unwrap_or_else(PoisonError::into_inner);
            drain_topic(consumer.as_mut(), records, start, &progress[0], &last_ns)
        });
        drop(done);
        result
    })?;
    let read = progress[0].records.load(Ordering::Relaxed);
    Ok(Drained {
        duration_s: Duration::from_nanos(last_ns.into_inner()).as_secs_f64(),
        records: read,
        bytes: progress[0].bytes.load(Ordering::Relaxed),
        rejected: records.saturating_sub(read),
        ..Drained::default()
    })
}

/// Reads one topic until it is exhausted or all topics together have returned `expected` records.
fn drain_topic(
    consumer: &mut dyn Consumer,
    expected: u64,
    start: Instant,
    progress: &Progress,
    last_ns: &AtomicU64,
) -> Result<(), DriverError> {
    let mut any = false;
    let mut last_record_at = Instant::now();
    while progress.records.load(Ordering::Relaxed) < expected {
        let mut bytes = 0;
        let records = consumer.fetch(FETCH_WAIT, &mut |record| bytes += record.len() as u64)?;
        if records > 0 {
            any = true;
            last_record_at = Instant::now();
            progress.records.fetch_add(records as u64, Ordering::Relaxed);
            progress.bytes.fetch_add(bytes, Ordering::Relaxed);
            last_ns.fetch_max(start.elapsed().as_nanos() as u64, Ordering::Relaxed);
        } else if last_record_at.elapsed() > if any { END_OF_TOPIC_TIMEOUT } else { IDLE_TIMEOUT } {
            return Ok(());
        }
    }
    Ok(())
}

/// Consumers that follow the end of every topic while producers write.
pub(super) struct Tails<'scope> {
    shared: Arc<TailState>,
    threads: Vec<ScopedJoinHandle<'scope, Result<Latencies, DriverError>>>,
}

/// State shared by the consumers.
#[derive(Default)]
struct TailState {
    schedule: OnceLock<Schedule>,
    records: AtomicU64,
    stop: AtomicBool,
}

impl<'scope> Tails<'scope> {
    /// Starts one consumer per topic and returns once all are positioned at the end.
    pub(super) fn start<'env>(
        scope: &'scope Scope<'scope, 'env>,
        setup: &'env Setup,
        session: &'env dyn Session,
        assignment: Assignment,
    ) -> Result<Tails<'scope>, WorkerError> {
        let shared = Arc::new(TailState::default());
        let mut threads = Vec::new();
        let (opened, ready) = mpsc::channel();
        for topic in 0..setup.topics.len() {
            let (shared, opened) = (shared.clone(), opened.clone());
            threads.push(scope.spawn(move || tail(session, topic, assignment, &shared, opened)));
        }
        drop(opened);
        let count = ready.iter().count();
        if count == threads.len() {
            return Ok(Tails { shared, threads });
        }
        shared.stop.store(true, Ordering::Relaxed);
        for thread in threads {
            thread.join().map_err(|_| WorkerError::Panic)??;
        }
        Err(WorkerError::Panic)
    }

    /// Passes the schedule to the consumers when the load starts.
    pub(super) fn set_schedule(&self, schedule: Schedule) {
        let _ = self.shared.schedule.set(schedule);
    }

    /// Waits until everything acknowledged was read, and returns the end-to-end latencies.
    pub(super) fn finish(self, acked: u64) -> Result<Latencies, WorkerError> {
        let (mut seen, mut last_record_at) = (0, Instant::now());
        while seen < acked && last_record_at.elapsed() < IDLE_TIMEOUT {
            std::thread::sleep(Duration::from_millis(5));
            let now = self.shared.records.load(Ordering::Relaxed);
            if now > seen {
                (seen, last_record_at) = (now, Instant::now());
            }
        }
        let all = self.stop()?;
        if seen < acked {
            let text = format!("the readers saw {seen} of {acked} acknowledged records");
            return Err(DriverError::System(text).into());
        }
        Ok(all)
    }

    /// Stops the consumers and returns their merged latencies.
    pub(super) fn stop(self) -> Result<Latencies, WorkerError> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut all = Latencies::default();
        for thread in self.threads {
            all.add(&thread.join().map_err(|_| WorkerError::Panic)??);
        }
        Ok(all)
    }
}

/// Runs one consumer, measuring each record's latency from its scheduled send time.
fn tail(
    session: &dyn Session,
    topic: usize,
    assignment: Assignment,
    shared: &TailState,
    opened: mpsc::Sender<()>,
) -> Result<Latencies, DriverError> {
    let mut consumer = session.consumer(topic, true)?;
    let _ = opened.send(());
    // `start` counts the ready consumers until every sender has been dropped.
    drop(opened);
    let slot = assignment.slot_of(topic);
    let mut latencies = Latencies::default();
    while !shared.stop.load(Ordering::Relaxed) {
        let records = consumer.fetch(FETCH_WAIT, &mut |bytes| {
            let now = Instant::now();
            let (Some(schedule), Some(header)) = (shared.schedule.get(), record::peek(bytes)) else {
                return;
            };
            let sequence_number = header.sequence * assignment.topics_of(header.producer) + slot;
            if let Some(latency) = schedule.latency(header.producer, sequence_number, now) {
                latencies.record(latency);
            }
        })?;
        shared.records.fetch_add(records as u64, Ordering::Relaxed);
    }
    Ok(latencies)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_drivers::{Ack, Durability, Producer, Tools};

    use super::*;
    use crate::worker::load::{Limit, ProducerLoop};
    use crate::worker::record::RecordBytes;

    /// An in-memory store that acknowledges every record but can drop one.
    struct LossyStore {
        topics: Vec<Mutex<Vec<Vec<u8>>>>,
        drops_record: Option<u64>,
    }

    impl LossyStore {
        fn new(drops_record: Option<u64>) -> LossyStore {
            LossyStore { topics: (0..3).map(|_| Mutex::default()).collect(), drops_record }
        }
    }

    impl Session for LossyStore {
        fn create_topics(&self) -> Result<(), DriverError> {
            Ok(())
        }

        fn producer(&self, _id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
            Ok(Box::new(Writer { store: self, sent: 0, acked: 0 }))
        }

        fn consumer(&self, topic: usize, _at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
            Ok(Box::new(Reader(self.topics[topic].lock().unwrap().clone())))
        }
    }

    struct Writer<'a> {
        store: &'a LossyStore,
        sent: u64,
        acked: u64,
    }

    impl Producer for Writer<'_> {
        fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
            if self.store.drops_record != Some(sequence_number) {
                self.store.topics[topic].lock().unwrap().push(record.to_vec());
            }
            self.sent = sequence_number + 1;
            Ok(())
        }

        fn poll(&mut self, _wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
            acks.push(Ack { first_sequence: self.acked, count: self.sent - self.acked, ok: true });
            self.acked = self.sent;
            Ok(())
        }

        fn flush(&mut self) -> Result<(), DriverError> {
            Ok(())
        }
    }

    /// Returns all records in the first fetch.
    struct Reader(Vec<Vec<u8>>);

    impl Consumer for Reader {
        fn fetch(&mut self, _: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
            let records = std::mem::take(&mut self.0);
            records.iter().for_each(|record| sink(record));
            Ok(records.len())
        }
    }

    fn load_and_verify(drops_record: Option<u64>) -> Verification {
        let setup = Setup {
            data_dir: "unused".into(),
            topics: vec!["a".into(), "b".into(), "c".into()],
            durability: Durability::Memory,
            producers: 1,
            one_in_flight: false,
            in_flight_bytes: 10_000,
            variant: Vec::new(),
            settings: toml::Table::new(),
            tools: Tools::default(),
            endpoint: None,
            nodes: 1,
        };
        let store = LossyStore::new(drops_record);
        let assignment = Assignment { producers: 1, topics: 3 };
        let producer_loop = ProducerLoop::new(0, assignment, &setup.topics, RecordBytes { min: 16, max: 200 });
        let limit = Limit::new(Instant::now(), None, Some(200_000));
        let mut producer = store.producer(0).unwrap();
        let result = producer_loop.run_closed(producer.as_mut(), Some(10_000), &limit, &Progress::default()).unwrap();
        verify(&setup, &store, &[result.acked_set], 2).unwrap()
    }

    #[test]
    fn a_system_that_loses_nothing_passes() {
        let verification = load_and_verify(None);
        assert_eq!(verification.verdict(), Ok(()));
        assert!(verification.records > 1000);
    }

    #[test]
    fn one_lost_record_in_the_middle_fails() {
        let verification = load_and_verify(Some(100));
        assert_eq!(verification.missing, 1);
        assert!(verification.verdict().is_err());
    }
}
