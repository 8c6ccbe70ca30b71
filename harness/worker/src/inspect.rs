//! Checks after a crash that the system accepts writes again, and which records survived.
//!
//! The job writes a marker record to each topic. The system has recovered once all markers are acknowledged. When a
//! topic is read back, the marker shows where the old records end, so no timeout has to guess that.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use walrus_drivers::{Ack, DriverError, Session, Setup};

use super::read::{FETCH_WAIT, IDLE_TIMEOUT, for_each_topic};
use super::{WorkerError, send_event};
use crate::assignment::Assignment;
use crate::protocol::Event;
use crate::record;
use crate::record::{Checker, HEADER_BYTES, Header, Pool, RecordBytes};
use crate::verify::{AckedSet, TopicVerifier, Verification};

/// The producer id of marker records. No real producer has it.
const MARKER: u32 = u32::MAX;
/// Timeout for a marker to be acknowledged.
const SERVES_WITHIN: Duration = Duration::from_mins(2);

/// Reports when the system has recovered, then verifies the surviving records.
pub(super) fn run(setup: &Setup, session: &dyn Session, acked_sets: &[AckedSet]) -> Result<Verification, WorkerError> {
    let topics = setup.topics.len();
    let threads = setup.producers;
    let assignment = Assignment::of(setup);
    session.create_topics()?;
    for_each_topic(topics, threads, |topic| {
        // Write as the last producer, so that the marker is last even if the system sorts records by producer.
        let producer = assignment.producers_of(topic).last().unwrap_or_default();
        write_marker(session, producer, topic, &setup.topics[topic])
    })?;
    send_event(&Event::Serving)?;
    let (found, all) = mpsc::channel();
    for_each_topic(topics, threads, |topic| {
        let mut verifier = TopicVerifier::new(&assignment, topic, &setup.topics[topic], acked_sets);
        read_to_marker(session, topic, &mut verifier)?;
        let _ = found.send(verifier.finish());
        Ok(())
    })?;
    drop(found);
    let mut sum = Verification::default();
    all.iter().for_each(|verification| sum.add(&verification));
    Ok(sum)
}

/// Writes the marker, retrying until it is acknowledged.
fn write_marker(session: &dyn Session, producer: u32, topic: usize, name: &str) -> Result<(), DriverError> {
    let mut pool = Pool::new(producer, RecordBytes { min: HEADER_BYTES, max: HEADER_BYTES });
    let marker = pool.record(0, Header { producer: MARKER, sequence: 0 }, &mut Checker::new(name));
    let mut producer = session.producer(producer)?;
    let deadline = Instant::now() + SERVES_WITHIN;
    for sequence_number in 0.. {
        producer.send(topic, sequence_number, marker)?;
        producer.flush()?;
        let mut acks: Vec<Ack> = Vec::new();
        while acks.is_empty() && Instant::now() < deadline {
            producer.poll(FETCH_WAIT, &mut acks)?;
        }
        if acks.iter().any(|ack| ack.ok) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            break;
        }
    }
    Err(DriverError::System(format!("topic {name} accepted no records within {SERVES_WITHIN:?} of the restart")))
}

/// Passes every record before the marker to the verifier.
fn read_to_marker(session: &dyn Session, topic: usize, verifier: &mut TopicVerifier) -> Result<(), DriverError> {
    let mut consumer = session.consumer(topic, false)?;
    let mut last_record_at = Instant::now();
    let mut at_end = false;
    while !at_end {
        let records = consumer.fetch(FETCH_WAIT, &mut |bytes| {
            at_end |= record::peek(bytes).is_some_and(|header| header.producer == MARKER);
            if !at_end {
                verifier.accept(bytes);
            }
        })?;
        if records > 0 {
            last_record_at = Instant::now();
        } else if last_record_at.elapsed() > IDLE_TIMEOUT {
            let cause = "failed to read back a record that was acknowledged after the restart";
            return Err(DriverError::System(cause.into()));
        }
    }
    Ok(())
}
