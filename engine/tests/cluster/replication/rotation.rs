//! Leadership rotates at each rollover without errors for producers or readers.

use super::support::{AckLog, get_all, read_all, start};

#[test]
fn leadership_rotates_over_all_nodes_without_an_error() {
    let cluster = start(3, &["--max-segment-entries", "10"]);
    cluster.register_at(2, "t", &[]);
    let mut ack_log = AckLog::default();
    for index in 0..120 {
        let mut client = cluster.client(1 + index % 3);
        assert!(ack_log.put(&mut client, "t", format!("record {index}").as_bytes()), "record {index}");
    }
    let state = cluster.state(1, "t");
    let leaders: std::collections::BTreeSet<u64> =
        state["segment_leaders"].as_object().unwrap().values().map(|node| node.as_u64().unwrap()).collect();
    assert_eq!(leaders.into_iter().collect::<Vec<_>>(), [1, 2, 3]);
    assert!(state["sealed_segments"].as_object().unwrap().values().all(|count| count == 10));
    for node in 1..=3 {
        assert_eq!(read_all(&cluster, node, "t"), ack_log.acknowledged, "through node {node}");
        assert_eq!(get_all(&cluster, node, "t", &format!("g{node}")), ack_log.acknowledged);
    }
}

#[test]
fn a_cursor_continues_across_nodes_and_segments() {
    let cluster = start(3, &["--max-segment-entries", "10"]);
    cluster.register("t", &[]);
    let mut written = Vec::new();
    let mut read = Vec::new();
    for index in 0..60u64 {
        let record = format!("record {index}").into_bytes();
        cluster.client(1 + index % 3).put("t", &record).unwrap();
        written.push(record);
        let mut reader = cluster.client(1 + (index + 1) % 3);
        read.push(reader.get("t", None).unwrap().expect("it was acknowledged").to_vec());
    }
    assert_eq!(read, written);
}
