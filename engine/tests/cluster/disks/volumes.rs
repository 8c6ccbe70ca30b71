//! A node starts without its volume, or on a snapshot of it. Only an operator gives up an only copy.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::process::segment_files;
use walrus_testkit::timing::FAILOVER;

use crate::support::verdict::{cli, cli_json};

const REFUSAL: &str = "may hold the only copy";

fn volume(cluster: &Cluster, id: u64) -> PathBuf {
    cluster.node(id).data_dir().with_extension("volume")
}

/// Stops a node, and leaves it an empty mount point.
fn unmount(cluster: &mut Cluster, id: u64) {
    cluster.node_mut(id).kill();
    fs::rename(cluster.node(id).data_dir(), volume(cluster, id)).expect("the directory can be moved");
    fs::create_dir(cluster.node(id).data_dir()).expect("the mount point can be created");
}

/// Stops a node, and starts it on its volume.
fn mount(cluster: &mut Cluster, id: u64) {
    cluster.node_mut(id).kill();
    cluster.node_mut(id).wipe();
    fs::rename(volume(cluster, id), cluster.node(id).data_dir()).expect("the directory can be moved");
    cluster.start_node(id);
}

fn write(cluster: &Cluster, asked: u64, topic: &str, records: usize) {
    for _ in 0..records {
        eventually("the record is stored", || cluster.client(asked).put(topic, b"x").is_ok());
    }
}

fn wait_readable(cluster: &Cluster, asked: u64, topic: &str, records: usize) {
    eventually(&format!("node {asked} returns {records} records"), || {
        let mut client = cluster.client(asked);
        let (mut offset, mut count) = (0, 0);
        loop {
            let fetched = client.fetch(topic, offset, 1000, 1 << 20, Duration::ZERO).ok()?;
            if fetched.records.is_empty() {
                return (count >= records).then_some(());
            }
            count += fetched.records.iter().count();
            offset = fetched.next_offset;
        }
    });
    assert_eq!(cluster.reported_loss(topic), None);
}

fn wait_refused(cluster: &Cluster, id: u64) {
    eventually(&format!("node {id} is refused"), || cluster.node(id).log().contains(REFUSAL));
}

#[test]
fn the_only_copy_returns_with_its_volume() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    let topic = cluster.register_led_by(&["replicas=1", "segment_entries=10"], |leader| leader == 1);
    write(&cluster, 1, &topic, 5);
    unmount(&mut cluster, 1);
    cluster.start_node(1);

    wait_refused(&cluster, 1);
    let status = cli_json(cluster.node(2), "cluster status").to_string();
    for text in [cluster.node(1).log(), status] {
        assert!(text.contains("mount") && text.contains("cluster decommission 1 --lost"), "{text}");
    }

    mount(&mut cluster, 1);
    cluster.wait_healthy();
    wait_readable(&cluster, 2, &topic, 5);
}

