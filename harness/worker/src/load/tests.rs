//! Tests of the closed and the open loop.
#![allow(clippy::unwrap_used)]

use walrus_drivers::Prebuilder;

use super::*;
use crate::acks;

/// Acknowledges half of the in-flight records per poll, and tracks the peak bytes in flight.
#[derive(Default)]
struct Half {
    sent: Vec<u64>,
    acked: usize,
    in_flight_bytes_max: u64,
    reject: Option<u64>,
    at_once: bool,
    /// The records that wait to be sent in batches of ten.
    prebuilt: Vec<(u64, Vec<u8>)>,
}

impl Prebuilder for Half {
    fn prebuild(&mut self, _topic: usize, sequence_number: u64, record: &[u8]) -> bool {
        self.prebuilt.push((sequence_number, record.to_vec()));
        self.prebuilt.len() % 10 == 1
    }

    fn send_prebuilt(&mut self, topic: usize) -> Result<(), DriverError> {
        let batch: Vec<_> = self.prebuilt.drain(..self.prebuilt.len().min(10)).collect();
        batch.iter().try_for_each(|(sequence_number, record)| self.send(topic, *sequence_number, record))
    }
}

impl Producer for Half {
    fn send(&mut self, _topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        assert_eq!(sequence_number, self.sent.len() as u64);
        self.sent.push(record.len() as u64);
        let in_flight = self.sent[self.acked..].iter().sum();
        self.in_flight_bytes_max = self.in_flight_bytes_max.max(in_flight);
        Ok(())
    }

    fn poll(&mut self, _wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        let count = (self.sent.len() - self.acked).div_ceil(2);
        for sequence_number in (self.acked..self.acked + count).rev() {
            let sequence_number = sequence_number as u64;
            let ok = self.reject != Some(sequence_number);
            acks.push(Ack { first_sequence: sequence_number, count: 1, ok });
        }
        self.acked += count;
        Ok(())
    }

    fn has_acks(&self) -> bool {
        self.at_once
    }

    fn as_prebuilder(&mut self) -> Option<&mut dyn Prebuilder> {
        Some(self)
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        Ok(())
    }
}

const SIZES: RecordBytes = RecordBytes { min: 500, max: 1024 };

fn producer_loop() -> ProducerLoop {
    ProducerLoop::new(0, &Assignment::new(1, 3, 1, None), &["a".into(), "b".into(), "c".into()], SIZES, Body::Random)
}

#[test]
fn the_closed_loop_keeps_its_window_and_its_volume() {
    let mut system = Half::default();
    let limit = Limit::new(Instant::now(), None, Some(2 << 20));
    let progress = Progress::default();
    let result = producer_loop().run_closed(&mut system, Some(64 << 10), &limit, &progress).unwrap();
    let sent: u64 = system.sent.iter().sum();
    assert!(system.in_flight_bytes_max <= 64 << 10);
    assert!(system.in_flight_bytes_max > 60 << 10, "the window was used");
    assert!(sent.abs_diff(2 << 20) < 8 * 1024, "{sent}");
    assert_eq!(result.acked_set.acked, [(0, result.acked_set.sent)]);
    assert_eq!(progress.bytes.into_inner(), sent);
}

#[test]
fn without_a_window_only_one_record_is_in_flight() {
    let mut system = Half::default();
    let limit = Limit::new(Instant::now(), None, Some(100_000));
    producer_loop().run_closed(&mut system, None, &limit, &Progress::default()).unwrap();
    assert!(system.in_flight_bytes_max <= 1024);
    assert!(system.sent.len() > 90);
}

#[test]
fn immediate_acknowledgements_do_not_wait_for_a_full_window() {
    let mut system = Half { at_once: true, ..Half::default() };
    let limit = Limit::new(Instant::now(), None, Some(2 << 20));
    producer_loop().run_closed(&mut system, Some(1 << 20), &limit, &Progress::default()).unwrap();
    assert!(system.in_flight_bytes_max <= 2 * CLOCK_STRIDE * 1024, "{}", system.in_flight_bytes_max);
}

/// Stores each record synchronously in `send`, like an embedded database, taking a millisecond.
#[derive(Default)]
struct AtOnce {
    acked: u64,
    stored: u64,
    /// The last record of each acknowledgement.
    polled_after: Vec<u64>,
}

impl Producer for AtOnce {
    fn send(&mut self, _topic: usize, _sequence_number: u64, _record: &[u8]) -> Result<(), DriverError> {
        self.stored += 1;
        std::thread::sleep(Duration::from_millis(1));
        Ok(())
    }

