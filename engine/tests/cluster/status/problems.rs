//! The CLI, the console and the metrics name the same problems, and each problem has an end.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use walrus_faults::{DiskSize, DiskStall, Machine, SmallDisk, or_skip};
use walrus_testkit::cluster::{Cluster, Node};
use walrus_testkit::eventually;
use walrus_testkit::text::RawClient;
use walrus_testkit::timing::FAILOVER;

use crate::support::load::Load;
use crate::support::verdict::{cli, cli_json, metric, wait_for_verdict};

#[track_caller]
fn wait_until_healthy(node: &Node) {
    wait_for_verdict(node, 0, &[]);
    assert!(metric(node, "walrus_problems{") < 1.0);
}

fn exported(node: &Node, kind: &str) -> u64 {
    metric(node, &format!("walrus_problems{{kind=\"{kind}\"")) as u64
}

fn put(cluster: &Cluster, id: u64, topic: &str, value: &str) {
    eventually("the record is stored", || cluster.client(id).put(topic, value.as_bytes()).is_ok());
}

#[test]
fn a_dead_node_degrades_the_cluster_and_stops_the_writes_that_need_it() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    cluster.register("t", &[]);
    assert!(cli(cluster.node(1), "topic alter t --config min.insync.replicas=3").status.success());
    wait_until_healthy(cluster.node(1));

    cluster.node_mut(3).kill();
    let problems = wait_for_verdict(cluster.node(1), 4, &["node_down", "partitions_under_replicated"]);
    assert_eq!((&problems[0]["node_id"], &problems[1]["topic"]), (&json!(3), &json!("t")));
    assert_eq!(exported(cluster.node(2), "node_down"), 1);

    eventually("the rejected writes are a problem", || {
        assert!(cluster.client(1).put("t", b"x").is_err());
        [1, 2].into_iter().any(|id| exported(cluster.node(id), "writes_failing") == 1)
    });
    let problems =
        wait_for_verdict(cluster.node(1), 5, &["writes_failing", "node_down", "partitions_under_replicated"]);
    assert_eq!((&problems[0]["topic"], &problems[0]["partition"]), (&json!("t"), &json!(0)));

    cluster.start_node(3);
    wait_until_healthy(cluster.node(1));
}

#[test]
fn a_full_disk_is_a_problem_until_it_has_space() {
    let mut cluster = Cluster::prepare_here(1, &[]);
    cluster.set_secure(false);
    fs::create_dir_all(cluster.node(1).data_dir()).expect("the mount point is created");
    let Some(disk) = or_skip(SmallDisk::mount(&cluster.node(1).data_dir(), 48 << 20, 10_000)) else { return };
    cluster.start_all_fresh();
    cluster.register("t", &[]);
    disk.fill(usize::MAX).expect("the disk is filled");
    eventually("a write is rejected", || cluster.client(1).put("t", &vec![0; 500_000]).is_err());
    wait_for_verdict(cluster.node(1), 5, &["writes_failing", "disk_full"]);
    disk.make_space().expect("space is freed");
    wait_until_healthy(cluster.node(1));
}

#[test]
fn a_write_that_hangs_on_a_single_node_is_a_problem() {
    let mut cluster = Cluster::prepare_here(1, &[FAILOVER]);
    cluster.set_secure(false);
    fs::create_dir_all(cluster.node(1).data_dir()).expect("the mount point is created");
    let Some(machine) = or_skip(Machine::start(&cluster.node(1).data_dir(), DiskSize::bytes(1 << 30))) else { return };
    cluster.start_all_fresh();
    cluster.register("t", &["durability=synced"]);
    put(&cluster, 1, "t", "stored");
    let stall = DiskStall::start(machine.disk()).expect("the disk stalls");
    let mut writer = RawClient::connect(cluster.node(1).client_address().parse().expect("an address"));
    writer.send("PUT t hanging");
    assert_eq!(wait_for_verdict(cluster.node(1), 5, &["writes_failing", "disk_slow"])[0]["topic"], "t");
    drop(stall);
    wait_until_healthy(cluster.node(1));
    cluster.node_mut(1).kill();
}

/// Flips a bit of `value` in each file below `dir` that contains it.
fn corrupt(dir: &Path, value: &[u8]) {
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            corrupt(&path, value);
        } else if let Ok(mut bytes) = fs::read(&path)
            && let Some(at) = bytes.windows(value.len()).position(|window| window == value)
        {
            bytes[at] ^= 1;
            fs::write(&path, bytes).expect("it can be written");
        }
    }
}

