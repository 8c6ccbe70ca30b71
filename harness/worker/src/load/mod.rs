//! The load generator. Each producer runs a [`ProducerLoop`] on its own thread.
//!
//! In a *closed loop*, the next record is sent as soon as the window allows. In an *open loop*, records are sent on a
//! fixed [`Schedule`]. A late record is sent immediately, and its latency counts from its scheduled time.

pub mod ack_log;
mod limit;
mod open_loop;
mod pauses;
mod prebuilt;
mod transactions;

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use walrus_drivers::{Ack, DriverError, Producer};

use self::ack_log::AckLog;
pub use self::limit::{Limit, Progress};
pub use self::open_loop::Schedule;
use self::pauses::Pauses;
use crate::acks::AckTracker;
use crate::assignment::{Assignment, Route};
use crate::histogram::Latencies;
use crate::record::{Body, Checker, Header, Pool, RecordBytes};
use crate::verify::AckedSet;

/// Timeout for outstanding acknowledgements at the end of the load.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum duration of a poll, so that a stop is noticed promptly.
const POLL_MAX: Duration = Duration::from_millis(100);
/// Wait before a producer that is too far ahead of the consumers tries again.
const HELD_WAIT: Duration = Duration::from_millis(1);
/// Number of records sent between two reads of the clock.
const CLOCK_STRIDE: u64 = 64;
/// In a closed loop with a window, one record in this many is timed.
const SAMPLE_STRIDE: u64 = 64;
/// Capacity of the ring buffer of send times.
const SAMPLES: usize = 8192;
/// Maximum unacknowledged bytes per producer in an open loop.
pub const OPEN_LOOP_BYTES_MAX: u64 = 64 << 20;

/// The result of one producer's load.
#[derive(Debug)]
pub struct ProducerResult {
    /// The records that verification must find.
    pub acked_set: AckedSet,
    /// Number of records that the system rejected.
    pub rejected: u64,
    /// Time from the send (in an open loop, the scheduled send) to the acknowledgement.
    pub latencies: Latencies,
    /// Time from the scheduled send to the actual send (open loop only).
    pub lateness: Latencies,
    /// When the last acknowledgement came.
    pub last_ack: Instant,
    /// If pauses were tracked, the longest time that one of the producer's topics went without an acknowledgement.
    pub longest_pause: Option<Duration>,
}

/// One producer: generates records, sends them through the driver and collects acknowledgements.
#[derive(Debug)]
pub struct ProducerLoop {
    id: u32,
    route: Route,
    /// The partition and the checker of each slot.
    targets: Vec<(usize, Checker)>,
    pool: Pool,
    acks: AckTracker,
    ack_buffer: Vec<Ack>,
    next_sequence_number: u64,
    /// For each prebuilt batch that has not been sent, the sequence number after its last record.
    prebuilt_ends: VecDeque<u64>,
    completed_records: u64,
    acked_records: u64,
    acked_bytes: u64,
    in_flight_bytes: u64,
    sent_at: Vec<Instant>,
    sample_stride: u64,
    latencies: Latencies,
    lateness: Latencies,
    last_ack: Instant,
    /// Sequence numbers below this may be sent without checking the lag of the consumers.
    permitted: u64,
    pauses_after: Option<Duration>,
    pauses: Option<Pauses>,
    ack_log: Option<AckLog>,
}

impl ProducerLoop {
    /// Prepares the records of producer `id`.
    pub fn new(id: u32, assignment: &Assignment, names: &[String], sizes: RecordBytes, body: Body) -> ProducerLoop {
        let route = assignment.route(id);
        let partitions = (0..route.slots()).map(|slot| route.partition(slot));
        ProducerLoop {
            id,
            targets: partitions.map(|partition| (partition, Checker::new(&names[partition]))).collect(),
            route,
            pool: Pool::with_body(id, sizes, body),
            acks: AckTracker::default(),
            ack_buffer: Vec::with_capacity(4096),
            next_sequence_number: 0,
            prebuilt_ends: VecDeque::new(),
            completed_records: 0,
            acked_records: 0,
            acked_bytes: 0,
            in_flight_bytes: 0,
            sent_at: vec![Instant::now(); SAMPLES],
            sample_stride: SAMPLE_STRIDE,
            latencies: Latencies::default(),
            lateness: Latencies::default(),
            last_ack: Instant::now(),
            permitted: 0,
            pauses_after: None,
            pauses: None,
            ack_log: None,
        }
    }

    /// Records acknowledgements in an ack log as they arrive.
    #[must_use]
    pub fn with_ack_log(self, ack_log: Option<AckLog>) -> ProducerLoop {
        ProducerLoop { ack_log, ..self }
    }

