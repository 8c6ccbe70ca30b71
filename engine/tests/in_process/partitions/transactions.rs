//! Tests partitions with a coordinator that the test plays, so that it can delay and repeat messages.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt;
use tempfile::{TempDir, tempdir};
use walrus_broker::topics;
use walrus_common::records::kafka::{Decision, Producer, RecordBatch};
use walrus_common::types::Offset;
use walrus_context::error::ErrorKind;
use walrus_metadata::state::Command;
use walrus_partitions::append::transactional::{TransactionBlocked, Verified};
use walrus_partitions::append::{BatchOptions, Blocked, NotReady, Payload};
use walrus_partitions::partition::Partition;
use walrus_partitions::partition::transactions::{TransactionNumber, try_last_stable_offset};
use walrus_partitions::read::last_stable::{last_stable_offset, outcomes};
use walrus_partitions::read::{Isolation, wait_readable};
use walrus_partitions::rpc::transactions::Outcomes;
use walrus_partitions::transaction_hooks::{Marker, MarkerRequest};
use walrus_partitions::transactions::markers::{abort_orphan, write_markers};
use walrus_partitions::transactions::{describe_producers, prepare};
use walrus_partitions::{producer_replay, rollover};
use walrus_store::format::Crc;
use walrus_testkit::frames;

use crate::nodes::{RECORDS, Running, eventually};

const P: Producer = Producer { id: 7, epoch: 0 };

const Q: Producer = Producer { id: 8, epoch: 0 };

/// A cluster with the topic `t`.
struct Cluster {
    nodes: Vec<Running>,
    /// The next sequence number of each producer.
    sequences: BTreeMap<Producer, i32>,
    dirs: Vec<TempDir>,
}

impl Cluster {
    fn start(nodes: usize, settings: &str) -> Self {
        Cluster::start_by(Running::start_cluster, nodes, settings)
    }

    fn start_by(start: fn(&[&Path]) -> Vec<Running>, nodes: usize, settings: &str) -> Self {
        let dirs: Vec<TempDir> = (0..nodes).map(|_| tempdir().expect("a directory")).collect();
        let nodes = start(&dirs.iter().map(TempDir::path).collect::<Vec<_>>());
        nodes[0].client().call_raw(format!("REGISTER t {settings}").trim_end().as_bytes()).expect("is registered");
        Cluster { nodes, sequences: BTreeMap::new(), dirs }
    }

    /// Returns the leader once its partition is ready for transactional writes.
    fn leader(&self) -> (&Running, Arc<Partition>) {
        eventually("a node leads", || {
            self.nodes.iter().find_map(|node| {
                let (log, partition) = (node.log(), node.log().partitions().get("t")?);
                let ready = async {
                    prepare(log, std::slice::from_ref(&partition)).await.ok()?;
                    producer_replay::load(log, &partition).await.ok()
                };
                partition.is_led_here().then(|| node.runtime.block_on(ready))??;
                (partition.is_led_here() && partition.is_transactional() && log.knows_high_watermark(&partition))
                    .then_some((node, partition))
            })
        })
    }

    fn verify(&self, number: u64) -> Verified {
        Verified { segment: self.leader().1.segment_uid().number, number: TransactionNumber(number) }
    }

    /// Appends the producer's next batch, and returns its offset once it is committed.
    fn try_write(&mut self, producer: Producer, verified: Option<Verified>) -> Result<u64, TransactionBlocked> {
        let sequence = *self.sequences.entry(producer).or_default();
        let bytes = transactional_batch(producer, sequence);
        let (node, partition) = self.leader();
        let offset = node.runtime.block_on(async {
            let batch = RecordBatch::parse(&bytes).expect("a valid batch");
            let id = node.log().hash_name("x");
            let accepted = node.log().append_transactional(&partition, batch, id, verified, BatchOptions::INTERNAL)?;
            assert_eq!(accepted.outcome(node.log(), &partition).await.rejection, None);
            Ok::<_, TransactionBlocked>(accepted.first_offset().0)
        })?;
        self.sequences.insert(producer, sequence + 1);
        Ok(offset)
    }

