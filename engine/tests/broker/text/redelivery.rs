//! `GET` delivers a record again if its client has died before reading it, and only then.

use super::lines::pipe;
use crate::support::TestBroker;

fn start(settings: &str, records: usize) -> TestBroker {
    let broker = TestBroker::start();
    let mut client = broker.client();
    assert_eq!(client.call(format!("REGISTER t {settings}")), "OK");
    (0..records).for_each(|number| assert_eq!(client.call(format!("PUT t {number}")), "OK"));
    broker
}

#[test]
fn only_the_unread_record_comes_back_while_others_read_on() {
    let broker = start("partitions=3", 6);
    let (mut dying, mut other) = (broker.client(), broker.client());
    assert_eq!(dying.call("GET t"), "OK 0");
    dying.send_without_reading(&["GET t"]);
    assert_eq!(other.get_all("t", 4), ["2", "3", "4", "5"]);
    drop(dying);
    assert_eq!(other.get_all("t", 1), ["1"]);
}

#[test]
fn all_pipelined_records_come_back_although_more_requests_have_followed() {
    let broker = start("replicas=1", 8);
    let mut dying = broker.client();
    dying.send_without_reading(&["GET t"; 5]);
    assert_eq!(dying.receive_text(), "OK 0");
    dying.send_without_reading(&["GET t", "PING"]);
    drop(dying);

    let mut other = broker.client();
    let mut missing: Vec<String> = (1..8).map(|number| format!("OK {number}")).collect();
    walrus_testkit::eventually("all unread records are delivered", || {
        let reply = other.call("GET t");
        missing.retain(|expected| *expected != reply);
        missing.is_empty()
    });
}

#[test]
fn the_records_between_unread_ones_are_not_repeated_after_a_rollover_and_a_restart() {
    let mut broker = start("segment_entries=7", 6);
    let mut other = broker.client();
    let mut dying = [broker.client(), broker.client()];
    for client in &mut dying {
        client.send_without_reading(&["GET t"]);
        (0..2).for_each(|_| assert!(other.call("GET t").starts_with("OK")));
    }
    for (client, offset) in dying.into_iter().rev().zip([3, 0]) {
        drop(client);
        walrus_testkit::eventually("the cursor goes back", || other.json("STATE t")["cursors"]["shared"] == offset);
    }

    (6..9).for_each(|number| assert_eq!(other.call(format!("PUT t {number}")), "OK"));
    broker.restart();
    assert_eq!(broker.client().get_all("t", 5), ["0", "3", "6", "7", "8"]);
}

#[test]
fn a_client_that_reads_its_replies_and_closes_does_not_get_them_again() {
    let mut broker = start("replicas=1", 5);
    assert_eq!(broker.client().call("GET t"), "OK 0");
    assert_eq!(pipe(&broker, "GET t\nGET t\n"), "OK 1\nOK 2\n");
    let mut idle = broker.client();
    assert_eq!(idle.call("GET t"), "OK 3");
    // A broker that stops waits for its connections, and so for what they give back.
    broker.restart();
    assert_eq!(broker.client().get_all("t", 1), ["4"]);
}
