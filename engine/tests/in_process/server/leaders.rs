//! Tests of `walrus_server::kafka::leaders`.

use walrus_context::access::Session;
use walrus_server::kafka::leaders::Hints;

#[test]
fn a_node_never_sends_a_client_to_itself() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = crate::nodes::Running::start(1, dir.path(), &[]);
    node.client().register("t", walrus_common::types::TopicSettings::default()).expect("is registered");
    let id = node.log().partitions().get("t").expect("exists").id;
    assert!(Hints::default().find(node.context(), &Session::open(), "default", id).is_none());
}
