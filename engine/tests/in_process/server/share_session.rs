//! Tests of `walrus_server::kafka::share::session`.

use std::collections::BTreeMap;

use walrus_broker::share_groups::{Exchange, ShareSession};
use walrus_common::records::RecordFormat;
use walrus_context::access::Session;
use walrus_server::kafka::share::session::KeptSession;

#[test]
fn the_permission_on_the_group_is_checked_again_after_an_exchange() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = crate::nodes::Running::start(1, dir.path(), &[]);
    let session = ShareSession::new(node.broker(), "q", "a", RecordFormat::Kafka);
    let kept = KeptSession { session, next_epoch: 1, fetched: BTreeMap::new(), lock_ms: 0, memory: None };
    let exchange = Exchange::default();
    let sessions = [Session::open(), Session::without_permissions()];
    assert_eq!(sessions.map(|session| kept.is_allowed(&session, &exchange)), [true, false]);
}
