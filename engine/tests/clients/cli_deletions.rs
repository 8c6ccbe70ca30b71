//! Every command that would delete stored records counts them and asks.

use std::time::Duration;

use serde_json::{Value, json};
use walrus_client::{AckType, Client};
use walrus_common::platform::clock::now_ms;
use walrus_testkit::eventually;
use walrus_testkit::process::Broker;

use crate::cli::{cli_on_terminal, cli_with_input};

const DAY_MS: u64 = 86_400_000;

#[track_caller]
fn run(broker: &Broker, line: &str, input: &str) -> String {
    cli_with_input(broker, &line.split(' ').collect::<Vec<_>>(), input.as_bytes()).succeeded().text().to_owned()
}

/// Declines the command's question, which must contain `text`.
#[track_caller]
fn asks(broker: &Broker, line: &str, text: &str) {
    let run = cli_on_terminal(broker, &line.split(' ').collect::<Vec<_>>(), "n\n");
    assert!(run.code == 1 && run.stderr.contains(text) && run.stderr.contains("cancelled"), "{line}: {}", run.stderr);
}

#[track_caller]
fn does_not_ask(broker: &Broker, line: &str) {
    cli_on_terminal(broker, &line.split(' ').collect::<Vec<_>>(), "n\n").succeeded();
}

/// Writes one record for each of the last ten days, with four keys.
fn fill(broker: &Broker, topic: &str) {
    let record = |days: u64| json!({ "key": (days % 4).to_string(), "value": "x".repeat(10_000), "timestamp": now_ms() - days * DAY_MS });
    let lines: Vec<String> = (1..=10).rev().map(|days| record(days).to_string()).collect();
    run(broker, &format!("produce {topic} --input json"), &lines.join("\n"));
}

#[test]
fn a_setting_that_would_delete_records_counts_them_and_asks() {
    let broker = Broker::start_with(&["--topic-default=retention.ms=36h"]);
    run(&broker, "topic create t --retention 400d", "");
    fill(&broker, "t");
    let before = run(&broker, "topic describe t --json --all", "");
    for (flags, text) in [
        ("--retention 6m", "10 records older than 6 minutes"),
        ("--retention 6m --partitions 2", "10 records older than 6 minutes"),
        ("--config retention.ms=108h", "6 records older than 4 days 12 hours"),
        ("--reset retention.ms", "9 records older than 1 day 12 hours"),
        ("--retention-size 1KiB", "about 10 records beyond 1.0 KiB"),
        ("--config cleanup.policy=compact", "up to 6 records with a key"),
    ] {
        asks(&broker, &format!("topic alter t {flags}"), text);
    }
    asks(&broker, "topic delete t", "`t` and its 10 records?");
    let settings = |text: &str| serde_json::from_str::<Value>(text).expect("JSON")["settings"].take();
    assert_eq!(settings(&run(&broker, "topic describe t --json --all", "")), settings(&before));

    cli_on_terminal(&broker, &["topic", "alter", "t", "--retention", "6m"], "y\n").succeeded();
    assert!(run(&broker, "topic describe t --json", "").contains("360000"));
}

#[test]
fn a_policy_that_turns_a_dormant_retention_on_asks() {
    let broker = Broker::start();
    run(&broker, "topic create t --config cleanup.policy=compact", "");
    fill(&broker, "t");
    does_not_ask(&broker, "topic alter t --retention 1h");
    for flags in ["--config cleanup.policy=compact,delete", "--reset cleanup.policy"] {
        asks(&broker, &format!("topic alter t {flags}"), "10 records older than 1 hour");
    }
}

#[test]
fn a_setting_that_deletes_nothing_does_not_ask() {
    let broker = Broker::start();
    run(&broker, "topic create t", "");
    fill(&broker, "t");
    for flags in ["--retention 11d", "--retention unlimited", "--retention-size 1GiB", "--reset retention.bytes"] {
        does_not_ask(&broker, &format!("topic alter t {flags}"));
    }
    run(&broker, "produce unique -K =", "a=1\nb=1\n");
    does_not_ask(&broker, "topic alter unique --config cleanup.policy=compact");
}

#[test]
fn a_command_that_would_drop_the_waiting_jobs_of_a_queue_counts_them_and_asks() {
    let broker = Broker::start();
    run(&broker, "produce jobs", "a\nb\nc\n");
    run(&broker, "group seek g --create --share --topic jobs --to 1", "");
    asks(&broker, "group seek g --to last", "up to 2 unfinished records");
    asks(&broker, "group delete g", "2 unfinished records");
    does_not_ask(&broker, "group seek g --to first");

    does_not_ask(&broker, "group alter g --config share.delivery.count.limit=9");
    let mut client = Client::connect(&broker.address.to_string()).expect("the broker listens");
    eventually("a job is taken", || !client.take("jobs", "g", 1, Duration::ZERO).expect("TAKE succeeds").is_empty());
    client.ack("jobs", 0, "g", AckType::Release, [0]).expect("ACK succeeds");
    asks(&broker, "group alter g --config share.delivery.count.limit=2", "up to 1 unfinished record");
}
