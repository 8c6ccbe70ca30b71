//! Kafka consumers are referred to a follower in their rack, or to the holder of a sealed segment (KIP-392).

use std::net::TcpStream;

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::RecordBatchDecoder;
use walrus_testkit::cluster::{Cluster, Network};
use walrus_testkit::eventually;
use walrus_testkit::frames::name;
use walrus_testkit::timing::{FAILOVER, SLOW_FAILOVER};
use walrus_testkit::transactions::rack_of;

use crate::support::kafka_client::{call, configure, connect, connect_as_known_client};
use crate::support::transactional_load::TransactionalLoad;

const OFFSET_OUT_OF_RANGE: i16 = 1;
const NOT_LEADER_OR_FOLLOWER: i16 = 6;

fn three_racks(flags: &[&str]) -> Cluster {
    start_in_racks(Cluster::prepare_here(3, flags))
}

fn start_in_racks(mut cluster: Cluster) -> Cluster {
    for id in cluster.ids() {
        cluster.node_mut(id).flags.extend(["--rack".to_owned(), rack_of(id)]);
    }
    cluster.start_all_fresh();
    cluster
}

/// A connection that fetches partition 0 of a topic in a fetch session.
struct Consumer {
    stream: TcpStream,
    topic: String,
    rack: String,
    session_id: i32,
    epoch: i32,
}

impl Consumer {
    fn new(cluster: &Cluster, node: u64, rack: &str) -> Self {
        let stream = connect_as_known_client(&cluster.node(node).client_address()).expect("connects");
        Consumer { stream, topic: "t".to_owned(), rack: rack.to_owned(), session_id: 0, epoch: 0 }
    }

    /// Returns `None` if the partition has no news.
    fn poll(&mut self, offset: i64, wait_ms: i32) -> Option<PartitionData> {
        let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
        let request = FetchRequest::default()
            .with_max_wait_ms(wait_ms)
            .with_min_bytes(1)
            .with_session_id(self.session_id)
            .with_session_epoch(self.epoch)
            .with_rack_id(StrBytes::from_string(self.rack.clone()))
            .with_topics(vec![FetchTopic::default().with_topic(name(&self.topic)).with_partitions(vec![partition])]);
        let mut response = call(&mut self.stream, &request, 11).expect("is answered");
        assert_eq!(response.error_code, 0);
        self.session_id = response.session_id;
        self.epoch += 1;
        response.responses.pop()?.partitions.pop()
    }

    /// Returns the error code, the preferred replica and the offsets of the records.
    fn fetch(&mut self, offset: i64, wait_ms: i32) -> (i16, Option<u64>, Vec<i64>) {
        let Some(data) = self.poll(offset, wait_ms) else { return (0, None, Vec::new()) };
        let batches = RecordBatchDecoder::decode_all(&mut data.records.unwrap_or_default()).expect("batches");
        let offsets = batches.iter().flat_map(|batch| &batch.records).map(|record| record.offset);
        (data.error_code, data.preferred_read_replica.0.try_into().ok(), offsets.filter(|at| *at >= offset).collect())
    }
}

fn put(cluster: &Cluster, node: u64) {
    cluster.client(node).put("t", b"x").expect("is stored");
}

fn fetched_bytes(cluster: &Cluster, node: u64, hop: &str, rack: &str) -> u64 {
    let (_, page) = cluster.node(node).admin_get("/metrics").expect("is served");
    let series = format!("walrus_fetch_bytes_total{{hop=\"{hop}\",rack=\"{rack}\"}} ");
    page.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).expect("is exported")
}

