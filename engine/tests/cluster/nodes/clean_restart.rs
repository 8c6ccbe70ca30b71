//! A cluster that stops cleanly starts again without reading its records.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;

static RECORD: [u8; 500_000] = [7; 500_000];
const RECORDS: u64 = 60;

/// Returns the bytes that the process has read from files, whether they were cached or not.
fn read_bytes(pid: u32) -> u64 {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).expect("the process runs");
    io.split_whitespace().nth(1).and_then(|bytes| bytes.parse().ok()).expect("rchar comes first")
}

#[test]
#[cfg(target_os = "linux")]
fn no_node_reads_its_open_segments_after_all_have_stopped_cleanly() {
    let mut cluster = Cluster::start(3);
    let topics = ["a", "b", "c"];
    for topic in topics {
        cluster.register(topic, &[]);
        let mut client = cluster.client(1);
        (0..RECORDS / 3)
            .for_each(|_| _ = eventually("a record is stored", || client.append(topic, [&RECORD[..]]).ok()));
    }
    cluster.wait_fully_replicated(1);
    // Without a quorum, the last nodes cannot seal the segments that they lead.
    cluster.ids().into_iter().for_each(|id| cluster.node(id).ask_to_stop());
    cluster.ids().into_iter().for_each(|id| assert!(cluster.node_mut(id).wait().success()));
    cluster.ids().into_iter().for_each(|id| cluster.start_node(id));
    cluster.wait_healthy();
    let mut client = cluster.client(1);
    for topic in topics {
        eventually("the topic takes a record", || client.append(topic, [&b"next"[..]]).ok());
        assert_eq!(cluster.reported_loss(topic), None);
    }
    cluster.wait_fully_replicated(1);
    for id in cluster.ids() {
        // The Raft log alone has 8 MiB.
        let bytes = read_bytes(cluster.node(id).pid());
        assert!(bytes < RECORDS * RECORD.len() as u64 / 2, "node {id} has read {bytes} bytes");
    }
}