#[test]
fn an_operator_gives_up_the_only_copy_and_its_files_stay_if_the_volume_returns() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    let topic = cluster.register_led_by(&["replicas=1"], |leader| leader == 1);
    write(&cluster, 1, &topic, 5);
    unmount(&mut cluster, 1);
    cluster.start_node(1);
    wait_refused(&cluster, 1);

    assert_eq!(cli_json(cluster.node(2), "cluster decommission 1 --lost")["rejoined"], true);
    cluster.wait_healthy();
    eventually("the loss is reported", || cluster.reported_loss(&topic));

    // Otherwise the new disk would hold the only copy of the open segment.
    assert!(cli(cluster.node(2), &format!("topic alter {topic} --replicas 3")).status.success());
    eventually("the open segment has three replicas", || {
        cluster.state(2, &topic)["replicas"].as_array().is_some_and(|replicas| replicas.len() == 3)
    });
    cluster.wait_fully_replicated(2);
    mount(&mut cluster, 1);
    eventually("the file is kept", || cluster.node(1).log().contains("kept a file that may hold records"));
    cluster.node_mut(1).kill();
    let files = fs::read_dir(cluster.node(1).data_dir().join("segments")).expect("the directory exists").flatten();
    let kept = files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|it| it == "unreadable"));
    let dump =
        |path| Command::new(env!("CARGO_BIN_EXE_walrus")).args(["dump", "--records", "--json"]).arg(path).output();
    let dumped: Vec<u8> = kept.flat_map(|path| dump(path).expect("walrus runs").stdout).collect();
    assert!(String::from_utf8_lossy(&dumped).matches(r#""value":"x""#).count() >= 5);
}

#[test]
fn a_volume_returns_with_its_files_after_the_cluster_has_accepted_an_empty_disk() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    cluster.register("t", &["segment_entries=10"]);
    write(&cluster, 1, "t", 25);
    cluster.node(1).wait_ready();
    unmount(&mut cluster, 1);
    cluster.start_node(1);
    cluster.wait_healthy();
    cluster.node(1).wait_ready();
    write(&cluster, 2, "t", 25);

    // A second name shows whether the node keeps the file, or deletes it and fetches a copy.
    let first = segment_files(&volume(&cluster, 1)).remove(0);
    let witness = volume(&cluster, 1).with_extension("witness");
    fs::hard_link(&first, &witness).expect("the file can be linked");
    mount(&mut cluster, 1);
    cluster.node(1).wait_ready();
    cluster.wait_healthy();
    cluster.wait_fully_replicated(2);
    assert_eq!(std::os::unix::fs::MetadataExt::nlink(&fs::metadata(witness).expect("the link exists")), 2);

    cluster.node_mut(2).kill();
    wait_readable(&cluster, 1, "t", 50);
    write(&cluster, 1, "t", 1);
}

#[test]
#[ignore = "long: starts five nodes"]
fn of_two_nodes_that_hold_a_segment_and_start_without_their_volumes_one_is_refused() {
    let mut cluster = Cluster::start_open(5, &[FAILOVER]);
    cluster.register("t", &["replicas=2", "segment_entries=10"]);
    let replicas = cluster.state(1, "t")["replicas"].take();
    let holders = [0, 1].map(|index| replicas[index].as_u64().expect("a node id"));
    let other = cluster.other_than(&holders);
    write(&cluster, other, "t", 15);

    holders.into_iter().for_each(|id| unmount(&mut cluster, id));
    holders.into_iter().for_each(|id| cluster.start_node(id));
    eventually("one is refused", || holders.iter().any(|id| cluster.node(*id).log().contains(REFUSAL)));
    holders.into_iter().for_each(|id| mount(&mut cluster, id));
    holders.into_iter().for_each(|id| cluster.node(id).wait_ready());
    wait_readable(&cluster, other, "t", 15);
}

#[test]
fn a_member_does_not_start_on_a_snapshot_from_before_its_last_start() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    let topic = cluster.register_led_by(&["replicas=1"], |leader| leader == 1);
    write(&cluster, 1, &topic, 5);
    cluster.node_mut(1).kill();
    let snapshot = volume(&cluster, 1).with_extension("snapshot");
    let copied = Command::new("cp").arg("-a").arg(cluster.node(1).data_dir()).arg(&snapshot).status();
    assert!(copied.expect("cp runs").success());
    cluster.start_node(1);
    cluster.wait_healthy();
    write(&cluster, 1, &topic, 5);

    unmount(&mut cluster, 1);
    fs::rename(snapshot, cluster.node(1).data_dir()).expect("the directory can be moved");
    for attempts in 1..=2 {
        cluster.start_node(1);
        assert!(!cluster.node_mut(1).wait_for_exit().success());
        assert_eq!(cluster.node(1).log().matches("is an earlier snapshot").count(), attempts);
    }

    fs::rename(cluster.node(1).data_dir(), volume(&cluster, 1).with_extension("old")).expect("it can be moved");
    fs::rename(volume(&cluster, 1), cluster.node(1).data_dir()).expect("the directory can be moved");
    cluster.start_node(1);
    cluster.wait_healthy();
    wait_readable(&cluster, 2, &topic, 10);
}
