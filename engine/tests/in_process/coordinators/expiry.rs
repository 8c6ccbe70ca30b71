//! Tests which committed offsets expire if the user has set no retention.

use walrus_broker::topics;
use walrus_common::types::{Offset, TopicSettings};
use walrus_coordinators::groups::Committed;

use crate::nodes::{Running, eventually};

#[test]
fn an_offset_lasts_as_long_as_its_record_and_at_the_end_for_good() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Running::start(1, dir.path(), &[]);
    node.client().register("t", TopicSettings::default()).expect("is new");
    node.client().append("t", [b"a record".as_slice(); 9]).expect("is stored");
    node.runtime.block_on(node.broker().create_offsets_topic()).expect("is created");
    let id = node.log().partitions().get("t").expect("exists").id;
    let coordinator = |group| node.broker().groups.of(group).expect("exists");
    for (group, offset) in [("behind", 4), ("current", 9)] {
        let offsets = [(id, Committed { offset, leader_epoch: None, metadata: String::new() })];
        eventually("it is committed", || {
            node.runtime.block_on(coordinator(group).commit(group, None, &offsets, None)).is_ok()
        });
    }

    let is_kept = |group| {
        node.runtime.block_on(coordinator(group).maintain(u64::MAX)).expect("succeeds");
        node.runtime.block_on(coordinator(group).offsets(group)).expect("are known").contains_key(&id)
    };
    for (start, expected) in [(4, [true, true]), (9, [false, true])] {
        node.runtime.block_on(topics::delete_records(node.broker(), "t", Some(Offset(start)))).expect("deletes");
        assert_eq!(["behind", "current"].map(is_kept), expected, "the log starts at {start}");
    }
}
