//! End-to-end tests of `walrus-cli topic`, `group`, `cluster` and `completions`.

use std::io::{Read, Write};
use std::net::TcpStream;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerProtocolAssignment, JoinGroupRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable, Request, StrBytes};
use serde_json::{Value, json};
#[cfg(target_os = "linux")]
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::{frame, name};
use walrus_testkit::process::Broker;
use walrus_testkit::timing::FAILOVER;

use crate::cli::{Run, cli_on_terminal, cli_with_input, command};

/// Runs command lines, which are split at spaces, against an address.
struct Cli(String);

impl Cli {
    fn of(broker: &Broker) -> Self {
        Cli(broker.address.to_string())
    }

    fn run(&self, line: &str) -> Run {
        Run::of(command(&self.0, &line.split(' ').collect::<Vec<_>>()).output().expect("walrus-cli runs"))
    }

    /// Returns the lines of stdout, with single spaces between the columns.
    #[track_caller]
    fn ok(&self, line: &str) -> Vec<String> {
        let run = self.run(line).succeeded();
        run.text().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_slice(&self.run(&format!("--json {line}")).succeeded().stdout).expect("one JSON value")
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, text: &str) {
        let run = self.run(line);
        assert!(run.code == code && run.stderr.contains(text), "exit code {}: {}", run.code, run.stderr);
    }
}

/// Returns one field of each object in a list.
fn column(rows: &Value, field: &str) -> Value {
    rows.as_array().expect("a list").iter().map(|row| row[field].clone()).collect()
}

#[test]
fn topics_are_listed_and_described_with_their_records_and_settings() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    assert_eq!(cli.json("topic list"), json!([]));
    cli.ok("topic create orders -p 12 --retention 7d --retention-size 10GiB --durability synced -c segment.ms=1h");
    cli.ok("append orders/10 a b c");
    cli.ok("group seek billing --create --topic orders --to first");
    let listed = cli.ok("topic list");
    assert_eq!(listed[0], "TOPIC PARTITIONS REPLICAS RECORDS SIZE DURABILITY RETENTION");
    assert!(listed[1].starts_with("orders 12 1 3 ") && listed[1].ends_with(" 7d or 10.0 GiB per partition"));
    assert_eq!(column(&cli.json("topic list"), "topic"), json!(["orders"]));
    assert_eq!(column(&cli.json("topic list --internal"), "topic"), json!(["__consumer_offsets", "orders"]));
    let described = cli.json("topic describe orders");
    assert_eq!((&described["durability"], &described["retention_ms"]), (&json!("synced"), &json!(604_800_000)));
    assert_eq!(described["settings"]["segment.ms"], json!({ "value": "3600000", "source": "topic" }));
    let partitions = &described["partition_details"];
    assert_eq!(column(partitions, "partition"), (0..12).collect::<Value>());
    assert_eq!((&partitions[10]["next_offset"], &partitions[10]["in_sync"]), (&json!(3), &json!([1])));
    assert!(partitions[10]["bytes"].as_u64() > partitions[9]["bytes"].as_u64());
    cli.fails("topic describe order", 1, "`order` does not exist");
    cli.fails("topic create orders", 1, "--if-not-exists");
    assert_eq!(cli.json("topic create orders --if-not-exists")["created"], false);
}

#[test]
fn several_topics_are_created_only_if_all_are_valid() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.ok("topic create a b -p 2");
    cli.fails("topic create c a", 1, "`a` already exists");
    cli.fails("topic create c d!", 1, "`d!`: ");
    cli.fails("topic create c c", 2, "named twice");
    assert_eq!(column(&cli.json("topic list"), "topic"), json!(["a", "b"]));
    let created = cli.ok("--json topic create a c --if-not-exists");
    assert!(created[0].contains("\"created\":false") && created[1].contains("\"created\":true"), "{created:?}");
    assert_eq!(column(&cli.json("topic list"), "partitions"), json!([2, 2, 1]));
}

#[test]
fn a_node_reports_its_settings_with_their_sources() {
    let broker = Broker::start_with(&["--rack=r1", "--topic-default=retention.ms=1d", "--topic-default=segment.ms=1h"]);
    let cli = Cli::of(&broker);
    let set = cli.ok("cluster settings");
    assert!(set.contains(&"rack r1 command line".into()), "{set:?}");
    assert!(set.contains(&"topic-default retention.ms=1d segment.ms=1h command line".into()), "{set:?}");
    assert!(set.iter().all(|line| !line.ends_with(" default")), "{set:?}");
    let all = cli.json("cluster settings 1 --all");
    for (setting, value) in
        [("max-cursors", json!("200000")), ("security-dir", json!(null)), ("insecure", json!("false"))]
    {
        let row = json!({ "setting": setting, "value": value, "source": "default" });
        assert!(all.as_array().expect("a list").contains(&row), "{all}");
    }
    cli.fails("cluster settings 2", 1, "reachable: 1");
}

