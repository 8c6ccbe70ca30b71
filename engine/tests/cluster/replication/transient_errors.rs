//! A transient read error must not be treated as data loss.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use super::support::{AckLog, read_all, start};

/// Returns the path of a node's newest segment file.
fn last_segment(cluster: &Cluster, node: u64) -> PathBuf {
    let segments = fs::read_dir(cluster.node(node).data_dir().join("segments")).unwrap();
    segments.map(|entry| entry.unwrap().path()).max().expect("there is one")
}

fn put(cluster: &Cluster, ack_log: &mut AckLog, through: u64, count: usize, bytes: usize) {
    let mut client = cluster.client(through);
    for _ in 0..count {
        eventually("a record is acknowledged", || {
            let number = ack_log.acknowledged.len() + ack_log.unknown.len();
            ack_log.put(&mut client, "t", format!("{number} {}", "x".repeat(bytes)).as_bytes())
        });
    }
}

/// The leader's disk is lost. One follower lacks the last records, and the other temporarily cannot open its file.
#[test]
fn recovery_waits_for_a_replica_that_is_temporarily_unreadable() {
    let mut ack_log = AckLog::default();
    let mut cluster = start(3, &[FAILOVER]);
    // With synced batches of the file in its journal, the node would refuse to start instead.
    cluster.register("t", &["durability=page-cache"]);
    let leader = cluster.leader(1, "t");
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    let (complete, lagging) = (others[0], others[1]);
    put(&cluster, &mut ack_log, leader, 30, 100);
    eventually("the follower has all records", || read_all(&cluster, lagging, "t").len() == 30);
    cluster.node(lagging).pause();
    put(&cluster, &mut ack_log, leader, 20, 100);
    assert_eq!(cluster.leader(leader, "t"), leader, "no failover may have happened");
    (1..=3).for_each(|node| cluster.node_mut(node).kill());

    fs::remove_dir_all(cluster.node(leader).data_dir()).unwrap();
    let (file, aside) = (last_segment(&cluster, complete), cluster.node(complete).data_dir().join("aside"));
    fs::rename(&file, &aside).unwrap();
    fs::create_dir(&file).unwrap();
    cluster.start_joining(complete, &[lagging]);
    cluster.start_joining(lagging, &[complete]);
    eventually("opening the file fails", || cluster.node(complete).log().contains("failed to open the local replica"));
    fs::remove_dir(&file).unwrap();
    fs::rename(&aside, &file).unwrap();
    cluster.start_joining(leader, &[complete]);
    put(&cluster, &mut ack_log, complete, 1, 100);
    ack_log.check(&read_all(&cluster, complete, "t"));
    assert_eq!(cluster.state(complete, "t")["losses"], 0);
}

/// A follower lags beyond the leader's send buffer, and the leader's file is unreadable when the follower returns.
#[test]
fn a_follower_catches_up_once_the_leaders_file_is_readable_again() {
    let mut ack_log = AckLog::default();
    let cluster = start(3, &[FAILOVER]);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let lagging = if leader == 3 { 2 } else { 3 };
    put(&cluster, &mut ack_log, leader, 10, 100);
    cluster.node(lagging).pause();
    // Write more than the leader's 4 MiB send buffer and the socket buffers can hold.
    put(&cluster, &mut ack_log, leader, 40, 500_000);
    let file = File::options().read(true).write(true).open(last_segment(&cluster, leader)).unwrap();
    let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    file.write_all_at(&vec![0xff; bytes.len() - 8192], 8192).unwrap();
    cluster.node(lagging).resume();
    eventually("the catch-up read fails", || cluster.node(leader).log().contains("failed to read batches"));
    file.write_all_at(&bytes, 0).unwrap();
    let records = 8192..40 * 500_000;
    eventually("the follower has caught up", || {
        let replica = fs::read(last_segment(&cluster, lagging)).unwrap();
        replica.get(records.clone()) == Some(&bytes[records.clone()])
    });
    ack_log.check(&read_all(&cluster, lagging, "t"));
}