    fn write(&mut self, producer: Producer, number: u64) -> u64 {
        self.try_write(producer, Some(self.verify(number))).expect("the batch is stored")
    }

    /// Returns the request that a coordinator would send now.
    fn marker(&self, producer: Producer, number: u64, decision: Decision) -> MarkerRequest {
        let marker = Marker { producer, number: TransactionNumber(number), decision };
        MarkerRequest { segment: self.leader().1.last_at(), marker }
    }

    /// Sends a marker from the first node.
    fn send(&self, request: MarkerRequest) -> bool {
        let (from, to) = (&self.nodes[0], self.leader().0.context().config.node_id);
        from.runtime.block_on(write_markers(from.log(), to, vec![request])) == [true]
    }

    fn end(&self, producer: Producer, number: u64, decision: Decision) {
        eventually("the marker is committed", || self.send(self.marker(producer, number, decision)).then_some(()));
    }

    fn roll_over(&self) {
        let (node, partition) = self.leader();
        node.runtime.block_on(rollover::hand_over(node.log(), vec![partition]));
    }

    /// Returns the last stable offset and the high watermark.
    fn ends(&self) -> (u64, u64) {
        let (node, partition) = self.leader();
        let stable = node.runtime.block_on(last_stable_offset(node.log(), &partition)).expect("indexes are available");
        (stable.0, partition.offsets().high_watermark.0)
    }

    /// Checks that every node finds exactly these aborted batches among `batches`, which are consecutive.
    fn expect_aborted(&self, batches: &[(Producer, u64)], aborted: &[u64]) {
        for node in &self.nodes {
            let partition = eventually("the node knows the topic", || node.log().partitions().get("t"));
            node.runtime.block_on(node.log().catch_up()).expect("the metadata is available");
            let is_aborted = |(producer, offset): &&(Producer, u64)| {
                let found = eventually("the batch is stable", || {
                    let range = Offset(*offset)..Offset(offset + 1);
                    let found = node.runtime.block_on(outcomes(node.log(), &partition, range.clone())).ok()?;
                    (found.stable_end == range.end).then_some(found)
                });
                found.is_aborted(producer.id, Offset(*offset))
            };
            assert_eq!(batches.iter().filter(is_aborted).map(|(_, offset)| *offset).collect::<Vec<_>>(), aborted);
        }
    }
}

fn transactional_batch(producer: Producer, sequence: i32) -> Vec<u8> {
    let mut bytes = frames::idempotent_batch(&["x"], (producer.id, producer.epoch, sequence)).to_vec();
    bytes[22] |= 16;
    let crc = Crc::of(&bytes[21..]);
    bytes[17..21].copy_from_slice(&crc.to_be_bytes());
    bytes
}

fn is_invalid_state(result: &Result<u64, TransactionBlocked>) -> bool {
    matches!(result, Err(TransactionBlocked::Append(Blocked::Rejected(rejection)))
        if rejection.kind == ErrorKind::InvalidTransactionState)
}

#[test]
fn a_partition_without_transactions_has_no_state_for_them() {
    let cluster = Cluster::start(1, "");
    let (node, mut client) = (&cluster.nodes[0], cluster.nodes[0].client());
    (0..=RECORDS).for_each(|_| client.put("t", b"plain").expect("is stored"));
    let partition = node.log().partitions().get("t").expect("is there");
    assert_eq!(try_last_stable_offset(&partition), Some(Offset(RECORDS + 1)));
    let found = node.runtime.block_on(outcomes(node.log(), &partition, Offset(0)..Offset(5))).expect("needs no index");
    assert_eq!(found, Outcomes { stable_end: Offset(5), aborted: Vec::new() });
    assert!(partition.used_transactions().is_none() && !partition.is_transactional());
}

#[test]
fn a_delayed_batch_does_not_open_a_transaction_that_has_ended() {
    let mut cluster = Cluster::start(1, "");
    assert!(matches!(cluster.try_write(P, None), Err(TransactionBlocked::Unverified)));
    let delayed = cluster.verify(1);
    cluster.end(P, 1, Decision::Abort);
    assert!(is_invalid_state(&cluster.try_write(P, Some(delayed))));
    cluster.roll_over();
    assert!(matches!(cluster.try_write(P, Some(delayed)), Err(TransactionBlocked::Unverified)));
    assert_eq!(cluster.ends(), (1, 1));
}