#[test]
fn the_leader_names_a_live_follower_in_the_rack_and_alone_rejects_offsets() {
    let mut cluster = three_racks(&[FAILOVER]);
    cluster.register("t", &[]);
    put(&cluster, 1);
    let leader = cluster.leader(1, "t");
    let follower = cluster.other_than(&[leader, cluster.raft_leader()]);
    let rack = rack_of(follower);
    let served = (0, None, vec![0]);
    let sent_by_leader = || fetched_bytes(&cluster, leader, "client", "other");
    // The leader serves each attempt itself until the follower is in sync.
    let (mut redirected, sent_before) = eventually("the follower is named", || {
        let (mut consumer, sent_before) = (Consumer::new(&cluster, leader, &rack), sent_by_leader());
        (consumer.fetch(0, 0) == (0, Some(follower), vec![])).then_some((consumer, sent_before))
    });
    assert_eq!(sent_by_leader(), sent_before);
    assert_eq!(redirected.fetch(0, 0), served, "a consumer that comes back without progress is served");
    assert!(sent_by_leader() > sent_before);
    assert_eq!(redirected.fetch(1, 60_000), (0, Some(follower), vec![]), "a redirect does not wait for records");
    assert_eq!(redirected.fetch(2, 0).0, OFFSET_OUT_OF_RANGE);

    for other in ["", "no-such-rack", &rack_of(leader)] {
        assert_eq!(Consumer::new(&cluster, leader, other).fetch(0, 0), served);
        assert_eq!(Consumer::new(&cluster, follower, other).fetch(0, 0).0, NOT_LEADER_OR_FOLLOWER);
    }
    let mut nearby = Consumer::new(&cluster, follower, &rack);
    eventually("the follower serves", || (nearby.fetch(0, 1000) == served).then_some(()));
    assert!(fetched_bytes(&cluster, follower, "client", "same") > 0);
    assert_eq!(nearby.fetch(2, 0).0, NOT_LEADER_OR_FOLLOWER);

    cluster.node_mut(follower).kill();
    let is_served = || Consumer::new(&cluster, leader, &rack).fetch(0, 0) == served;
    eventually("a dead follower is not named", || is_served().then_some(()));
}

#[test]
fn a_consumer_stays_at_its_node_while_the_leader_rotates_until_the_topic_is_deleted() {
    let cluster = three_racks(&["--max-segment-entries", "5"]);
    cluster.register("t", &[]);
    let mut consumer = Consumer::new(&cluster, 1, &rack_of(1));
    let mut errors = 0;
    for offset in 0..40 {
        // The entry is idle first, so the record must end a wait.
        errors += usize::from(consumer.fetch(offset, 0).0 != 0);
        put(&cluster, 2);
        eventually("the record arrives", || {
            let (code, preferred, offsets) = consumer.fetch(offset, 1000);
            assert!(matches!(code, 0 | NOT_LEADER_OR_FOLLOWER) && preferred.is_none(), "{code}, {preferred:?}");
            errors += usize::from(code != 0);
            (offsets == [offset]).then_some(())
        });
    }
    // A rollover on a busy machine can outlast a fetch's wait for it.
    assert!(errors < 4, "8 rollovers sent the consumer away {errors} times");

    eventually("the consumer is idle", || consumer.poll(40, 0).is_none().then_some(()));
    cluster.client(2).delete("t").expect("is deleted");
    eventually("the consumer gets an error", || (consumer.fetch(40, 1000).0 == 3).then_some(()));
}

#[test]
fn a_follower_that_is_cut_off_from_the_leader_sends_its_idle_consumer_back() {
    let Some(network) = Network::build(3) else { return };
    // The cluster may exclude the leader, and the follower would be in sync with its successor. The long lease keeps
    // the leader in place until the follower has noticed the cut.
    let cluster = start_in_racks(Cluster::prepare_on(&network, 3, &["--lease-timeout-ms", "20000"]));
    let controller = cluster.raft_leader();
    let topic = cluster.register_led_by(&[], |leader| leader != controller);
    let leader = cluster.leader(1, &topic);
    // Both can still reach the Raft leader.
    let follower = cluster.other_than(&[leader, controller]);
    let mut consumer = Consumer { topic, ..Consumer::new(&cluster, follower, &rack_of(follower)) };
    eventually("the consumer is idle", || consumer.poll(0, 0).is_none().then_some(()));
    network.cut(leader, follower);
    eventually("it is sent back", || (consumer.fetch(0, 500).0 == NOT_LEADER_OR_FOLLOWER).then_some(()));
    network.heal();
    eventually("it is served again", || (consumer.fetch(0, 0).0 == 0).then_some(()));
}