    fn poll(&mut self, _wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        let first_sequence = self.acked;
        let count = self.stored - self.acked;
        if count > 0 {
            acks.push(Ack { first_sequence, count, ok: true });
            self.polled_after.push(self.stored - 1);
        }
        self.acked = self.stored;
        Ok(())
    }

    fn has_acks(&self) -> bool {
        self.stored > self.acked
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        Ok(())
    }
}

#[test]
fn a_synchronous_write_is_timed_individually() {
    let limit = Limit::new(Instant::now(), None, Some(64 << 10));
    let mut system = AtOnce::default();
    let result = producer_loop().run_closed(&mut system, Some(1 << 20), &limit, &Progress::default()).unwrap();
    let median_us = result.latencies.at_us(50.0).unwrap();
    assert!(median_us >= 1_000.0, "{median_us} µs");
    assert_eq!(system.polled_after[..2], [0, SAMPLE_STRIDE], "a record's time would include the writes after it");
}

#[test]
fn rejected_records_are_not_in_the_acked_set() {
    let mut system = Half { reject: Some(10), ..Half::default() };
    let limit = Limit::new(Instant::now(), None, Some(100_000));
    let result = producer_loop().run_closed(&mut system, Some(10_000), &limit, &Progress::default()).unwrap();
    assert_eq!(result.rejected, 1);
    assert!(!acks::contains(&result.acked_set.acked, 10));
    assert_eq!(acks::count(&result.acked_set.acked), result.acked_set.sent - 1);
}

/// Notes when each record is sent, and ends the load after a hundred.
struct Stopping<'a> {
    inner: Half,
    sent_at: Vec<Instant>,
    limit: &'a Limit<'a>,
}

impl Producer for Stopping<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        self.sent_at.push(Instant::now());
        if self.sent_at.len() == 100 {
            self.limit.stop();
        }
        self.inner.send(topic, sequence_number, record)
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        self.inner.poll(wait, acks)
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        Ok(())
    }
}

#[test]
fn the_open_loop_sends_no_record_before_it_is_due() {
    let start = Instant::now();
    let schedule = Schedule::new(start, 1, 10_000.0, Duration::ZERO);
    let limit = Limit::new(start, None, None);
    let mut system = Stopping { inner: Half::default(), sent_at: Vec::new(), limit: &limit };
    let result = producer_loop().run_open(&mut system, &schedule, &limit, &Progress::default()).unwrap();
    assert!(result.acked_set.sent >= 100);
    assert!((0..).zip(&system.sent_at).all(|(record, sent_at)| *sent_at >= schedule.due(0, record)));
    assert_eq!(schedule.due_after(0, 100), Duration::from_millis(10));
}

#[test]
fn only_records_between_the_warm_up_and_the_cool_down_are_timed() {
    let start = Instant::now();
    let mut schedule = Schedule::new(start, 1, 1.0, Duration::from_secs(2));
    schedule.timed_until = Duration::from_secs(4);
    let late = start + Duration::from_secs(10);
    let timed = [1, 2, 4, 5].map(|record| schedule.latency(0, record, late).map(|latency| latency.as_secs()));
    assert_eq!(timed, [None, Some(8), Some(6), None]);
}

#[test]
fn prebuilt_batches_keep_the_window_and_the_volume_whether_or_not_they_run_out() {
    for prebuilt_bytes in [1 << 20, 4 << 20] {
        let assignment = &Assignment::new(1, 1, 1, None);
        let mut producer_loop = ProducerLoop::new(0, assignment, &["a".into()], SIZES, Body::Random);
        let mut system = Half::default();
        producer_loop.prefill(&mut system, 3, 64 << 10, &Limit::new(Instant::now(), None, None)).unwrap();
        assert!(producer_loop.prebuild(&mut system, prebuilt_bytes));
        assert_eq!(system.sent.len(), 3, "nothing more is sent before the clock starts");

        let limit = Limit::new(Instant::now(), None, Some(2 << 20));
        let progress = Progress::default();
        let result = producer_loop.run_closed(&mut system, Some(64 << 10), &limit, &progress).unwrap();
        let timed: u64 = system.sent[3..].iter().sum();
        assert!((54 << 10..=64 << 10).contains(&system.in_flight_bytes_max), "{}", system.in_flight_bytes_max);
        assert!(timed.abs_diff(2 << 20) < 10 << 10, "{timed}");
        assert_eq!(progress.bytes.into_inner(), timed);
        assert_eq!(system.prebuilt.is_empty(), prebuilt_bytes < timed);
        assert_eq!((result.acked_set.acked, result.rejected), (vec![(0, system.sent.len() as u64)], 0));
    }
}

#[test]
fn a_producer_of_several_topics_prebuilds_nothing() {
    assert!(!producer_loop().prebuild(&mut Half::default(), 1 << 20));
}
