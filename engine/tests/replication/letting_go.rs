//! A node leaves for good: what it holds goes to the others first.

use walrus_client::protocol::ErrorCode;
use walrus_client::{Client, ClientError};

use crate::support::{Cluster, Told, eventually, read_all};

/// Is exactly this what a node knows of the members: these vote, and there is nobody else?
fn members_are(client: &mut Client, voters: &[u64]) -> bool {
    let metrics: serde_json::Value = serde_json::from_str(client.metrics().unwrap()).unwrap();
    let membership = &metrics["membership_config"]["membership"];
    let nodes = membership["nodes"].as_object().map_or(0, serde_json::Map::len);
    membership["configs"] == serde_json::json!([voters]) && nodes == voters.len()
}

#[test]
fn a_node_that_leaves_is_missed_by_nobody() {
    let mut cluster = Cluster::start(4, &["--max-segment-entries", "10"]);
    cluster.register(1, "t", "");
    let mut told = Told::default();
    let mut client = cluster.client(1);
    for index in 0..55 {
        assert!(told.put(&mut client, "t", format!("record {index}").as_bytes()));
    }
    client.leave(3).unwrap();
    eventually("it is no member any more", || {
        assert!(told.put(&mut client, "t", b"meanwhile"), "writes go on");
        members_are(&mut client, &[1, 2, 4])
    });
    eventually("its operator is told", || cluster.log(3).contains("this node has left the cluster and can be stopped"));
    cluster.terminate(3);
    // Each segment has three copies without it: any other node may be lost as well.
    cluster.kill(2);
    let found = read_all(&cluster, 4, "t");
    assert_eq!(found, told.acknowledged);
    let mut client = cluster.client(4);
    eventually("writes flow", || client.put("t", b"after").is_ok());
    let refused = client.leave(3).unwrap_err();
    assert!(matches!(&refused, ClientError::BrokerError { code: ErrorCode::BadRequest, .. }), "{refused}");
}

/// Its machine may be wanted for another cluster.
#[test]
fn a_node_that_has_left_is_called_no_more() {
    let mut cluster = Cluster::start(3, &["--max-segment-entries", "10"]);
    cluster.register(1, "t", "");
    let mut client = cluster.client(1);
    // Each node has led by then, and sent copies to the others.
    (0..35).for_each(|_| client.put("t", b"x").map(drop).unwrap());
    client.leave(3).unwrap();
    eventually("it is no member any more", || members_are(&mut client, &[1, 2]));
    cluster.terminate(3);
    std::fs::remove_dir_all(cluster.dir(3)).unwrap();
    cluster.spawn_told_of(3, None);
    eventually("it is a cluster of its own", || members_are(&mut cluster.client(3), &[3]));
}

/// Of three copies one is short, since its node was away: until it is whole, nobody may let go of the
/// other two.
#[test]
fn a_leaving_node_is_kept_until_the_other_copies_are_whole() {
    let mut cluster = Cluster::start(3, &["--max-segment-entries", "10"]);
    cluster.register(1, "t", "");
    let mut told = Told::default();
    let mut client = cluster.client(1);
    (0..5).for_each(|index| assert!(told.put(&mut client, "t", format!("all have {index}").as_bytes())));
    // It does not lead: not a recovery, but the leader itself ends the segment.
    let (short, leaving) = if cluster.leader(1, "t") == 3 { (2, 3) } else { (3, 2) };
    cluster.kill(short);
    (0..5).for_each(|index| assert!(told.put(&mut client, "t", format!("one lacks {index}").as_bytes())));
    eventually("the segment is sealed", || cluster.state(1, "t")["sealed_segments"]["1"] == 10);
    client.leave(leaving).unwrap();
    let waits = format!("node {short} does not hold all of it yet");
    eventually("the others are asked", || cluster.log(1).contains(&waits));
    let copy = |node| {
        let files = std::fs::read_dir(cluster.dir(node).join("segments")).unwrap();
        files.flatten().any(|file| file.file_name().to_string_lossy().ends_with("-0000000001.seg"))
    };
    assert!(copy(leaving), "its copy is one of two that are whole");
    cluster.spawn(short);
    eventually("it is no member any more", || members_are(&mut client, &[1, short]));
    cluster.terminate(leaving);
    assert_eq!(read_all(&cluster, short, "t"), told.acknowledged);
}
