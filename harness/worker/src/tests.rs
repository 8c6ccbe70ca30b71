//! Runs loads and their verification against an in-memory broker that can misbehave.
#![allow(clippy::unwrap_used)]

use std::collections::{HashSet, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use walrus_drivers::{
    Ack, Consumer, DriverError, GroupMember, Guarantees, KEY_BYTES, KeySkew, Producer, Session, Setup, Usage,
};

use super::protocol::Load;
use super::record::{Checker, Header, Pool, RecordBytes};
use super::verify::Verification;
use super::{read, write};

const PARTITIONS: usize = 4;
const SIZES: RecordBytes = RecordBytes { min: 64, max: 64 };
/// Records in each partition at the end of a load, and how many of them retention must keep.
const WRITTEN: usize = 4096;
const KEPT: usize = 256;

/// What the broker does to one record in partition 0.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    Lose,
    Alter,
    Reorder,
    Invent,
    /// Stores a record in the wrong partition too.
    Misplace,
    /// Keeps the records of all aborted transactions.
    KeepAborted,
}

#[derive(Default)]
struct Partition {
    start: usize,
    records: VecDeque<Vec<u8>>,
    /// A record that is stored after its producer's next one.
    held: Option<Vec<u8>>,
}

struct Broker {
    partitions: [Mutex<Partition>; PARTITIONS],
    fault: Fault,
    /// The offset in partition 0 from which the fault strikes, once.
    fault_at: AtomicUsize,
    kept: usize,
    /// Members that have joined, per group.
    members: [AtomicUsize; 2],
}

impl Broker {
    fn append(&self, partition: usize, record: &[u8]) {
        let mut log = self.partitions[partition].lock().unwrap();
        let is_due = partition == 0 && log.start + log.records.len() >= self.fault_at.load(Ordering::Relaxed);
        log.records.push_back(record.to_vec());
        if let Some(held) = log.held.take_if(|held| held[..4] == record[..4]) {
            log.records.push_back(held);
        }
        let last = log.records.len() - 1;
        if is_due {
            self.fault_at.store(usize::MAX, Ordering::Relaxed);
            match self.fault {
                Fault::None | Fault::KeepAborted => {}
                Fault::Lose => _ = log.records.pop_back(),
                Fault::Alter => log.records[last][40] ^= 1,
                Fault::Reorder => log.held = log.records.pop_back(),
                Fault::Invent => {
                    let header = Header { sequence: 1 << 40, ..super::record::peek(record).unwrap() };
                    log.records.push_back(Pool::new(0, SIZES).record(0, header, &mut Checker::new("t/0")).to_vec());
                }
                Fault::Misplace => self.partitions[1].lock().unwrap().records.push_back(record.to_vec()),
            }
        }
        while log.records.len() > self.kept {
            log.records.pop_front();
            log.start += 1;
        }
    }

    fn reader(&self, partitions: impl Iterator<Item = usize>) -> Reader<'_> {
        Reader { broker: self, offsets: partitions.map(|partition| (partition, 0)).collect() }
    }
}

impl Session for Broker {
    fn create_topics(&self) -> Result<(), DriverError> {
        Ok(())
    }

    fn producer(&self, _id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
        Ok(Box::new(Writer { broker: self, sent: Vec::new(), transaction: None }))
    }

    fn consumer(&self, topic: usize, _at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
        Ok(Box::new(self.reader(topic..=topic)))
    }

    fn start_offset(&self, topic: usize) -> Result<u64, DriverError> {
        Ok(self.partitions[topic].lock().unwrap().start as u64)
    }

    fn join(&self, group: &str) -> Result<Box<dyn GroupMember + '_>, DriverError> {
        let member = self.members[usize::from(group.ends_with('1'))].fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(self.reader((member..PARTITIONS).step_by(2))))
    }
}

struct Writer<'a> {
    broker: &'a Broker,
    sent: Vec<Ack>,
    /// The partitions and records of the open transaction.
    transaction: Option<Vec<(usize, Vec<u8>)>>,
}

