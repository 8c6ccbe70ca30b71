//! Every kind of copy avoids a disk that is short of space, and the cluster evens out once it has room again.

use std::collections::BTreeSet;

use kafka_protocol::records::Compression;
use walrus_faults::SmallDisk;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::batch;
use walrus_testkit::process::segment_files;

use super::pressure::{metric, replicas, squeeze, start_with, wait_until_moved};
use crate::support::kafka_client::{KafkaClient, configure};
use crate::support::load::Load;

const NEVER: &str = "3600000";

fn sum(cluster: &Cluster, series: &str) -> f64 {
    cluster.running().into_iter().map(|id| metric(cluster, id, series)).sum()
}

/// Squeezes a node, and waits until placement knows of it: until the node is given no partition of a new topic.
fn squeeze_until_known(cluster: &Cluster, disks: &[SmallDisk], node: u64) {
    squeeze(cluster, disks, node);
    let mut attempts = 0..;
    eventually("the node has reported its space", || {
        let topic = format!("probe-{}", attempts.next().expect("has no end"));
        let count = cluster.ids().len();
        cluster.register(&topic, &[&format!("partitions={count}"), "replicas=1", "rotate=never"]);
        (0..count).all(|index| cluster.leader(1, &format!("{topic}/{index}")) != node)
    });
}

fn files(cluster: &Cluster, node: u64) -> usize {
    segment_files(&cluster.node(node).data_dir()).len()
}

#[test]
#[ignore = "long"]
fn decommissioning_copies_nothing_to_a_node_without_room() {
    let Some((mut cluster, disks)) = start_with(&[""; 5], NEVER) else { return };
    squeeze_until_known(&cluster, &disks, 5);
    cluster.register("t", &["rotate=never", "segment_entries=20"]);
    let load = Load::put_to_each(cluster.addresses(), vec!["t".into()]);
    load.wait_acked(400);
    let history = load.finish();

    let leaving = replicas(&cluster, "t").into_iter().find(|id| *id != 1).expect("it has three replicas");
    cluster.decommission(leaving);
    assert_eq!(files(&cluster, 5), 0);
    cluster.verify("t", history);
}

#[test]
#[ignore = "long"]
fn compaction_does_not_merge_a_partition_back_onto_the_disk_that_it_has_left() {
    let Some((cluster, disks)) = start_with(&[""; 4], NEVER) else { return };
    cluster.register("t", &["rotate=load", "segment_entries=200"]);
    let follower = replicas(&cluster, "t")[1];
    let load = Load::put_to_each(cluster.addresses(), vec!["t".into()]);
    load.wait_acked(400);
    squeeze_until_known(&cluster, &disks, follower);
    wait_until_moved(&cluster, "t", follower);
    load.wait_acked(1_000);
    load.finish();

    configure(&cluster, "t", &[("cleanup.policy", "compact")]);
    eventually("a pass has ended", || sum(&cluster, "walrus_compaction_passes_total") > 0.0);
    // Count only the segments that avoid that disk. Its lack of space may split the older records into several outputs.
    let state = cluster.state(1, "t");
    let sealed = state["sealed_segments"].as_object().expect("is a map").keys();
    let holders = sealed.map(|number| state["segment_replicas"][number].as_array().expect("is a list"));
    assert_eq!(holders.filter(|nodes| !nodes.contains(&follower.into())).count(), 1, "{state}");
}

#[test]
#[ignore = "long"]
fn idle_leaders_even_out_after_a_move_for_pressure_and_the_hot_partition_stays() {
    let Some((cluster, disks)) = start_with(&[""; 4], "2000") else { return };
    cluster.register("hot", &["rotate=load", "segment_entries=200"]);
    let short = cluster.leader(1, "hot");
    let nodes = || (cluster.leader(1, "hot"), replicas(&cluster, "hot").into_iter().collect::<BTreeSet<_>>());
    squeeze_until_known(&cluster, &disks, short);

    // Each poll writes, which keeps the partition hot.
    let mut client = KafkaClient::new(cluster.addresses(), "hot");
    let records = batch(&[&"x".repeat(64 << 10)], Compression::None);
    let mut write_until = |what: &str, condition: &dyn Fn() -> bool| {
        eventually(what, || client.produce(records.clone()).is_some() && condition());
    };
    write_until("the partition has moved", &|| !nodes().1.contains(&short));
    let moved = nodes();

    cluster.register("idle", &["partitions=8"]);
    let led_there = || (0..8).filter(|index| cluster.leader(1, &format!("idle/{index}")) == short).count();
    let held_back =
        || cluster.node(cluster.raft_leader()).metrics()?["walrus"]["balance"]["held_back_partitions"].as_u64();
    write_until("the balancer says what it holds back", &|| held_back() >= Some(2));
    assert_eq!(led_there(), 0);

    disks[short as usize - 1].make_space().expect("space is freed");
    write_until("the node leads its share", &|| led_there() == 2);
    assert_eq!(nodes(), moved);
}

#[test]
fn leaders_do_not_return_to_their_rack_while_its_disk_is_nearly_full() {
    let Some((cluster, disks)) = start_with(&["a", "b", "c"], "300") else { return };
    squeeze_until_known(&cluster, &disks, 1);

    // The balancer learns of the full disk a moment after placement does. A leader that has returned in that moment
    // stays, so each attempt needs a topic of its own.
    let mut attempts = 0..;
    let topic = eventually("the second rack leads", || {
        let topic = format!("t-{}", attempts.next().expect("has no end"));
        cluster.register(&topic, &["rotate=never"]);
        configure(&cluster, &topic, &[("walrus.leader.racks", "b")]);
        eventually("the leader is in neither rack", || cluster.leader(1, &topic) == 2);
        configure(&cluster, &topic, &[("walrus.leader.racks", "a,c")]);
        let leader = eventually("the leader has moved", || Some(cluster.leader(1, &topic)).filter(|id| *id != 2));
        (leader == 3).then_some(topic)
    });

    disks[0].make_space().expect("space is freed");
    eventually("the first rack leads", || cluster.leader(1, &topic) == 1);
}

#[test]
fn segments_in_too_few_racks_are_a_problem_until_there_is_room_to_spread_them() {
    let Some((mut cluster, disks)) = start_with(&["a", "a", "b", "b", "c"], "300") else { return };
    squeeze_until_known(&cluster, &disks, 5);
    cluster.node_mut(5).stop();
    cluster.register("t", &["rotate=load", "segment_entries=50"]);
    let load = Load::put_to_each(cluster.addresses()[..4].to_vec(), vec!["t".into()]);
    load.wait_acked(200);
    let history = load.finish();

    cluster.start_node(5);
    cluster.node(5).wait_ready();
    let is_reported = || metric(&cluster, 1, "walrus_problems{kind=\"rack_exposed\",severity=\"warning\"}") > 0.0;
    eventually("the status names the problem", is_reported);
    assert_eq!(files(&cluster, 5), 0);

    disks[4].make_space().expect("space is freed");
    eventually("all segments are spread", || metric(&cluster, 1, "walrus_rack_exposed_segments") == 0.0);
    assert!(!is_reported());
    assert_eq!(replicas(&cluster, "t").into_iter().map(|id| id.div_ceil(2)).collect::<BTreeSet<_>>().len(), 3);
    cluster.verify("t", history);
}
