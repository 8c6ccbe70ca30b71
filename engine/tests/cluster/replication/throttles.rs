//! The replication throttles limit repair on running nodes, but neither writes nor failover.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::alter_broker_request;
use walrus_testkit::process::segment_files;
use walrus_testkit::timing::FAILOVER;

use crate::support::kafka_client::{call, connect};
use crate::support::load::Load;

const LEADER: &str = "leader.replication.throttled.rate";
const FOLLOWER: &str = "follower.replication.throttled.rate";
const SEGMENTS: usize = 20;
const RECORD: &[u8] = b"a record that only repair brings to the new disk";

/// Sets or removes a throttle. It asks every node, so that all have applied the change when this returns.
fn throttle(cluster: &Cluster, id: &str, name: &str, rate: Option<&str>) {
    for asked in cluster.running() {
        eventually("the throttle is changed", || {
            let mut stream = connect(&cluster.node(asked).client_address()).ok()?;
            let response = call(&mut stream, &alter_broker_request(id, name, rate), 1).ok()?;
            (response.responses[0].error_code == 0).then_some(())
        });
    }
}

fn with_sealed_segments() -> Cluster {
    let cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("old", &["segment_entries=10"]);
    for _ in 0..SEGMENTS {
        eventually("a segment is filled", || cluster.client(1).append("old", [RECORD; 10]).ok());
    }
    cluster
}

/// Returns the number of those segments that node 3 has.
fn repaired(cluster: &Cluster) -> usize {
    let data_dir = cluster.node(3).data_dir();
    // The new process may not have opened its store yet.
    let files = if data_dir.join("segments").exists() { segment_files(&data_dir) } else { Vec::new() };
    let contents = files.iter().filter_map(|path| std::fs::read(path).ok());
    contents.filter(|bytes| bytes.windows(RECORD.len()).take(1 << 16).any(|part| part == RECORD)).count()
}

fn holds_back_repair_until_it_is_lifted(id: &str, name: &str) {
    let mut cluster = with_sealed_segments();
    // The first fetches are admitted, and paying for them takes longer than the test.
    throttle(&cluster, id, name, Some("1"));
    cluster.replace_disk(3);
    eventually("the repair has begun", || repaired(&cluster) > 0);
    cluster.register("t", &[]);
    let load = Load::start(&cluster, "t");
    load.wait_acked(500);
    cluster.verify("t", load.finish());
    assert!(repaired(&cluster) < SEGMENTS, "the throttle had no effect");

    throttle(&cluster, id, name, None);
    eventually("the repair has finished", || repaired(&cluster) >= SEGMENTS);
    assert_eq!(cluster.reported_loss("old"), None);
}

#[test]
fn the_throttle_of_the_receiver_holds_back_repair_until_it_is_lifted() {
    holds_back_repair_until_it_is_lifted("3", FOLLOWER);
}

#[test]
fn the_throttle_of_all_senders_holds_back_repair_until_it_is_lifted() {
    holds_back_repair_until_it_is_lifted("", LEADER);
}

#[test]
fn repair_reads_from_the_replica_that_is_not_throttled() {
    let mut cluster = with_sealed_segments();
    eventually("node 2 has every segment", || cluster.node(2).under_replicated() == Some(0));
    throttle(&cluster, "1", LEADER, Some("0"));
    cluster.replace_disk(3);
    eventually("the repair has finished", || repaired(&cluster) >= SEGMENTS);
}

#[test]
fn a_partition_fails_over_while_all_copying_is_paused() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &[]);
    throttle(&cluster, "", LEADER, Some("0"));
    throttle(&cluster, "", FOLLOWER, Some("0"));
    let load = Load::start(&cluster, "t");
    load.wait_acked(100);
    let leader = cluster.leader(1, "t");
    cluster.node_mut(leader).kill();
    load.wait_acked(500);
    cluster.verify("t", load.finish());
}
