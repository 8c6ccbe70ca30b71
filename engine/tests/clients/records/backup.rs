//! `topic backup` and `topic restore`.

use std::fs;
use std::net::TcpStream;
use std::os::unix::process::CommandExt;

use kafka_protocol::messages::JoinGroupRequest;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::protocol::StrBytes;
use serde_json::{Value, json};
use walrus_cli::mirror_messages::{AppendToMirrorRequest, CreateMirrorRequest, PartitionCopies};
use walrus_common::records::kafka::copy::Copier;
use walrus_testkit::eventually;
use walrus_testkit::frames::call;
use walrus_testkit::process::Broker;

use super::{Cli, keyed_lines};

fn settings(cli: &Cli, topic: &str) -> Value {
    let mut state: Value = serde_json::from_str(&cli.run(&format!("state {topic}"))).expect("JSON");
    // `REGISTER` and the Kafka API record the same value in different ways.
    state["settings"]["overrides"] = Value::Null;
    state["settings"]["mirror"] = Value::Null;
    state["settings"].take()
}

/// Runs a backup that the kernel kills in the middle of a frame, when a file reaches `bytes`.
fn killed_backup(cli: &Cli, dir: &str, bytes: u64) {
    let mut command = cli.command(&format!("topic backup --to {dir}"));
    let limit = |bytes| libc::rlimit { rlim_cur: bytes, rlim_max: bytes };
    // SAFETY: `signal` and `setrlimit` are async-signal-safe, and the limits outlive the calls.
    unsafe {
        command.pre_exec(move || {
            // A parent such as Python passes the signal on as ignored.
            libc::signal(libc::SIGXFSZ, libc::SIG_DFL);
            libc::setrlimit(libc::RLIMIT_CORE, &limit(0));
            libc::setrlimit(libc::RLIMIT_FSIZE, &limit(bytes));
            Ok(())
        });
    }
    assert_eq!(command.output().expect("walrus-cli runs").status.code(), None);
}

#[test]
fn a_cluster_is_restored_with_its_settings_and_groups() {
    let (old, new, dir) = (Broker::start(), Broker::start(), tempfile::tempdir().unwrap());
    let (old, new, dir) = (Cli::of(&old), Cli::of(&new), dir.path().display());
    old.run("register orders partitions=3 replicas=5 durability=synced acks=all retention_ms=86400000");
    old.run("register text segment_bytes=65536");
    old.run("register empty partitions=2");
    old.feed("produce orders -K : -H a=b", keyed_lines(100, 10));
    old.run("produce orders --key key1 --tombstone");
    old.run("append text one two");
    old.run("consume orders --group g --count 40");
    old.run(&format!("topic backup --to {dir}"));
    old.fails(&format!("topic backup --to {dir}"), "", "already holds a complete backup");

    new.run(&format!("topic restore --from {dir}"));
    for topic in ["orders", "text", "empty"] {
        assert_eq!((new.records(topic), settings(&new, topic)), (old.records(topic), settings(&old, topic)));
    }
    assert_eq!(new.records("orders --group g"), old.records("orders --group g"));
    new.run(&format!("topic restore --from {dir}"));
    assert_eq!((new.records("orders").len(), new.records("orders --group g").len()), (101, 0));
}

/// Revision 870f62f0 has made this backup. It has other names for the durability and the rotation.
#[test]
fn the_oldest_backup_of_its_format_is_restored() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.run("topic restore --from tests/clients/records/golden/backup-1");

    let orders = settings(&cli, "orders");
    assert_eq!(["durability", "rotation", "acks"].map(|name| &orders[name]), ["synced", "load", "all"]);
    assert_eq!(settings(&cli, "table")["durability"], "page-cache");
    assert_eq!(cli.run("consume orders --partition 0"), "1\n2\n3\n");
    assert_eq!((cli.records("orders").len(), cli.records("orders --group g").len()), (4, 3));
    assert_eq!(cli.run("consume table"), "old\nnew\n");
}

#[test]
fn a_tiered_topic_is_restored_to_a_cluster_without_a_bucket() {
    let [bucket, backup] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let url = format!("file://{}", bucket.path().display());
    let brokers = [Broker::start_with(&["--remote-storage", &url]), Broker::start()];
    let [old, new] = brokers.each_ref().map(Cli::of);
    old.run("topic create t --retention 1d --config remote.storage.enable=true");
    old.run("append t one two");
    old.run(&format!("topic backup --to {}", backup.path().display()));
    new.run(&format!("topic restore --from {}", backup.path().display()));
    assert_eq!(new.records("t"), old.records("t"));
    assert_eq!(settings(&new, "t")["retention_ms"], 86_400_000);
}

