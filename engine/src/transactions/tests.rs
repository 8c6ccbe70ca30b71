//! Tests of a coordinator in a running node that loses records.

use walrus_common::types::{Durability, PartitionId, SegmentUid};
use walrus_metadata::state::{Command, Outcome, Phase as SegmentPhase};

use super::*;
use crate::broker::topics;
use crate::log::connections::ConnectionNumber;
use crate::log::transactions::{Decision, Producer};
use crate::node::test_nodes::{RECORDS, Running, eventually};

const ID: &str = "x";

fn coordinator(node: &Running) -> Arc<Coordinator> {
    node.runtime.block_on(topics::create_transaction_log(node.broker())).expect("is created");
    node.broker().transactions.of(ID).expect("exists")
}

/// Begins a transaction in the topic `t`. Returns its producer, and a connection that may end it.
fn begin(node: &Running) -> (Producer, PartitionId, ConnectionNumber) {
    let settings = TopicSettings { durability: Some(Durability::PageCache), ..TopicSettings::default() };
    node.client().register("t", settings).expect("is registered");
    let (coordinator, partition) = (coordinator(node), node.log().partitions.get("t").expect("exists").id);
    let connection = node.broker().log.connections.accept();
    let producer = node.runtime.block_on(coordinator.init(ID, None, 600_000, 7)).expect("is initialized");
    node.runtime.block_on(coordinator.add(ID, producer, &[partition], connection)).expect("is added");
    (producer, partition, connection)
}

/// Waits until a partition's first segment is sealed, and then records that its last record is lost.
fn lose_a_record(node: &Running, partition_id: PartitionId) {
    let (log, uid) = (node.log(), SegmentUid { partition_id, number: 1 });
    let (replicas, count) = eventually("the segment is sealed", || {
        let info = log.metadata.view(|state| state.segment(uid).cloned())?;
        let SegmentPhase::Sealed { count, .. } = info.phase else { return None };
        Some((info.replicas.clone(), count))
    });
    node.runtime.block_on(async {
        let outcome = log.metadata.propose(Command::RecordLoss { uid, replicas, count, left: count - 1 }).await;
        assert!(matches!(outcome, Ok(Outcome::Applied(_))), "{outcome:?}");
        log.wait_reconciled().await;
    });
}

#[test]
fn a_commit_becomes_an_abort_if_a_participant_has_lost_records() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    let (producer, partition, connection) = begin(&node);
    (0..RECORDS).for_each(|_| node.client().put("t", b"x").expect("is stored"));
    lose_a_record(&node, partition);
    let coordinator = coordinator(&node);
    node.runtime.block_on(async {
        for _retry in 0..2 {
            let committed = coordinator.end(ID, producer, Decision::Commit, connection).await;
            assert_eq!(committed, Err(TransactionError::Fenced));
        }
        assert_eq!(coordinator.init(ID, Some(producer), 1000, 8).await, Ok(Producer { id: 7, epoch: 1 }));
    });
}

#[test]
fn a_transaction_ends_although_its_topic_is_deleted() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    let (producer, _, connection) = begin(&node);
    node.client().delete("t").expect("is deleted");
    let coordinator = coordinator(&node);
    assert_eq!(node.runtime.block_on(coordinator.end(ID, producer, Decision::Commit, connection)), Ok(()));
    eventually("the transaction is completed", || {
        node.runtime.block_on(coordinator.describe(ID)).is_ok_and(|record| record.is_some_and(|it| it.is_idle()))
    });
}

#[test]
fn a_coordinator_that_has_lost_records_waits_for_an_operator() {
    let dir = tempfile::tempdir().expect("temp dir");
    let restart = |node: Running| {
        drop(node);
        Running::start(1, dir.path(), &[])
    };
    let describe = |node: &Running| node.runtime.block_on(coordinator(node).describe(ID));
    let node = Running::start(1, dir.path(), &[]);
    begin(&node);
    let node = restart(node);
    lose_a_record(&node, coordinator(&node).partition.id);
    let node = restart(node);
    eventually("the loss is found", || describe(&node) == Err(TransactionError::NoCoordinator));
    assert_eq!(node.broker().transactions.statistics().damaged, 1);
    let expected = format!("[\"{}\"]", coordinator(&node).partition.name);
    assert_eq!(node.client().accept_transaction_loss().expect("is accepted"), expected);
    assert_eq!(describe(&node), Ok(None), "the surviving record is outdated");
    let node = restart(node);
    eventually("the coordinator resumes", || describe(&node) == Ok(None));
    assert_eq!(node.client().accept_transaction_loss().expect("is accepted"), "[]");
}
