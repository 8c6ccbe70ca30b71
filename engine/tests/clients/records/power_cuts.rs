//! Cuts the power just after Walrus has copied records and noted its progress. The copy must survive with the note.
//!
//! `docs/correctness.md` lists the places. No node fsyncs periodically here, which could hide a missing fsync.

use std::fs::{self, File};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use walrus_cli::mirror_messages::FsyncRecordsRequest;
use walrus_client::{AckType, Client};
use walrus_faults::{DiskCache, DiskSize, Machine, cut_power, or_skip};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::call;
use walrus_testkit::process::Broker;
use walrus_testkit::runbook::tool;
use walrus_testkit::text::RawClient;
use walrus_testkit::timing::FAILOVER;

use super::failover::cli_of;
use super::{Cli, keyed_lines};

const DISK: DiskSize = DiskSize::bytes(768 << 20);

/// Starts nodes that can lose power. Returns `None` without the privileges for that.
fn start(nodes: u64, flags: &[&str]) -> Option<(Cluster, Cli)> {
    let mut cluster = Cluster::prepare_here(
        nodes,
        &[&[FAILOVER, "--flush-interval-ms", "3600000", "--default-durability", "page-cache"], flags].concat(),
    );
    cluster.ids().into_iter().all(|id| cluster.node_mut(id).put_on_machine(DISK)).then_some(())?;
    cluster.start_all_fresh();
    let cli = cli_of(&cluster);
    Some((cluster, cli))
}

/// Cuts the power of all nodes, and starts them again.
fn cut(cluster: &mut Cluster) {
    let ids = cluster.ids();
    cluster.cut_power(&ids, DiskCache::Lost);
    ids.into_iter().for_each(|id| cluster.start_node(id));
    cluster.wait_healthy();
}

/// A disk for files, beside those of the nodes.
struct Volume {
    machine: Machine,
    dir: TempDir,
}

impl Volume {
    fn mount() -> Option<Self> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        Some(Volume { machine: or_skip(Machine::start(dir.path(), DISK))?, dir })
    }

    fn cut(&mut self) {
        cut_power([&self.machine], DiskCache::Lost).expect("the power is cut");
        self.machine.restore().expect("the disk is mounted again");
    }
}

fn json(cli: &Cli, arguments: &str) -> Value {
    serde_json::from_str(&cli.run(&format!("--json {arguments}"))).expect("is JSON")
}

/// Writes one batch per line, so that a topic with small segments rolls over in between.
fn put_lines(cli: &Cli, topic: &str, lines: &str) {
    let mut client = Client::connect(cli.0.split(',').next().expect("an address")).expect("connects");
    lines.lines().for_each(|line| client.put(topic, line.as_bytes()).expect("is stored"));
}

fn dead_letters_and_their_redrive_survive(nodes: u64, settings: &[&str]) {
    let Some((mut cluster, cli)) = start(nodes, &[]) else { return };
    let jobs = keyed_lines(10, 10);
    cluster.register("jobs", settings);
    cluster.register("dead", settings);
    cli.run("topic alter dead -c errors.deadletterqueue.group.enable=true");
    cli.run("group alter g -c errors.deadletterqueue.topic.name=dead -c share.auto.offset.reset=earliest");
    cli.feed("produce jobs", &jobs);

    let mut worker = cluster.client(1);
    let take = || worker.take("jobs", "g", 10, Duration::from_secs(1)).ok().filter(|taken| !taken.is_empty());
    assert_eq!(eventually("the jobs are delivered", take).len(), 10);
    worker.ack("jobs", 0, "g", AckType::Reject, 0..10).expect("the jobs are rejected");
    eventually("the jobs are finished", || json(&cli, "group describe g")["lag"] == 0);
    cut(&mut cluster);
    assert_eq!(cli.run("consume dead"), jobs);

    let end = cluster.final_state("jobs").next_offset;
    assert_eq!(json(&cli, "group redrive g")["records"], 10);
    cut(&mut cluster);
    assert_eq!(json(&cli, "group redrive g")["records"], 0);
    assert_eq!(cli.run(&format!("consume jobs --offset {end}")), jobs);
}

#[test]
#[ignore = "slow"]
fn dead_letters_and_their_redrive_survive_in_an_open_segment() {
    dead_letters_and_their_redrive_survive(1, &[]);
    dead_letters_and_their_redrive_survive(3, &[]);
}

#[test]
#[ignore = "slow"]
fn dead_letters_and_their_redrive_survive_in_a_segment_that_they_fill() {
    dead_letters_and_their_redrive_survive(3, &["segment_entries=10"]);
}

#[test]
#[ignore = "slow"]
fn an_fsync_covers_its_records_and_fails_for_those_that_are_lost() {
    let Some((mut cluster, cli)) = start(1, &[]) else { return };
    let fsync = |cluster: &Cluster, start, end| {
        let mut client = RawClient::connect(cluster.node(1).client_address().parse().unwrap());
        let request = FsyncRecordsRequest { topic: "t".into(), partition: 0, start, end };
        call(&mut client.stream, &request, 0).unwrap()
    };
    let fsynced = keyed_lines(25, 10);
    cluster.register("t", &["segment_entries=10"]);
    put_lines(&cli, "t", &fsynced);
    assert_eq!(fsync(&cluster, 0, 25).error_code, 0);
    put_lines(&cli, "t", "late");

    cut(&mut cluster);
    assert_eq!(cli.run("consume t"), fsynced);
    assert_eq!(fsync(&cluster, 0, 25).error_code, 0);
    assert!(fsync(&cluster, 20, 26).error_message.contains("may have lost the records"));
    assert!(fsync(&cluster, -1, 26).error_message.contains("negative"));
}

