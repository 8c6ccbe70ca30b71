//! Idempotent producers: a batch is stored once, however often it is retried.

use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::{DeleteRecordsRequest, InitProducerIdRequest};
use walrus_testkit::eventually;
use walrus_testkit::frames::{idempotent_batch, name};

use super::client::Client;
use crate::support::TestBroker;

fn new_producer(client: &mut Client) -> i64 {
    let given = client.call(&InitProducerIdRequest::default().with_transactional_id(None), 1);
    assert_eq!((given.error_code, given.producer_epoch), (0, 0));
    given.producer_id.0
}

#[test]
fn a_retried_batch_gets_its_original_offset() {
    let mut broker = TestBroker::start_with(|config| config.segment_entries = 10);
    broker.client().call("REGISTER t");
    let mut client = Client::connect(&broker);
    let id = new_producer(&mut client);
    assert_ne!(id, new_producer(&mut client));
    let batch = |first: i32| idempotent_batch(&[&format!("{first}"), &format!("{}", first + 1)], (id, 0, first));
    let send = |broker: &TestBroker, first: i32| {
        let answer = Client::connect(broker).produce("t", batch(first));
        (answer.error_code, answer.base_offset)
    };
    for first in (0..40).step_by(2) {
        // Each attempt uses a new connection, and the segment rolls over several times.
        assert_eq!(send(&broker, first), (0, i64::from(first)));
        assert_eq!(send(&broker, first), (0, i64::from(first)));
    }
    assert_eq!(send(&broker, 30), (0, 30), "the last five batches are remembered");
    assert_eq!(send(&broker, 28), (45, -1), "OUT_OF_ORDER_SEQUENCE_NUMBER: it is not remembered");
    assert_eq!(send(&broker, 42), (45, -1), "40 is missing");
    broker.restart();
    assert_eq!(send(&broker, 38), (0, 38), "producer state is rebuilt from the log");
    assert_eq!(send(&broker, 40), (0, 40));
    let newer = Client::connect(&broker).produce("t", idempotent_batch(&["new"], (id, 1, 0)));
    assert_eq!((newer.error_code, newer.base_offset), (0, 42));
    assert_eq!(send(&broker, 42), (47, -1), "INVALID_PRODUCER_EPOCH");
    assert_eq!(broker.client().fetch_all("t", 0).len(), 43);
}

#[test]
fn concurrent_retries_of_a_batch_are_stored_once() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let id = new_producer(&mut Client::connect(&broker));
    for first in 0..20 {
        let offsets: Vec<i64> = std::thread::scope(|scope| {
            let send = || Client::connect(&broker).produce("t", idempotent_batch(&["x"], (id, 0, first))).base_offset;
            let sending: Vec<_> = (0..4).map(|_| scope.spawn(send)).collect();
            sending.into_iter().map(|sending| sending.join().expect("no panic")).collect()
        });
        assert_eq!(offsets, [i64::from(first); 4]);
    }
    assert_eq!(broker.client().fetch_all("t", 0).len(), 20);
}

/// Sends one record with this sequence number. Returns the error code and the offset.
fn send_one(client: &mut Client, topic: &str, producer: i64, sequence: i32) -> (i16, i64) {
    let response = client.produce(topic, idempotent_batch(&["x"], (producer, 0, sequence)));
    (response.error_code, response.base_offset)
}

/// The producer has two batches in flight and loses both responses. Only the second batch is still in the log.
#[test]
fn a_retry_of_a_deleted_batch_is_reported_as_a_duplicate() {
    let mut broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let client = &mut Client::connect(&broker);
    assert_eq!([send_one(client, "t", 7, 0), send_one(client, "t", 7, 1)], [(0, 0), (0, 1)]);
    let partition = DeleteRecordsPartition::default().with_offset(1);
    let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    let deleted = client.call(&DeleteRecordsRequest::default().with_topics(vec![topic]), 1);
    assert_eq!(deleted.topics[0].partitions[0].error_code, 0);
    broker.restart();
    let client = &mut Client::connect(&broker);
    assert_eq!(send_one(client, "t", 7, 0), (46, -1), "DUPLICATE_SEQUENCE_NUMBER, which clients treat as success");
    assert_eq!([send_one(client, "t", 7, 1), send_one(client, "t", 7, 2)], [(0, 1), (0, 2)]);
    assert_eq!(send_one(client, "t", 7, 4), (45, -1), "a gap is still an error");
    assert_eq!([send_one(client, "t", 8, 1), send_one(client, "t", 8, 0)], [(0, 3), (45, -1)], "0 was never stored");
}

