//! Which records a member gets, and for how long it holds them.

use std::time::Duration;

use kafka_protocol::records::Compression;
use walrus_testkit::eventually;
use walrus_testkit::frames::batch;

use super::{ACCEPT, BATCH_OPTIMIZED, RELEASE, START, acquired, configure, join, prepare, start, start_offset};
use crate::read_committed::Producer;
use crate::support::TestBroker;

#[test]
fn members_share_a_batch_and_are_sent_only_their_part_of_it() {
    let (broker, _) = start(1000);
    let [mut a, mut b] = ["a", "b"].map(|id| join(&broker, id));
    assert_eq!(a.take(2), [(0, 1), (1, 1)]);
    let response = b.fetch(1, 0);
    assert_eq!((acquired(&response), response.acquisition_lock_timeout_ms), (vec![(2, 1)], 30_000));
    assert!(response.responses[0].partitions[0].records.as_ref().is_some_and(|batch| batch.len() < 100));
    assert_eq!([b.ack(1, &[ACCEPT; 2]), b.ack(2, &[9]), a.ack(0, &[RELEASE, ACCEPT])], [121, 42, 0]);
    assert_eq!(b.take(2), [(0, 2), (3, 1)]);
}

#[test]
fn a_waiting_fetch_gets_a_record_that_is_appended_released_abandoned_or_expired() {
    let (broker, mut client) = start(0);
    let [mut a, mut b] = ["a", "b"].map(|id| join(&broker, id));
    a.send_fetch(1, 20_000);
    assert_eq!(broker.client().call("PUT t job"), "OK");
    assert_eq!(acquired(&a.receive()), [(0, 1)]);
    b.send_fetch(1, 20_000);
    a.ack(0, &[RELEASE]);
    assert_eq!(acquired(&b.receive()), [(0, 2)]);
    drop(b);
    assert_eq!(a.take(1), [(0, 3)]);
    configure(&mut client, "share.record.lock.duration.ms", "1000");
    assert_eq!(a.take(1), [(0, 4)]);
}

#[test]
fn a_session_checks_its_epochs_and_releases_its_records_when_it_closes() {
    let (broker, _) = start(2);
    let mut member = join(&broker, "a");
    assert_eq!(member.ack(0, &[ACCEPT]), 42, "the session is not open yet");
    member.subscribe();
    member.take(2);
    member.subscribe();
    assert_eq!(acquired(&member.fetch(2, 0)), [], "a member that starts over keeps its locks");
    let codes = [9, -1, 1].map(|epoch| {
        member.request.share_session_epoch = epoch;
        member.ack(0, &[ACCEPT])
    });
    assert_eq!(codes, [123, 0, 122]);
    assert_eq!(acquired(&join(&broker, "b").fetch(2, 0)), [(1, 2)]);
}

#[test]
fn counts_and_members_survive_checkpoints_and_a_restart_which_releases_the_locks() {
    let mut broker = TestBroker::start_with(|config| config.segment_entries = 20);
    prepare(&broker, 100);
    let [mut a, mut b] = ["a", "b"].map(|id| join(&broker, id));
    a.take(2);
    b.drain(50, 1);
    a.ack(1, &[RELEASE]);
    eventually("the coordinator's log is trimmed", || {
        broker.client().json("TOPICS").as_array().expect("a list").iter().any(|row| row["first_offset"] != 0)
    });
    broker.restart();
    a.reconnect(&broker);
    b.reconnect(&broker);
    assert_eq!(acquired(&b.fetch(3, 0)), [(0, 2), (1, 2), (52, 1)]);
    assert_eq!([a.ack(0, &[ACCEPT]), b.ack(0, &[ACCEPT])], [121, 0]);
}

#[test]
fn a_node_that_stops_hands_out_no_more_records_but_takes_acknowledgements() {
    let (mut broker, _) = start(1000);
    let mut member = join(&broker, "a");
    member.take(1);
    std::thread::scope(|scope| {
        scope.spawn(|| broker.restart());
        let mut held = 1;
        while !acquired(&member.fetch(1, 0)).is_empty() {
            held += 1;
        }
        assert_eq!(member.ack(0, &vec![ACCEPT; held]), 0);
    });
    assert_eq!(join(&broker, "b").take(1)[0].1, 1);
}

#[test]
fn a_group_that_starts_at_the_end_skips_nothing_after_a_restart_or_in_a_recreated_topic() {
    let (mut broker, mut client) = start(5);
    configure(&mut client, START, "latest");
    let mut member = join(&broker, "a");
    assert_eq!(broker.client().call("PUT t new"), "OK");
    broker.restart();
    member.reconnect(&broker);
    assert_eq!(member.take(9), [(5, 1)]);
    for request in ["DELETE t", "REGISTER t", "PUT t early"] {
        assert_eq!(broker.client().call(request), "OK");
    }
    assert_eq!(member.ack(5, &[ACCEPT]), 100);
    member.subscribe();
    assert_eq!(member.take(9), [(0, 1)]);
}

