//! Tests of `walrus_broker::share_groups`.

use std::ops::Range;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::Instant;
use walrus_broker::settings::Change;
use walrus_broker::share_groups::session::ShareSession;
use walrus_broker::share_groups::text_worker::TextWorker;
use walrus_broker::share_groups::{dead_letters, peers};
use walrus_broker::topics;
use walrus_common::types::{Offset, PartitionId, TopicSettings};
use walrus_coordinators::groups::GroupError;
use walrus_coordinators::groups::share::{Ack, AckType, Configure, Key, PartitionStep, ShareDescription, Step, Token};
use walrus_partitions::partition::{AppendState, Route};

use crate::nodes::{Running, eventually};

fn start() -> (Running, tempfile::TempDir) {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Running::start(1, dir.path(), &[]);
    create(&node, "t");
    (node, dir)
}

/// Creates a topic with two records.
fn create(node: &Running, topic: &str) {
    node.client().register(topic, TopicSettings::default()).expect("is registered");
    (0..2).for_each(|_| node.client().put(topic, b"job").expect("is stored"));
}

fn worker(node: &Running) -> TextWorker {
    TextWorker::new(node.broker(), "q", None, None)
}

fn take(node: &Running, worker: &mut TextWorker, topic: &str, count: u64) -> Vec<(u64, u16)> {
    let exchange = node.runtime.block_on(worker.take(topic, count, 1000)).expect("the coordinator answers");
    exchange.taken().map(|record| (record.offset.0, record.deliveries)).collect()
}

fn ack(node: &Running, worker: &mut TextWorker, offsets: Range<u64>, kind: AckType) {
    let acks = vec![Ack { offsets: Offset(offsets.start)..Offset(offsets.end), kind }];
    node.runtime.block_on(worker.acknowledge("t", acks)).expect("the worker holds them");
}

fn describe(node: &Running) -> Result<ShareDescription, GroupError> {
    node.runtime.block_on(node.broker().describe_share_group("q"))
}

fn configure(node: &Running, group: &str, key: Key, value: &str) {
    let values = vec![(key.name.to_owned(), Some(value.to_owned()))];
    let request = Configure { group: group.to_owned(), values, ..Configure::default() };
    node.runtime.block_on(node.broker().configure_share_group(request)).expect("is stored");
}

#[test]
fn a_fetch_waits_until_records_are_given_back_and_they_keep_their_count() {
    let (node, _dir) = start();
    let [mut holder, mut waiter] = [worker(&node), worker(&node)];
    let mut held = node.runtime.block_on(holder.take("t", 2, 1000)).expect("succeeds");
    let is_woken = |waiter: &TextWorker| {
        let deadline = Instant::now() + Duration::from_hours(1);
        node.runtime.block_on(async { waiter.session().wait(1, deadline).now_or_never().is_some() })
    };
    eventually("a wait begins before the next poll", || {
        take(&node, &mut waiter, "t", 1).is_empty() && !is_woken(&waiter)
    });
    node.runtime.block_on(holder.session().give_back(&mut held));
    assert!(held.bytes() == 0 && is_woken(&waiter) && is_woken(&waiter));
    assert_eq!(take(&node, &mut waiter, "t", 2), [(0, 1), (1, 1)]);
}

#[test]
fn every_node_serves_workers_and_describes_their_group() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    create(&nodes[0], "t");
    for (offset, node) in (0..).zip(&nodes) {
        let mut worker = worker(node);
        assert_eq!(eventually("a record arrives", || take(node, &mut worker, "t", 1).pop()), (offset, 1));
        ack(node, &mut worker, offset..offset + 1, AckType::Accept);
        eventually("the lag is known", || describe(node).is_ok_and(|it| it.partitions[0].lag == Some(1 - offset)));
    }
}

#[test]
fn a_session_is_charged_for_each_partition_until_that_is_deleted() {
    let (node, _dir) = start();
    create(&node, "u");
    let mut worker = worker(&node);
    let per_partition = ShareSession::PARTITION_BYTES + "q".len();
    let id = node.log().partitions().get("u").expect("exists").id;
    let bytes = |worker: &TextWorker| worker.session().bytes_with([id].into_iter()) - worker.session().member().len();
    for topic in ["t", "u"] {
        assert_eq!(take(&node, &mut worker, topic, 1), [(0, 1)], "a further topic need not wait for a heartbeat");
        assert_eq!(bytes(&worker), 3 * per_partition);
    }
    node.runtime.block_on(topics::delete(node.broker(), "t")).expect("is deleted");
    eventually("the partition is forgotten", || {
        take(&node, &mut worker, "u", 0).is_empty() && bytes(&worker) == 2 * per_partition
    });
}