#[test]
fn a_delayed_marker_does_not_end_the_next_transaction() {
    let mut cluster = Cluster::start(1, "");
    cluster.write(P, 1);
    let delayed = cluster.marker(P, 1, Decision::Commit);
    assert!(cluster.send(delayed) && cluster.send(delayed));
    assert_eq!((cluster.write(P, 2), cluster.send(delayed), cluster.ends()), (2, true, (2, 3)));
    cluster.roll_over();
    assert_eq!((cluster.send(delayed), cluster.ends()), (false, (2, 3)));
}

#[test]
fn a_transaction_is_verified_once_per_segment() {
    let mut cluster = Cluster::start(1, "");
    for first in [0, 2] {
        assert!(matches!(cluster.try_write(P, None), Err(TransactionBlocked::Unverified)));
        assert_eq!(cluster.write(P, 1), first);
        assert_eq!(cluster.try_write(P, None).ok(), Some(first + 1));
        cluster.roll_over();
    }
}

/// Each new leader has to fetch the indexes, and no node has all records.
#[test]
fn transactions_span_segments_on_other_nodes() {
    let mut cluster = Cluster::start(3, "replicas=1 rotate=always");
    let mut batches = vec![(Q, cluster.write(Q, 1))];
    let mut aborted = Vec::new();
    for number in 1..=6 {
        let written: Vec<u64> = (0..4).map(|_| cluster.write(P, number)).collect();
        batches.extend(written.iter().map(|offset| (P, *offset)));
        aborted.extend(written.into_iter().filter(|_| number % 2 == 0));
        cluster.end(P, number, if number % 2 == 0 { Decision::Abort } else { Decision::Commit });
        assert_eq!(cluster.ends().0, 0, "the other transaction is still open");
    }
    cluster.end(Q, 1, Decision::Commit);
    assert_eq!(cluster.ends(), (32, 32));
    cluster.expect_aborted(&batches, &aborted);
    cluster.roll_over();
    assert_eq!(cluster.leader().1.chain().transactions.map(|bounds| bounds.stable_before), Some(Offset(32)));
}

#[test]
fn a_new_leader_finds_the_open_transactions_after_a_failover() {
    let mut cluster = Cluster::start_by(Running::start_failover_cluster, 3, "rotate=load");
    let batches = [(P, cluster.write(P, 1)), (Q, cluster.write(Q, 1))];
    cluster.end(P, 1, Decision::Commit);
    let leader = cluster.nodes.iter().position(|node| std::ptr::eq(node, cluster.leader().0));
    drop(cluster.nodes.remove(leader.expect("it is one of the nodes")));
    assert_eq!(cluster.ends(), (1, 3));
    cluster.end(Producer { epoch: 1, ..Q }, 1, Decision::Abort);
    assert_eq!(cluster.ends(), (4, 4));
    cluster.expect_aborted(&batches, &[1]);
}

#[test]
fn a_late_gap_aborts_the_transactions_that_are_open_there() {
    let mut cluster = Cluster::start(1, "");
    let batches = [(P, cluster.write(P, 1)), (Q, cluster.write(Q, 1))];
    cluster.end(P, 1, Decision::Abort);
    let uid = cluster.leader().1.segment_uid();
    cluster.roll_over();
    let later = cluster.write(P, 2);
    cluster.end(P, 2, Decision::Commit);
    assert_eq!(cluster.ends(), (1, 5));
    let (log, runtime) = (cluster.nodes[0].log(), &cluster.nodes[0].runtime);
    let replicas = log.context().metadata.view(|state| state.segment(uid).expect("is sealed").replicas.clone());
    runtime
        .block_on(log.context().metadata.propose(Command::RecordLoss { uid, replicas, count: 3, left: 2 }))
        .expect("is applied");
    runtime.block_on(log.catch_up()).expect("the metadata is available");
    assert_eq!(cluster.ends(), (5, 5));
    cluster.expect_aborted(&[batches[0], batches[1], (P, later)], &[0, 1]);
}

