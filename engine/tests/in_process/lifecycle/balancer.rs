//! Tests of `walrus_lifecycle::balancer`.

use std::sync::Arc;

use walrus_common::collections::CollectOrdered;
use walrus_common::platform::Platform;
use walrus_common::types::{HandoverCause, NodeId, TopicSettings};
use walrus_lifecycle::balancer;
use walrus_metadata::balance::Handover;
use walrus_partitions::partition::AppendState;
use walrus_store::disk::faulty::FaultDisk;

use crate::nodes::{Running, eventually, failover_config_in};

#[test]
fn a_move_for_pressure_does_not_stop_the_writers_while_metadata_writes_are_slow() {
    let dir = tempfile::tempdir().expect("temp dir");
    let disk = Arc::new(FaultDisk::default());
    let platform = Platform { disk: Arc::<FaultDisk>::clone(&disk), ..Platform::default() };
    let node = Running::launch(failover_config_in(dir.path()), platform, None);
    node.client().register("t", TopicSettings::default()).expect("is registered");
    node.client().put("t", b"a record").expect("is stored");
    let partition = node.log().partitions().get("t").expect("is there");
    let segment = partition.last_at();
    let request_move = || {
        let handover = Handover { segment, to: vec![NodeId(1)], cause: HandoverCause::Pressure };
        node.runtime
            .block_on(balancer::request(node.log(), [(NodeId(1), vec![handover])].into_iter().collect_ordered()))
    };

    let hang = disk.hang();
    let mut client = node.client();
    let write = std::thread::spawn(move || client.put("t", b"waits for the disk"));
    eventually("the disk counts as slow", || node.context().metadata.is_any_node_slow().then_some(()));
    let stall = node.stall_metadata();
    assert!(!request_move());
    assert!(matches!(partition.chain().writing, AppendState::Open));

    drop((stall, hang));
    let _ = write.join().expect("the write ends");
    eventually("the move takes place", || (request_move() && partition.last_at() != segment).then_some(()));
}
