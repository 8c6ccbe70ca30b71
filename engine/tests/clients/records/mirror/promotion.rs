//! After `mirror promote`, the applications work as before, or nothing has changed.

use std::net::TcpStream;
use std::process::Stdio;

use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{JoinGroupRequest, JoinGroupResponse, SyncGroupRequest};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::Compression;
use serde_json::{Value, json};
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, call, produce_request};
use walrus_testkit::process::Process;
use walrus_testkit::timing::FAILOVER;

use super::{Cli, Pair};

fn describe_group(cli: &Cli, group: &str) -> Value {
    serde_json::from_str(&cli.run(&format!("group describe {group} --json"))).expect("JSON")
}

/// Starts a worker of a share group, and waits until it is a member.
fn join(cli: &Cli, topic: &str, group: &str) -> Process {
    cli.run(&format!("group seek {group} --create --share --topic {topic} --to last"));
    let worker =
        Process::spawn(cli.command(&format!("consume {topic} --share {group} --follow")).stdout(Stdio::null()));
    eventually("the worker has joined", || describe_group(cli, group)["state"] == "Stable");
    worker
}

#[test]
fn a_share_group_goes_on_with_its_waiting_jobs_its_settings_and_its_dead_letter_topic() {
    let pair = Pair::start();
    let Pair { old, new, .. } = &pair;
    old.run("topic create jobs --partitions 1");
    old.run("topic create letters --config errors.deadletterqueue.group.enable=true");
    old.run("produce jobs done");
    let _unrelated = join(old, "orders", "others");
    let worker = join(old, "jobs", "workers");
    old.run("group alter workers -c share.delivery.count.limit=9 -c errors.deadletterqueue.topic.name=letters");
    pair.mirror("run jobs letters --once");
    pair.refuses("promote jobs letters --idle-for 0s", "active: workers;");
    drop(worker);
    eventually("the worker has left", || describe_group(old, "workers")["state"] == "Empty");
    old.feed("produce jobs", "first\nsecond\n");
    pair.refuses("promote jobs --idle-for 0s", "the dead-letter topic letters is a mirror");

    assert_eq!(pair.mirror("promote jobs letters --idle-for 0s")["groups"], json!(["workers"]));
    assert_eq!(describe_group(new, "workers")["settings"], describe_group(old, "workers")["settings"]);
    assert_eq!(new.run("consume jobs --share workers"), "first\nsecond\n");
}

#[test]
fn a_classic_group_is_active_in_the_topics_of_its_members_even_without_offsets() {
    let pair = Pair::start();
    pair.mirror("run orders --once");
    // Only a search for a coordinator creates the topic of the groups.
    pair.old.run("consume orders --group other --count 1");
    let text = StrBytes::from_static_str;
    let mut stream = TcpStream::connect(&pair.old.0).expect("connects");
    let join = JoinGroupRequest::default()
        .with_group_id(text("fresh").into())
        .with_session_timeout_ms(300_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(text("range"))]);
    let mut joined = JoinGroupResponse::default();
    eventually("the member joins", || {
        joined = call(&mut stream, &join, 0).expect("a response");
        joined.error_code == 0
    });
    // Version 0 of an assignment: one topic with partition 0, and no user data.
    let assignment = b"\0\0\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0\xff\xff\xff\xff";
    let own = SyncGroupRequestAssignment::default().with_member_id(joined.member_id.clone());
    let sync = SyncGroupRequest::default()
        .with_group_id(text("fresh").into())
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id)
        .with_assignments(vec![own.with_assignment(assignment.as_slice().into())]);
    assert_eq!(call(&mut stream, &sync, 0).expect("a response").error_code, 0);
    pair.refuses("promote orders --idle-for 0s", "active: fresh;");
}