#[test]
fn alter_changes_everything_or_nothing() {
    let broker = Broker::start_with(&["--default-durability", "page-cache"]);
    let cli = Cli::of(&broker);
    cli.ok("topic create t -p 2 --retention 1h --durability synced");
    let before = cli.json("topic describe t");
    cli.fails("topic alter t", 2, "nothing to change");
    cli.fails("topic alter t --retention 7", 2, "--retention");
    cli.fails("topic alter t --retention 1d -c retention.ms=5", 2, "--retention and --config");
    cli.fails("topic alter t --retention 1d --reset retention.byte", 2, "did you mean `retention.bytes`");
    cli.fails("topic alter t --retention 1d -p 1", 1, "none can be removed");
    cli.fails("topic alter t --retention 1d -p 2000000", 1, "partitions");
    cli.fails("topic alter t --retention 1d -p 3 --replicas 2", 1, "add nodes first");
    cli.fails("topic alter t --retention 1d --replicas 1", 1, "gets up to 3");
    cli.fails("topic alter t -p 3 -c cleanup.policy=never", 1, "cleanup.policy");
    assert_eq!(cli.json("topic describe t"), before);
    cli.ok("topic alter t -p 3 --reset retention.ms --retention-size 1MB --durability page-cache");
    let after = cli.json("topic describe t");
    let fields = ["partitions", "retention_ms", "retention_bytes", "durability"].map(|field| &after[field]);
    assert_eq!(json!(fields), json!([3, null, 1_000_000, "page-cache"]));
}

#[test]
fn a_durability_that_cannot_be_applied_is_an_error() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.ok("topic create t");
    cli.fails("topic alter t --durability page-cache", 1, "nothing was changed");
    cli.fails("topic alter t --config walrus.durability=page-cache", 1, "only a new topic");
    cli.fails("topic create u --config walrus.durability=memory", 1, "page-cache");
}

#[test]
fn only_a_topic_that_asks_for_it_can_lose_records_and_is_shown_until_it_is_changed() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.ok("topic create by-default");
    cli.ok("register by-text");
    cli.ok("topic alter by-text --config flush.messages=9223372036854775807");
    cli.ok("topic create fast --durability page-cache");
    let durabilities = || cli.ok("topic list")[1..].iter().map(|row| row.contains(" page-cache ")).collect::<Vec<_>>();
    assert_eq!(durabilities(), [false, false, true]);
    assert_eq!(cli.json("cluster status")["page_cache_topics"], json!({ "count": 1, "examples": ["fast"] }));
    assert!(cli.ok("cluster status").iter().any(|line| line.contains("power cut") && line.contains("fast")));

    cli.ok("topic alter fast --durability synced");
    assert_eq!(durabilities(), [false; 3]);
    assert_eq!(cli.json("cluster status")["page_cache_topics"]["count"], 0);
}

#[test]
fn trim_deletes_only_what_was_asked_and_confirmed() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.ok("topic create t -p 2");
    cli.ok("append t/0 a b c");
    cli.ok("append t/1 d e");
    cli.fails("topic trim t --before 1", 2, "t/0 to t/1");
    cli.fails("topic trim t/0 --before 4", 1, "from 0 to 3");
    assert_eq!(cli.json("topic trim t --before 1h")["records"], 0);
    assert_eq!(cli.json("topic trim t --before last --dry-run")["records"], 5);
    let declined = cli_on_terminal(&broker, &["topic", "trim", "t", "--before", "last"], "n\n");
    assert!(declined.code == 1 && declined.stderr.contains("Delete 5 records"), "{}", declined.stderr);
    assert_eq!(cli.json("topic trim t/0 --before 2")["records"], 2);
    assert_eq!((cli.ok("fetch t/0"), cli.ok("fetch t/1").len()), (vec!["c".to_owned()], 2));
    cli.ok("topic trim t --before 2100-01-01");
    assert_eq!(cli.json("topic list")[0]["records"], 0);
}

