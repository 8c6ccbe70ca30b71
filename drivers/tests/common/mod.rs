//! Checks that every driver must pass: it accepts records, acknowledges each once, and reads them back in order.

// Each test file is a crate of its own and uses a part of this.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::time::Duration;

use walrus_drivers::{Ack, Producer, Server, Session, Setup, System};
use walrus_wait::eventually;

pub const TOPICS: usize = 3;
pub const PRODUCERS: u32 = 2;
pub const RECORDS_PER_PRODUCER: u64 = 5_000;

/// Returns the `walrus` binary that `make test-benchmark` has built. How deep below it Cargo puts the test programs
/// depends on its version.
pub fn walrus_bin() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let found = test.ancestors().map(|dir| dir.join("walrus")).find(|binary| binary.is_file());
    found.expect("the broker has not been built; run `make test-benchmark`")
}

/// Returns a setup with a few topics, page-cache durability and default settings.
pub fn setup(data_dir: &Path, variant: &[&str]) -> Setup {
    Setup {
        data_dir: data_dir.to_owned(),
        topics: (0..TOPICS).map(|index| format!("topic-{index}")).collect(),
        producers: PRODUCERS,
        in_flight_bytes: 1 << 20,
        variant: variant.iter().map(|&word| word.to_owned()).collect(),
        ..Setup::default()
    }
}

/// Returns a record that is unique to this producer and sequence number.
pub fn record(producer: u32, sequence_number: u64) -> Vec<u8> {
    let mut record = producer.to_le_bytes().to_vec();
    record.extend_from_slice(&sequence_number.to_le_bytes());
    let body_bytes = 100 + (sequence_number * 37 % 900) as usize;
    record.extend((0..body_bytes).map(|index| (sequence_number as usize + index) as u8));
    record
}

/// Sends all records of one producer, its topics in turn, and waits for all acknowledgements.
pub fn produce(producer: &mut dyn Producer, id: u32, setup: &Setup) {
    let mut acked = vec![false; RECORDS_PER_PRODUCER as usize];
    let mut left = RECORDS_PER_PRODUCER;
    let mut acks = Vec::new();
    let mut take = |producer: &mut dyn Producer, wait| {
        producer.poll(wait, &mut acks).unwrap();
        for Ack { first_sequence, count, ok } in acks.drain(..) {
            assert!(ok, "records from {first_sequence} were rejected");
            for sequence_number in first_sequence..first_sequence + count {
                assert!(
                    !std::mem::replace(&mut acked[sequence_number as usize], true),
                    "{sequence_number} acked twice"
                );
                left -= 1;
            }
        }
        left
    };
    for sequence_number in 0..RECORDS_PER_PRODUCER {
        let topic = sequence_number as usize % setup.topics.len();
        producer.send(topic, sequence_number, &record(id, sequence_number)).unwrap();
        let wait_for_it = setup.one_in_flight || sequence_number % 500 == 499;
        while take(producer, Duration::ZERO) > 0
            && wait_for_it
            && take(producer, Duration::from_millis(100)) > RECORDS_PER_PRODUCER - sequence_number - 1
        {}
    }
    producer.flush().unwrap();
    eventually("all records are acknowledged", || take(producer, Duration::from_millis(100)) == 0);
}

/// Runs all producers at once.
pub fn produce_all(session: &dyn Session, setup: &Setup) {
    session.create_topics().unwrap();
    std::thread::scope(|scope| {
        for id in 0..setup.producers {
            scope.spawn(move || produce(&mut *session.producer(id).unwrap(), id, setup));
        }
    });
    session.settle().unwrap();
}

/// Reads every topic from its start: each producer's records, all and in order.
pub fn read_back(session: &dyn Session, setup: &Setup) {
    for topic in 0..setup.topics.len() {
        let mut consumer = session.consumer(topic, false).unwrap();
        let in_topic = |sequence_number: &u64| *sequence_number as usize % setup.topics.len() == topic;
        let mut expected: Vec<_> =
            (0..setup.producers).map(|_| (0..RECORDS_PER_PRODUCER).filter(in_topic).peekable()).collect();
        while expected.iter_mut().any(|sequences| sequences.peek().is_some()) {
            let mut check = |bytes: &[u8]| {
                let producer = u32::from_le_bytes(bytes[..4].try_into().unwrap());
                let sequence_number = expected[producer as usize].next().expect("one record too many");
                assert!(bytes == record(producer, sequence_number), "producer {producer} sequence {sequence_number}");
            };
            // librdkafka's first fetch returns at once, without records.
            let what = format!("further records of topic {topic} arrive");
            eventually(&what, || consumer.fetch(Duration::from_secs(5), &mut check).unwrap() > 0);
        }
        let more = consumer.fetch(Duration::ZERO, &mut |_| ()).unwrap();
        assert_eq!(more, 0, "unexpected records in topic {topic}");
    }
}

/// Writes, reads, reopens the store, and reads again.
pub fn embedded_round_trip(system: &dyn System, setup: &Setup) {
    let session = system.open(setup).unwrap();
    produce_all(&*session, setup);
    read_back(&*session, setup);
    drop(session);
    let session = system.open(setup).unwrap();
    read_back(&*session, setup);
}

/// Writes, kills and restarts the server, and reads.
pub fn networked_round_trip(system: &dyn System, setup: &mut Setup) -> Box<dyn Server> {
    let mut server = system.start(setup).unwrap().expect("a networked system has a server");
    setup.endpoint = Some(server.endpoint().to_owned());
    let session = system.open(setup).unwrap();
    produce_all(&*session, setup);
    drop(session);
    server.kill().unwrap();
    server.restart().unwrap();
    let session = system.open(setup).unwrap();
    read_back(&*session, setup);
    server
}