#[test]
#[ignore = "slow"]
fn the_output_of_consume_survives_with_the_progress_of_its_group() {
    let Some(mut volume) = Volume::mount() else { return };
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    let lines = keyed_lines(10, 10);
    cli.run("topic create t");
    cli.feed("produce t", &lines);
    cli.run("group seek workers --create --share --topic t --to first");

    for group in ["--group readers", "--share workers"] {
        let path = volume.dir.path().join(group);
        let status = cli.command(&format!("consume t {group}")).stdout(File::create(&path).unwrap()).status();
        assert!(status.unwrap().success());
        volume.cut();
        assert_eq!(fs::read_to_string(&path).unwrap_or_default(), lines, "{group}");
    }
}

#[test]
#[ignore = "slow"]
fn a_backup_a_restore_and_a_mirror_survive() {
    let Some(mut volume) = Volume::mount() else { return };
    let Some((mut cluster, new)) = start(1, &[]) else { return };
    let broker = Broker::start();
    let old = Cli::of(&broker);
    let lines = keyed_lines(100, 10);
    for topic in ["restored", "mirrored"] {
        old.run(&format!("topic create {topic}"));
        old.feed(&format!("produce {topic}"), &lines);
        old.run(&format!("consume {topic} --group {topic} --count 40"));
    }

    let backup = volume.dir.path().join("backup");
    old.run(&format!("topic backup restored --to {}", backup.display()));
    volume.cut();
    new.run(&format!("topic restore --from {}", backup.display()));
    new.run(&format!("mirror run mirrored --once --from {}", old.0));
    cut(&mut cluster);
    assert_eq!(new.run("consume mirrored"), lines);

    // The promotion copies these itself.
    old.feed("produce mirrored", "last\n");
    new.run(&format!("mirror promote mirrored --idle-for 0s --from {}", old.0));
    cut(&mut cluster);
    for topic in ["restored", "mirrored"] {
        assert_eq!(new.records(topic), old.records(topic));
        assert_eq!(new.records(&format!("{topic} --group {topic}")), old.records(&format!("{topic} --group {topic}")));
    }
}

#[test]
#[ignore = "slow"]
fn a_repaired_replica_survives() {
    let Some((mut cluster, cli)) = start(3, &[]) else { return };
    cluster.register("t", &["segment_entries=10"]);
    put_lines(&cli, "t", &keyed_lines(30, 10));
    eventually("the segments are sealed", || cluster.state(1, "t")["current_segment"].as_u64() > Some(3));

    cluster.replace_disk(3);
    cluster.wait_healthy();
    cluster.wait_fully_replicated(3);
    cluster.cut_power(&[3], DiskCache::Lost);
    let report = tool(&["verify", "--json"], &cluster.node(3).data_dir()).with_code(0).json_lines().remove(0);
    assert_eq!(report["records"], 30);
}

#[test]
#[ignore = "slow"]
fn the_only_replica_survives_its_move() {
    let Some((mut cluster, cli)) = start(2, &[]) else { return };
    let lines = keyed_lines(25, 10);
    let topic = cluster.register_led_by(&["segment_entries=10", "replicas=1"], |id| id == 2);
    put_lines(&cli, &topic, &lines);

    cluster.decommission(2);
    cut(&mut cluster);
    assert_eq!(cli_of(&cluster).run(&format!("consume {topic}")), lines);
}

#[test]
#[ignore = "slow"]
fn a_checkpoint_of_the_groups_survives() {
    let Some((mut cluster, cli)) = start(1, &["--max-segment-entries", "4"]) else { return };
    cli.run("topic create t");
    cli.feed("produce t", keyed_lines(100, 10));

    // Only the checkpoint still has the commit for the topic `early`, once the log is trimmed.
    cli.run("topic create early");
    cli.run("produce early read");
    cli.run("consume early --group g");
    let mut client = RawClient::connect(cluster.node(1).client_address().parse().unwrap());
    eventually("the coordinator's log is trimmed", || {
        cli.run("consume t --group g --count 1");
        client.json("TOPICS").as_array().unwrap().iter().any(|row| row["first_offset"] != 0)
    });

    cut(&mut cluster);
    assert_eq!(json(&cli, "group describe g")["partitions"].as_array().unwrap().len(), 2);
}

#[test]
#[ignore = "slow"]
fn the_output_of_compaction_survives() {
    let Some((mut cluster, cli)) = start(1, &[]) else { return };
    cli.run("topic create t");
    cli.feed("produce t -K :", "a:old\nb:kept\na:new\n");
    cli.run("topic alter t -c cleanup.policy=compact -c max.compaction.lag.ms=1");
    eventually("the topic is compacted", || cli.run("consume t") == "kept\nnew\n");
    cut(&mut cluster);
    assert_eq!(cli.run("consume t"), "kept\nnew\n");
}

#[test]
#[ignore = "slow"]
#[cfg(feature = "remote-storage")]
fn offloaded_segments_survive_in_a_directory() {
    let Some(mut bucket) = Volume::mount() else { return };
    let url = format!("file://{}", bucket.dir.path().display());
    let Some((mut cluster, cli)) = start(1, &["--remote-storage", &url]) else { return };
    let lines = keyed_lines(30, 10);
    cluster.register("t", &["segment_entries=10"]);
    put_lines(&cli, "t", &lines);
    cli.run("topic alter t -c remote.storage.enable=true -c local.retention.ms=100");
    eventually("the segments are evicted", || cluster.state(1, "t")["remote"]["first_local_offset"] == 30);

    cluster.cut_power(&[1], DiskCache::Lost);
    bucket.cut();
    cluster.start_node(1);
    cluster.wait_healthy();
    assert_eq!(cli.run("consume t"), lines);
}