#[test]
fn a_corrupt_record_is_logged_once_and_is_a_problem_until_it_is_deleted() {
    // A corrupt record on a disk would soon become a gap. One in the bucket stays until an operator gives it up.
    let bucket = tempfile::tempdir().expect("temp dir");
    let url = format!("file://{}", bucket.path().display());
    let cluster = Cluster::start_open(1, &["--remote-storage", &url, "--monitor-check-ms", "200"]);
    cluster.register("t", &["replicas=1", "segment_entries=3"]);
    let tiering = "topic alter t --config remote.storage.enable=true --config local.retention.ms=100";
    assert!(cli(cluster.node(1), tiering).status.success());
    (0..4).for_each(|number| put(&cluster, 1, "t", &format!("the record number {number}")));
    eventually("all records are evicted", || {
        let state = RawClient::connect(cluster.node(1).client_address().parse().expect("an address")).json("STATE t");
        state["remote"]["first_local_offset"] == 4
    });
    corrupt(bucket.path(), b"number 1");
    let node = cluster.node(1);
    let is_corrupt = || {
        let fetched = node.client().fetch("t", 1, 1, 1000, Duration::ZERO).map(drop);
        fetched.is_err_and(|error| error.to_string().contains("corrupt"))
    };
    // The reader gives up after one error. The problem must not depend on its retries.
    eventually("the read fails", is_corrupt);
    let problems = wait_for_verdict(node, 5, &["reads_failing"]);
    let text = problems[0]["text"].as_str().expect("a text");
    assert!(text.starts_with("node 1 cannot read t/0 at offset 1: "), "{text}");
    assert_eq!(exported(node, "reads_failing"), 1);
    assert!((0..10).all(|_| is_corrupt()));
    eventually("the failure is logged", || node.log().contains("keep failing"));
    assert_eq!(node.log().matches("reads of a partition keep failing").count(), 1);

    assert!(cli(node, "topic trim t --before 3").status.success());
    wait_until_healthy(node);
}

#[test]
fn a_loss_is_a_problem_until_it_is_accepted_or_its_gap_is_deleted() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    let victim = 3;
    cluster.register("t", &["partitions=9", "replicas=1"]);
    let mut own = (1..9).map(|index| format!("t/{index}")).filter(|name| cluster.leader(1, name) == victim);
    let [accepted, trimmed] = [(); 2].map(|()| own.next().expect("each node leads three partitions"));
    [&accepted, &trimmed].into_iter().for_each(|topic| put(&cluster, 1, topic, "lost"));
    cluster.give_up_disk(victim);
    let lost = || wait_for_verdict(cluster.node(1), 4, &["records_lost"])[0]["count"].as_u64();
    eventually("both losses are reported", || {
        [&accepted, &trimmed].map(|it| cluster.reported_loss(it).is_some()) == [true; 2]
    });
    // The node's third partition may have reported a possible loss too.
    let before = lost().expect("a count");
    eventually("the metric agrees", || exported(cluster.node(2), "records_lost") == before);

    put(&cluster, 1, &trimmed, "new");
    assert!(cli(cluster.node(1), &format!("topic trim {trimmed} --before last")).status.success());
    eventually("one loss has ended", || lost() == Some(before - 1));

    let names = cli_json(cluster.node(2), "cluster accept-loss")["accepted"].take();
    assert!(names.as_array().is_some_and(|names| names.contains(&json!(accepted)) && !names.contains(&json!(trimmed))));
    wait_until_healthy(cluster.node(1));
    assert!(cluster.reported_loss(&accepted).is_some(), "the gap stays");
}

#[test]
fn an_unusable_bucket_is_a_problem_until_it_returns() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (bucket, moved) = (dir.path().join("bucket"), dir.path().join("moved"));
    fs::create_dir(&bucket).expect("the bucket is created");
    let url = format!("file://{}", bucket.display());
    let cluster = Cluster::start_open(1, &["--remote-storage", &url, "--monitor-check-ms", "200"]);
    let node = cluster.node(1);
    cluster.register("t", &["segment_entries=1"]);
    assert!(cli(node, "topic alter t --config remote.storage.enable=true").status.success());
    put(&cluster, 1, "t", "offloaded");
    let bytes = eventually("the bucket has the record", || {
        cli_json(node, "topic describe t")["remote_bytes"].as_u64().filter(|bytes| *bytes > 0)
    });
    assert_eq!(metric(node, "walrus_topic_remote_bytes{topic=\"t\"}") as u64, bytes);

    fs::rename(&bucket, &moved).expect("the bucket is moved");
    wait_for_verdict(node, 4, &["bucket_unusable"]);
    drop(fs::remove_dir_all(&bucket));
    fs::rename(&moved, &bucket).expect("the bucket is moved back");
    wait_until_healthy(node);
}

#[test]
fn nodes_that_start_together_and_delete_busy_topics_log_no_failure() {
    let mut cluster = Cluster::prepare_here(3, &[]);
    cluster.set_seeds(&[1, 2, 3]);
    cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).start(&[]));
    cluster.wait_healthy();
    for round in 0..5 {
        let topic = format!("busy-{round}");
        cluster.register(&topic, &["partitions=8"]);
        let load = Load::put_to_each(cluster.addresses(), (0..8).map(|index| format!("{topic}/{index}")).collect());
        load.wait_acked(200);
        eventually("the topic is deleted", || cluster.client(1).delete(&topic).is_ok());
        load.finish_each();
    }
    for id in cluster.ids() {
        let log = cluster.node(id).log();
        let is_alarming = |line: &&str| {
            line.contains(" ERROR walrus") || line.contains("another cluster") || line.contains("failed to append")
        };
        assert_eq!(log.lines().filter(is_alarming).collect::<Vec<_>>(), [""; 0], "node {id}");
    }
}
