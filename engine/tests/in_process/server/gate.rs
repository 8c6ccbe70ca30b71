//! Tests of `walrus_server::gate`.

use std::time::Duration;

use walrus_common::platform::Platform;

use crate::nodes::{Running, eventually, failover_config_in};

#[test]
#[ignore = "slow"]
fn requests_to_a_stalled_single_node_wait_instead_of_being_rejected() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::launch(failover_config_in(dir.path()), Platform::default(), None);
    let stall = node.stall_metadata();
    eventually("the lease expires", || (!node.context().lease.is_valid()).then_some(()));
    node.runtime.block_on(async {
        let mut gate = std::pin::pin!(walrus_server::gate::wait_for_lease(node.context()));
        let during_stall = tokio::time::timeout(Duration::from_secs(4), &mut gate).await;
        assert!(during_stall.is_err(), "the request must wait beyond the isolation timeout");
        drop(stall);
        assert!(gate.await);
    });
}
