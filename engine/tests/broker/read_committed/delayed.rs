//! In transaction version 1, a delayed write of an aborted transaction does not join the next one.

use std::io::Read;
use std::net::Shutdown;

use walrus_testkit::frames::produce_request;
use walrus_testkit::timing::NEVER_MS;

use super::{Producer, TOPIC, start, transactional_batch};
use crate::kafka::client::{Client, fetch_request};

#[test]
fn a_write_on_a_connection_that_its_producer_has_replaced_is_dropped() {
    let broker = start(100);
    let mut producer = Producer::new(&broker, "p");
    producer.send(&["aborted"]);
    let mut old = std::mem::replace(&mut producer.client, Client::connect(&broker));
    producer.abort();
    producer.send(&["next"]);

    let delayed = transactional_batch(&["delayed"], (producer.id, producer.epoch, producer.sequence));
    old.send(&produce_request(TOPIC, delayed, -1).with_transactional_id(Some(producer.name.clone())), 7);
    old.expect_closed();
    producer.commit();
    assert_eq!([(); 2].map(|()| broker.client().call("GET t g")), ["OK next", "EMPTY"]);
}

#[test]
fn a_write_whose_client_has_closed_the_connection_is_dropped() {
    let broker = start(100);
    let mut producer = Producer::new(&broker, "p");
    producer.send(&["aborted"]).abort();
    producer.send(&["next"]);

    // A fetch at the end delays the write behind it until the client has given up.
    let mut old = Client::connect(&broker);
    old.send(&fetch_request(TOPIC, 3, NEVER_MS as i32), 11);
    let delayed = transactional_batch(&["delayed"], (producer.id, producer.epoch, producer.sequence));
    old.send(&produce_request(TOPIC, delayed, -1).with_transactional_id(Some(producer.name.clone())), 7);
    old.raw.stream.shutdown(Shutdown::Write).expect("is connected");
    assert_eq!(broker.client().call("PUT t plain"), "OK");
    let _ = old.raw.stream.read_to_end(&mut Vec::new());

    producer.commit();
    assert_eq!([(); 3].map(|()| broker.client().call("GET t g")), ["OK next", "OK plain", "EMPTY"]);
}
