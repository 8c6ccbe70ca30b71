//! Tests of `walrus_server::kafka::lookup`.

use std::pin::pin;
use std::task::{Context, Waker};

use walrus_server::kafka::lookup::Lookup;

use crate::nodes::Running;

#[test]
fn only_the_first_unknown_name_waits_for_the_cluster() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    let mut lookup = Lookup::default();
    assert!(node.runtime.block_on(lookup.partition(node.log(), "a")).is_err());
    let _stalled = node.stall_metadata();
    let _entered = node.runtime.enter();
    let is_ready = |lookup: &mut Lookup| {
        pin!(lookup.partition(node.log(), "b")).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    };
    assert!(is_ready(&mut lookup) && !is_ready(&mut Lookup::default()));
}
