//! Tests of `walrus_lifecycle::reconfigure`.

use std::path::Path;

use walrus_broker::settings::Change;
use walrus_broker::topics;
use walrus_common::types::{Durability, TopicSettings};
use walrus_metadata::state::segment_spec::segment_spec;

use crate::nodes::{Running, eventually};

#[test]
fn records_written_after_a_change_have_the_new_durability_and_earlier_segments_keep_theirs() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let nodes = Running::start_cluster(&dirs.each_ref().map(|dir| dir.path() as &Path));
    let mut client = nodes[0].client();
    let settings = TopicSettings { durability: Some(Durability::PageCache), ..TopicSettings::default() };
    client.register("t", settings).expect("is registered");
    client.put("t", b"first").expect("is stored");
    for (node, value) in nodes.iter().zip(["1", "9223372036854775807", "5"]) {
        let changes = [Change::set("flush.messages", Some(value))];
        eventually("the setting is changed", || {
            node.runtime.block_on(topics::configure(node.broker(), "t", &changes, false)).ok()
        });
        client.put("t", value.as_bytes()).expect("is stored");
    }
    let log = nodes[0].log();
    nodes[0].runtime.block_on(log.catch_up()).expect("there is a quorum");
    let durabilities = log.context().metadata.view(|state| {
        let (info, config) = (state.named("t"), &state.topics["t"].config);
        [0, 1, 2, 3].map(|offset| {
            let segment = info.segments.iter().rfind(|segment| segment.base_offset.0 <= offset);
            segment_spec(info.id, config, segment.expect("the record has a segment")).durability
        })
    });
    assert_eq!(durabilities, [Durability::PageCache, Durability::Synced, Durability::PageCache, Durability::Synced]);
}
