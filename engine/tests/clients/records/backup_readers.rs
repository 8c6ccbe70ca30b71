//! A backup brings back share groups and cursors.

use std::time::Duration;

use serde_json::Value;
use walrus_client::{AckType, Client};
use walrus_testkit::eventually;
use walrus_testkit::process::Broker;

use super::Cli;

fn settings(cli: &Cli, group: &str) -> Value {
    serde_json::from_str::<Value>(&cli.run(&format!("group describe {group} --json"))).expect("JSON")["settings"].take()
}

#[test]
fn a_restored_queue_has_its_waiting_jobs_its_settings_and_its_dead_letter_topic() {
    let brokers = [Broker::start(), Broker::start()];
    let [old, new] = brokers.each_ref().map(Cli::of);
    let dir = tempfile::tempdir().unwrap();
    old.run("topic create letters -c errors.deadletterqueue.group.enable=true");
    old.feed("produce jobs", "done\nwaiting\n");
    old.run("group seek g --create --share --topic jobs --to 1");
    old.run("group alter g -c errors.deadletterqueue.topic.name=letters -c share.delivery.count.limit=9");
    old.run("group alter unread -c share.delivery.count.limit=7");
    // The group has no start offset in this partition.
    old.run("topic alter jobs --partitions 2");
    old.run("produce jobs added -p 1");
    old.run(&format!("topic backup --to {}", dir.path().display()));

    let restore = format!("topic restore --from {}", dir.path().display());
    new.fails(&format!("{restore} jobs"), "", "the dead-letter topic letters does not exist");
    new.fails("consume jobs", "", "does not exist");
    new.run(&restore);
    assert_eq!(settings(&new, "g"), settings(&old, "g"));
    let values: Vec<Value> = new.records("jobs --share g").iter().map(|it| it["value"].clone()).collect();
    assert_eq!(values, ["waiting", "added"]);
    new.run("group seek unread --create --share --topic jobs --to first");
    assert_eq!(settings(&new, "unread")["share.delivery.count.limit"], "7");

    eventually("the worker has left", || new.run("group describe g").contains("Empty"));
    new.run("group alter g -c share.delivery.count.limit=8");
    new.run(&restore);
    assert_eq!(new.run("consume jobs --share g"), "", "a second restore moves no group back");
    assert_eq!(settings(&new, "g")["share.delivery.count.limit"], "8");
}

#[test]
fn a_held_job_is_restored_and_the_backup_counts_the_finished_ones_behind_it() {
    let brokers = [Broker::start(), Broker::start()];
    let [old, new] = brokers.each_ref().map(Cli::of);
    let dir = tempfile::tempdir().unwrap();
    old.feed("produce jobs", "held\ndone\n");
    let mut client = Client::connect(&old.0).unwrap();
    assert_eq!(client.take("jobs", "g", 2, Duration::from_secs(60)).unwrap().len(), 2);
    client.ack("jobs", 0, "g", AckType::Accept, [1]).unwrap();

    let output = old.command(&format!("topic backup --to {}", dir.path().display())).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("gets 1 finished record again"), "{output:?}");
    old.fails(&format!("topic restore --from {} --as copy", dir.path().display()), "", "has active members");
    new.run(&format!("topic restore --from {}", dir.path().display()));
    assert!(new.run("consume jobs --share g").starts_with("held\n"));
}

#[test]
fn a_cursor_is_restored_beside_a_consumer_group_of_its_name() {
    let brokers = [Broker::start(), Broker::start()];
    let [old, new] = brokers.each_ref().map(Cli::of);
    let dir = tempfile::tempdir().unwrap();
    old.feed("produce t", "a\nb\nc\n");
    old.run("seek t shared 1");
    old.run("seek t both 2");
    old.run("consume t --group both --count 1");
    old.run(&format!("topic backup --to {}", dir.path().display()));
    for _ in 0..2 {
        new.run(&format!("topic restore --from {}", dir.path().display()));
    }
    assert_eq!([new.run("get t"), new.run("get t both"), new.run("consume t --group both")], ["b\n", "c\n", "b\nc\n"]);
}

#[test]
fn a_default_retention_of_the_new_cluster_that_would_delete_restored_records_needs_a_decision() {
    let brokers = [Broker::start(), Broker::start_with(&["--topic-default=retention.ms=7d"])];
    let [old, new] = brokers.each_ref().map(Cli::of);
    let dir = tempfile::tempdir().unwrap();
    old.feed("produce t --input json", r#"{"timestamp":1000,"value":"old"}"#);
    old.run(&format!("topic backup --to {}", dir.path().display()));
    new.fails(&format!("topic restore --from {}", dir.path().display()), "", "--retention unlimited");
}
