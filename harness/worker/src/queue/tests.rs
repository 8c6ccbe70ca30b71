//! Runs the queue's load and its verification against an in-memory broker that can misbehave.
#![allow(clippy::unwrap_used)]

use std::collections::VecDeque;
use std::sync::Mutex;

use walrus_drivers::{Ack, Consumer, Guarantees, Producer};

use super::*;
use crate::record::{Header, Pool, RecordBytes, peek};

const QUEUE: Queue = Queue { workers: 3, poll_records: 10, records: 1000 };
const SIZES: RecordBytes = RecordBytes { min: 64, max: 64 };
/// The sequence number of the record that the fault strikes.
const VICTIM: u64 = 105;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    Lose,
    Alter,
    Invent,
    /// Delivers the record twice in a row.
    Repeat,
    /// Confirms the acknowledgement of the record's poll, but delivers those records again after all others.
    Forget,
    /// Refuses that acknowledgement, and delivers the records again at once, as after an expired lock.
    Refuse,
}

/// A record and the number of its next delivery.
type Delivery = (u16, Vec<u8>);

struct Broker {
    available: Mutex<VecDeque<Delivery>>,
    fault: Fault,
}

struct Client<'a> {
    broker: &'a Broker,
    acks: Vec<Ack>,
    held: Vec<Delivery>,
}

impl Broker {
    fn client(&self) -> Client<'_> {
        Client { broker: self, acks: Vec::new(), held: Vec::new() }
    }
}

impl Session for Broker {
    fn create_topics(&self) -> Result<(), DriverError> {
        Ok(())
    }

    fn producer(&self, _id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
        Ok(Box::new(self.client()))
    }

    fn consumer(&self, _topic: usize, _at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
        unreachable!("a queue is verified through its group")
    }

    fn join_queue(&self, _polls: Polls) -> Result<Box<dyn QueueWorker + '_>, DriverError> {
        Ok(Box::new(self.client()))
    }
}

impl Producer for Client<'_> {
    fn send(&mut self, _topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        let mut stored = vec![record.to_vec()];
        match if sequence_number == VICTIM { self.broker.fault } else { Fault::None } {
            Fault::Lose => stored.clear(),
            Fault::Alter => stored[0][40] ^= 1,
            Fault::Repeat => stored.push(record.to_vec()),
            Fault::Invent => {
                let header = Header { producer: 0, sequence: QUEUE.records };
                stored.push(Pool::new(0, SIZES).record(0, header, &mut Checker::new("t")).to_vec());
            }
            Fault::None | Fault::Forget | Fault::Refuse => {}
        }
        self.broker.available.lock().unwrap().extend(stored.into_iter().map(|record| (1, record)));
        self.acks.push(Ack { first_sequence: sequence_number, count: 1, ok: true });
        Ok(())
    }

    fn poll(&mut self, _wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        acks.append(&mut self.acks);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        Ok(())
    }
}

impl QueueWorker for Client<'_> {
    fn poll(&mut self, sink: &mut dyn FnMut(u16, &[u8])) -> Result<bool, DriverError> {
        let is_accepted = self.close()?;
        let mut available = self.broker.available.lock().unwrap();
        self.held.extend((0..QUEUE.poll_records).map_while(|_| available.pop_front()));
        self.held.iter().for_each(|(deliveries, record)| sink(*deliveries, record));
        Ok(is_accepted)
    }

    fn close(&mut self) -> Result<bool, DriverError> {
        let is_victim = |(deliveries, record): &Delivery| *deliveries == 1 && peek(record).unwrap().sequence == VICTIM;
        let fault = if self.held.iter().any(is_victim) { self.broker.fault } else { Fault::None };
        let mut available = self.broker.available.lock().unwrap();
        for (deliveries, record) in self.held.drain(..) {
            match fault {
                Fault::Forget => available.push_back((deliveries + 1, record)),
                Fault::Refuse => available.push_front((deliveries + 1, record)),
                _ => {}
            }
        }
        Ok(fault != Fault::Refuse)
    }
}

/// Returns the result of the load, and the verdict on both the load and the rest of the backlog.
fn drain(fault: Fault, queue: Queue, seconds: Option<f64>) -> (Drained, Result<(), String>) {
    let setup = Setup { producers: 1, partitions: 1, ..crate::tests::setup() };
    let broker = Broker { available: Mutex::default(), fault };
    let load = Load { record_bytes: SIZES, seconds, ..Load::default() };
    let drained = run(&setup, &broker, &load, queue, || Ok(true)).unwrap();
    let mut found = verify(&setup, &broker, &drained.acked_sets[0], Duration::ZERO).unwrap();
    found.add(&drained.followed);
    (drained, found.check(Guarantees::ORDERED))
}

#[test]
fn the_load_ends_before_the_backlog_does_or_when_its_time_is_up() {
    for (seconds, records) in [(None, 940..=990), (Some(0.0), 30..=30)] {
        let (drained, verdict) = drain(Fault::None, QUEUE, seconds);
        assert!(records.contains(&drained.records), "{drained:?}");
        assert_eq!((verdict, drained.bytes, drained.followed.duplicates), (Ok(()), 64 * drained.records, 0));
    }
}

#[test]
fn every_fault_is_found_both_during_the_load_and_in_the_rest_of_the_backlog() {
    let faults = [
        (Fault::Lose, "1 acknowledged records are missing"),
        (Fault::Alter, "1 acknowledged records are missing, 1 records are altered"),
        (Fault::Invent, "1 stored records were never sent"),
        (Fault::Repeat, "1 records were accepted twice"),
        (Fault::Forget, "10 records were accepted twice"),
    ];
    for (fault, expected) in faults {
        for seconds in [None, Some(0.0)] {
            assert_eq!(drain(fault, QUEUE, seconds).1, Err(expected.into()), "{fault:?}, {seconds:?}");
        }
    }
}

#[test]
fn a_redelivery_after_a_refused_acknowledgement_is_counted_but_is_no_violation() {
    let (drained, verdict) = drain(Fault::Refuse, Queue { workers: 1, ..QUEUE }, None);
    assert_eq!((verdict, drained.rejected, drained.followed.duplicates), (Ok(()), 10, 10));
}
