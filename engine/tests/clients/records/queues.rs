//! Share groups in `group`, `consume --share`, and the shell.

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use walrus_client::{AckType, Client};
use walrus_testkit::eventually;
use walrus_testkit::process::Broker;

use super::{Cli, output_of, stdout_of};

/// Starts a broker whose share group `g` reads the two partitions of `jobs`.
fn queue() -> (Broker, Cli) {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.run("topic create jobs --partitions 2");
    cli.run("group seek g --create --share --topic jobs --to first");
    (broker, cli)
}

#[track_caller]
fn json(cli: &Cli, arguments: &str) -> Value {
    serde_json::from_str(&cli.run(&format!("--json {arguments}"))).expect("one JSON value")
}

fn wait_until_empty(cli: &Cli) {
    eventually("the group has no members", || json(cli, "group describe g")["state"] == "Empty");
}

/// Rejects the next record, and waits until its letter is written.
fn reject(cli: &Cli, group: &str) {
    let mut client = Client::connect(&cli.0).expect("the broker listens");
    let job = client.take("jobs", group, 1, Duration::from_secs(60)).expect("TAKE succeeds").remove(0);
    client.ack("jobs", job.partition, group, AckType::Reject, [job.offset]).expect("ACK succeeds");
    eventually("the record is finished", || json(cli, &format!("group describe {group}"))["lag"] == 0);
}

#[test]
fn a_share_group_is_listed_described_moved_and_deleted() {
    let (_broker, cli) = queue();
    cli.feed("produce jobs -p 1", "a\nb\nc\n");
    let mut client = Client::connect(&cli.0).expect("the broker listens");
    client.take("jobs", "g", 2, Duration::ZERO).expect("TAKE succeeds");
    let words = |arguments| cli.run(arguments).split_whitespace().collect::<Vec<_>>().join(" ");
    let listed = words("group list");
    assert!(listed.contains("g share Stable 1 3 ") && listed.ends_with("s jobs"), "{listed}");
    assert!(words("group describe g").contains("HELD FOR jobs 1 0-1 1 1"), "{}", words("group describe g"));
    for change in ["seek g --to last", "delete g", "delete g --topic jobs"] {
        cli.fails(&format!("group {change}"), "", "has active members");
    }
    drop(client);
    wait_until_empty(&cli);
    cli.run("group seek g --topic jobs/1 --to 2");
    assert_eq!(json(&cli, "group describe g")["lag"], 1);
    cli.fails("group delete g --topic jobs/1", "", "a whole topic");
    cli.run("group delete g --topic jobs");
    assert_eq!(json(&cli, "group describe g")["partitions"], json!([]));
    cli.run("group delete g");
    assert_eq!(json(&cli, "group list"), json!([]));
}

#[test]
fn alter_changes_all_of_its_settings_or_none() {
    const LOCK: &str = "share.record.lock.duration.ms";
    let (_broker, cli) = queue();
    cli.run(&format!("group alter g -c {LOCK}=5m"));
    cli.fails(&format!("group alter g -c {LOCK}=1m -c share.delivery.count.limit=0"), "", "INVALID_CONFIG");
    cli.fails("group alter g --reset share.record.lock.ms", "", "did you mean");
    assert_eq!(json(&cli, "group describe g")["settings"][LOCK], "300000");
    cli.run(&format!("group alter g --reset {LOCK}"));
    assert_eq!(json(&cli, "group describe g")["settings"][LOCK], "30000");
}

#[test]
fn consume_takes_only_what_it_prints_and_the_shell_keeps_its_locks() {
    let (_broker, cli) = queue();
    cli.feed("produce jobs -p 1", "a\nb\nc\n");
    assert_eq!(cli.run("consume jobs --share g --count 1"), "a\n");
    cli.fails("take jobs g", "", "only in the shell");
    let mut shell = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
    let script = b"TAKE jobs g 2\nACK jobs/1 g accept 1\nACK jobs/1 g release 2\n";
    let shown = stdout_of(output_of(shell.args(["--addr", &cli.0]), script));
    assert_eq!(shown, "partition=1 offset=1 delivery=1  b\npartition=1 offset=2 delivery=1  c\n");
    let expected = json!({ "topic": "jobs", "partition": 1, "offset": 2, "delivery_count": 2, "value": "c" });
    assert_eq!(json(&cli, "consume jobs --share g"), expected);
    assert_eq!(json(&cli, "group describe g")["lag"], 0);
    cli.run("consume jobs --group readers");
    cli.fails("consume jobs --share readers", "", "BadRequest");
    cli.fails("consume __consumer_offsets --share g --count 1", "", "cannot be a queue");
    cli.fails("consume jobs --group g", "", "is a share group");
}

#[test]
fn redrive_copies_each_letter_of_its_group_once() {
    let (_broker, cli) = queue();
    cli.fails("group redrive g", "", "has no dead-letter topic");
    cli.run("topic create dlq.jobs -c errors.deadletterqueue.group.enable=true");
    cli.run("produce jobs poison -p 1 --key k -H trace=7 -H __dlq.errors.group=earlier");
    for group in ["g", "other"] {
        let settings = "-c errors.deadletterqueue.topic.name=dlq.jobs -c share.auto.offset.reset=earliest";
        cli.run(&format!("group alter {group} {settings}"));
        reject(&cli, group);
    }
    assert_eq!(json(&cli, "group redrive g --dry-run")["records"], 1);
    assert_eq!(json(&cli, "group redrive g")["records"], 1);
    assert_eq!(json(&cli, "group redrive g")["records"], 0);
    let copy = json(&cli, "consume jobs -p 1 --offset 1");
    assert_eq!([&copy["key"], &copy["value"]], ["k", "poison"]);
    assert_eq!(copy["headers"], json!([{ "key": "trace", "value": "7" }]));
    reject(&cli, "g");
    assert_eq!(json(&cli, "group redrive g")["records"], 1, "a second failure is a new letter");
}