    /// Tracks the pauses in acknowledgements that end later than `after` into the load.
    #[must_use]
    pub fn with_pauses(self, after: Option<Duration>) -> ProducerLoop {
        ProducerLoop { pauses_after: after, ..self }
    }

    /// Returns false while the consumers are too far behind for another record.
    fn may_send(&mut self, limit: &Limit) -> bool {
        if self.next_sequence_number == self.permitted
            && limit.followers.is_none_or(|followers| followers.may_send(self.id, &self.route, self.permitted))
        {
            self.permitted += CLOCK_STRIDE;
        }
        self.next_sequence_number < self.permitted
    }

    /// Sends the first `records` records as fast as `window` allows. They are verified, but not counted or timed.
    pub fn prefill(
        &mut self,
        producer: &mut dyn Producer,
        records: u64,
        window: u64,
        limit: &Limit,
    ) -> Result<(), DriverError> {
        let progress = Progress { is_ramping: true.into(), ..Progress::default() };
        while self.completed_records < records {
            if limit.is_over(Instant::now()) {
                return Err(DriverError::System("timed out while writing the records that precede the load".into()));
            }
            while self.next_sequence_number < records && self.in_flight_bytes < window && self.may_send(limit) {
                self.send(producer, self.pool.record_bytes(self.next_sequence_number))?;
            }
            if self.next_sequence_number == records {
                producer.flush()?;
            }
            self.collect(producer, HELD_WAIT, None, &progress)?;
        }
        self.acked_records = 0;
        self.acked_bytes = 0;
        Ok(())
    }

    /// Runs a closed loop with at most `window` unacknowledged bytes, or one record if `None`.
    pub fn run_closed(
        mut self,
        producer: &mut dyn Producer,
        window: Option<u64>,
        limit: &Limit,
        progress: &Progress,
    ) -> Result<ProducerResult, DriverError> {
        if window.is_none() {
            self.sample_stride = 1;
        }
        self.pauses = self.pauses_after.map(|after| Pauses::new(limit.start, after, self.route.clone()));
        let window = window.unwrap_or(0);
        if self.send_prebuilt(producer, window, limit, progress)? {
            return self.drain(producer, limit, None, progress);
        }
        let mut portion = 0;
        loop {
            let over = self.fill(producer, window, limit, &mut portion, progress)?;
            if over {
                break;
            }
            if self.in_flight_bytes == 0 {
                std::thread::sleep(HELD_WAIT);
            } else {
                self.collect(producer, POLL_MAX, None, progress)?;
            }
            if limit.is_over(Instant::now()) {
                break;
            }
        }
        self.drain(producer, limit, None, progress)
    }

    /// Sends until the window is full. Returns true when the load is finished.
    fn fill(
        &mut self,
        producer: &mut dyn Producer,
        window: u64,
        limit: &Limit,
        portion: &mut u64,
        progress: &Progress,
    ) -> Result<bool, DriverError> {
        loop {
            let bytes = self.pool.record_bytes(self.next_sequence_number);
            if self.in_flight_bytes > 0 && self.in_flight_bytes + bytes > window || !self.may_send(limit) {
                return Ok(false);
            }
            if *portion == 0 {
                *portion = limit.take_portion(bytes);
                if *portion == 0 {
                    return Ok(true);
                }
            }
            *portion = portion.saturating_sub(bytes);
            if self.next_sequence_number.is_multiple_of(self.sample_stride) {
                let slot = (self.next_sequence_number / self.sample_stride) as usize % SAMPLES;
                self.sent_at[slot] = Instant::now();
            }
            // Poll right after a timed record, so that an immediate acknowledgement is not timed late.
            let is_check_due = self.next_sequence_number.is_multiple_of(CLOCK_STRIDE);
            self.send(producer, bytes)?;
            if is_check_due {
                if producer.has_acks() {
                    self.collect(producer, Duration::ZERO, None, progress)?;
                }
                if limit.is_over(Instant::now()) {
                    return Ok(true);
                }
            }
        }
    }

