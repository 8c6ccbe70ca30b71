//! `produce` and `consume`.

use std::io::Write;
use std::process::Command;

use serde_json::json;
use walrus_testkit::process::Broker;
use walrus_testkit::{eventually, skipped};

use super::{Cli, keyed_lines, lines_of, output_of, stdout_of};

#[test]
fn json_round_trips_binary_data_nulls_headers_and_times() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.run("register a partitions=3");
    cli.run("register b partitions=3");
    let headers = json!([{"key": "h", "value": null}, {"key_base64": "/w==", "value": ""}]);
    let first = json!({"topic": null, "partition": 1, "offset": 0, "timestamp": 5, "key": "", "value_base64": "/xsA",
        "headers": headers});
    cli.feed("produce a --input json", first.to_string());
    cli.run("produce a --partition 2 --key k --tombstone --header x=y=z");
    cli.feed("produce a --partition 2 --input whole", "two\nlines\x1b[2J");
    cli.run("put a/2 text");

    let records = cli.records("a");
    assert_eq!(records[0], first);
    assert_eq!((&records[1]["value"], &records[1]["headers"][0]["value"]), (&json!(null), &json!("y=z")));
    assert_eq!((&records[2]["value"], &records[3]["value"]), (&json!("two\nlines\x1b[2J"), &json!("text")));
    cli.feed("produce b --input json", cli.run("consume a --json"));
    assert_eq!(cli.records("b"), records);
    let shown = "1970-01-01T00:00:00.005Z partition=1 offset=0 key= [h=(null)] [0xff=]  0xff1b00\n";
    assert_eq!(cli.run("consume a --partition 1 --verbose"), shown);
}

#[test]
fn invalid_input_is_reported_after_the_lines_before_it_are_stored() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.run("register a");
    cli.fails("produce a -K :", "k:1\nplain\nk:3\n", "line 2: the key separator");
    cli.fails("produce a --input json", "{\"key\":\"k\"}\n", "line 1: `value` must be");
    cli.fails("produce a", &format!("2\n{}\n", "x".repeat(9 << 20)), "line 2: the record exceeds");
    cli.fails("produce a --partition 1", "x\n", "no partition 1");
    cli.fails("consume missing", "", "does not exist");
    cli.fails("consume a --offset 3", "", "beyond the end");
    assert_eq!(cli.run("consume a"), "1\n2\n");
}

#[test]
fn produce_creates_a_topic_where_a_kafka_client_would() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.run("produce new x");
    assert_eq!(cli.run("consume new"), "x\n");
    let strict = Broker::start_with(&["--kafka-auto-create=false"]);
    Cli::of(&strict).fails("produce new", "x\n", "does not exist");
}

#[test]
fn compressed_records_take_less_space_and_are_read_back() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    // The long line needs more than one block of the encoder.
    let input = format!("{}\n{}", "x".repeat(5 << 20), "a line that repeats\n".repeat(1000));
    for codec in ["gzip", "snappy", "lz4", "zstd"] {
        cli.feed(&format!("produce {codec} -z {codec}"), &input);
        assert!(cli.run(&format!("consume {codec}")) == input, "{codec}");
        let topic: serde_json::Value =
            serde_json::from_str(&cli.run(&format!("--json topic describe {codec}"))).expect("JSON");
        assert!(topic["bytes"].as_u64().is_some_and(|bytes| bytes < 2 << 20), "{topic}");
    }
    // With gzip's header and trailer, this batch would exceed the limit.
    cli.run("topic create small -c max.message.bytes=1024");
    let noise: Vec<u8> = (0..915_u32).map(|n| (n.wrapping_mul(n).wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    cli.feed("produce small --input whole -z gzip", noise);
    cli.fails("produce small x -z brotli", "", "zstd");
}

#[test]
fn the_size_limit_applies_to_the_record_and_not_to_its_json() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.run("topic create a -c max.message.bytes=100000");
    // JSON needs six bytes for each of these.
    let value = "\u{1}".repeat(90_000);
    cli.feed("produce a --input json", format!("{}\n", json!({ "value": value })));
    assert_eq!(cli.records("a")[0]["value"], value);
    cli.fails("produce a", &"x".repeat(100_000), "exceeds the limit of `a`");
}