#[test]
fn groups_and_cursors_are_shown_moved_and_deleted() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.ok("topic create t -p 2");
    cli.ok("topic create other");
    cli.ok("append t/0 a b c");
    cli.ok("append t/1 d e");
    cli.ok("group seek billing --create -t t --to first");
    cli.ok("seek t audit first");
    cli.fails("group seek biling --to last", 1, "did you mean `billing`");
    cli.fails("group seek biling -t t --to last", 1, "--create");
    cli.fails("group seek billing -t other --to last", 1, "--create");
    cli.ok("group seek billing --to last --dry-run");
    let listed = cli.ok("group list");
    assert_eq!((listed.len(), listed[0].as_str()), (3, "GROUP TYPE STATE MEMBERS LAG BEHIND TOPICS"));
    for (row, start) in listed[1..].iter().zip(["audit cursor - - 5 ", "billing kafka Empty 0 5 "]) {
        assert!(row.starts_with(start) && row.ends_with("s t"), "{row}");
    }
    for group in ["audit", "billing"] {
        assert_eq!(cli.ok(&format!("group seek {group} -t t/0 --to 2"))[1], "t 0 0 2");
        let described = cli.json(&format!("group describe {group}"));
        assert_eq!((&described["lag"], column(&described["partitions"], "lag")), (&json!(3), json!([1, 2])));
        cli.ok(&format!("group delete {group} -t t/1"));
        assert_eq!(cli.json(&format!("group describe {group}"))["lag"], 1);
    }
    assert_eq!(cli.ok("get t/0 audit"), ["c"]);
    cli.ok("group delete audit");
    cli.ok("group delete billing");
    assert_eq!(cli.json("group list"), json!([]));
}

/// Sends a version 0 request, and returns its response.
#[test]
fn a_group_has_caught_up_only_if_no_partition_has_a_record_left() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    let lacks =
        |arguments, text| cli.fails(&format!("group wait {arguments} --until caught-up --max-wait 1ms"), 1, text);
    lacks("g", "it does not exist");

    cli.ok("topic create t -p 3");
    cli.ok("append t/1 a b");
    cli.ok("group seek g --create --topic t/0 --to first");
    lacks("g", ": t/1 has 2 records and no committed offset\n");
    cli.ok("group seek g --create --topic t/1 --to 1");
    lacks("g", ": t/1 has 1 record left from offset 1\n");
    cli.ok("group seek g --topic t/1 --to last");
    cli.ok("group wait g --until caught-up");
    lacks("g --topic other", "topic `other` does not exist");
    cli.fails("group wait g --until assigned --max-wait 1ms", 1, "its state is Empty");

    cli.ok("group seek workers --create --share --topic t --to first");
    lacks("workers", ": t/1 has 2 records left from offset 0\n");
    cli.ok("consume t --share workers --count 2");
    cli.ok("group wait workers --until caught-up");

    drop(broker);
    lacks("g", "cannot tell: ");
}

fn call<R: Request>(stream: &mut TcpStream, request: &R) -> R::Response {
    stream.write_all(&frame(request, 0, 1)).expect("the broker listens");
    let mut length = [0; 4];
    stream.read_exact(&mut length).expect("a response");
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body).expect("a complete response");
    R::Response::decode(&mut Bytes::from(body).split_off(4), 0).expect("a valid response")
}

#[test]
fn an_active_group_shows_its_assignment_and_cannot_be_changed() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.ok("topic create t -p 2");
    cli.ok("group seek g --create -t t/0 --to first");
    let (text, mut stream) = (StrBytes::from_static_str, TcpStream::connect(broker.address).expect("it listens"));
    let join = JoinGroupRequest::default()
        .with_group_id(text("g").into())
        .with_session_timeout_ms(300_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(text("range"))]);
    let joined = call(&mut stream, &join);
    let mut assignment = BytesMut::new();
    assignment.put_i16(0);
    ConsumerProtocolAssignment::default()
        .with_assigned_partitions(vec![TopicPartition::default().with_topic(name("t")).with_partitions(vec![1])])
        .encode(&mut assignment, 0)
        .expect("it encodes");
    let own = SyncGroupRequestAssignment::default().with_member_id(joined.member_id.clone());
    let sync = SyncGroupRequest::default()
        .with_group_id(text("g").into())
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone())
        .with_assignments(vec![own.with_assignment(assignment.freeze())]);
    assert_eq!(call(&mut stream, &sync).error_code, 0);
    let described = cli.json("group describe g");
    assert_eq!(described["members"][0]["assignment"], json!({ "t": [1] }));
    assert_eq!(column(&described["partitions"], "member_id"), json!([null, joined.member_id.as_str()]));
    assert_eq!(column(&described["partitions"], "offset"), json!([0, null]));
    cli.fails("group wait g --until assigned --max-wait 1ms", 1, "not assigned after 1ms: t/0 has no member\n");
    cli.fails("group wait g --until caught-up --members 2 --max-wait 1ms", 1, "has 1 member instead of 2");
    cli.fails("group seek g --to last", 1, "active members");
    cli.fails("group delete g", 1, "active members");
    assert_eq!(described["notice"], Value::Null);
    let newcomer = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(text("g").into())
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some(vec![name("t")]));
    stream.write_all(&frame(&newcomer, 0, 1)).expect("the broker listens");
    stream.read_exact(&mut [0; 4]).expect("a response");
    let lines = cli.ok("group describe g");
    assert!(lines.iter().any(|line| line.starts_with("NOTICE consumers with group.protocol=consumer")), "{lines:?}");
}

