//! The jobs that read: verification and the timed read.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use walrus_drivers::{Consumer, DriverError, Session, Setup};

use super::keys::Keys;
use super::write::with_samples;
use super::{WorkerError, ready};
use crate::assignment::Assignment;
use crate::load::Progress;
use crate::protocol::Drained;
use crate::verify::{AckedSet, TopicVerifier, Verification};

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

/// Reads every topic to its end and checks it against the acknowledged records. Of those, a compacted topic
/// must hold the last one of each key. If the setup names a codec, the batches are checked for it too.
pub(super) fn verify(
    setup: &Setup,
    session: &dyn Session,
    acked_sets: &[AckedSet],
    threads: u32,
    kept_min: Option<u64>,
) -> Result<Verification, WorkerError> {
    let names = setup.partition_names();
    let assignment = Assignment::of(setup);
    let keys = Keys::of(setup);
    let survivors = keys.map(|keys| [keys.survivors(&acked_sets[0])]);
    let acked_sets = survivors.as_ref().map_or(acked_sets, |survivors| survivors);
    // The count of compressed records reads one partition, and needs all of its offsets.
    let is_countable = !setup.is_partitioned() && keys.is_none() && kept_min.is_none();

    let (found, all) = mpsc::channel();
    for_each_topic(names.len(), threads, |topic| {
        let read = |is_trimmed| {
            let verifier = TopicVerifier::new(&assignment, topic, &names[topic], acked_sets);
            read_topic(session, topic, verifier, keys, is_trimmed)
        };
        let mut verification = match kept_min {
            None => read(false)?.finish(),
            Some(kept_min) => read_retained(session, topic, kept_min, read)?,
        };
        if let Some(codec) = setup.codec.filter(|_| is_countable) {
            verification.without_codec = verification.records.saturating_sub(session.count_compressed(topic, codec)?);
        }
        let _ = found.send(verification);
        Ok(())
    })?;

    drop(found);
    let mut sum = Verification::default();
    for verification in all {
        sum.add(&verification);
    }
    Ok(sum)
}

/// Verifies a topic with retention, which may delete one more segment after the last write. The read then starts again.
fn read_retained(
    session: &dyn Session,
    topic: usize,
    kept_min: u64,
    read: impl Fn(bool) -> Result<TopicVerifier, DriverError>,
) -> Result<Verification, DriverError> {
    loop {
        let start_offset = session.start_offset(topic)?;
        let verifier = read(start_offset > 0);
        if session.start_offset(topic)? <= start_offset {
            return Ok(verifier?.finish_retained(start_offset, kept_min));
        }
    }
}

/// Passes all records of a topic to the verifier.
fn read_topic(
    session: &dyn Session,
    topic: usize,
    mut verifier: TopicVerifier,
    keys: Option<Keys>,
    is_trimmed: bool,
) -> Result<TopicVerifier, DriverError> {
    let mut consumer = session.consumer(topic, false)?;
    let mut last_record_at = Instant::now();
    loop {
        let complete = verifier.is_complete() || is_trimmed && verifier.is_complete_after_retention();
        let wait = if complete { EXTRA_WAIT } else { FETCH_WAIT };
        let mut accept = |record: &[u8]| _ = verifier.accept(keys.map_or(record, |keys| keys.value(record)));
        if consumer.fetch(wait, &mut accept)? > 0 {
            last_record_at = Instant::now();
        } else if complete || last_record_at.elapsed() > IDLE_TIMEOUT {
            return Ok(verifier);
        }
    }
}

/// Signals readiness, then reads `records` records as fast as possible.
pub(super) fn measure(
    setup: &Setup,
    session: &dyn Session,
    records: u64,
    threads: u32,
) -> Result<Drained, WorkerError> {
    let topics = setup.partition_names().len();
    let progress = Progress::default();
    // Connecting and looking up the start offsets are not part of the measurement.
    let connect = |topic| session.consumer(topic, false).map(Mutex::new);
    let consumers: Vec<_> = (0..topics).map(connect).collect::<Result<_, _>>()?;
    if !ready()? {
        return Err(std::io::Error::other("expected `go`").into());
    }

    // With a thread for each topic, none has to move on. It can then wait out a pause on a slow link.
    let end_timeout = if threads as usize >= topics { IDLE_TIMEOUT } else { END_OF_TOPIC_TIMEOUT };
    let start = Instant::now();
    let last_ns = AtomicU64::new(0);
    with_samples(start, &progress, || {
        for_each_topic(topics, threads, |topic| {
            // The lock is uncontended, because each topic is read by one thread.
            let mut consumer = consumers[topic].lock().unwrap_or_else(PoisonError::into_inner);
            drain_topic(consumer.as_mut(), records, end_timeout, start, &progress, &last_ns)
        })
    })?;

    let read = progress.records.load(Ordering::Relaxed);
    Ok(Drained {
        duration_s: Duration::from_nanos(last_ns.into_inner()).as_secs_f64(),
        records: read,
        bytes: progress.bytes.load(Ordering::Relaxed),
        rejected: records.saturating_sub(read),
        ..Drained::default()
    })
}

/// Reads one topic until it is exhausted or all topics together have returned `expected` records.
fn drain_topic(
    consumer: &mut dyn Consumer,
    expected: u64,
    end_timeout: Duration,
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
        } else if last_record_at.elapsed() > if any { end_timeout } else { IDLE_TIMEOUT } {
            return Ok(());
        }
    }
    Ok(())
}