#[test]
fn a_sealed_segment_that_is_read_from_another_rack_counts_as_crossing() {
    let cluster = three_racks(&["--max-segment-entries", "5"]);
    cluster.register("t", &["replicas=1"]);
    let first = cluster.leader(1, "t");
    (0..6).for_each(|_| put(&cluster, 1));
    // The full segment can take the last record while its rollover is still being prepared.
    let leader = eventually("the leader rotates", || Some(cluster.leader(first, "t")).filter(|next| *next != first));
    let mut consumer = Consumer::new(&cluster, leader, &rack_of(leader));
    eventually("the old records are read", || consumer.fetch(0, 0).2.contains(&0).then_some(()));
    assert!(fetched_bytes(&cluster, leader, "replica", "other") > 0);
    assert_eq!(fetched_bytes(&cluster, leader, "client", "other"), 0);
}

#[test]
fn followers_serve_only_committed_transactions_through_compaction_and_a_kill() {
    let mut cluster = three_racks(&[FAILOVER, "--max-segment-entries", "40", "--monitor-check-ms", "200"]);
    cluster.register("t", &[]);
    cluster.register("c", &[]);
    let load = TransactionalLoad::start(&cluster, &["t", "c"], &["c"]);
    load.wait_committed(20);
    let leader = cluster.leader(1, "t");
    cluster.node_mut(leader).kill();
    load.wait_committed(10);
    cluster.start_node(leader);
    load.wait_compacted();
    cluster.wait_healthy();
    load.verify(&cluster);
    assert!(cluster.ids().into_iter().any(|id| fetched_bytes(&cluster, id, "client", "same") > 0));
}

/// Returns three nodes with a sealed segment of ten large records on the first of the returned nodes, and an open one
/// with one record on the second.
fn with_a_moved_backlog(flags: &[&str]) -> (Cluster, u64, u64) {
    let cluster = three_racks(flags);
    cluster.register("t", &["replicas=1", "segment_entries=10"]);
    let holder = cluster.leader(1, "t");
    (0..10).for_each(|_| cluster.client(1).put("t", &vec![b'x'; 600_000]).expect("is stored"));
    let leader = eventually("the leader rotates", || Some(cluster.leader(holder, "t")).filter(|next| *next != holder));
    put(&cluster, leader);
    (cluster, holder, leader)
}

#[test]
fn a_consumer_reads_a_moved_backlog_at_its_holder_and_is_sent_back() {
    let (cluster, holder, leader) = with_a_moved_backlog(&[]);
    let mut at_leader = Consumer::new(&cluster, leader, "");
    assert_eq!(at_leader.fetch(0, 0), (0, Some(holder), vec![]));

    let mut at_holder = Consumer::new(&cluster, holder, "");
    let first = eventually("the holder serves", || at_holder.poll(0, 0).filter(|data| data.error_code == 0));
    assert_eq!((first.high_watermark, first.last_stable_offset), (11, 11), "the end is the leader's");
    assert_eq!(at_holder.fetch(9, 0), (0, None, vec![9]));
    assert_eq!(at_holder.fetch(10, 60_000), (0, Some(leader), vec![]));
    for offset in [10, 12] {
        assert_eq!(at_holder.fetch(offset, 0).0, NOT_LEADER_OR_FOLLOWER, "only the leader knows the end");
    }
    assert_eq!(at_leader.fetch(10, 0), (0, None, vec![10]));
    assert_eq!(fetched_bytes(&cluster, leader, "replica", "other"), 0);
}

