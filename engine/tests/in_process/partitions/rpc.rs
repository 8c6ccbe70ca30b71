//! Tests of `walrus_partitions::rpc`.

use std::sync::Arc;

use bytes::Bytes;
use walrus_common::types::{Durability, Epoch, NodeId, TopicSettings};
use walrus_partitions::replication::messages::Spec;
use walrus_partitions::rpc::messages::{FenceReply, ReplicaRequest, ReplicaResponse};
use walrus_partitions::rpc::read_ahead::ReadAhead;
use walrus_partitions::rpc::{answer, call};
use walrus_store::{Certainty, SegmentSpec, Store, StoreConfig};

use crate::nodes::{Running, eventually};

/// A replaced node can come back with its old disk. It never obtains a lease.
#[test]
fn a_node_without_a_lease_does_not_report_other_disks_as_lost() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    node.client().register("t", TopicSettings::default()).expect("is registered");
    let log = node.log();
    let last = log.partitions().get("t").expect("is there").chain().last().segment.clone().expect("is led here");
    let spec = Spec::from(*last.spec());
    let ask = |call: ReplicaRequest| node.runtime.block_on(answer(log, call, &Bytes::new())).0;
    let next_intact = || ask(ReplicaRequest::NextIntact { spec, disk_id: "another".into(), from: 0 });
    let fenced = || ask(ReplicaRequest::Fence { segments: vec![(spec, "another".into())] });
    assert!(matches!(next_intact(), ReplicaResponse::NextIntact(None)));
    assert!(matches!(fenced(), ReplicaResponse::Fenced(answers) if answers == [Ok(FenceReply::Unknown)]));
    log.context().lease.revoke();
    assert!(matches!(next_intact(), ReplicaResponse::Failed { .. }));
    assert!(matches!(fenced(), ReplicaResponse::Fenced(answers) if answers == [Err(Epoch::NONE)]));
}

/// The power fails twice: first while a partition is idle, and again after its next segment was opened but before
/// any node has marked that segment as clean.
#[test]
fn the_successor_of_a_recovered_segment_does_not_start_out_suspect() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    let settings = TopicSettings { durability: Some(Durability::PageCache), ..TopicSettings::default() };
    node.client().register("t", settings).expect("is registered");
    let log = node.log();
    let last = log.partitions().get("t").expect("is there").chain().last().segment.clone().expect("is led here");
    let spec = SegmentSpec { epoch: last.spec().epoch.next(), ..*last.spec() };
    let fence = ReplicaRequest::Fence { segments: vec![(spec.into(), log.local_replica().disk_id.clone())] };
    let (reply, _) = node.runtime.block_on(call(log, NodeId(1), fence, &Bytes::new())).expect("a response");
    assert!(matches!(reply, ReplicaResponse::Fenced(answers) if answers[0].is_ok()));
    drop((last, node));

    // Simulate a power failure: an unclean shutdown followed by a new boot id.
    let store = eventually("the directory is free", || Store::open(StoreConfig::new(dir.path())).ok());
    let identity = dir.path().join("store.json");
    let left = std::fs::read_to_string(&identity).expect("is there");
    drop(store);
    let boot = walrus_common::platform::Platform::default().disk.boot_id();
    assert!(left.contains(boot.trim()));
    std::fs::write(&identity, left.replace(boot.trim(), "another-boot")).expect("is written");

    let store = Store::open(StoreConfig::new(dir.path())).expect("opens");
    let next = SegmentSpec { uid: spec.uid.next(), ..spec };
    let (next, _) = store
        .open_replica(next, Arc::<walrus_partitions::replication::local_replicas::Reports>::default())
        .expect("opens");
    let standing = store.fence(&[(next, Epoch(9))]).expect("is fenced").remove(0).expect("is the newest");
    assert_eq!(standing.certainty, Certainty::Exact);
}

#[test]
fn reads_that_are_in_flight_together_return_consecutive_batches() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    let mut client = node.client();
    let settings = TopicSettings { segment_entries: Some(100), ..TopicSettings::default() };
    client.register("t", settings).expect("is registered");
    (0..20).for_each(|_| client.put("t", b"record").expect("is stored"));
    let log = node.log();
    let last = log.partitions().get("t").expect("is there").chain().last().segment.clone().expect("is led here");

    // Each response has one batch.
    let mut ahead = ReadAhead::new(NodeId(1), Spec::from(*last.spec()), 1);
    let mut read = |from, requests| {
        let end_index = node.runtime.block_on(ahead.read(log, from, requests)).map(|(_, end_index)| end_index);
        (end_index, ahead.is_active())
    };
    (0..8).for_each(|from| assert_eq!(read(from, 4), (Some(from + 1), true)));
    assert_eq!([8, 9, 10].map(|from| read(from, 1)), [(Some(9), true), (Some(10), true), (Some(11), false)]);

    assert_eq!(read(15, 4), (Some(16), true), "the pooled connection forgets its position");
    assert_eq!(read(2, 4), (Some(3), true), "the responses in flight are dropped");
    assert_eq!(read(20, 4), (None, false), "the source has no more");
}