#[test]
fn a_group_and_its_subscription_outlast_the_topic_the_workers_and_the_retention_of_offsets() {
    let (node, _dir) = start();
    configure(&node, "q", Key::START, "latest");
    let mut subscriber = worker(&node);
    assert_eq!(take(&node, &mut subscriber, "t", 1), []);
    node.runtime.block_on(async { drop(subscriber) });
    eventually("the worker has left", || describe(&node).is_ok_and(|group| group.members.is_empty()));
    node.runtime.block_on(topics::delete(node.broker(), "t")).expect("is deleted");
    node.runtime.block_on(node.broker().groups.of("q").expect("exists").maintain(u64::MAX)).expect("succeeds");
    create(&node, "t");
    assert_eq!(take(&node, &mut worker(&node), "t", 1), [(0, 1)]);
}

#[test]
fn the_coordinator_refuses_a_step_that_its_retry_has_overtaken() {
    let (node, _dir) = start();
    assert_eq!(describe(&node), Err(GroupError::UnknownGroup));
    let mut worker = worker(&node);
    take(&node, &mut worker, "t", 1);
    let is_applied = |request| {
        let step = Step {
            group: "q".to_owned(),
            member: worker.session().member().to_owned(),
            token: Token { session: 7, request },
            returned: 1..request,
            partitions: vec![(PartitionId(1), PartitionStep { acquires: true, ..Default::default() })],
            ..Step::default()
        };
        node.runtime.block_on(node.broker().groups.of("q").expect("exists").share_step(&step)).is_ok()
    };
    assert_eq!([2, 1].map(is_applied), [true, false]);
    assert!(!node.runtime.block_on(peers::may_retry(node.broker(), Instant::now())));
}

#[test]
fn failed_dead_letters_are_counted_and_retried_until_their_group_is_deleted() {
    let (node, _dir) = start();
    configure(&node, "q", Key::DEAD_LETTER_TOPIC, "missing");
    let mut worker = worker(&node);
    take(&node, &mut worker, "t", 2);
    ack(&node, &mut worker, 0..1, AckType::Reject);
    let partition = || describe(&node).expect("exists").partitions.remove(0);
    eventually("the failure is counted", || partition().outcomes.failed_dead_letters > 0);
    ack(&node, &mut worker, 1..2, AckType::Accept);
    assert!(partition().dead == 1 && partition().outcomes.failed_dead_letters > 0);
    node.runtime.block_on(async { drop(worker) });
    let groups = &node.broker().groups;
    eventually("the worker has left", || node.runtime.block_on(groups.of("q").expect("exists").delete("q")).ok());
    assert_eq!(groups.partitions_with_dead_records(), []);
}

#[test]
fn a_dead_letter_topic_without_a_leader_does_not_hold_up_another_group() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Running::start_without_request_timeout(dir.path());
    let [leaderless, healthy] = [("q", "leaderless"), ("other", "healthy")].map(|(group, topic)| {
        let changes = [Change::set("errors.deadletterqueue.group.enable", Some("true"))];
        let creating = topics::create(node.broker(), None, topic, TopicSettings::default(), &changes, false);
        node.runtime.block_on(creating).expect("is created");
        configure(&node, group, Key::DEAD_LETTER_TOPIC, topic);
        eventually("the topic is open", || node.log().partitions().get(topic).filter(|it| it.route() == Route::Here))
    });
    leaderless.set_append_state(AppendState::RollingOver);
    let reject = |worker: &mut TextWorker, name: &str| {
        eventually("the record arrives", || take(&node, worker, name, 1).pop());
        let acks = vec![Ack { offsets: Offset(0)..Offset(1), kind: AckType::Reject }];
        node.runtime.block_on(worker.acknowledge(name, acks)).expect("the worker holds it");
    };

    // With a copy for each partition, the first group could take all of the node's permits and never return them.
    let partitions = dead_letters::COPIES_MAX as u32;
    let settings = TopicSettings { partitions: Some(partitions), ..TopicSettings::default() };
    node.client().register("t", settings).expect("is registered");
    let mut blocked = worker(&node);
    for name in (0..partitions).map(|index| format!("t/{index}")) {
        node.client().put(&name, b"job").expect("is stored");
        reject(&mut blocked, &name);
    }

    let mut other = TextWorker::new(node.broker(), "other", None, None);
    reject(&mut other, "t/0");
    eventually("the other group's letter is committed", || healthy.offsets().high_watermark == Offset(1));
    assert_eq!(leaderless.offsets().high_watermark, Offset(0));
}