#[test]
fn a_topic_that_always_rotates_is_read_where_it_was_written() {
    let mut cluster = three_racks(&[]);
    cluster.register("t", &["rotate=always", "replicas=2", "segment_entries=10"]);
    let writer = cluster.leader(1, "t");
    (0..10).for_each(|_| cluster.client(1).put("t", &vec![b'x'; 600_000]).expect("is stored"));
    let leader = eventually("the leader rotates", || Some(cluster.leader(writer, "t")).filter(|next| *next != writer));
    put(&cluster, leader);
    cluster.wait_healthy();

    let referral = |rack: &str| Consumer::new(&cluster, leader, rack).fetch(0, 0).1;
    assert_eq!(referral(""), Some(writer), "although the leader has a replica too");
    assert_eq!(referral(&rack_of(leader)), None, "the consumer stays in its rack");

    configure(&cluster, "t", &[("walrus.rotation", "load")]);
    eventually("the leader serves its own replica", || referral("").is_none());
}

#[test]
fn the_leader_relays_and_reads_ahead_where_a_referral_does_not_help() {
    let (cluster, holder, leader) = with_a_moved_backlog(&[]);
    let relayed = || fetched_bytes(&cluster, leader, "replica", "other");
    let mut returning = Consumer::new(&cluster, leader, "");
    assert_eq!(returning.fetch(0, 0).1, Some(holder));

    let mut offsets = returning.fetch(0, 0).2;
    let sent = fetched_bytes(&cluster, leader, "client", "unknown");
    eventually("the next records arrive before the consumer asks", || relayed() > sent);
    while offsets.len() < 11 {
        let (code, referral, more) = returning.fetch(offsets.len() as i64, 0);
        assert_eq!((code, referral), (0, None), "a segment has one referral");
        offsets.extend(more);
    }
    assert_eq!(offsets, (0..11).collect::<Vec<_>>());
    assert!(relayed() < 8_000_000, "what was read ahead is used");

    assert_eq!(Consumer::new(&cluster, leader, "").fetch(8, 0).2[0], 8, "the rest is small");
    assert_eq!(Consumer::new(&cluster, leader, &rack_of(leader)).fetch(0, 0).2[0], 0, "the holder is in another rack");
}

#[test]
fn a_consumer_is_sent_to_a_holder_only_if_it_is_known_to_follow_and_gains_from_it() {
    let (mut cluster, holder, leader) = with_a_moved_backlog(&[]);
    let stream = connect(&cluster.node(leader).client_address()).expect("connects");
    let mut unknown = Consumer { stream, ..Consumer::new(&cluster, leader, "") };
    assert_eq!(unknown.fetch(0, 0).2[0], 0);

    let mut patient = Consumer::new(&cluster, leader, "");
    for offset in 0..3 {
        assert_eq!(patient.fetch(offset, 30_000).2[0], offset, "one long poll would cost more than the whole relay");
    }

    assert_eq!(Consumer::new(&cluster, leader, "").fetch(0, 0).1, Some(holder));
    cluster.node_mut(holder).stop();
    assert_eq!(Consumer::new(&cluster, leader, "").fetch(0, 0).1, None, "the holder's lease has not expired yet");
}

#[test]
fn a_frozen_holder_does_not_hold_up_the_fetch() {
    let (cluster, holder, leader) = with_a_moved_backlog(&[SLOW_FAILOVER]);
    cluster.node(holder).pause();
    // The first fetch waits until the holder counts as unreachable, and the second does not ask it.
    for _ in 0..2 {
        assert_ne!(Consumer::new(&cluster, leader, "").fetch(8, 0).0, 0);
    }

    cluster.node(holder).resume();
    eventually("the records are relayed again", || Consumer::new(&cluster, leader, "").fetch(8, 0).2.contains(&8));
}
