//! Replica sets change although passes follow each other much faster than a segment can be copied.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use kafka_protocol::records::Compression;
use serde_json::Value;
use walrus_common::platform::clock::now_ms;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::keyed::keyed_batch;
use walrus_testkit::timing::{EMPTY_DISK, FAILOVER};

use super::settings::set;
use crate::support::kafka_client::KafkaClient;

const VALUE_BYTES: usize = 100_000;
/// Number of keys that almost fill a segment. Copying it takes three seconds.
const KEYS: u64 = 30;
const FLAGS: [&str; 10] = [
    FAILOVER,
    EMPTY_DISK,
    "--monitor-check-ms",
    "50",
    "--repair-bytes-per-second",
    "1MB",
    "--balance-bytes-per-second",
    "1MB",
    "--balance-delay-ms",
    "100",
];

fn put(client: &mut KafkaClient, key: &str, value: &str) -> Option<u64> {
    client.produce(keyed_batch(&[(Some(key), Some(value))], Compression::None, None, now_ms() as i64))
}

fn compacted_offset(cluster: &Cluster) -> u64 {
    let topics = || serde_json::from_str::<Value>(cluster.client(1).topics().ok()?).ok();
    eventually("the node lists the topic", || topics()?[0]["compacted_offset"].as_u64())
}

/// Starts `running` of `count` nodes, with a table of `keys` large values. Runs `change` while small updates keep
/// compaction busy, and checks that compaction continues afterwards.
fn under_compaction(count: u64, running: u64, keys: u64, change: impl FnOnce(&mut Cluster)) {
    let mut cluster = Cluster::prepare_here(count, &FLAGS);
    (running + 1..=count).for_each(|id| cluster.node_mut(id).is_member = false);
    cluster.start_all_fresh();
    cluster.register("t", &[&format!("replicas={running}"), "segment_bytes=3100000"]);
    let mut client = KafkaClient::new(cluster.addresses(), "t");
    for key in 0..keys {
        eventually("the value is stored", || put(&mut client, &key.to_string(), &"x".repeat(VALUE_BYTES)));
    }
    set(&cluster, 1, "max.compaction.lag.ms", "50");
    set(&cluster, 1, "cleanup.policy", "compact");
    std::thread::scope(|scope| {
        // The updates end when the sender is dropped, which also happens if the test fails.
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
                put(&mut client, "counter", "new");
            }
        });
        eventually("the table is compacted", || compacted_offset(&cluster) > keys);
        change(&mut cluster);
        let before = compacted_offset(&cluster);
        eventually("compaction continues", || compacted_offset(&cluster) > before);
    });
    assert_eq!(cluster.reported_loss("t"), None);
}

#[test]
fn a_replaced_disk_is_filled() {
    under_compaction(3, 3, KEYS, |cluster| {
        cluster.replace_disk(3);
        cluster.node(3).wait_ready();
        cluster.wait_fully_replicated(3);
    });
}

#[test]
#[ignore = "long"]
fn a_node_is_decommissioned() {
    under_compaction(4, 3, KEYS, |cluster| {
        cluster.start_node(4);
        cluster.wait_healthy();
        cluster.decommission(3);
    });
}

#[test]
fn a_segment_moves_to_a_new_node() {
    under_compaction(2, 1, 3 * KEYS, |cluster| {
        // Each move holds compaction back. If segments appeared faster than they move, it would never get a turn.
        // A move must also be planned and begin between two passes, even on a busy machine.
        set(cluster, 1, "max.compaction.lag.ms", "1000");
        cluster.start_node(2);
        let moved_bytes = || cluster.node(2).metrics()?["walrus"]["balance"]["moved_bytes"].as_u64();
        // Any of the table's three segments may move, and the last one is not full. The updates are far smaller.
        eventually("a segment of the table has moved", || moved_bytes() >= Some(KEYS / 2 * VALUE_BYTES as u64));
    });
}