impl Producer for Writer<'_> {
    fn send(&mut self, topic: usize, first_sequence: u64, record: &[u8]) -> Result<(), DriverError> {
        match &mut self.transaction {
            Some(records) => records.push((topic, record.to_vec())),
            None => self.broker.append(topic, record),
        }
        self.sent.push(Ack { first_sequence, count: 1, ok: true });
        Ok(())
    }

    fn poll(&mut self, _wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        acks.append(&mut self.sent);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        Ok(())
    }

    fn begin_transaction(&mut self) -> Result<(), DriverError> {
        self.transaction = Some(Vec::new());
        Ok(())
    }

    fn end_transaction(&mut self, commit: bool) -> Result<(), DriverError> {
        let records = self.transaction.take().unwrap();
        if commit || self.broker.fault == Fault::KeepAborted {
            records.iter().for_each(|(topic, record)| self.broker.append(*topic, record));
        }
        Ok(())
    }
}

/// Reads some partitions, and skips what retention has deleted.
struct Reader<'a> {
    broker: &'a Broker,
    offsets: Vec<(usize, usize)>,
}

impl GroupMember for Reader<'_> {
    fn fetch(&mut self, _wait: Duration, sink: &mut dyn FnMut(usize, &[u8])) -> Result<usize, DriverError> {
        // Consumers are much slower than producers, so that retention overtakes them unless the producers wait.
        std::thread::sleep(Duration::from_millis(1));
        let mut count = 0;
        for (partition, offset) in &mut self.offsets {
            let log = self.broker.partitions[*partition].lock().unwrap();
            count +=
                log.records.iter().skip(offset.saturating_sub(log.start)).inspect(|one| sink(*partition, one)).count();
            *offset = log.start + log.records.len();
        }
        Ok(count)
    }

    fn assigned(&self) -> usize {
        self.offsets.len()
    }
}

impl Consumer for Reader<'_> {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        GroupMember::fetch(self, wait, &mut |_, record| sink(record))
    }
}

pub(super) fn setup() -> Setup {
    Setup {
        topics: vec!["t".into()],
        partitions: PARTITIONS as u32,
        retention_bytes: Some(((KEPT - 8) * SIZES.max) as u64),
        producers: 2,
        in_flight_bytes: 10_000,
        ..Setup::default()
    }
}

fn broker(fault: Fault, fault_at: usize, kept: usize) -> Broker {
    Broker { partitions: Default::default(), fault, fault_at: fault_at.into(), kept, members: Default::default() }
}

/// Writes a topic of several partitions with retention. Returns what the groups found, and what reading back found.
fn run(groups: u32, fault: Fault, fault_at: usize, kept: usize) -> (Verification, Verification) {
    let setup = setup();
    let broker = broker(fault, fault_at, kept);
    let payload_bytes = Some((WRITTEN * PARTITIONS * SIZES.max) as u64);
    let load = Load { record_bytes: SIZES, payload_bytes, groups, members: 2, seconds: Some(60.0), ..Load::default() };
    let drained = write::run(&setup, &broker, &load, || Ok(true)).unwrap();
    (drained.followed, read::verify(&setup, &broker, &drained.acked_sets, 2, Some(KEPT as u64)).unwrap())
}

#[test]
fn a_broker_that_deletes_only_what_retention_allows_passes() {
    let (followed, stored) = run(2, Fault::None, 0, KEPT);
    assert_eq!((followed.check(Guarantees::ORDERED), followed.records), (Ok(()), (2 * WRITTEN * PARTITIONS) as u64));
    assert_eq!((stored.check(Guarantees::ORDERED), stored.expired), (Ok(()), ((WRITTEN - KEPT) * PARTITIONS) as u64));
}

#[test]
fn a_broker_that_deletes_one_record_too_many_fails() {
    assert_eq!(run(0, Fault::None, 0, KEPT - 1).1.missing, PARTITIONS as u64);
}

#[test]
fn a_lost_record_is_not_excused_by_retention() {
    assert_eq!(run(0, Fault::Lose, 100, KEPT).1.missing, 1, "the log start offset is one too low");
}

#[test]
fn groups_find_faults_in_records_that_retention_deletes_later() {
    assert_eq!(run(2, Fault::Lose, 100, KEPT).0.missing, 2);
    assert_eq!(run(2, Fault::Alter, 100, KEPT).0.altered, 2);
    assert_eq!(run(2, Fault::Misplace, 100, KEPT).0.altered, 2);
    assert_eq!(run(2, Fault::Reorder, 100, KEPT).0.reordered, 2);
    assert_eq!(run(2, Fault::Invent, 100, KEPT).0.never_sent, 2);
}

