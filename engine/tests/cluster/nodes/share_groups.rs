//! Leaders and coordinators are killed or stopped while the members of a share group hold records.

use std::sync::Arc;
use std::time::Duration;

use walrus_client::ErrorCode;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::frames::idempotent_batch;
use walrus_testkit::queue::{Action, Actions, Member, Place, Queue};
use walrus_testkit::timing::FAILOVER;
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use crate::support::environment::{Blocking, block_on};
use crate::support::kafka_client::KafkaClient;
use crate::support::transactional_load::TransactionalLoad;

const GROUP: &str = "workers";
/// Number of accepted records that counts as progress.
const PROGRESS: usize = 50;

/// Makes one attempt to acquire records at the leader. Returns their offsets and delivery counts.
fn fetch(member: &mut Member<Blocking>) -> Option<Vec<(u64, i16)>> {
    block_on(member.heartbeat())?;
    let leader = block_on(member.leader(0))?;
    let deliveries = block_on(member.fetch(leader, 100, 1 << 20, &Actions::new()));
    member.has_session(leader).then(|| deliveries.iter().map(|it| (it.place.offset, it.count)).collect())
}

fn take(member: &mut Member<Blocking>) -> Vec<(u64, i16)> {
    eventually("records are acquired", || fetch(member).filter(|taken| !taken.is_empty()))
}

/// Acknowledges records at the leader, while no others are available.
fn acknowledge(member: &mut Member<Blocking>, actions: &[(u64, Action)]) {
    let leader = eventually("the member has a share session", || {
        assert_eq!(fetch(member)?, []);
        block_on(member.leader(0)).filter(|leader| member.has_session(*leader))
    });
    let actions = actions.iter().map(|&(offset, action)| (Place { partition: 0, offset }, action)).collect();
    block_on(member.acknowledge(leader, &actions)).expect("the member holds the records");
}

/// `choose_victim` receives the leader and the coordinator, which are different nodes.
fn locks_and_counts_survive(choose_victim: fn(u64, u64) -> u64) {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    let coordinator =
        eventually("the group has a coordinator", || KafkaClient::new(cluster.addresses(), "").coordinator(GROUP));
    let topic = cluster.register_led_by(&[], |leader| leader != coordinator);
    let mut producer = KafkaClient::new(cluster.addresses(), &topic);
    let environment = Blocking::new(cluster.addresses(), WAIT_TIMEOUT, Arc::default());
    let queue = Queue::new(environment, GROUP, vec![topic.clone()], Duration::from_hours(1));
    block_on(queue.set_up());

    eventually("records are written", || producer.produce(idempotent_batch(&["a", "b", "c"], (1, 0, 0))));
    let mut holder = Member::new(&queue);
    assert_eq!(take(&mut holder), [(0, 1), (1, 1), (2, 1)]);
    acknowledge(&mut holder, &[(1, Action::Accept), (2, Action::Release)]);
    assert_eq!(take(&mut holder), [(2, 2)]);

    let victim = choose_victim(cluster.leader(coordinator, &topic), coordinator);
    cluster.node_mut(victim).kill();

    // Available records go out before new ones, so a lost lock or a lost accept would show here.
    eventually("a record is written", || producer.produce(idempotent_batch(&["d"], (1, 0, 3))));
    let mut other = Member::new(&queue);
    assert_eq!(take(&mut other), [(3, 1)]);
    acknowledge(&mut holder, &[(0, Action::Accept), (2, Action::Release)]);
    assert_eq!(take(&mut other), [(2, 3)]);
}

#[test]
fn locks_and_delivery_counts_survive_a_killed_leader() {
    locks_and_counts_survive(|leader, _| leader);
}

#[test]
fn locks_and_delivery_counts_survive_a_killed_coordinator() {
    locks_and_counts_survive(|_, coordinator| coordinator);
}

#[test]
fn a_leader_that_is_stopped_releases_the_records_of_its_workers() {
    let mut cluster = Cluster::start(3);
    cluster.register("jobs", &[]);
    let mut producer = KafkaClient::new(cluster.addresses(), "jobs");
    let environment = Blocking::new(cluster.addresses(), WAIT_TIMEOUT, Arc::default());
    let queue = Queue::new(environment, GROUP, vec!["jobs".to_owned()], Duration::from_hours(1));
    block_on(queue.set_up());
    eventually("records are written", || producer.produce(idempotent_batch(&["a", "b"], (1, 0, 0))));
    let mut holder = Member::new(&queue);
    assert_eq!(take(&mut holder), [(0, 1), (1, 1)]);
    let leader = cluster.leader(1, "jobs");
    cluster.node_mut(leader).stop();
    assert_eq!(take(&mut Member::new(&queue)), [(0, 2), (1, 2)]);
}

#[test]
fn take_fails_instead_of_reporting_an_empty_queue_while_a_partition_has_no_leader() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER, "--request-timeout-ms", "3000"]);
    cluster.register("jobs", &["replicas=1"]);
    let leader = cluster.leader(1, "jobs");
    let mut client = cluster.client(cluster.other_than(&[leader]));
    eventually("the queue is empty", || client.take("jobs", GROUP, 1, Duration::ZERO).is_ok_and(|it| it.is_empty()));
    client.put("jobs", b"job").expect("is stored");
    cluster.node_mut(leader).kill();
    eventually("the group's coordinator answers", || {
        let error = client.take("jobs", GROUP, 1, Duration::ZERO).expect_err("no node can tell");
        error.code() == Some(ErrorCode::NotReady)
    });
}

#[test]
#[ignore = "long"]
fn a_share_group_loses_no_record_while_nodes_are_killed() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("rotating", &["segment_entries=50"]);
    cluster.register("pair", &["partitions=2", "segment_entries=200", "durability=synced"]);
    let load = TransactionalLoad::start(&cluster, &["rotating", "pair", "pair/1"], &[]).with_share_group(GROUP);
    load.wait_accepted(PROGRESS);
    for victim in cluster.ids() {
        cluster.node_mut(victim).kill();
        load.wait_accepted(PROGRESS);
        cluster.start_node(victim);
        cluster.wait_healthy();
    }
    cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).kill());
    cluster.ids().into_iter().for_each(|id| cluster.start_node(id));
    cluster.wait_healthy();
    load.wait_accepted(PROGRESS);
    load.verify(&cluster);
}
