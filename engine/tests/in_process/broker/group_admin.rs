//! Tests of group offsets and reads under node failures, restarts and corruption.

use std::path::Path;
use std::sync::Arc;

use walrus_broker::forward::messages::BrokerRequest;
use walrus_broker::{Origin, RequestOptions, topics};
use walrus_common::platform::Platform;
use walrus_common::types::{Offset, PartitionId, SeekTo, SegmentUid, TopicSettings};
use walrus_config::Config;
use walrus_coordinators::groups::Committed;
use walrus_coordinators::internal_topic::GROUPS;
use walrus_metadata::state::State;
use walrus_testkit::timing::NEVER_MS;

use crate::nodes::{RECORDS, Running, eventually, failover_config_in};

const OPTIONS: RequestOptions =
    RequestOptions { origin: Origin::Client, reply_bytes_max: 1 << 20, leader_deadline: None, zero_copy: false };

/// The surviving nodes have no replica of the open segment, and would mistake its start for the high watermark.
#[test]
#[ignore = "slow"]
fn seeking_to_the_end_fails_while_the_partition_has_no_leader() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let mut nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    let settings = TopicSettings { replicas: Some(1), ..TopicSettings::default() };
    nodes[0].client().register("t", settings).expect("is registered");
    nodes[0].client().append("t", [b"a".as_slice(), b"b", b"c"]).expect("is stored");
    let leads = |state: &State| (state.named("t").id, state.named("t").last().leader);
    let (partition_id, leader) = nodes[0].context().metadata.view(leads);
    drop(nodes.remove(leader.0 as usize - 1));

    let broker = Arc::clone(nodes[0].broker());
    nodes[0].runtime.block_on(async {
        topics::register(&broker, GROUPS.name, GROUPS.settings(&broker.context)).await.expect("is registered");
        // The node that is gone keeps its lease, so it may still coordinate some groups.
        let is_served = |name: &str| broker.context.metadata.view(|state| state.named(name).last().leader != leader);
        let mut groups =
            ('a'..='z').map(String::from).map(|it| (broker.groups.partition_of(&it).expect("is there"), it));
        let (internal, group) = &groups.find(|(internal, _)| is_served(&internal.name)).expect("the others have some");
        let set = BrokerRequest::SetPosition { topic: &internal.name, group, partition_id, offset: Offset(2) };
        broker.handle(set, OPTIONS).await.expect("is stored");
        let seek = BrokerRequest::Seek { topic: "t", group, to: SeekTo::Last };
        broker.handle(seek, OPTIONS).await.expect_err("the partition has no leader");
        let positions = broker.positions(Some(group), OPTIONS).await.expect("are known");
        assert_eq!(positions[0].offsets[&partition_id], 2);
    });
}

/// Guards against waiting for each leaderless partition in turn.
#[test]
#[ignore = "slow"]
fn leaderless_partitions_do_not_delay_reads_from_the_others() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let config = |dir: &Path| Config { request_timeout_ms: NEVER_MS.into(), ..failover_config_in(dir) };
    let dirs = dirs.each_ref().map(tempfile::TempDir::path);
    let mut nodes = Running::start_cluster_as(config, &vec![Platform::default(); 3], &dirs);
    let settings = TopicSettings { replicas: Some(1), partitions: Some(6), ..TopicSettings::default() };
    let mut client = nodes[0].client();
    client.register("t", settings).expect("is registered");
    (0..6).for_each(|partition| client.put(&format!("t/{partition}"), b"x").expect("is stored"));
    drop(nodes.pop());
    for _ in 0..4 {
        assert!(client.get("t", Some("g")).expect("a partition with a leader is read").is_some());
    }
}

/// One incarnation of a single node that coordinates group `g`, which reads topic `t`.
struct TestCoordinator {
    node: Running,
    partition_id: PartitionId,
}

impl TestCoordinator {
    fn start(dir: &Path) -> Self {
        let node = Running::start(1, dir, &[]);
        node.client().register("t", TopicSettings::default()).expect("is registered");
        let partition_id = node.context().metadata.view(|state| state.named("t").id);
        let register = topics::register(node.broker(), GROUPS.name, GROUPS.settings(node.context()));
        let _is_there_already = node.runtime.block_on(register);
        TestCoordinator { node, partition_id }
    }

    fn commit(&self, offset: i64) {
        let committed = [(self.partition_id, Committed { offset, leader_epoch: None, metadata: String::new() })];
        let coordinator = self.node.broker().groups.of("g").expect("is there");
        let commit = coordinator.commit("g", None, &committed, None);
        self.node.runtime.block_on(commit).expect("is stored");
    }

    fn position(&self) -> u64 {
        let positions = self.node.broker().positions(Some("g"), OPTIONS);
        self.node.runtime.block_on(positions).expect("are known")[0].offsets[&self.partition_id] as u64
    }

    /// The first segment of the group's log.
    fn first_segment(&self) -> SegmentUid {
        let internal = self.node.broker().groups.partition_of("g").expect("is there");
        let number = self.node.context().metadata.view(|state| state.named(&internal.name).segments[0].number);
        SegmentUid { partition_id: internal.id, number }
    }
}

#[test]
fn the_group_log_is_compacted_even_if_no_incarnation_fills_a_segment() {
    let dir = tempfile::tempdir().expect("temp dir");
    for run in 0..4 {
        let coordinating = TestCoordinator::start(dir.path());
        // One more would fill a segment.
        (1..RECORDS as i64).for_each(|n| coordinating.commit(10 * run + n));
    }
    let coordinating = TestCoordinator::start(dir.path());
    assert_eq!(coordinating.position(), 39);
    eventually("the first segment is deleted", || (coordinating.first_segment().number > 1).then_some(()));
    assert_eq!(coordinating.position(), 39);
}

/// Otherwise the group's members would search for another coordinator forever.
#[test]
fn unrepairable_corruption_does_not_lock_a_group_out() {
    let dir = tempfile::tempdir().expect("temp dir");
    let coordinating = TestCoordinator::start(dir.path());
    coordinating.commit(1);
    let SegmentUid { partition_id, number } = coordinating.first_segment();
    drop(coordinating);
    TestCoordinator::start(dir.path()).commit(2);
    let path = dir.path().join("segments").join(format!("{partition_id:016x}-{number:010}.seg"));
    let mut bytes = std::fs::read(&path).expect("is there");
    let at = bytes.windows(9).position(|bytes| bytes == b"partition").expect("the first commit");
    bytes[at] ^= 1;
    std::fs::write(&path, bytes).expect("is written");
    assert_eq!(TestCoordinator::start(dir.path()).position(), 2);
}
