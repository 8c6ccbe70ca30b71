//! Tests of `walrus_server::text::requests`.

use futures_util::FutureExt;
use walrus_client::protocol::Request;
use walrus_common::types::NodeId;
use walrus_server::text::requests::wait_at_gate;

use crate::nodes::{Running, eventually};

#[test]
fn a_leave_that_has_waited_spares_a_node_that_has_joined_meanwhile() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("temp dir"));
    let node = Running::start(1, dirs[0].path(), &[]);
    let stall = node.stall_metadata();
    eventually("the lease expires", || (!node.context().lease.is_valid()).then_some(()));
    let requests = [1, 2].map(|id| {
        let _runtime = node.runtime.enter();
        let request = Request::Leave { node_id: NodeId(id), lost: false };
        let mut waiting = Box::pin(wait_at_gate(node.broker(), request));
        assert!(waiting.as_mut().now_or_never().is_none());
        waiting
    });
    drop(stall);
    let _second = Running::start(2, dirs[1].path(), &[&node]);
    eventually("the first node has a lease", || node.context().lease.is_valid().then_some(()));
    assert_eq!(requests.map(|waiting| node.runtime.block_on(waiting).is_ok()), [true, false]);
}
