//! Tests of `walrus_server::kafka::fetch::read`.

use std::time::Duration;

use walrus_common::types::TopicSettings;
use walrus_partitions::partition::AppendState;
use walrus_partitions::read::{Isolation, Reader};
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::fetch::ROLLOVER_TIMEOUT;
use walrus_server::kafka::fetch::read::{Position, read};
use walrus_server::kafka::leader_wait::LeaderWait;
use walrus_server::kafka::old_routes::OldRoutes;

use crate::nodes::{RECORDS, Running, eventually};

/// A former leader has the sealed records, but would report the end of those as the high watermark.
#[test]
fn only_the_leader_serves_consumers_even_from_a_sealed_segment() {
    let dirs = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
    let nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
    let mut client = nodes[0].client();
    client.register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() }).expect("is registered");
    let knows_second_segment = |node: &Running| node.log().partitions().get("t").filter(|it| it.segment_count() == 2);
    (0..RECORDS).for_each(|_| client.put("t", b"x").expect("is stored"));
    let partitions: Vec<_> =
        nodes.iter().map(|node| eventually("it rolls over", || knows_second_segment(node))).collect();
    client.put("t", b"x").expect("is stored");
    let leader = partitions.iter().position(|partition| partition.is_led_here()).expect("a node leads");
    let end = RECORDS as i64 + 1;
    for isolation in [Isolation::ReadUncommitted, Isolation::ReadCommitted] {
        for offset in [0, end - 1] {
            let wanted = Position { offset, max_bytes: 1, isolation };
            let fetch = |at: usize| {
                let leader_wait = LeaderWait::new(ROLLOVER_TIMEOUT, 1, OldRoutes::Rejected);
                let reading = read(
                    nodes[at].broker(),
                    &partitions[at],
                    wanted,
                    Some(1),
                    leader_wait,
                    false,
                    Reader::KafkaConsumer,
                );
                let found = nodes[at].runtime.block_on(reading);
                (found.code, found.offsets.high_watermark, found.offsets.last_stable_offset)
            };
            assert_eq!(fetch(1 - leader), (Code::NotLeaderOrFollower, -1, -1));
            eventually("the leader serves it", || fetch(leader) == (Code::None, end, end));
        }
    }
}

/// On a slow disk, the error made librdkafka pause for longer than the rollover took.
#[test]
fn a_fetch_outwaits_a_slow_rollover_but_not_a_stuck_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Running::start_cluster(&[dir.path()]).remove(0);
    node.client().register("t", TopicSettings::default()).expect("is registered");
    node.client().put("t", b"x").expect("is stored");
    let partition = node.log().partitions().get("t").expect("exists");

    let wanted = Position { offset: 1, max_bytes: 1, isolation: Isolation::ReadUncommitted };
    for (afterwards, expected) in
        [(AppendState::Open, Code::None), (AppendState::RollingOver, Code::NotLeaderOrFollower)]
    {
        partition.set_append_state(AppendState::RollingOver);
        // The usual wait for a leader is already over.
        let leader_wait = LeaderWait::new(Duration::ZERO, 2, OldRoutes::Rejected);
        let reading = read(node.broker(), &partition, wanted, Some(1), leader_wait, false, Reader::KafkaConsumer);
        let ending = async { partition.set_append_state(afterwards) };
        let (found, ()) = node.runtime.block_on(async { tokio::join!(biased; reading, ending) });
        assert_eq!(found.code, expected);
    }
    partition.set_append_state(AppendState::Open);
}

#[test]
#[ignore = "slow"]
fn a_leader_serves_consumers_while_its_recovery_waits_for_replicas() {
    let dirs = [(); 5].map(|()| tempfile::tempdir().expect("a directory"));
    let mut nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    let settings = TopicSettings { replicas: Some(3), ..TopicSettings::default() };
    nodes[0].client().register("t", settings).expect("creates the topic");
    eventually("the topic takes writes", || nodes[0].client().put("t", b"x").ok());
    let id = nodes[0].log().partitions().get("t").expect("exists").id;
    let last = nodes[0].context().metadata.view(|state| state.partition_by_id(id).expect("exists").last().clone());
    nodes.retain(|node| {
        let node_id = node.context().config.node_id;
        node_id == last.leader || last.replicas.iter().all(|replica| replica.node_id != node_id)
    });
    let leader = nodes.iter().find(|node| node.context().config.node_id == last.leader).expect("is running");
    let partition = leader.log().partitions().by_id(id).expect("exists");
    assert!(leader.client().put("t", b"y").is_err(), "the write quorum is gone");

    let wanted = Position { offset: 0, max_bytes: 1, isolation: Isolation::ReadUncommitted };
    let fetch = || {
        let leader_wait = LeaderWait::new(ROLLOVER_TIMEOUT, 1, OldRoutes::Rejected);
        leader.runtime.block_on(read(
            leader.broker(),
            &partition,
            wanted,
            Some(1),
            leader_wait,
            false,
            Reader::KafkaConsumer,
        ))
    };
    eventually("the recovery begins", || leader.log().is_recovering(&partition));
    eventually("the leader serves the record", || fetch().offsets.high_watermark == 1);
    assert!(leader.log().is_recovering(&partition));
}