#[test]
fn a_topic_with_racks_for_its_leaders_is_restored_to_a_cluster_in_other_racks() {
    let backup = tempfile::tempdir().unwrap();
    let brokers = ["--rack=a", "--rack=x"].map(|rack| Broker::start_with(&[rack]));
    let [old, new] = brokers.each_ref().map(Cli::of);
    old.run("topic create t --retention 1d --leader-racks a");
    old.run("append t one two");
    old.run(&format!("topic backup --to {}", backup.path().display()));
    new.run(&format!("topic restore --from {}", backup.path().display()));
    assert_eq!(new.records("t"), old.records("t"));
    assert_eq!(settings(&new, "t")["retention_ms"], 86_400_000);
}

#[test]
fn a_killed_backup_is_incomplete_until_it_is_resumed() {
    let (broker, dir) = (Broker::start(), tempfile::tempdir().unwrap());
    let (cli, dir) = (Cli::of(&broker), dir.path().to_str().unwrap());
    cli.run("register a");
    cli.feed("produce a", keyed_lines(1000, 10_000));
    let records = cli.run("consume a");
    for bytes in [10, 100_000, 5_000_000] {
        killed_backup(&cli, dir, bytes);
        cli.fails(&format!("topic restore --from {dir} --as b"), "", if bytes > 10 { "incomplete" } else { "has no" });
    }
    cli.run("produce a later");
    cli.fails(&format!("topic backup a --to {dir}"), "", "other topics");
    cli.run(&format!("topic backup --to {dir}"));
    cli.run(&format!("topic restore --from {dir} --as b"));
    assert!(cli.run("consume b") == records);
}

#[test]
fn retention_during_a_backup_leaves_no_hole_and_groups_follow_their_records() {
    let (broker, dir) = (Broker::start_with(&["--retention-check-ms", "20"]), tempfile::tempdir().unwrap());
    let (cli, dir) = (Cli::of(&broker), dir.path().to_str().unwrap());
    cli.run("register a segment_bytes=1048576 retention_bytes=12000000");
    cli.feed("produce a", keyed_lines(1000, 10_000));
    cli.run("consume a --group g --count 990");
    killed_backup(&cli, dir, 2_000_000);
    cli.feed("produce a", keyed_lines(800, 10_000));
    let first = || cli.records("a --count 1")[0]["offset"].as_u64().unwrap();
    eventually("retention passes the copied records", || first() > 400);

    let output = cli.command(&format!("topic backup --json --to {dir}")).output().unwrap();
    assert_eq!(output.status.code(), Some(6));
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    let kept = summary["records"].as_u64().unwrap();
    assert!((10..600).contains(&kept) && summary["deleted_meanwhile"] == 1000 - kept, "{summary}");
    let checked: Value = serde_json::from_str(&cli.run(&format!("topic restore --from {dir} --check --json"))).unwrap();
    assert_eq!(checked["deleted_meanwhile"], 1000 - kept);
    cli.run(&format!("topic restore --from {dir} --as b"));
    assert!(keyed_lines(1000, 10_000).ends_with(&cli.run("consume b")));
    let unread = cli.records("b --group g");
    assert_eq!((unread.len(), &unread[0]["offset"]), (10, &json!(990)));
}

