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

    // A node that was behind at the stop, or late at the start, is left out of a seal. It then copies that segment, which
    // another node has to read.
    let segment_bytes = RECORDS / 3 * RECORD.len() as u64;
    let copies = |id| cluster.node(id).log().matches("added a local replica").count() as u64;
    for id in cluster.ids() {
        let copies_by_others: u64 = cluster.ids().into_iter().filter(|other| *other != id).map(copies).sum();
        // The Raft log alone has 8 MiB.
        let bytes = read_bytes(cluster.node(id).pid());
        let bytes_max = 3 * segment_bytes / 2 + copies_by_others * segment_bytes;
        assert!(bytes < bytes_max, "node {id} has read {bytes} bytes");
    }
}
