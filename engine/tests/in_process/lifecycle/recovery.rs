//! Tests of the decisions that recovery makes from fence responses.

use walrus_common::types::NodeId;
use walrus_lifecycle::recovery::{Recovery, write_back};
use walrus_store::SegmentSpec;

/// Three of five records were written back before the recoverer restarted.
#[test]
fn an_interrupted_write_back_is_resumed() {
    use walrus_common::types::TopicSettings;

    use crate::nodes::{Running, eventually};

    let dirs = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
    let nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
    let mut client = nodes[0].client();
    client.register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() }).expect("is registered");
    // Large records force several requests.
    (0..5).for_each(|_| client.put("t", &vec![b'x'; 700 << 10]).expect("is stored"));
    let partition = |node: &Running| eventually("it knows the topic", || node.log().partitions().get("t"));
    let leader = eventually("a node leads", || nodes.iter().position(|node| partition(node).is_led_here()));
    let segment = partition(&nodes[leader]).chain().last().segment.clone().expect("is led here");
    let spec = SegmentSpec { epoch: segment.spec().epoch.next(), ..*segment.spec() };
    let recovery = Recovery { spec, replicas: Vec::new(), write_quorum: 1 };
    let (source, target) = (NodeId(leader as u64 + 1), NodeId(2 - leader as u64));
    let write_up_to = |count| {
        let copied = write_back::transfer(nodes[leader].log(), &recovery, source, target, 0, count);
        nodes[leader].runtime.block_on(copied).expect("is copied")
    };
    write_up_to(3);
    assert_eq!(write_up_to(5).node_id, target);
}
