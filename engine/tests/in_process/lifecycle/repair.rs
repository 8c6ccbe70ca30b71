//! Tests of repair's bookkeeping.

use std::sync::{Arc, OnceLock};

use walrus_common::types::{Durability, Epoch, NodeId, SegmentUid, TopicSettings};
use walrus_lifecycle::repair::limits::Limits;
use walrus_lifecycle::repair::{Kind, Repair, TRAILING_TIMEOUT, check};
use walrus_metadata::state::{Phase, Replica, SegmentInfo};
use walrus_store::disk::faulty::FaultDisk;
use walrus_store::{SegmentSpec, SplitPolicy, Store, StoreConfig};

use crate::nodes::{RECORDS, Running, eventually};

/// Operators rely on this before they replace the next disk.
#[test]
fn an_incomplete_replica_counts_again_once_it_is_repaired() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let mut nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    let (mut client, mut third, mut attempts) = (nodes[0].client(), nodes.pop(), 0);
    let first = |name: &str| nodes[0].context().metadata.view(|state| state.named(name).segments[0].clone());
    let name = eventually("a segment is sealed without node 3", || {
        third.get_or_insert_with(|| Running::start(3, dirs[2].path(), &[&nodes[0]]));
        attempts += 1;
        let name = format!("t{attempts}");
        client.register(&name, TopicSettings::default()).expect("is registered");
        if first(&name).leader == NodeId(3) || first(&name).replicas.len() < 3 {
            return None;
        }
        client.put(&name, b"a record").expect("is stored");
        third = None;
        // Otherwise the leader expects node 3 to catch up.
        nodes.iter().flat_map(|node| node.log().led().all()).for_each(|(_, leading)| leading.pause_follower(NodeId(3)));
        (0..RECORDS).for_each(|_| client.put(&name, b"a record").expect("two nodes are enough"));
        eventually("the segment is sealed", || first(&name).is_sealed().then_some(()));
        // On a busy machine, a recovery may seal it instead, which drops node 3 from the replica set.
        (first(&name).incomplete == [NodeId(3)]).then_some(name)
    });
    let _back = Running::start(3, dirs[2].path(), &[&nodes[0]]);
    eventually("node 3 has completed its replica", || first(&name).incomplete.is_empty().then_some(()));
}

#[test]
fn a_follower_that_is_still_writing_the_end_of_a_sealed_segment_does_not_lag() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("temp dir"));
    let node = Running::start(1, dirs[0].path(), &[]);
    node.client().register("t", TopicSettings::default()).expect("is registered");
    let log = node.log();
    let partition = eventually("the topic is open", || log.partitions().get("t"));
    // The metadata does not list this segment, so the node's own repair task ignores it.
    let uid = SegmentUid { partition_id: partition.id, number: 99 };
    eventually("the backlog is initialized", || {
        log.incomplete_segments().insert(uid);
        log.incomplete_segments().contains(uid).then(|| log.incomplete_segments().remove(uid))
    });
    let open = log.context().metadata.view(|state| state.named("t").last().clone());
    let info = SegmentInfo { number: uid.number, phase: Phase::Sealed { count: 2, bytes: 2, at_ms: 1 }, ..open };
    let surviving = vec![Replica { node_id: NodeId(2), disk_id: "other".into() }];
    let repair = Repair { partition_id: partition.id, info, surviving, kind: Kind::Check, pin: OnceLock::new() };

    let disk = Arc::new(FaultDisk::default());
    let store = Store::open_on(StoreConfig::new(dirs[1].path()), Arc::clone(&disk) as _).expect("opens");
    let spec = SegmentSpec {
        uid,
        epoch: Epoch(1),
        durability: Durability::Synced,
        segment_entries: 10,
        segment_bytes: 1 << 20,
    };
    let segment = store.create(spec);
    segment.try_append(&[&b"x"[..]], SplitPolicy::AllOrNone).expect("is accepted");
    segment.wait_local_end_blocking(1).expect("is written");
    let hanging = disk.hang();
    segment.try_append(&[&b"x"[..]], SplitPolicy::AllOrNone).expect("is accepted");
    segment.start_writing();
    segment.end_at(2);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        let limits = Limits::new(1);
        let mut checked = std::pin::pin!(check(log, &limits, &partition, segment.clone(), &repair));
        let early = tokio::time::timeout(TRAILING_TIMEOUT / 2, &mut checked).await;
        drop(hanging);
        assert!(!log.incomplete_segments().contains(uid), "the node became unready");
        assert!(early.is_err(), "the check waits for the last batch");
        segment.wait_local_end_blocking(2).expect("is written");
        assert!(checked.await.expect("is verified"));
        assert!(!log.incomplete_segments().contains(uid));
    });
}