#[test]
fn an_index_is_rebuilt_from_the_records_if_its_summary_is_corrupt() {
    let mut cluster = Cluster::start(1, "");
    let batches = [(P, cluster.write(P, 1)), (Q, cluster.write(Q, 1))];
    cluster.end(P, 1, Decision::Abort);
    cluster.end(Q, 1, Decision::Commit);
    let segment = cluster.leader().1.led_segment().expect("is led here");
    cluster.roll_over();
    assert!(cluster.nodes[0].runtime.block_on(segment.finished()));
    let uid = segment.spec().uid;
    let path = cluster.dirs[0].path().join(format!("segments/{:016x}-{:010}.seg", uid.partition_id, uid.number));
    let mut bytes = std::fs::read(&path).expect("is there");
    bytes[segment.size_bytes() as usize] ^= 1;
    std::fs::write(&path, bytes).expect("is written");
    assert_eq!(segment.summary().expect("is read").end(), 0);
    cluster.expect_aborted(&batches, &[0]);
}

#[test]
fn deleting_records_moves_the_last_stable_offset_and_wakes_consumers() {
    let mut cluster = Cluster::start(1, "");
    let batches = [0, 1, 2].map(|_| (P, cluster.write(P, 1)));
    let (node, partition) = cluster.leader();
    node.runtime.block_on(async {
        let mut waiting = Box::pin(wait_readable(node.log(), &partition, Offset(0), Isolation::ReadCommitted));
        assert!(waiting.as_mut().now_or_never().is_none());
        topics::delete_records(node.broker(), "t", Some(Offset(2))).await.expect("is deleted");
        waiting.await;
    });
    cluster.roll_over();
    assert_eq!(cluster.ends(), (2, 3));
    cluster.end(P, 1, Decision::Abort);
    cluster.expect_aborted(&batches[2..], &[2]);
}

/// A node that loads the indexes after the deletion cannot see the transaction, and all nodes must agree.
#[test]
fn an_open_transaction_holds_nothing_back_once_its_segments_are_deleted() {
    let mut cluster = Cluster::start(1, "");
    cluster.write(P, 1);
    cluster.roll_over();
    cluster.write(Q, 1);
    cluster.end(Q, 1, Decision::Commit);
    cluster.roll_over();
    assert_eq!(cluster.ends(), (0, 3));
    let (node, partition) = cluster.leader();
    node.runtime.block_on(topics::delete_records(node.broker(), "t", Some(Offset(1)))).expect("is deleted");
    eventually("the leader reloads without a reader", || try_last_stable_offset(&partition) == Some(Offset(3)));

    let batch = (P, cluster.write(P, 1));
    assert_eq!(cluster.ends(), (3, 4));
    cluster.end(P, 1, Decision::Abort);
    cluster.expect_aborted(&[batch], &[3]);
}

#[test]
fn an_orphan_stops_blocking_its_producer_once_its_segments_are_deleted() {
    let mut cluster = Cluster::start(1, "");
    cluster.write(P, 1);
    cluster.roll_over();
    cluster.write(Q, 1);
    let (node, partition) = cluster.leader();
    node.runtime.block_on(topics::delete_records(node.broker(), "t", Some(Offset(1)))).expect("is deleted");
    eventually("the deletion is applied", || partition.offsets().log_start_offset == Offset(1));
    assert_eq!(cluster.write(Producer { epoch: 1, ..P }, 2), 2);
    let blocked = cluster.try_write(Producer { epoch: 1, ..Q }, Some(cluster.verify(2)));
    assert!(is_invalid_state(&blocked), "this orphan still has a record");
}