#[test]
fn reading_back_finds_faults_in_the_retained_records() {
    let stored = |fault| run(0, fault, WRITTEN - 200, KEPT).1;
    assert_eq!(stored(Fault::Lose).missing, 1);
    assert_eq!(stored(Fault::Alter).altered, 1);
    assert_eq!(stored(Fault::Reorder).reordered, 1);
    assert_eq!(stored(Fault::Invent).never_sent, 1);
}

#[test]
fn skewed_keys_load_the_partitions_unevenly_and_a_lost_record_is_still_found() {
    for (fault_at, missing) in [(usize::MAX, 0), (1, 1)] {
        let setup = Setup {
            key_skew: Some(KeySkew { keys: 1000, exponent: 2.0, shift_records: None }),
            retention_bytes: None,
            ..setup()
        };
        let broker = broker(Fault::Lose, fault_at, usize::MAX);
        let load = Load { record_bytes: SIZES, payload_bytes: Some(1 << 20), groups: 1, members: 2, ..Load::default() };
        let drained = write::run(&setup, &broker, &load, || Ok(true)).unwrap();
        let stored = read::verify(&setup, &broker, &drained.acked_sets, 2, None).unwrap();
        assert_eq!([drained.followed.missing, stored.missing], [missing; 2]);

        let sizes = broker.partitions.iter().map(|partition| partition.lock().unwrap().records.len() as u64);
        assert!(sizes.max().unwrap() > stored.records / 2);
    }
}

#[test]
fn only_the_records_of_committed_transactions_count_and_may_be_read() {
    let stored = |fault| {
        let setup = Setup { usage: Usage::Transactions { ids: 1 }, retention_bytes: None, ..setup() };
        let broker = broker(fault, 0, usize::MAX);
        // The time is up at once. Producer 0 aborts its first transaction, and each producer ends with a commit.
        let load = Load { record_bytes: SIZES, seconds: Some(0.0), ..Load::default() };
        let drained = write::run(&setup, &broker, &load, || Ok(true)).unwrap();
        assert_eq!((drained.records, drained.rejected), (2 * PARTITIONS as u64, 0));
        read::verify(&setup, &broker, &drained.acked_sets, 2, None).unwrap()
    };
    let correct = stored(Fault::None);
    assert_eq!((correct.check(Guarantees::ORDERED), correct.unacked_stored), (Ok(()), 0));
    assert_eq!(stored(Fault::KeepAborted).unacked_stored, PARTITIONS as u64);
}

#[test]
fn a_compacted_topic_must_hold_exactly_the_last_value_of_each_key() {
    type Log = VecDeque<Vec<u8>>;
    let stored = |change: fn(&mut Log, Vec<u8>)| {
        let usage = Usage::Compaction { records: 1000 };
        let setup = Setup { usage, producers: 1, partitions: 1, retention_bytes: None, ..setup() };
        let broker = broker(Fault::None, 0, usize::MAX);
        let load = Load { record_bytes: SIZES, payload_bytes: Some(1100 * SIZES.max as u64), ..Load::default() };
        let drained = write::run(&setup, &broker, &load, || Ok(true)).unwrap();
        {
            let log = &mut broker.partitions[0].lock().unwrap().records;
            let overwritten = log[0].clone();
            let mut keys = HashSet::new();
            *log = log.drain(..).rev().filter(|record| keys.insert(record[..KEY_BYTES].to_vec())).collect();
            log.make_contiguous().reverse();
            change(log, overwritten);
        }
        let found = read::verify(&setup, &broker, &drained.acked_sets, 1, None).unwrap();
        (found.records, found.missing, found.unacked_stored, found.altered)
    };
    assert_eq!(stored(|_, _| {}), (200, 0, 0, 0));
    assert_eq!(stored(|log, _| _ = log.pop_front()), (199, 1, 0, 0));
    assert_eq!(stored(VecDeque::push_front), (201, 0, 1, 0));
    assert_eq!(stored(|log, _| log[0][KEY_BYTES - 1] ^= 1), (200, 1, 0, 1), "a value under another key");
}