#[test]
fn a_group_can_start_at_an_age() {
    let (broker, mut client) = start(5);
    assert_eq!(broker.client().call("PUT t recent"), "OK");
    configure(&mut client, START, "by_duration:PT1H");
    assert_eq!(join(&broker, "a").take(9), [(5, 1)]);
}

#[test]
fn markers_and_aborted_records_are_finished_without_a_delivery() {
    let (broker, mut client) = start(0);
    configure(&mut client, "share.isolation.level", "read_committed");
    let mut producer = Producer::new(&broker, "p");
    producer.send(&["aborted"; 3]).abort();
    producer.send(&["committed"; 2]).commit();
    producer.send(&["open"]);
    let mut member = join(&broker, "a");
    assert_eq!(member.drain(2, 1), [4, 5]);
    assert_eq!((acquired(&member.fetch(9, 0)), start_offset(&mut client)), (vec![], Some(7)));
    producer.commit();
    assert_eq!(member.drain(1, 9), [7]);
    eventually("the last marker is finished", || start_offset(&mut client) == Some(9));
}

#[test]
fn take_skips_aborted_records_even_in_a_group_that_reads_uncommitted_ones() {
    let (broker, _) = start(0);
    let mut producer = Producer::new(&broker, "p");
    producer.send(&["aborted"]).abort();
    producer.send(&["committed"]).commit();
    producer.send(&["open"]);
    let mut client = walrus_client::Client::connect(&broker.address().to_string()).expect("the broker listens");
    let taken = client.take("t", "q", 9, Duration::from_secs(20)).expect("TAKE succeeds");
    assert_eq!(taken.iter().map(|record| record.offset).collect::<Vec<_>>(), [2]);
}

#[test]
fn records_that_do_not_fit_in_a_response_keep_their_delivery_count() {
    let (broker, mut client) = start(0);
    for _ in 0..8 {
        client.produce("t", batch(&[vec![7; 100_000]], Compression::None));
    }
    let mut member = join(&broker, "a");
    member.request.max_bytes = 250_000;
    assert_eq!(member.take(500), [(0, 1), (1, 1)]);
    assert_eq!(member.drain(6, 500), [2, 3, 4, 5, 6, 7]);
}

#[test]
fn the_partitions_take_turns() {
    let (broker, _) = start(0);
    for request in ["DELETE t", "REGISTER t partitions=3"].iter().chain(&["PUT t/0 x", "PUT t/2 x"].repeat(2)) {
        assert_eq!(broker.client().call(request), "OK");
    }
    let mut member = join(&broker, "a");
    assert_eq!([1; 4].map(|count| member.take(count)[0].0), [0, 0, 1, 1]);
}

#[test]
fn a_worker_is_not_idle_while_its_lock_may_be_running() {
    let broker = TestBroker::start_with(|config| config.idle_timeout_ms = 2000);
    prepare(&broker, 1);
    let mut member = join(&broker, "a");
    member.take(1);
    let mut later = broker.client();
    assert_eq!(later.call("PING"), "OK");
    later.expect_closed();
    assert_eq!(member.ack(0, &[ACCEPT]), 0);
}

#[test]
fn a_long_aborted_transaction_is_skipped_with_few_commits() {
    let (broker, mut client) = start(0);
    configure(&mut client, "share.isolation.level", "read_committed");
    let mut producer = Producer::new(&broker, "p");
    for _ in 0..50 {
        producer.send(&["aborted"]);
    }
    producer.abort();
    producer.send(&["committed"]).commit();
    assert_eq!(join(&broker, "a").take(1), [(51, 1)]);
    let topics = broker.client().json("TOPICS");
    let of_groups =
        topics.as_array().expect("a list").iter().filter(|row| row["topic"].to_string().contains("__consumer"));
    assert!((1..20).contains(&of_groups.filter_map(|row| row["next_offset"].as_u64()).sum::<u64>()));
}

#[test]
fn with_a_limit_of_two_the_last_deliveries_come_together() {
    let (broker, mut client) = start(2);
    configure(&mut client, "share.delivery.count.limit", "2");
    let mut member = join(&broker, "a");
    member.take(2);
    assert_eq!(member.ack(0, &[RELEASE; 2]), 0);
    assert_eq!(acquired(&member.fetch(9, 0)), [(0, 2), (1, 2)]);
}

#[test]
fn a_fetch_is_exact_even_without_a_record_limit() {
    let (broker, _) = start(3);
    let mut member = join(&broker, "a");
    member.request.share_acquire_mode = BATCH_OPTIMIZED;
    assert_eq!(member.take(2), [(0, 1), (1, 1)]);
}