#[test]
fn a_restore_keeps_the_offsets_of_trimmed_and_empty_partitions() {
    let (broker, dir) = (Broker::start(), tempfile::tempdir().unwrap());
    let (cli, dir) = (Cli::of(&broker), dir.path().display());
    cli.run("register a partitions=2");
    cli.feed("produce a -K :", keyed_lines(100, 10));
    cli.run("topic trim a/0 --before 17");
    cli.run("topic trim a/1 --before last");
    cli.run(&format!("topic backup a --to {dir}"));
    cli.run(&format!("topic restore --from {dir} --as b"));
    for topic in ["a", "b"] {
        cli.feed(&format!("produce {topic} --input json"), r#"{"partition":1,"timestamp":1000,"value":"next"}"#);
    }
    assert_eq!(cli.records("b"), cli.records("a"));
    assert_eq!(serde_json::from_str::<Value>(&cli.run("state b/0")).unwrap()["first_offset"], 17);
}

#[test]
fn an_unfinished_restore_rejects_producers_and_other_backups_and_is_resumed() {
    let (broker, dir) = (Broker::start(), tempfile::tempdir().unwrap());
    let (cli, dir) = (Cli::of(&broker), dir.path().display());
    cli.run("register a partitions=2");
    cli.feed("produce a -K :", keyed_lines(100, 10));
    cli.run(&format!("topic backup a --to {dir}/first"));
    cli.run(&format!("topic restore --from {dir}/first --as whole"));

    // `partial` lacks a partition, and ends in the middle of a batch.
    let state: Value = serde_json::from_str(&cli.run("state whole")).unwrap();
    let source = state["settings"]["mirror"]["source"].as_str().unwrap();
    let mut stream = TcpStream::connect(broker.address).unwrap();
    let create = CreateMirrorRequest { topic: "partial".into(), source: source.into(), ..Default::default() };
    assert_eq!(call(&mut stream, &create, 0).unwrap().error_code, 0);
    let frame = fs::read(format!("{dir}/first/topics/a/0.records")).unwrap();
    let mut batches = Vec::new();
    Copier::default().put(&frame[24..], 0..7, &mut batches).unwrap();
    let partitions = vec![PartitionCopies { index: 0, batches: batches.into() }];
    let append = AppendToMirrorRequest { topic: create.topic, source: create.source, partitions };
    eventually("the part is stored", || call(&mut stream, &append, 0).unwrap().partitions[0].end == 7);

    cli.fails("produce partial other", "", "being restored");
    cli.fails(&format!("topic backup partial --to {dir}/second"), "", "is unfinished");
    cli.fails("mirror promote partial --without-source", "", "no unpromoted mirror");
    let warnings = cli.command("topic list").output().unwrap().stderr;
    assert_eq!(String::from_utf8_lossy(&warnings).matches("is an unfinished copy").count(), 1);
    cli.run(&format!("topic backup a --to {dir}/second"));
    for name in ["a", "whole", "partial"] {
        cli.fails(&format!("topic restore --from {dir}/second --as {name}"), "", "does not come from this backup");
    }
    let summary = cli.run(&format!("topic restore --from {dir}/first --as partial --json"));
    assert_eq!(serde_json::from_str::<Value>(&summary).unwrap()["already_restored"], 7);
    assert_eq!(cli.records("partial"), cli.records("a"));
}

#[test]
fn a_corrupt_backup_is_rejected_before_anything_is_created() {
    let (broker, dir) = (Broker::start(), tempfile::tempdir().unwrap());
    let (cli, restore) = (Cli::of(&broker), format!("topic restore --from {}", dir.path().display()));
    cli.run("register a");
    cli.run("produce a hello");
    cli.run(&format!("topic backup --to {}", dir.path().display()));
    let (records, manifest) = (dir.path().join("topics/a/0.records"), dir.path().join("manifest.json"));
    let (good, text) = (fs::read(&records).unwrap(), fs::read_to_string(&manifest).unwrap());
    let flipped = |at: usize| [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat();
    for bad in [flipped(4), flipped(31), flipped(good.len() - 2), good[1..].to_vec(), good.repeat(2), Vec::new()] {
        fs::write(&records, bad).unwrap();
        cli.fails(&format!("{restore} --as b"), "", "corrupt");
        cli.fails(&format!("{restore} --check"), "", "corrupt");
    }
    fs::write(&records, good).unwrap();
    cli.run(&format!("{restore} --check"));
    fs::write(&manifest, text.replace("replicas=3", "replicas=1")).unwrap();
    cli.fails(&format!("{restore} --as b"), "", "corrupt");
    cli.fails("consume b", "", "does not exist");
}

/// Adds a member to a classic group. It stays for as long as its session lasts.
fn join(broker: &Broker, group: &'static str) {
    let text = StrBytes::from_static_str;
    let request = JoinGroupRequest::default()
        .with_group_id(text(group).into())
        .with_session_timeout_ms(300_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(text("range"))]);
    let mut stream = TcpStream::connect(broker.address).expect("succeeds");
    eventually("the member joins", || call(&mut stream, &request, 0).expect("succeeds").error_code == 0);
}

#[test]
fn a_problem_with_the_last_topic_stops_a_restore_before_it_creates_the_first() {
    let brokers = [Broker::start(), Broker::start()];
    let [old, new] = brokers.each_ref().map(Cli::of);
    let dir = tempfile::tempdir().unwrap();
    old.run("register first");
    old.run("register last retention_ms=86400000");
    old.feed("produce last --input json", r#"{"timestamp":1000,"value":"old"}"#);
    old.run("consume last --group g");
    old.run(&format!("topic backup --to {}", dir.path().display()));
    let restore = format!("topic restore --from {}", dir.path().display());
    let assert_refused = |flags: &str, reason: &str| {
        new.fails(&format!("{restore}{flags}"), "", reason);
        new.fails("consume first", "", "does not exist");
    };
    let unlimited = " --retention unlimited";

    assert_refused("", "would delete restored records");
    for (file, moved, reason) in
        [("manifest.json", "incomplete.json", "is incomplete"), ("topics/last/0.records", "elsewhere", "is missing")]
    {
        fs::rename(dir.path().join(file), dir.path().join(moved)).unwrap();
        assert_refused(unlimited, reason);
        fs::rename(dir.path().join(moved), dir.path().join(file)).unwrap();
    }
    new.run("register last");
    assert_refused(unlimited, "does not come from this backup");
    new.run("topic delete last");
    // This creates the groups' internal topic.
    new.run("register other");
    new.run("group seek idle --create -t other --to first");
    new.run("group seek g --create --share -t other --to first");
    assert_refused(unlimited, "is a share group");
    new.run("group delete g");
    join(&brokers[1], "g");
    assert_refused(unlimited, "has active members");
    new.run(&format!("{restore}{unlimited} --no-groups"));
    assert_eq!(new.records("last"), old.records("last"));
}

#[test]
fn retention_that_would_delete_restored_records_needs_a_decision() {
    let broker = Broker::start_with(&["--topic-default=retention.ms=7d"]);
    let dir = tempfile::tempdir().unwrap();
    let (cli, restore) = (Cli::of(&broker), format!("topic restore --from {}", dir.path().display()));
    cli.run("register a retention_ms=86400000");
    cli.feed("produce a --input json", r#"{"timestamp":1000,"value":"old"}"#);
    cli.run(&format!("topic backup --to {}", dir.path().display()));
    cli.fails(&format!("{restore} --as b"), "", "--retention unlimited");
    cli.run(&format!("{restore} --as b --retention unlimited"));
    cli.run(&format!("{restore} --as c --retention original"));
    let retention = |topic| settings(&cli, topic)["retention_ms"].take();
    assert_eq!((retention("b"), retention("c")), (Value::Null, json!(86_400_000)));
}

#[test]
fn a_backup_has_a_key_that_was_replaced_and_compacted_while_it_ran() {
    let flags = ["cleanup.policy=compact", "max.compaction.lag.ms=1"].map(|it| format!("--topic-default={it}"));
    let broker = Broker::start_with(&[&flags[0], &flags[1], "--retention-check-ms=50"]);
    let cli = Cli::of(&broker);
    for (topic, settings) in [("own", " --config cleanup.policy=compact"), ("inherited", "")] {
        let dir = tempfile::tempdir().unwrap();
        let backup = format!("topic backup {topic} --to {}", dir.path().display());
        cli.run(&format!("topic create {topic} --partitions 1{settings}"));
        cli.feed(&format!("produce {topic} -K ="), "a=1\nb=1\n");
        cli.run(&backup);
        // The directory is now that of a backup that has chosen its end, but copied nothing.
        fs::rename(dir.path().join("manifest.json"), dir.path().join("incomplete.json")).unwrap();
        fs::remove_dir_all(dir.path().join("topics")).unwrap();
        cli.feed(&format!("produce {topic} -K ="), "a=2\n");
        eventually("the old value is removed", || cli.records(topic).len() == 2);
        cli.run(&backup);
        cli.run(&format!("topic restore --from {} --as {topic}-copy", dir.path().display()));
        assert_eq!(cli.run(&format!("consume {topic}-copy")), "1\n2\n", "{topic}");
    }
}

#[test]
fn the_defaults_of_the_new_cluster_do_not_reject_restored_records() {
    let old = Broker::start();
    let new = Broker::start_with(&["--topic-default=cleanup.policy=compact"]);
    let dir = tempfile::tempdir().unwrap();
    let (old, new, dir) = (Cli::of(&old), Cli::of(&new), dir.path().display());
    old.run("register t");
    old.run("produce t keyless");
    old.run(&format!("topic backup --to {dir}"));
    new.run(&format!("topic restore --from {dir}"));
    assert_eq!(new.records("t"), old.records("t"));
}

#[test]
fn records_above_the_default_size_are_restored_even_if_the_topic_no_longer_accepts_them() {
    let broker = Broker::start_with(&["--max-frame-bytes=64KiB"]);
    let dir = tempfile::tempdir().unwrap();
    let (cli, dir) = (Cli::of(&broker), dir.path().display());
    cli.run("topic create a -c max.message.bytes=1MiB");
    cli.feed("produce a", "x".repeat(500_000) + "\n");
    cli.run("topic alter a -c max.message.bytes=1000");
    cli.run(&format!("topic backup --to {dir}"));
    cli.run(&format!("topic restore --from {dir} --as b"));
    assert!(cli.run("consume b") == cli.run("consume a"));
}
