//! A queue without a delivery limit discards only what a worker has rejected.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use walrus_client::{AckType, Client};
use walrus_testkit::eventually;

use super::dead_letters::{ENABLE, letters};
use super::{ACCEPT, DEAD_LETTER_TOPIC, Member, REJECT, RELEASE};
use super::{configure, configure_topic, join, prepare, start, start_offset};
use crate::support::TestBroker;

const WAIT: Duration = Duration::from_millis(100);

fn worker(broker: &TestBroker) -> Client {
    Client::connect(&broker.address().to_string()).expect("the broker listens")
}

fn take(worker: &mut Client, count: u64) -> Vec<u64> {
    worker.take("t", "q", count, WAIT).expect("TAKE succeeds").iter().map(|record| record.offset).collect()
}

fn ack(worker: &mut Client, kind: AckType, offsets: &[u64]) {
    if !offsets.is_empty() {
        worker.ack("t", 0, "q", kind, offsets.iter().copied()).expect("the worker holds them");
    }
}

/// Releases the first record five times.
fn fail_five_times(member: &mut Member) {
    for deliveries in 1..=5 {
        assert_eq!((member.take(1), member.ack(0, &[RELEASE])), (vec![(0, deliveries)], 0));
    }
}

fn problems(broker: &TestBroker) -> Vec<Value> {
    let page = crate::admin::get(broker.admin_address().expect("has an admin port"), "/status.json").2;
    let status: Value = serde_json::from_str(&page).expect("is JSON");
    let all = status["problems"].as_array().expect("a list").iter();
    all.filter(|problem| problem["kind"] == "records_failing").cloned().collect()
}

#[test]
fn a_record_that_keeps_failing_outlasts_a_restart_and_is_a_problem_until_it_is_finished() {
    for outcome in [ACCEPT, REJECT] {
        let mut broker = TestBroker::start_with(|config| config.admin_port = Some(0));
        let mut client = prepare(&broker, 1);
        fail_five_times(&mut join(&broker, "a"));
        assert_eq!(start_offset(&mut client), Some(0));

        broker.restart();
        let problem = eventually("the problem is reported", || problems(&broker).pop());
        let text = problem["text"].as_str().expect("a text");
        assert!(text.contains("\"q\"") && text.contains("t/0") && text.contains("offset 0"), "{text}");
        let mut member = join(&broker, "b");
        assert_eq!((member.take(1), member.ack(0, &[outcome])), (vec![(0, 6)], 0));
        eventually("the problem has ended", || problems(&broker).is_empty());
    }
}

#[test]
fn a_limit_that_was_set_or_kafkas_rule_discards_a_record() {
    for has_extensions in [true, false] {
        let broker = TestBroker::start_with(|config| config.groups.has_extensions = has_extensions);
        let mut client = prepare(&broker, 1);
        if has_extensions {
            assert_eq!(configure(&mut client, "share.delivery.count.limit", "5"), 0);
        }
        fail_five_times(&mut join(&broker, "a"));
        assert_eq!(start_offset(&mut client), Some(1));
    }
}

#[test]
fn an_exhausted_record_whose_letter_fails_is_delivered_again_once_the_topic_is_cleared() {
    let (broker, mut client) = start(1);
    assert_eq!(broker.client().call("REGISTER letters"), "OK");
    configure_topic(&mut client, "letters", ENABLE, "true");
    assert_eq!(configure(&mut client, DEAD_LETTER_TOPIC, "letters"), 0);
    configure_topic(&mut client, "letters", ENABLE, "false");
    let mut member = join(&broker, "a");
    fail_five_times(&mut member);
    assert_eq!(broker.client().json("SHARE-GROUP q")["partitions"][0]["unfinished"]["dead"], 1);

    assert_eq!(configure(&mut client, DEAD_LETTER_TOPIC, ""), 0);
    assert_eq!((member.take(1), member.ack(0, &[RELEASE])), (vec![(0, 6)], 0));

    configure_topic(&mut client, "letters", ENABLE, "true");
    assert_eq!(configure(&mut client, DEAD_LETTER_TOPIC, "letters"), 0);
    letters(&mut client, "letters", 1);
    eventually("the record is finished", || start_offset(&mut client) == Some(1));
}

#[test]
fn more_poison_than_the_limit_of_locks_holds_up_no_job_and_none_of_it_is_lost() {
    const POISON: u64 = 250;
    let (broker, mut client) = start(POISON as usize + 50);
    assert_eq!(configure(&mut client, "share.partition.max.record.locks", "100"), 0);
    let mut worker = worker(&broker);
    let mut done = BTreeSet::new();
    let mut work_until = |count, poison| {
        eventually("the jobs are done", || {
            let (failed, healthy): (Vec<_>, Vec<_>) = take(&mut worker, 100).iter().partition(|it| **it < poison);
            ack(&mut worker, AckType::Release, &failed);
            ack(&mut worker, AckType::Accept, &healthy);
            done.extend(healthy);
            done.len() == count
        });
    };

    work_until(50, POISON);
    assert_eq!(broker.client().call("PUT t later"), "OK");
    work_until(51, POISON);
    assert_eq!(start_offset(&mut client), Some(0));
    work_until(POISON as usize + 51, 0);
}

#[test]
fn the_jobs_beside_a_record_that_crashes_its_worker_are_done() {
    let (broker, _) = start(10);
    let mut done = BTreeSet::new();
    eventually("the jobs are done", || {
        let mut worker = worker(&broker);
        let taken = take(&mut worker, 10);
        if !taken.contains(&3) {
            ack(&mut worker, AckType::Accept, &taken);
            done.extend(taken);
        }
        done.len() == 9
    });
    eventually("the record comes again", || take(&mut worker(&broker), 10) == [3]);
}