#[test]
fn a_dry_run_lists_every_obstacle_and_neither_it_nor_a_refusal_changes_anything() {
    let pair = Pair::start_with(&["--memory-bytes", "1GiB"]);
    let Pair { old, new, .. } = &pair;
    old.run("topic create large --config max.message.bytes=50MiB");
    pair.mirror("run orders large --once");
    old.run("topic create forgotten");
    for group in ["fine", "renamed"] {
        old.run(&format!("consume orders --group {group} --count 5"));
    }
    old.run("group seek tried --create --share --topic orders --to first");
    new.run("group seek tried --create --share --topic orders --to last");
    new.run("group alter renamed --config share.delivery.count.limit=9");
    let _in_source = join(old, "orders", "workers");
    old.run("group seek busy --create --share --topic large --to first");
    new.run("topic create other");
    let _in_walrus = join(new, "other", "busy");
    old.run("produce large uncopied");

    let (code, result) = pair.attempt("promote .* --idle-for 0s --dry-run");
    assert_eq!((code, &result["ok"]), (1, &json!(false)));
    assert_eq!(result["not_copied"]["users"], json!([]), "the source has none, which is not the same as unknown");
    for text in [
        "have not been mirrored: forgotten;",
        "Walrus rejects max.message.bytes=52428800",
        "are active: workers;",
        "have members in Walrus: busy;",
        "are share groups in Walrus: renamed;",
        "share group `tried` is at offset 0 of orders/1",
    ] {
        assert!(result["obstacles"].to_string().contains(text), "{text}: {result}");
        pair.refuses("promote .* --idle-for 0s", text);
    }
    assert!(!new.run("group list").contains("fine"));
    assert_eq!(new.run("consume large"), "");
    new.fails("produce orders", "early\n", "INVALID_RECORD");

    old.run("group delete busy");
    let allowed = "promote large --idle-for 0s --ignore-setting max.message.bytes";
    assert_eq!(pair.mirror(&format!("{allowed} --dry-run"))["ok"], true);
    assert_eq!(pair.mirror("status large")[0]["lag"], 1);
    assert!(pair.mirror(allowed)["warnings"].to_string().contains("max.message.bytes"));
    assert_eq!(new.run("consume large"), "uncopied\n");
}

#[test]
fn the_defaults_of_walrus_do_not_reject_what_the_source_accepts() {
    let pair = Pair::start_with(&[
        "--topic-default=min.insync.replicas=2",
        "--topic-default=max.decompressed.message.bytes=9",
    ]);
    pair.mirror("run orders --once");
    pair.mirror("promote orders --idle-for 0s");
    let request = produce_request("orders", batch(&["x".repeat(1000)], Compression::Gzip), -1);
    let response = call(&mut TcpStream::connect(&pair.new.0).expect("connects"), &request, 7).expect("a response");
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow"]
fn a_copy_with_fewer_replicas_takes_writes_whenever_its_source_would() {
    use walrus_testkit::cluster::Cluster;
    use walrus_testkit::process::Broker;

    let cli_of = |cluster: &Cluster| Cli(cluster.addresses()[0].1.clone());
    let source = Cluster::start_with(4, &[FAILOVER]);
    let mut three = Cluster::start_with(3, &[FAILOVER]);
    let single = Broker::start();
    let old = cli_of(&source);
    for topic in ["t", "thin"] {
        old.run(&format!("topic create {topic} --partitions 3 --replicas 4 --config min.insync.replicas=3"));
    }
    let from = format!("--from {}", old.0);
    for new in [cli_of(&three), Cli::of(&single)] {
        new.run(&format!("mirror run t --once {from}"));
        assert!(new.run(&format!("mirror promote t --idle-for 0s --json {from}")).contains("min.insync.replicas"));
        new.run(&format!("mirror verify t {from}"));
    }
    let new = cli_of(&three);
    new.run(&format!("mirror run thin --once --replicas 1 {from}"));
    new.fails(&format!("mirror promote thin --idle-for 0s {from}"), "", "topic alter --replicas 3");
    three.node_mut(3).kill();
    for partition in 0..3 {
        new.run(&format!("produce t --partition {partition} x"));
        Cli::of(&single).run(&format!("produce t --partition {partition} x"));
    }
}

#[test]
fn a_share_group_that_has_read_nothing_keeps_its_settings() {
    let pair = Pair::start();
    let Pair { old, new, .. } = &pair;
    old.run("group alter later -c share.delivery.count.limit=9");
    pair.mirror("run orders --once");
    assert_eq!(pair.mirror("promote orders --idle-for 0s")["groups"], json!(["later"]));
    new.run("group seek later --create --share --topic orders --to first");
    assert_eq!(describe_group(new, "later")["settings"]["share.delivery.count.limit"], "9");

    new.run("group alter later -c share.delivery.count.limit=7");
    old.run("topic create next");
    pair.mirror("run next --once");
    pair.mirror("promote next --idle-for 0s");
    assert_eq!(describe_group(new, "later")["settings"]["share.delivery.count.limit"], "7");
}