#[test]
fn the_copy_of_an_old_letter_gets_a_new_timestamp() {
    let (_broker, cli) = queue();
    cli.run("topic create letters");
    let headers = "-H __dlq.errors.group=g -H __dlq.errors.topic=jobs -H __dlq.errors.partition=0";
    let letter = json!({ "timestamp": 5, "value": "a" });
    cli.feed(&format!("produce letters --input json {headers}"), letter.to_string());
    cli.run("group redrive g --from letters");
    assert_ne!(cli.records("jobs")[0]["timestamp"], letter["timestamp"]);
}

#[test]
fn redrive_says_why_it_cannot_store_its_position() {
    let (_broker, cli) = queue();
    cli.run("topic create letters");
    cli.run("group seek walrus-redrive.g --create --topic letters --to first");
    cli.fails("group redrive g --from letters", "", "this is a consumer group");
}

#[test]
fn redrive_continues_where_it_has_failed() {
    let (_broker, cli) = queue();
    cli.run("topic create letters");
    cli.run("topic create payroll");
    let large = "x".repeat(5000);
    for (topic, value) in [("jobs", "a"), ("payroll", "forged"), ("jobs", &large)] {
        let headers = format!("-H __dlq.errors.group=g -H __dlq.errors.topic={topic} -H __dlq.errors.partition=0");
        cli.run(&format!("produce letters {value} {headers}"));
    }
    cli.fails("group redrive g --from letters", "", "offset 1 of letters/0 names a partition");
    assert_eq!(json(&cli, "group redrive g --from letters --skip-unusable --dry-run")["skipped"], 1);
    cli.run("topic alter jobs -c max.message.bytes=2000");
    cli.fails("group redrive g --from letters --skip-unusable", "", "raise max.message.bytes");
    cli.run("topic alter jobs --reset max.message.bytes");
    assert_eq!(json(&cli, "group redrive g --from letters")["records"], 1);
    assert_eq!(cli.run("consume jobs"), format!("a\n{large}\n"));
    assert_eq!(cli.run("consume payroll"), "");
}

#[test]
fn a_letter_that_is_too_large_does_not_repeat_the_copies_before_it() {
    let (_broker, cli) = queue();
    cli.run("topic create letters");
    cli.run("topic alter jobs -c max.message.bytes=2000");
    // Each of these needs a request of its own.
    let fitting = format!("{}\n", "a".repeat(1500)).repeat(2);
    let headers = "-H __dlq.errors.group=g -H __dlq.errors.topic=jobs -H __dlq.errors.partition=0";
    cli.feed(&format!("produce letters {headers}"), format!("{fitting}{}\n", "x".repeat(5000)));
    for _ in 0..3 {
        cli.fails("group redrive g --from letters", "", "raise max.message.bytes");
        assert_eq!(cli.run("consume jobs"), fitting);
    }
}

#[test]
fn redrive_sends_each_letter_only_to_its_own_topic_and_keeps_a_position_for_each_group() {
    let (_broker, cli) = queue();
    cli.run("topic create letters");
    cli.run("topic create mail");
    for (group, topic) in [("g", "jobs"), ("g", "mail"), ("h", "mail")] {
        cli.run(&format!("consume {topic} --share {group}"));
        let source = format!("-H __dlq.errors.topic={topic} -H __dlq.errors.partition=0");
        cli.run(&format!("produce letters {group}-{topic} -H __dlq.errors.group={group} {source}"));
    }
    cli.run("group redrive g --from letters");
    cli.run("group redrive h --from letters");
    assert_eq!([cli.run("consume jobs"), cli.run("consume mail")], ["g-jobs\n", "g-mail\nh-mail\n"]);
}

#[test]
fn redrive_does_not_replace_a_newer_value_in_a_compacted_topic() {
    let (_broker, cli) = queue();
    cli.run("topic alter jobs -c cleanup.policy=compact");
    cli.run("topic create letters -c errors.deadletterqueue.group.enable=true");
    cli.run("group alter g -c errors.deadletterqueue.topic.name=letters");
    for key in ["changed", "deleted", "kept"] {
        cli.run(&format!("produce jobs old -p 0 --key {key}"));
        reject(&cli, "g");
    }
    cli.feed("produce jobs -p 0 --input json", r#"{"key":"changed","value":"new"}"#);
    cli.feed("produce jobs -p 0 --input json", r#"{"key":"deleted","value":null}"#);
    let output = cli.command("group redrive g --dry-run").output().expect("it runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    assert!(text.contains("jobs/0 is compacted") && text.contains("passed over 2 letters"), "{text}");
    let result = json(&cli, "group redrive g");
    assert_eq!([&result["records"], &result["superseded"]], [1, 2]);
    assert_eq!(json(&cli, "consume jobs -p 0 --offset 5")["key"], "kept");

    let headers = "-H __dlq.errors.group=g -H __dlq.errors.topic=jobs -H __dlq.errors.partition=0";
    cli.run(&format!("produce letters trimmed --key gone {headers} -H __dlq.errors.offset=0"));
    cli.run("topic alter jobs -c cleanup.policy=compact,delete");
    cli.run("topic trim jobs/0 --before 1");
    cli.fails("group redrive g", "", "may be older than a deletion");
}

#[test]
fn a_partition_that_is_added_before_the_first_worker_starts_is_read_in_full() {
    let (_broker, cli) = queue();
    cli.run("group alter g -c share.auto.offset.reset=latest");
    cli.run("topic alter jobs --partitions 3");
    cli.run("produce jobs early -p 2");
    assert_eq!(cli.run("consume jobs --share g"), "early\n");
}
