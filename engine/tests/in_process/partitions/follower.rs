//! A follower that cannot store a batch tells its leader, which would otherwise wait for it.

use std::sync::Arc;

use tempfile::{TempDir, tempdir};
use walrus_common::platform::Platform;
use walrus_partitions::replication::leader::LedSegment;
use walrus_store::disk::faulty::{Fault, FaultDisk};

use crate::nodes::{Running, config_in, eventually};

/// Three nodes, of which the last follows `topic` on `disk`.
struct Following {
    nodes: Vec<Running>,
    disk: Arc<FaultDisk>,
    topic: &'static str,
    leading: Arc<LedSegment>,
    _dirs: [TempDir; 3],
}

impl Following {
    fn start() -> Self {
        let dirs = [(); 3].map(|()| tempdir().expect("a directory"));
        let disk = Arc::new(FaultDisk::default());
        let faulty = Platform { disk: Arc::clone(&disk) as _, ..Platform::default() };
        let platforms = [Platform::default(), Platform::default(), faulty];
        let nodes = Running::start_cluster_as(config_in, &platforms, &dirs.each_ref().map(TempDir::path));

        let led_by_another = ["a", "b", "c"].into_iter().find_map(|topic| {
            let mut client = nodes[0].client();
            client.call_raw(format!("REGISTER {topic} durability=page-cache").as_bytes()).expect("is created");
            client.put(topic, b"x").expect("is stored");
            let uid = nodes[0].log().partitions().get(topic).expect("exists").segment_uid();
            let (_, leading) = nodes[..2].iter().find_map(|node| node.log().led().get(uid))?;
            Some((topic, leading))
        });
        let (topic, leading) = led_by_another.expect("leaders take turns");
        eventually("all have the record", || !leading.lacking(1));
        Following { nodes, disk, topic, leading, _dirs: dirs }
    }

    fn put(&self) {
        self.nodes[0].client().put(self.topic, b"x").expect("two nodes are enough");
    }
}

/// No further batch follows, so the follower has to speak first.
#[test]
fn a_failed_write_is_reported_as_a_failed_replica() {
    let following = Following::start();
    following.disk.set(Fault::Write { errno: libc::EIO, after_bytes: 0 });
    following.put();
    eventually("the leader knows", || following.leading.failed_for());
}

#[test]
fn a_full_disk_pauses_the_follower() {
    let following = Following::start();
    following.disk.set(Fault::Write { errno: libc::ENOSPC, after_bytes: 0 });
    following.put();
    let uid = following.leading.at.uid;
    let (segment, _) = following.nodes.iter().find_map(|node| node.log().led().get(uid)).expect("is led");
    eventually("the leader no longer expects the record there", || following.leading.short_of(&segment, 2).len() == 1);
}
