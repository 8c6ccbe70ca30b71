//! After a crash: does the system take records again, and what is left of the old ones?
//!
//! One new record is written to each topic. Once all of them are acknowledged, the system serves; and where they
//! come back, the old records end. So nothing has to be guessed from silence.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use walrus_drivers::{Ack, DriverError, Session, Setup};

use super::read::{FETCH_WAIT, SILENCE_MAX, for_each_topic};
use super::{WorkerError, say};
use crate::worker::protocol::Event;
use crate::worker::record;
use crate::worker::record::{Assignment, Checker, HEADER_BYTES, Header, Pool, RecordBytes};
use crate::worker::verify::{Claim, Proof, TopicProof};

/// Producer of the new records: nobody's.
const MARKER: u32 = u32::MAX;
/// Longest time until a new record must be acknowledged.
const SERVES_WITHIN: Duration = Duration::from_mins(2);

/// Tells when the system serves, then returns what is left.
pub(super) fn run(setup: &Setup, session: &dyn Session, claims: &[Claim]) -> Result<Proof, WorkerError> {
    let (topics, threads) = (setup.topics.len(), setup.producers);
    let assignment = Assignment { producers: setup.producers, topics: topics as u32 };
    session.create_topics()?;
    for_each_topic(topics, threads, |topic| {
        // Where a topic's records are sorted by producer, the last one's are at the end.
        let producer = assignment.producers_of(topic).last().unwrap_or_default();
        write_marker(session, producer, topic, &setup.topics[topic])
    })?;
    say(&Event::Serving)?;
    let (found, all) = mpsc::channel();
    for_each_topic(topics, threads, |topic| {
        let mut proof = TopicProof::new(assignment, topic, &setup.topics[topic], claims);
        read_to_marker(session, topic, &mut proof)?;
        let _ = found.send(proof.finish());
        Ok(())
    })?;
    drop(found);
    let mut sum = Proof::default();
    all.iter().for_each(|proof| sum.add(&proof));
    Ok(sum)
}

/// Writes the new record until it is acknowledged.
fn write_marker(session: &dyn Session, producer: u32, topic: usize, name: &str) -> Result<(), DriverError> {
    let mut pool = Pool::new(producer, RecordBytes { min: HEADER_BYTES, max: HEADER_BYTES });
    let marker = pool.record(0, Header { producer: MARKER, sequence: 0 }, &mut Checker::new(name));
    let mut producer = session.producer(producer)?;
    let deadline = Instant::now() + SERVES_WITHIN;
    for ticket in 0.. {
        producer.send(topic, ticket, marker)?;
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
    Err(DriverError::System(format!("{name} takes no records for {SERVES_WITHIN:?} after the restart")))
}

/// Hands everything before the new record to the proof.
fn read_to_marker(session: &dyn Session, topic: usize, proof: &mut TopicProof) -> Result<(), DriverError> {
    let mut consumer = session.consumer(topic, false)?;
    let (mut heard, mut at_end) = (Instant::now(), false);
    while !at_end {
        let records = consumer.fetch(FETCH_WAIT, &mut |bytes| {
            at_end |= record::peek(bytes).is_some_and(|header| header.producer == MARKER);
            if !at_end {
                proof.accept(bytes);
            }
        })?;
        if records > 0 {
            heard = Instant::now();
        } else if heard.elapsed() > SILENCE_MAX {
            let cause = "a record that was acknowledged after the restart does not come back";
            return Err(DriverError::System(cause.into()));
        }
    }
    Ok(())
}
