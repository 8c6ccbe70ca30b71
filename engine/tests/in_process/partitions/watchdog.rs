//! Tests of replicas that fail while their segment is open.

use std::sync::Arc;

use tempfile::tempdir;
use walrus_common::platform::Platform;
use walrus_common::types::{Durability, NodeId, SegmentUid, TopicSettings};
use walrus_metadata::state::Phase;
use walrus_store::disk::faulty::{Fault, FaultDisk};
use walrus_testkit::text::RawClient;

use crate::nodes::{Running, eventually, failover_config_in};

/// The other two replicas continue, but would need the third if one of them failed.
#[test]
#[ignore = "slow"]
fn a_failed_replica_is_restored_by_a_rollover() {
    let dirs = [tempdir().expect("a directory"), tempdir().expect("a directory"), tempdir().expect("a directory")];
    let disk = Arc::new(FaultDisk::default());
    let failing = Platform { disk: Arc::clone(&disk) as _, ..Platform::default() };
    let platforms = [Platform::default(), Platform::default(), failing];
    let nodes =
        Running::start_cluster_as(failover_config_in, &platforms, &[dirs[0].path(), dirs[1].path(), dirs[2].path()]);
    let mut client = nodes[0].client();
    let settings = || TopicSettings { durability: Some(Durability::PageCache), ..TopicSettings::default() };
    let last = |name: &str| {
        let of_partition = |info: &walrus_metadata::state::PartitionInfo| {
            (SegmentUid { partition_id: info.id, number: info.last().number }, info.last().leader)
        };
        nodes[0].context().metadata.view(|state| of_partition(state.named(name)))
    };
    let name = ["a", "b", "c"].into_iter().find(|name| {
        client.register(name, settings()).expect("is registered");
        last(name).1 != NodeId(3)
    });
    let name = name.expect("leaders take turns");
    let mut stored_there = |uid: SegmentUid| {
        client.put(name, b"a record").expect("two nodes are enough");
        nodes[2].log().replicas().get(uid).is_some_and(|replica| replica.segment.local_end() > 0).then_some(())
    };
    let (uid, leader) = last(name);
    eventually("the third node has a replica", || stored_there(uid));
    disk.set(Fault::Write { errno: libc::EIO, after_bytes: 0 });
    eventually("that replica fails", || {
        let _ = stored_there(uid);
        let (_, leading) = nodes[leader.0 as usize - 1].log().led().get(uid)?;
        leading.failed_for()
    });
    disk.set(Fault::None);
    let next = eventually("the segment is rolled over", || Some(last(name).0).filter(|next| next.number > uid.number));
    eventually("the third node has a replica of the next one", || stored_there(next));
}

/// Both replicas must hold every record, so the segment cannot be sealed until the failed one accepts writes again.
#[test]
#[ignore = "slow"]
fn two_replicas_restore_their_quorum_after_a_failed_fsync() {
    let errors = tempfile::NamedTempFile::new().expect("a file");
    let writer = errors.reopen().expect("exists");
    tracing_subscriber::fmt().with_max_level(tracing::Level::ERROR).with_writer(writer).init();
    let dirs = [tempdir().expect("a directory"), tempdir().expect("a directory")];
    let disk = Arc::new(FaultDisk::default());
    let failing = Platform { disk: Arc::clone(&disk) as _, ..Platform::default() };
    let nodes = Running::start_cluster_as(
        failover_config_in,
        &[Platform::default(), failing],
        &[dirs[0].path(), dirs[1].path()],
    );
    let mut client = nodes[0].client();
    for name in ["led here", "led there"].map(|name| name.replace(' ', "-")) {
        client.register(&name, TopicSettings::default()).expect("is registered");
        client.put(&name, b"a record").expect("is stored");
        disk.set(Fault::Flush { errno: libc::EIO });
        // It is answered only after the recovery.
        let mut waiting = RawClient::connect(nodes[0].node.client_address());
        waiting.send(format!("PUT {name} another"));
        let phase = || nodes[0].context().metadata.view(|state| state.named(&name).last().phase.clone());
        eventually("the segment is being recovered", || matches!(phase(), Phase::Sealing { .. }));
        disk.set(Fault::None);
        eventually("there is a leader again", || client.put(&name, b"one more").ok());
        // Otherwise the recovery has only given up, after half a minute. The file has the errors of other tests too.
        let errors = std::fs::read_to_string(errors.path()).expect("is text");
        assert!(!errors.lines().any(|line| line.contains(&name) && line.contains("failed to restore")), "{errors}");
    }
}
