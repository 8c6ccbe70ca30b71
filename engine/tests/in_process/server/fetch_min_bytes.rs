//! Tests of `walrus_server::kafka::fetch::min_bytes`.

use walrus_common::types::{Offset, TopicSettings};
use walrus_partitions::partition::Route;
use walrus_partitions::read::{Isolation, Reader};
use walrus_server::kafka::fetch::min_bytes::Unread;

use crate::nodes::{Running, eventually};

#[test]
fn only_a_nearby_consumer_keeps_waiting_at_a_follower() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    nodes[0].client().register("t", TopicSettings::default()).expect("is registered");
    nodes[0].client().put("t", b"x").expect("is stored");
    let unread = eventually("the follower has the record", || {
        let mut partitions = nodes.iter().filter_map(|node| node.log().partitions().get("t"));
        Unread::new(partitions.find(|it| matches!(it.route(), Route::Node(_)))?, Offset(1), 100)
    });
    let readers = [Reader::KafkaConsumer, Reader::NearbyConsumer];
    assert_eq!(readers.map(|reader| unread.measure(Isolation::ReadUncommitted, reader)), [None, Some(0)]);
}