/// The marker of the open transaction may be stored at the next leader.
#[test]
fn a_leader_without_a_lease_does_not_judge_by_its_open_transactions() {
    let mut cluster = Cluster::start(1, "");
    cluster.write(P, 1);
    let (verified, (node, partition)) = (cluster.verify(2), cluster.leader());
    let (log, options) = (node.log(), BatchOptions::INTERNAL);
    let append_plain = |id, sequence| {
        let (bytes, _runtime) = (frames::idempotent_batch(&["x"], (id, 0, sequence)), node.runtime.enter());
        let batch = RecordBatch::parse(&bytes).expect("a valid batch");
        log.append(&partition, Payload::Batch { batch, options }).map(|accepted| accepted.first_offset().0)
    };
    assert!(is_invalid_state(&append_plain(P.id, 1).map_err(Into::into)));
    assert!(matches!(append_plain(Q.id, 0), Ok(1)));

    node.context().lease.revoke();
    assert!(matches!(append_plain(P.id, 1), Err(Blocked::NotReady(NotReady::NoLease))));

    let next = transactional_batch(Producer { epoch: 1, ..P }, 0);
    let batch = RecordBatch::parse(&next).expect("a valid batch");
    let appended = log.append_transactional(&partition, batch, log.hash_name("x"), Some(verified), options);
    assert!(matches!(appended, Err(TransactionBlocked::Append(Blocked::NotReady(NotReady::NoLease)))));

    let aborted = node.runtime.block_on(abort_orphan(log, &partition, Q));
    assert_eq!(aborted.map_err(|error| error.kind), Err(ErrorKind::NotReady));
}

#[test]
fn an_operator_finds_and_aborts_an_orphaned_transaction() {
    let mut cluster = Cluster::start(1, "");
    let (batch, next) = ((P, cluster.write(P, 1)), Producer { epoch: 1, ..P });
    assert!(is_invalid_state(&cluster.try_write(next, Some(cluster.verify(1)))), "its marker would commit the orphan");
    cluster.roll_over();
    let (node, partition) = cluster.leader();
    let open = || {
        let described = node.runtime.block_on(describe_producers(node.log(), &partition)).expect("it leads");
        described.iter().map(|one| (one.producer, one.open_since)).collect::<Vec<_>>()
    };
    let abort = |producer| node.runtime.block_on(abort_orphan(node.log(), &partition, producer)).map_err(|e| e.kind);
    assert_eq!(open(), [(P, Some(Offset(0)))]);
    assert_eq!(
        [next, P, P].map(abort),
        [Err(ErrorKind::InvalidProducerEpoch), Ok(()), Err(ErrorKind::InvalidTransactionState)]
    );
    assert_eq!((open(), cluster.ends()), (vec![(P, None)], (2, 2)));
    cluster.expect_aborted(&[batch], &[0]);
}

#[test]
fn only_the_producers_of_a_segment_on_a_stopped_node_wait_for_it() {
    let mut cluster = Cluster::start(3, "replicas=1");
    cluster.write(P, 0);
    cluster.end(P, 0, Decision::Commit);
    let (leader, partition) = cluster.leader();
    let stopped = leader.context().config.node_id;
    let successor = walrus_common::types::NodeId(stopped.0 % 3 + 1);
    leader.runtime.block_on(rollover::hand_over_to(leader.log(), vec![(partition, successor)]));
    cluster.nodes.remove(stopped.0 as usize - 1);

    let is_waiting =
        |blocked| matches!(blocked, TransactionBlocked::Append(Blocked::NotReady(NotReady::UnreadProducer)));
    let write = |cluster: &mut Cluster, producer| cluster.try_write(producer, Some(cluster.verify(1)));
    let first = eventually("a new producer writes", || write(&mut cluster, Q).ok());
    cluster.sequences.clear();
    eventually("the retry waits", || is_waiting(write(&mut cluster, P).expect_err("it may be a duplicate")));

    let returned = Running::start(stopped.0, cluster.dirs[stopped.0 as usize - 1].path(), &[&cluster.nodes[0]]);
    cluster.nodes.push(returned);
    for (producer, offset) in [(P, 0), (Q, first)] {
        eventually("the retry is recognized", || {
            let (node, partition) = cluster.leader();
            let _ = node.runtime.block_on(node.log().wait_until_ready(&partition, NotReady::UnreadProducer));
            let blocked = write(&mut cluster, producer).expect_err("it is a duplicate");
            matches!(blocked, TransactionBlocked::Append(Blocked::Duplicate(at)) if at == Offset(offset))
        });
    }
}
