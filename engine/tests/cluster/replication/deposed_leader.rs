//! A long-deposed leader contacts a follower that has just restarted with stale metadata.

use walrus_common::types::{Durability, Epoch, NodeId};
use walrus_metadata::state::Replica;
use walrus_partitions::replication::messages::{Message, Open};
use walrus_peer::service::Purpose;
use walrus_store::SegmentSpec;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use super::peer::{Peer, last_at};
use super::support::{spawn, start};

/// Returns the disk id from a node's data directory.
fn disk_id(cluster: &Cluster, node: u64) -> String {
    let text = std::fs::read_to_string(cluster.node(node).data_dir().join("store.json")).unwrap();
    let identity: serde_json::Value = serde_json::from_str(&text).unwrap();
    identity["disk_id"].as_str().unwrap().to_owned()
}

#[test]
fn a_follower_accepts_nothing_until_its_metadata_has_caught_up() {
    let mut cluster = start(3, &[FAILOVER]);
    cluster.register("t", &[]);
    eventually("node 3 has a replica", || cluster.state(3, "t")["phase"] == "open");
    let at = last_at(&cluster, 3, "t");
    let replicas = vec![Replica { node_id: NodeId(3), disk_id: disk_id(&cluster, 3) }];
    cluster.node_mut(3).kill();
    eventually("the topic is deleted", || cluster.client(1).delete("t").is_ok());
    cluster.node_mut(1).kill();
    cluster.node_mut(2).kill();

    // Node 3 has missed the deletion, and no other node is running.
    spawn(&mut cluster, 3);
    let _ = cluster.client(3);
    let mut leader = Peer::connect(&cluster, 3, 1, Purpose::Replicate);
    let spec = SegmentSpec {
        uid: at.uid,
        epoch: at.epoch,
        durability: Durability::PageCache,
        segment_entries: 10,
        segment_bytes: 1000,
    };
    leader.send(&Message::Open(Open { spec: spec.into(), replicas, from: None }));

    spawn(&mut cluster, 1);
    spawn(&mut cluster, 2);
    assert_eq!(
        leader.receive(),
        Message::Rejected { at, fence_epoch: Epoch::NONE },
        "the first response must be a rejection"
    );
}
