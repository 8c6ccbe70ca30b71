//! Positions of groups, whatever becomes of their coordinators.

use std::path::Path;
use std::time::Duration;

use walrus_common::types::{SegmentUid, TopicSettings};

use super::*;
use crate::broker::topics;
use crate::groups::kafka;
use crate::node::test_nodes::{RECORDS, Running, eventually};

const ASKER: RequestContext = RequestContext { origin: Origin::Client, reply_bytes_max: 1 << 20, patience: None };

/// The others have no copy of what is open, and would take the end for its start.
#[test]
fn no_group_is_moved_to_the_end_while_nobody_knows_it() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let mut nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    let settings = TopicSettings { replicas: Some(1), ..TopicSettings::default() };
    nodes[0].client().register("t", settings).expect("is registered");
    nodes[0].client().append("t", [b"a".as_slice(), b"b", b"c"]).expect("is taken");
    let leads = |state: &State| (state.topics["t"].id, state.topics["t"].last().leader);
    let (partition_id, leader) = nodes[0].log().metadata.view(leads);
    drop(nodes.remove(leader as usize - 1));

    let broker = Arc::clone(nodes[0].broker());
    nodes[0].runtime.block_on(async {
        topics::register(&broker, kafka::TOPIC, kafka::topic_settings()).await.expect("is registered");
        let internal = broker.consumers.partition_of("g").expect("is there");
        let set = BrokerRequest::SetPosition { topic: &internal.name, group: "g", partition_id, offset: Offset(2) };
        broker.ask(set, ASKER).await.expect("is stored");
        let seek = BrokerRequest::Seek { topic: "t", group: "g", to: SeekTo::Last };
        broker.ask(seek, ASKER).await.expect_err("nobody leads the topic");
        let positions = broker.positions(Some("g"), ASKER).await.expect("are known");
        assert_eq!(positions[0].offsets[&partition_id], 2);
    });
}

/// Each of them would be waited for, one after the other.
#[test]
fn partitions_without_a_leader_hold_up_no_record_of_the_others() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let mut nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    let settings = TopicSettings { replicas: Some(1), partitions: Some(6), ..TopicSettings::default() };
    let mut client = nodes[0].client();
    client.register("t", settings).expect("is registered");
    (0..6).for_each(|partition| client.put(&format!("t/{partition}"), b"x").expect("is taken"));
    drop(nodes.pop());
    let began = Instant::now();
    let (mut read, patience) = (0, Duration::from_millis(nodes[0].log().config.write_wait_ms));
    while client.get("t", Some("g")).is_ok_and(|record| record.is_some()) {
        read += 1;
        assert!(began.elapsed() < patience, "{read} records");
    }
    assert_eq!(read, 4);
}

/// A node with a group that has read up to somewhere in topic `t`, in a run of its own.
struct Coordinating {
    node: Running,
    partition_id: u64,
}

impl Coordinating {
    fn start(dir: &Path) -> Self {
        let node = Running::start(1, dir, &[]);
        node.client().register("t", TopicSettings::default()).expect("is registered");
        let partition_id = node.log().metadata.view(|state| state.topics["t"].id);
        let register = topics::register(node.broker(), kafka::TOPIC, kafka::topic_settings());
        let _is_there_already = node.runtime.block_on(register);
        Coordinating { node, partition_id }
    }

    fn commit(&self, offset: i64, note_bytes: usize) {
        let committed = [(self.partition_id, Committed { offset, note: "x".repeat(note_bytes) })];
        let coordinator = self.node.broker().consumers.of("g").expect("is there");
        let commit = coordinator.commit("g", None, &committed);
        self.node.runtime.block_on(commit).expect("is stored");
    }

    fn position(&self) -> u64 {
        let positions = self.node.broker().positions(Some("g"), ASKER);
        self.node.runtime.block_on(positions).expect("are known")[0].offsets[&self.partition_id] as u64
    }

    /// The first segment of the group's log.
    fn first_segment(&self) -> SegmentUid {
        let internal = self.node.broker().consumers.partition_of("g").expect("is there");
        let number = self.node.log().metadata.view(|state| state.topics[&*internal.name].segments[0].number);
        SegmentUid { partition_id: internal.id, number }
    }
}

#[test]
fn the_log_of_groups_is_written_anew_though_no_run_fills_a_segment() {
    let dir = tempfile::tempdir().expect("temp dir");
    for run in 0..4 {
        let coordinating = Coordinating::start(dir.path());
        // One more would fill a segment.
        (1..RECORDS as i64).for_each(|n| coordinating.commit(10 * run + n, 1 << 20));
    }
    let coordinating = Coordinating::start(dir.path());
    assert_eq!(coordinating.position(), 39);
    eventually("what was written first is gone", || (coordinating.first_segment().number > 1).then_some(()));
    assert_eq!(coordinating.position(), 39);
}

/// Its members would look for another coordinator for ever.
#[test]
fn damage_that_no_copy_makes_good_locks_no_group_out() {
    let dir = tempfile::tempdir().expect("temp dir");
    let coordinating = Coordinating::start(dir.path());
    coordinating.commit(1, 0);
    let SegmentUid { partition_id, number } = coordinating.first_segment();
    drop(coordinating);
    Coordinating::start(dir.path()).commit(2, 0);
    let path = dir.path().join("segments").join(format!("{partition_id:016x}-{number:010}.seg"));
    let mut bytes = std::fs::read(&path).expect("is there");
    let at = bytes.windows(9).position(|bytes| bytes == b"Committed").expect("the first position");
    bytes[at] ^= 1;
    std::fs::write(&path, bytes).expect("is damaged");
    assert_eq!(Coordinating::start(dir.path()).position(), 2);
}