#[test]
fn producer_state_stays_within_its_budget_and_idle_producers_are_evicted_first() {
    const BUDGET: u64 = 64 << 10;
    const IDLE: i64 = 1;
    const ACTIVE: i64 = 2;
    let mut broker = TestBroker::start_with(|config| config.budgets.producer_state_bytes = BUDGET as usize);
    for topic in ["quiet", "a", "b"] {
        broker.client().call(format!("REGISTER {topic}"));
    }
    let metric = |broker: &TestBroker, name: &str| broker.client().json("METRICS")["walrus"][name].as_u64();
    let client = &mut Client::connect(&broker);
    assert_eq!(send_one(client, "quiet", IDLE, 0), (0, 0));
    for round in 0..10 {
        let stored = send_one(client, "a", ACTIVE, round);
        for producer in (100..150).map(|producer| producer + 50 * i64::from(round)) {
            assert_eq!((send_one(client, "a", producer, 0).0, send_one(client, "b", producer, 0).0), (0, 0));
        }
        assert_eq!(send_one(client, "a", ACTIVE, round), stored, "an active producer is still deduplicated");
        assert!((1..=BUDGET).contains(&metric(&broker, "producer_state_bytes").expect("a metric")));
    }
    assert!(metric(&broker, "producers_evicted") > Some(0));
    assert_eq!(send_one(client, "quiet", IDLE, 1), (0, 1), "an evicted producer continues");
    broker.restart();
    let client = &mut Client::connect(&broker);
    assert_eq!((send_one(client, "a", ACTIVE, 10).0, send_one(client, "b", ACTIVE, 0).0), (0, 0));
    assert!(metric(&broker, "producer_state_bytes") <= Some(BUDGET), "state rebuilt from the log counts too");
}

/// Starts a broker whose producer state is smaller than that of [`add_short_lived_producers`].
fn broker_with_small_budget() -> TestBroker {
    let broker = TestBroker::start_with(|config| config.budgets.producer_state_bytes = 64 << 10);
    for topic in ["t", "busy"] {
        broker.client().call(format!("REGISTER {topic}"));
    }
    broker
}

fn add_short_lived_producers(client: &mut Client, topic: &str) {
    (100..500).for_each(|producer| assert_eq!(send_one(client, topic, producer, 0).0, 0));
}

/// A new producer has sent its first batch to the previous leader, so its second batch arrives first.
#[test]
fn evictions_never_acknowledge_a_batch_that_was_not_stored() {
    let broker = broker_with_small_budget();
    let client = &mut Client::connect(&broker);
    add_short_lived_producers(client, "busy");
    assert_eq!(send_one(client, "busy", 7, 1).0, 0);
    assert_eq!(send_one(client, "busy", 7, 0), (45, -1), "clients treat DUPLICATE_SEQUENCE_NUMBER as success");
}

#[test]
fn loading_old_producers_from_the_log_does_not_evict_an_active_one() {
    let mut broker = broker_with_small_budget();
    add_short_lived_producers(&mut Client::connect(&broker), "busy");
    broker.restart();
    // Waits for the recovery of the partition without loading its producers.
    assert_eq!(broker.client().call("PUT busy x"), "OK");
    let client = &mut Client::connect(&broker);
    assert_eq!(send_one(client, "t", 7, 0), (0, 0));
    assert_eq!(send_one(client, "busy", 8, 0).0, 0);
    assert_eq!(send_one(client, "t", 7, 0), (0, 0), "the retry is deduplicated");
}

#[test]
fn a_producer_survives_retention_and_a_restart() {
    let mut broker = TestBroker::start();
    assert_eq!(broker.client().call("REGISTER t retention_bytes=1250000"), "OK");
    let value = "x".repeat(500_000);
    let send = |broker: &TestBroker, sequence| {
        let response = Client::connect(broker).produce("t", idempotent_batch(&[value.as_str()], (7, 0, sequence)));
        (response.error_code, response.base_offset)
    };
    (0..5).for_each(|sequence| assert_eq!(send(&broker, sequence), (0, sequence.into())));
    eventually("retention removes a batch", || broker.client().json("STATE t")["first_offset"].as_u64() > Some(0));
    assert_eq!(send(&broker, 0), (0, 0), "the leader still knows the removed batch");
    broker.restart();
    assert_eq!([0, 4, 5].map(|sequence| send(&broker, sequence)), [(46, -1), (0, 4), (0, 5)]);
}

#[test]
fn the_retry_of_an_evicted_producer_is_stored_once() {
    // The last of these floods is more than a segment's summary can list.
    for (flooded, producers) in [("busy", 100..500), ("t", 100..500), ("t", 100..1500)] {
        let broker = broker_with_small_budget();
        let client = &mut Client::connect(&broker);
        assert_eq!([send_one(client, "t", 7, 0), send_one(client, "t", 7, 1)], [(0, 0), (0, 1)]);
        producers.for_each(|producer| assert_eq!(send_one(client, flooded, producer, 0).0, 0));
        let end = broker.client().json("STATE t")["next_offset"].as_i64().expect("a number");
        assert_eq!([0, 1, 2].map(|sequence| send_one(client, "t", 7, sequence)), [(0, 0), (0, 1), (0, end)]);
    }
}