#[test]
fn the_shell_runs_the_new_commands_and_stores_json_unchanged() {
    let broker = Broker::start();
    let record = r#"{"name":  "it's \"x\"", "tags": [1, 2]}"#;
    let script = format!("TOPIC CREATE t -p 1\nPUT t {record}\ntopic list --json\nget t\n");
    let run = cli_with_input(&broker, &[], script.as_bytes()).succeeded();
    let lines: Vec<&str> = run.text().lines().collect();
    assert!(lines[0].contains(r#""records":1"#), "{}", lines[0]);
    assert_eq!(lines[1], record);
}

#[test]
fn the_completion_script_knows_the_subcommands() {
    assert!(Cli("127.0.0.1:1".into()).ok("completions bash").iter().any(|line| line.contains("--retention-size")));
}

#[test]
#[ignore = "slow"]
#[cfg(target_os = "linux")]
fn the_cluster_commands_follow_a_failure_a_removal_and_a_lost_majority() {
    let mut cluster = Cluster::start_with(4, &[FAILOVER, "--balance-delay-ms", "1000"]);
    let addresses: Vec<String> = cluster.addresses().into_iter().map(|(_, address)| address).collect();
    let cli = Cli(addresses.join(","));
    let wait_for = |code, text: &str| {
        eventually(text, || {
            let run = cli.run("cluster status");
            run.code == code && run.text().contains(text)
        });
    };
    cli.ok("topic create t -p 8");
    (0..8).for_each(|index| drop(cli.ok(&format!("append t/{index} a b"))));
    wait_for(0, "healthy");
    assert_eq!(cli.json("cluster status")["voters"], json!(cluster.voters(1)));
    cluster.node_mut(1).kill();
    wait_for(4, "node 1 is down");
    // Another node may answer, which does not count node 1 as down yet.
    eventually("the rebalancing names it", || {
        let run = cli.run("cluster rebalance --max-wait 1ms");
        run.code == 1 && run.stderr.contains("node 1 is down")
    });
    eventually("all records are counted", || cli.json("topic list")[0]["records"] == 16);
    cluster.start_node(1);
    assert_eq!(column(&cli.json("cluster rebalance --max-wait 2m")["nodes"], "leaders"), json!([2, 2, 2, 2]));
    cli.fails("cluster decommission 9", 1, "1,2,3,4");
    Cli(addresses[3].clone()).ok("cluster decommission 4 --max-wait 2m");
    eventually("the removal is visible", || {
        let status: Value = serde_json::from_slice(&cli.run("cluster status --json").stdout).unwrap_or_default();
        status["health"] == "healthy" && column(&status["nodes"], "node_id") == json!([1, 2, 3])
    });
    cluster.node_mut(2).kill();
    cluster.node_mut(3).kill();
    wait_for(5, "cannot reach a majority");
}

#[test]
#[ignore = "slow"]
#[cfg(target_os = "linux")]
fn existing_records_survive_their_first_node_after_the_replication_factor_is_raised() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    cluster.register("t", &["partitions=3", "replicas=1", "rotate=load", "segment_entries=2"]);
    let first = cluster.leader(1, "t");
    let other = cluster.other_than(&[first]);
    let cli = Cli(cluster.node(other).client_address());
    let values = ["a", "b", "c", "d", "e"];
    for value in values {
        cli.ok(&format!("produce t -p 0 {value}"));
    }
    let alter = |replicas: usize| {
        // A loaded machine can make a node look unreachable for a moment.
        eventually("the factor is changed", || cli.run(&format!("topic alter t --replicas {replicas}")).code == 0);
        eventually("no surplus replica is left", || cli.json("topic describe t")["replicas"] == replicas);
    };
    cli.fails("topic alter t --replicas 3 -c cleanup.policy=never", 1, "cleanup.policy");
    assert_eq!(cli.json("topic describe t")["replicas"], 1);
    alter(3);
    alter(3);
    cluster.wait_fully_replicated(other);
    cluster.node_mut(first).kill();
    assert_eq!(cli.ok("consume t"), values);
    alter(1);
    cli.ok("produce t -p 0 f");
    assert_eq!(cli.ok("consume t").concat(), "abcdef");
}