#[test]
fn consume_starts_and_stops_where_it_is_told() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.run("register a partitions=2");
    let record = |n: u64| format!("{}\n", json!({"partition": n % 2, "timestamp": 1000 + n, "value": n.to_string()}));
    cli.feed("produce a --input json", (0..10).map(record).collect::<String>());
    assert_eq!(cli.run("consume a --last 3"), "7\n8\n9\n");
    assert_eq!(cli.run("consume a --last 99 --count 2"), "0\n1\n");
    assert_eq!(cli.run("consume a --since 1005 --partition 0"), "6\n8\n");
    assert_eq!(cli.run("consume a --since 1m") + &cli.run("consume a --last 0"), "");
    assert_eq!(cli.run("consume a --partition 1 --offset 2 --count 2"), "5\n7\n");

    let mut seen = cli.run("consume a --group g --count 3");
    seen += &cli.run("consume a --group g --count 4");
    let full = std::fs::File::options().write(true).open("/dev/full");
    if let Ok(full) = full {
        assert!(!cli.command("consume a --group g").stdout(full).output().unwrap().status.success());
    }
    seen += &cli.run("consume a --group g");
    let mut seen: Vec<_> = seen.lines().collect();
    seen.sort_unstable();
    assert_eq!(seen.concat(), "0123456789");
    assert_eq!(cli.run("consume a --group g"), "");
}

#[test]
fn a_typed_line_reaches_a_follower_that_ends_with_its_pipe() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.run("register a partitions=3");
    let (mut producer, mut consumer) = (cli.spawn("produce a"), cli.spawn("consume a --follow"));
    let (mut keyboard, mut lines) = (producer.stdin.take().unwrap(), lines_of(&mut consumer));
    for (typed, expected) in [("one\nt", "one"), ("wo\n", "two")] {
        keyboard.write_all(typed.as_bytes()).unwrap();
        assert_eq!(lines.next().as_deref(), Some(expected));
    }
    drop((keyboard, lines));
    assert!(producer.wait().unwrap().success());
    eventually("the consumer ends", || consumer.try_wait().unwrap().is_some());
    assert!(consumer.wait().unwrap().success());
}

#[test]
fn kcat_agrees_on_records_partitions_and_codecs() {
    if Command::new("kcat").arg("-V").output().is_err() {
        return skipped("kcat is not installed");
    }
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    let kcat = |arguments: &str, input: &str| {
        stdout_of(output_of(Command::new("kcat").args(["-b", &cli.0]).args(arguments.split(' ')), input.as_bytes()))
    };
    let sorted = |text: String| text.lines().map(String::from).collect::<std::collections::BTreeSet<_>>();
    let input = keyed_lines(500, 40);
    cli.run("register ours partitions=7");
    cli.feed("produce ours -K : -H a=b", &input);
    let expected = sorted(kcat("-C -t ours -e -X fetch.wait.max.ms=10 -f %p/%o/%k/%h/%s\\n", ""));
    assert_eq!(expected.len(), 500);
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        cli.run(&format!("register {codec} partitions=7"));
        kcat(&format!("-P -t {codec} -z {codec} -K : -H a=b -X partitioner=murmur2_random"), &input);
        let records = cli.records(codec);
        let lines = records.iter().map(|record| {
            let (header, key, value) = (&record["headers"][0], &record["key"], &record["value"]);
            let (partition, offset) = (&record["partition"], &record["offset"]);
            format!("{partition}/{offset}/{key}/{}={}/{value}\n", header["key"], header["value"]).replace('"', "")
        });
        assert_eq!(sorted(lines.collect()), expected, "{codec}");

        let dir = tempfile::tempdir().unwrap();
        cli.run(&format!("topic backup {codec} --to {}", dir.path().display()));
        cli.run(&format!("topic restore --from {} --as {codec}-copy", dir.path().display()));
        assert_eq!(cli.records(&format!("{codec}-copy")), records, "{codec}");
    }
}
