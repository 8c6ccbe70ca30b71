//! `consume` with `--schema-registry`, `--format` and several topics.

use std::process::Output;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use walrus_testkit::process::Broker;
use walrus_testkit::registry::{FakeRegistry, ORDER, avro_string, framed};

use super::{Cli, lines_of, output_of};

/// Fills the topic `a`: two orders with Avro keys, around two that are cut short, and a text.
fn filled(broker: &Broker) -> (Cli, FakeRegistry) {
    let (cli, registry) = (Cli::of(broker), FakeRegistry::start());
    registry.add(1, "a-key", "AVRO", r#""string""#, &[]);
    registry.add(42, "a-value", "AVRO", ORDER, &[]);
    cli.run("topic create a");
    let encode = |id, data: &[u8]| BASE64_STANDARD.encode(framed(id, data));
    let tea = json!({ "key_base64": encode(1, &avro_string("k1")), "value_base64": encode(42, &avro_string("tea")) });
    let broken = json!({ "value_base64": encode(42, &[8]) });
    let header = json!({ "key": "__value_schema_id", "value_base64": encode(42, &[]) });
    let jam = json!({ "key_base64": encode(1, &avro_string("k2")), "value": "\x06jam", "headers": [header] });
    cli.feed("produce a --input json", format!("{tea}\n{broken}\n{broken}\n{jam}\n{}\n", json!({ "value": "text" })));
    (cli, registry)
}

fn texts(Output { status, stdout, stderr }: Output) -> (Option<i32>, String, String) {
    (status.code(), String::from_utf8(stdout).expect("text"), String::from_utf8(stderr).expect("text"))
}

#[test]
fn records_are_decoded_or_else_shown_in_hex_with_one_warning() {
    let broker = Broker::start();
    let (cli, registry) = filled(&broker);
    let consume = format!("consume a --schema-registry {}", registry.url());
    let (code, values, warnings) = texts(output_of(&mut cli.command(&consume), b""));
    assert_eq!(values, "{\"item\":\"tea\"}\n0x000000002a08\n0x000000002a08\n{\"item\":\"jam\"}\ntext\n");
    assert_eq!((code, warnings.lines().count()), (Some(0), 1), "{warnings}");
    assert!(warnings.contains("schema 42: it ends too early") && warnings.contains("offset 1 of a/0"), "{warnings}");
    assert_eq!(registry.requests().len(), 3, "two schemas, and the subjects for the keys of 8 bytes");

    assert!(cli.run(&format!("{consume} -v -n 1")).ends_with(" key=\"k1\"  {\"item\":\"tea\"}\n"));
    assert_eq!(cli.run(&format!("{consume} --raw -n 1")), "\0\0\0\0*\x06tea");
    let lines = cli.run(&format!("{consume} --json -n 2"));
    let records: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!([&records[0]["key_json"], &records[0]["value_json"]["item"]], ["k1", "tea"]);
    assert_eq!([&records[1]["value_schema_id"], &records[1]["value_base64"]], [&json!(42), &json!("AAAAACoI")]);
    cli.fails("produce a --input json", &lines, "unknown field");

    cli.run("group seek workers --create --share --topic a --to first");
    assert_eq!(cli.run(&format!("{consume} --share workers -n 1")), "{\"item\":\"tea\"}\n");
}

#[test]
fn a_search_sees_the_json_and_says_what_it_could_not_decode() {
    let broker = Broker::start();
    let (cli, registry) = filled(&broker);
    let consume = format!("consume a --schema-registry {}", registry.url());
    assert_eq!(cli.run(&format!("{consume} -o 3 --key k2 --grep \"item\":\"j")), "{\"item\":\"jam\"}\n");
    assert_eq!(cli.run(&format!("{consume} -o 3 --grep text")), "text\n");
    let (code, values, warnings) = texts(output_of(&mut cli.command(&format!("{consume} --key \"k1\" --last 1")), b""));
    assert_eq!((code, values.as_str()), (Some(6), "{\"item\":\"tea\"}\n"));
    assert!(warnings.contains("only the bytes of 2 records"), "{warnings}");
}

#[test]
fn without_a_registry_or_with_one_that_is_down_no_record_is_left_out() {
    let broker = Broker::start();
    let (cli, _) = filled(&broker);
    assert!(
        cli.run("consume a -v -n 1")
            .ends_with(" key=(schema 1) 0x0000000001046b31  (schema 42) 0x000000002a06746561\n")
    );
    let (code, values, warnings) =
        texts(output_of(cli.command("consume a").env("WALRUS_CLI_SCHEMA_REGISTRY", "http://127.0.0.1:1"), b""));
    assert_eq!((code, values.lines().count(), warnings.lines().count()), (Some(0), 5, 1), "{warnings}");
    assert!(values.starts_with("0x000000002a06746561\n") && warnings.contains("unavailable"), "{warnings}");

    let (code, _, error) = texts(output_of(&mut cli.command("consume a --schema-registry https://a:secret@h"), b""));
    assert!(code == Some(2) && error.contains("password-file=") && !error.contains("secret"), "{error}");
}

#[test]
fn several_topics_are_read_by_name_or_by_pattern() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    for (topic, times) in [("a1", [10, 40]), ("a2", [20, 30]), ("b-a1", [50, 60])] {
        cli.run(&format!("topic create {topic}"));
        let record = |ms: u64| format!("{}\n", json!({ "timestamp": ms, "key": "k", "value": ms.to_string() }));
        cli.feed(&format!("produce {topic} --input json"), times.map(record).concat());
    }
    assert_eq!(cli.run("consume a2 a1 a2"), "20\n30\n10\n40\n");
    assert_eq!(cli.run("consume a2 a1 -n 3 --group g"), "20\n30\n10\n");
    assert_eq!(cli.run("consume a2 a1 --group g"), "40\n");
    assert_eq!(
        cli.run("consume -r a. --last 3 --format %t/%p:%o@%T\\t%k=%v"),
        "a2/0:0@20\tk=20\na2/0:1@30\tk=30\na1/0:1@40\tk=40\n"
    );
    assert!(cli.run("consume a1 a2 -v").contains(" topic=a2 partition=0 offset=1 "));
    cli.fails("consume --regex c.*", "", "no topic matches");
    cli.fails("consume a1 missing", "", "missing");
    cli.fails("consume a1 a2 --share g", "", "one topic");
    cli.fails("--json consume a1 --format %v", "", "only one");

    let mut follower = cli.spawn("consume a1 a2 --last 1 --follow -n 3");
    let mut lines = lines_of(&mut follower);
    assert_eq!(lines.next().as_deref(), Some("40"));
    for topic in ["a2", "a1"] {
        cli.run(&format!("produce {topic} new-{topic}"));
        assert_eq!(lines.next(), Some(format!("new-{topic}")));
    }
    assert!(follower.wait().expect("it ends").success());
}
