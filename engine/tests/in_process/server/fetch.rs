//! Which partitions a fetch reads. The broker tests compare the answers.

use std::time::Duration;

use tokio::time::Instant;
use walrus_common::types::TopicSettings;
use walrus_context::access::Session;
use walrus_partitions::read::{Isolation, Reader};
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::fetch::Fetch;
use walrus_server::kafka::fetch::find::Finder;
use walrus_server::kafka::fetch::state::FetchState;
use walrus_server::kafka::messages::records::{FetchPartition, FetchRequest, FetchTopic};
use walrus_server::kafka::old_routes::OldRoutes;
use walrus_server::kafka::wire;
use walrus_server::reply_memory::ReplyMemory;

use crate::nodes::{Running, eventually};

/// Runs a full request for three partitions of `t` at offset 0. Returns the indexes and codes of those that it reads.
fn read_partitions(node: &Running, state: &mut FetchState) -> Vec<(i32, Code)> {
    let partition = |partition| FetchPartition {
        partition,
        current_leader_epoch: -1,
        fetch_offset: 0,
        last_fetched_epoch: -1,
        log_start_offset: -1,
        partition_max_bytes: 1000,
    };
    let topic = wire::Reader::new(b"\0\x01t").read().expect("a name");
    let request = FetchRequest {
        replica_id: -1,
        max_wait_ms: 0,
        min_bytes: 1,
        max_bytes: 1000,
        isolation_level: 0,
        session_id: 0,
        session_epoch: -1,
        topics: vec![FetchTopic { topic, topic_id: 0, partitions: (0..3).map(partition).collect() }],
        forgotten_topics_data: Vec::new(),
        rack_id: "",
    };
    state.replace(&request);
    let mut fetch = Fetch {
        broker: node.broker(),
        state,
        finder: Finder::new(node.broker(), Session::open(), false),
        max_wait: Duration::ZERO,
        deadline: Instant::now(),
        min_bytes: 1,
        max_bytes: 1000,
        isolation: Isolation::ReadUncommitted,
        zero_copy: false,
        hides_markers: true,
        reader: Reader::KafkaConsumer,
        old_routes: OldRoutes::Rejected,
        reports: None,
        referable: None,
        replies: node.broker().memory.replies.share(None),
        memory: ReplyMemory::default(),
        waited: Duration::ZERO,
    };
    let found = node.runtime.block_on(fetch.read_changed(true));
    state.finish();
    found.iter().map(|(slot, found)| (state.entry(*slot).index, found.code)).collect()
}

#[test]
fn only_changed_partitions_are_read_while_the_lease_lasts() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Running::start(1, dir.path(), &[]);
    let mut client = node.client();
    client.register("t", TopicSettings { partitions: Some(3), ..TopicSettings::default() }).expect("is registered");
    let mut state = FetchState::default();
    assert_eq!(read_partitions(&node, &mut state).len(), 3);
    eventually("all are idle", || read_partitions(&node, &mut state).is_empty());

    client.register("other", TopicSettings::default()).expect("is registered");
    client.put("t/1", b"x").expect("is stored");
    assert_eq!(read_partitions(&node, &mut state), [(1, Code::None)]);

    node.context().lease.revoke();
    assert_eq!(read_partitions(&node, &mut state), [0, 1, 2].map(|index| (index, Code::NotLeaderOrFollower)));
}
