//! Hot partitions leave a node that is under pressure. The pressure comes from a lack of space, which a test can set.

use std::io::Write;

use kafka_protocol::records::Compression;
use walrus_faults::{SmallDisk, or_skip};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, frame, produce_request};
use walrus_testkit::process::segment_files;
use walrus_testkit::timing::FAILOVER;
use walrus_testkit::transactions::rack_of;

use crate::support::kafka_client::{configure, connect};
use crate::support::load::Load;
use crate::support::transactional_load::TransactionalLoad;

const DISK_BYTES: u64 = 400 << 20;

/// Starts nodes on small disks. Their leaders are never evened out, so only pressure and failures move a partition.
fn start(nodes: u64, has_racks: bool) -> Option<(Cluster, Vec<SmallDisk>)> {
    let racks: Vec<String> = (1..=nodes).map(|id| if has_racks { rack_of(id) } else { String::new() }).collect();
    start_with(&racks.iter().map(String::as_str).collect::<Vec<_>>(), "3600000")
}

/// Starts a node on a small disk for each of `racks`, in which "" stands for none.
pub(super) fn start_with(racks: &[&str], balance_delay_ms: &str) -> Option<(Cluster, Vec<SmallDisk>)> {
    let flags =
        [FAILOVER, "--flush-interval-ms", "100", "--monitor-check-ms", "200", "--balance-delay-ms", balance_delay_ms];
    let mut cluster = Cluster::prepare_here(racks.len() as u64, &flags);
    let mut disks = Vec::new();
    for (id, rack) in (1..).zip(racks) {
        let node = cluster.node_mut(id);
        node.flags.extend((!rack.is_empty()).then(|| format!("--rack={rack}")));
        std::fs::create_dir_all(node.data_dir()).expect("the mount point is created");
        disks.push(or_skip(SmallDisk::mount(&node.data_dir(), DISK_BYTES, 100_000))?);
    }
    cluster.start_all_fresh();
    cluster.ids().into_iter().for_each(|id| cluster.node(id).wait_ready());
    Some((cluster, disks))
}

pub(super) fn metric(cluster: &Cluster, node: u64, series: &str) -> f64 {
    let (_, page) = eventually("the metrics are served", || cluster.node(node).admin_get("/metrics"));
    page.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok()).expect("is exported")
}

/// Leaves `node` a little more free space than the reserve, and relieves all others.
pub(super) fn squeeze(cluster: &Cluster, disks: &[SmallDisk], node: u64) {
    disks.iter().for_each(|disk| disk.make_space().expect("space is freed"));
    let free_bytes = eventually("the node answers", || cluster.node(node).metrics()?["walrus"]["free_bytes"].as_u64());
    disks[node as usize - 1].fill((free_bytes - DISK_BYTES / 11) as usize).expect("the disk is filled");
    eventually("the pressure shows", || metric(cluster, node, "walrus_pressure_ratio") >= 0.9);
}

/// Returns the nodes of the open segment, starting with its leader.
pub(super) fn replicas(cluster: &Cluster, topic: &str) -> Vec<u64> {
    serde_json::from_value(cluster.state(cluster.running()[0], topic)["replicas"].take()).expect("node ids")
}

pub(super) fn wait_until_moved(cluster: &Cluster, topic: &str, from: u64) {
    eventually(&format!("{topic} has left node {from}"), || !replicas(cluster, topic).contains(&from));
}

#[test]
fn a_follower_and_then_the_leader_are_replaced_without_failing_a_request() {
    let Some((cluster, disks)) = start(4, false) else { return };
    cluster.register("t", &["rotate=never", "segment_entries=1000"]);
    let load = Load::put_to_each(cluster.addresses(), vec!["t".into()]);
    let first = replicas(&cluster, "t");

    squeeze(&cluster, &disks, first[1]);
    load.wait_acked(3_000);
    assert_eq!(replicas(&cluster, "t"), first, "the topic does not rotate");

    configure(&cluster, "t", &[("walrus.rotation", "load")]);
    wait_until_moved(&cluster, "t", first[1]);
    assert_eq!(cluster.leader(1, "t"), first[0]);

    squeeze(&cluster, &disks, first[0]);
    wait_until_moved(&cluster, "t", first[0]);
    assert!(metric(&cluster, first[0], "walrus_balance_handovers_total{cause=\"pressure\"}") >= 2.0);

    load.wait_acked(1_000);
    let history = load.finish();
    assert!(history.errors.is_empty(), "{:?}", history.errors);
    cluster.verify("t", history);
}

#[test]
fn a_producer_without_acknowledgements_loses_nothing_in_a_move() {
    let Some((cluster, disks)) = start(3, false) else { return };
    cluster.register("t", &["rotate=load", "replicas=1", "segment_entries=20"]);
    let leader = cluster.leader(1, "t");
    let mut stream = connect(&cluster.node(leader).client_address()).expect("connects");
    let request = frame(&produce_request("t", batch(&["x"], Compression::None), 0), 7, 0);

    squeeze(&cluster, &disks, leader);
    let mut sent = 0;
    eventually("the partition moves", || {
        let has_moved = cluster.leader(1, "t") != leader;
        stream.write_all(&request).expect("the broker keeps reading");
        sent += 1;
        has_moved
    });
    eventually("all records arrive", || cluster.state(1, "t")["next_offset"] == sent);
}

/// The load also has idempotent producers, and a consumer that reads from the followers in its rack.
#[test]
#[ignore = "long"]
fn transactions_compaction_and_a_queue_survive_moves_and_kills() {
    let Some((mut cluster, disks)) = start(6, true) else { return };
    for topic in ["t", "c"] {
        cluster.register(topic, &["rotate=load", "segment_entries=40"]);
    }
    let load = TransactionalLoad::start(&cluster, &["t", "c"], &["c"]).with_share_group("q");
    load.wait_committed(10);

    for (turn, topic) in ["t", "c"].into_iter().cycle().take(4).enumerate() {
        let leader = cluster.leader(1, topic);
        squeeze(&cluster, &disks, leader);
        wait_until_moved(&cluster, topic, leader);
        // First the node that the partition has just left, and later the one that it has just reached.
        let victim = if turn < 2 { leader } else { cluster.leader(1, topic) };
        cluster.node_mut(victim).kill();
        load.wait_committed(5);
        cluster.start_node(victim);
        cluster.wait_healthy();
    }
    load.wait_compacted();
    load.wait_accepted(10);
    load.verify(&cluster);
}

#[test]
#[ignore = "long"]
fn retention_deletes_the_segments_that_moves_leave_behind() {
    let Some((mut cluster, disks)) = start(4, false) else { return };
    cluster.register("t", &["rotate=load", "segment_entries=1000"]);
    configure(&cluster, "t", &[("retention.bytes", "200000"), ("segment.bytes", "1048576")]);
    let load = Load::put_to_each(cluster.addresses(), vec!["t".into()]);

    let mut left = 0;
    for is_killed in [false, true, false] {
        left = cluster.leader(1, "t");
        squeeze(&cluster, &disks, left);
        wait_until_moved(&cluster, "t", left);
        if is_killed {
            cluster.node_mut(left).kill();
            load.wait_acked(500);
            cluster.start_node(left);
            cluster.wait_healthy();
        }
    }

    let offset = |name: &str| cluster.state(1, "t")[name].as_u64().expect("is an offset");
    let moved_at = offset("next_offset");
    eventually("the log starts after the last move", || offset("first_offset") >= moved_at);
    eventually("the node that it has left holds nothing", || segment_files(&cluster.node(left).data_dir()).is_empty());
    load.finish();
}