    /// Runs an open loop. Each record is sent at its scheduled time, or as soon after it as the system accepts it.
    pub fn run_open(
        mut self,
        producer: &mut dyn Producer,
        schedule: &Schedule,
        limit: &Limit,
        progress: &Progress,
    ) -> Result<ProducerResult, DriverError> {
        self.pauses = self.pauses_after.map(|after| Pauses::new(limit.start, after, self.route.clone()));
        loop {
            let mut now = Instant::now();
            if limit.is_over(now) {
                break;
            }
            let mut due = schedule.due(self.id, self.next_sequence_number);
            let mut sent = 0;
            while due <= now
                && sent < CLOCK_STRIDE
                && self.in_flight_bytes < OPEN_LOOP_BYTES_MAX
                && self.may_send(limit)
            {
                if schedule.latency(self.id, self.next_sequence_number, now).is_some() {
                    self.lateness.record(now - due);
                }
                self.send(producer, self.pool.record_bytes(self.next_sequence_number))?;
                sent += 1;
                now = Instant::now();
                due = schedule.due(self.id, self.next_sequence_number);
            }
            let wait = if self.may_send(limit) { due.saturating_duration_since(now).min(POLL_MAX) } else { HELD_WAIT };
            if self.in_flight_bytes == 0 {
                std::thread::sleep(wait);
            } else {
                let wait = if self.in_flight_bytes < OPEN_LOOP_BYTES_MAX { wait } else { POLL_MAX };
                self.collect(producer, wait, Some(schedule), progress)?;
            }
        }
        self.drain(producer, limit, Some(schedule), progress)
    }

    fn send(&mut self, producer: &mut dyn Producer, bytes: u64) -> Result<(), DriverError> {
        let sequence_number = self.next_sequence_number;
        let (slot, sequence) = self.route.locate(sequence_number);
        let (partition, checker) = &mut self.targets[slot];
        let record = self.pool.record(sequence_number, Header { producer: self.id, sequence }, checker);
        self.next_sequence_number += 1;
        self.in_flight_bytes += bytes;
        producer.send(*partition, sequence_number, record)
    }

    /// Processes the available acknowledgements, waiting up to `wait` for the first.
    fn collect(
        &mut self,
        producer: &mut dyn Producer,
        wait: Duration,
        schedule: Option<&Schedule>,
        progress: &Progress,
    ) -> Result<(), DriverError> {
        let mut acks = std::mem::take(&mut self.ack_buffer);
        acks.clear();
        let result = producer.poll(wait, &mut acks);
        if !acks.is_empty() {
            self.complete(&acks, schedule, progress.is_ramping.load(Ordering::Relaxed));
            progress.records.store(self.acked_records, Ordering::Relaxed);
            progress.bytes.store(self.acked_bytes, Ordering::Relaxed);
            if let Some(ack_log) = &mut self.ack_log {
                let failed = |source| DriverError::Io { what: "writing the ack log".into(), source };
                ack_log.record(self.acks.prefix()).map_err(failed)?;
            }
        }
        self.ack_buffer = acks;
        result
    }

    fn complete(&mut self, acks: &[Ack], schedule: Option<&Schedule>, is_ramping: bool) {
        let now = Instant::now();
        for ack in acks {
            let end = ack.first_sequence + ack.count;
            let bytes = self.pool.bytes_before(end) - self.pool.bytes_before(ack.first_sequence);
            self.in_flight_bytes -= bytes;
            self.completed_records += ack.count;
            self.acks.complete(ack.first_sequence, ack.count, ack.ok);
            if ack.ok {
                self.acked_records += ack.count;
                self.acked_bytes += bytes;
                if !is_ramping {
                    self.time(ack.first_sequence, end, now, schedule);
                }
                if let Some(pauses) = &mut self.pauses {
                    pauses.acked(ack.first_sequence, end, now);
                    if is_ramping {
                        pauses.longest = Duration::ZERO;
                    }
                }
            }
        }
        self.last_ack = now;
    }

    fn time(&mut self, first: u64, end: u64, now: Instant, schedule: Option<&Schedule>) {
        if let Some(schedule) = schedule {
            let latencies = (first..end).filter_map(|t| schedule.latency(self.id, t, now));
            latencies.for_each(|latency| self.latencies.record(latency));
            return;
        }
        for sample in first.div_ceil(self.sample_stride)..end.div_ceil(self.sample_stride) {
            self.latencies.record(now - self.sent_at[sample as usize % SAMPLES]);
        }
    }

    fn drain(
        mut self,
        producer: &mut dyn Producer,
        limit: &Limit,
        schedule: Option<&Schedule>,
        progress: &Progress,
    ) -> Result<ProducerResult, DriverError> {
        let end = limit.deadline.unwrap_or_else(Instant::now);
        producer.flush()?;
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.completed_records < self.next_sequence_number && !limit.is_aborted() && Instant::now() < deadline {
            self.collect(producer, POLL_MAX, schedule, progress)?;
        }
        Ok(ProducerResult {
            acked_set: AckedSet { producer: self.id, sent: self.next_sequence_number, acked: self.acks.acked() },
            // A record that never got an answer counts as rejected.
            rejected: self.acks.rejected() + (self.next_sequence_number - self.completed_records),
            latencies: self.latencies,
            lateness: self.lateness,
            last_ack: self.last_ack,
            longest_pause: self.pauses.map(|pauses| pauses.finish(end)),
        })
    }
}

#[cfg(test)]
mod tests;
