//! Tests of `walrus_broker::status::snapshot`.

use std::sync::Arc;

use walrus_broker::status::Status;
use walrus_common::types::{NodeId, TopicSettings};
use walrus_metadata::state::{Command, Phase};

use crate::nodes::{RECORDS, Running, eventually};

#[test]
fn the_totals_of_a_topic_and_of_its_node_add_up() {
    /// A batch with one record of five bytes.
    const BATCH_BYTES: u64 = 73;
    let dir = tempfile::tempdir().expect("a directory");
    let node = Running::start(1, dir.path(), &[]);
    let mut client = node.client();
    client.register("t", TopicSettings::default()).expect("is registered");
    (0..2 * RECORDS + 3).for_each(|_| client.put("t", b"value").expect("is stored"));
    let info = node.context().metadata.view(|state| state.named("t").clone());
    let first = &info.segments[0];
    assert!(matches!(first.phase, Phase::Sealed { count: RECORDS, .. }));
    let loss = Command::RecordGap { uid: first.uid(info.id), replicas: first.replicas.clone(), records: 1..2 };
    node.runtime.block_on(node.context().metadata.propose(loss)).expect("is committed");

    let snapshot = eventually("the report is current", || {
        Some(node.runtime.block_on(Status::new(Arc::clone(node.broker())).snapshot()))
            .filter(|it| it.topics["t"].records == 2 * RECORDS + 2)
    });
    let (topic, totals) = (&snapshot.topics["t"], &snapshot.nodes[&NodeId(1)]);
    let bytes = (2 * RECORDS + 3) * BATCH_BYTES;
    assert_eq!((topic.partitions, topic.segments, topic.bytes, topic.losses, topic.incomplete), (1, 3, bytes, 1, 1));
    assert_eq!([topic.under_replicated_segments, topic.under_replicated, topic.unavailable, topic.failing], [0; 4]);
    assert_eq!((totals.leads, totals.segments, &topic.unhealthy[..]), (1, 3, &[0][..]));
}
