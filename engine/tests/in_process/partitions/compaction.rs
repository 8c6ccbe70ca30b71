//! Tests the replacement of files with a pass that the test plays. It turns each record `old` into `new`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tempfile::{TempDir, tempdir};
use walrus_common::records::{RecordFormat, kafka, put_record};
use walrus_common::types::{Durability, NodeId, Offset, SegmentUid, TopicSettings};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::jobs::JobKind;
use walrus_metadata::state::{Command, Outcome, PartitionInfo, SegmentInfo};
use walrus_partitions::claim::{Pin, incarnation};
use walrus_partitions::compaction::output::Output;
use walrus_partitions::compaction::swap::Claim;
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{Limits, ReplicaRequest, ReplicaResponse};
use walrus_testkit::process::segment_files;

use crate::nodes::{RECORDS, Running, eventually};

/// Number of sealed segments.
const SEALED: u64 = 4;

const END: u64 = SEALED * RECORDS;

/// A cluster with the topic `t`, whose open segment is empty.
struct Cluster {
    nodes: Vec<Running>,
    dirs: Vec<TempDir>,
}

impl Cluster {
    fn start(nodes: usize, replicas: u32) -> Self {
        Cluster::start_by(Running::start_cluster, nodes, replicas)
    }

    fn start_by(start: fn(&[&Path]) -> Vec<Running>, nodes: usize, replicas: u32) -> Self {
        let dirs: Vec<TempDir> = (0..nodes).map(|_| tempdir().expect("a directory")).collect();
        let nodes = start(&dirs.iter().map(TempDir::path).collect::<Vec<_>>());
        let (mut client, durability) = (nodes[0].client(), Some(Durability::PageCache));
        let settings = TopicSettings { replicas: Some(replicas), durability, ..TopicSettings::default() };
        client.register("t", settings).expect("is registered");
        (0..END).for_each(|_| client.put("t", b"old").expect("is stored"));
        let is_sealed = |node: &Running| {
            node.log().partitions().get("t").is_some_and(|it| it.offsets().readable_end.0 == END)
                && info(node).last().base_offset.0 == END
        };
        eventually("the segments are sealed", || nodes.iter().all(is_sealed));
        Cluster { nodes, dirs }
    }

    fn dir(&self, node: &Running) -> &TempDir {
        &self.dirs[node.context().config.node_id.0 as usize - 1]
    }

    /// Starts a node that has crashed.
    fn restart(&mut self, node_id: u64) {
        let node =
            Running::start(node_id, self.dirs[node_id as usize - 1].path(), &self.nodes.iter().collect::<Vec<_>>());
        self.nodes.push(node);
    }

    /// Waits until no pass runs, and each node has complete files of exactly the sealed segments that list it.
    fn wait_tidy(&self) {
        for node in &self.nodes {
            eventually("the files match the metadata", || {
                node.runtime.block_on(node.log().catch_up()).ok()?;
                let (info, me) = (info(node), &node.log().replicas().me);
                let is_here = |segment: &&SegmentInfo| segment.is_sealed() && segment.replicas.contains(me);
                let listed: BTreeSet<SegmentUid> =
                    info.segments.iter().filter(is_here).map(|it| it.uid(info.id)).collect();
                let is_sealed = |uid: &SegmentUid| uid.partition_id == info.id && uid.position() < info.last().number;
                let files: BTreeSet<SegmentUid> =
                    node.log().store().list().ok()?.into_iter().filter(is_sealed).collect();
                let is_complete = info.segments.iter().all(|segment| segment.incomplete.is_empty());
                (files == listed && is_complete && info.compaction.claim.is_none()).then_some(())
            });
        }
    }

    /// Checks that every node reads `new` below the offset `end`, and `old` from there on.
    fn expect_new_below(&self, end: u64) {
        let expected: Vec<bool> = (0..END).map(|offset| offset < end).collect();
        self.nodes.iter().for_each(|node| assert_eq!(read_all(node), expected));
    }
}

fn info(node: &Running) -> PartitionInfo {
    node.context().metadata.view(|state| state.named("t").clone())
}

/// Returns for each record whether it is `new`.
fn read_all(node: &Running) -> Vec<bool> {
    let (mut client, mut found) = (node.client(), Vec::new());
    while (found.len() as u64) < END {
        let fetched = client.fetch("t", found.len() as u64, 25, 1 << 20, Duration::ZERO).expect("is read");
        assert_eq!(fetched.first_offset(), found.len() as u64);
        found.extend(fetched.records.into_iter().map(|record| record.starts_with(b"new")));
    }
    found
}

fn claim(node: &Running) -> Claim {
    let partition = node.log().partitions().get("t").expect("is there");
    eventually("the partition is claimed", || node.runtime.block_on(Claim::begin(node.log(), &partition)).ok())
}

fn pin(node: &Running, number: u64) -> Pin {
    let _runtime = node.runtime.enter();
    Pin::new(node.log(), &node.log().partitions().get("t").expect("is there"), number)
}

/// Writes an output for the offsets, with records of `bytes` bytes.
fn write(node: &Running, claim: &mut Claim, offsets: Range<u64>, bytes: usize) -> Result<Output, BrokerError> {
    let (mut value, mut list) = (b"new".to_vec(), Vec::new());
    value.resize(bytes, 0);
    put_record(&mut list, &value);
    node.runtime.block_on(async {
        let mut output = claim.open_output(offsets.start / RECORDS + 1).await?;
        for offset in offsets {
            output.append(&kafka::from_payloads(&list, 1, Offset(offset), 1)).await?;
        }
        Ok(output)
    })
}

fn replace(node: &Running, claim: &mut Claim, offsets: Range<u64>, bytes: usize) -> Result<u64, BrokerError> {
    let output = write(node, claim, offsets, bytes)?;
    node.runtime.block_on(claim.swap(output))
}

/// Records of this size make an output reach the disk before it is complete.
const LARGE: usize = 200_000;

#[test]
fn outputs_replace_their_inputs_and_survive_a_crash_that_abandons_the_next() {
    let mut cluster = Cluster::start(1, 1);
    let node = &cluster.nodes[0];
    let mut claim = claim(node);
    assert_eq!(node.runtime.block_on(claim.confirmed_end(Offset(u64::MAX))), Offset(END));
    assert_eq!(node.runtime.block_on(claim.read(Offset(12)..Offset(20), 1 << 20)).expect("is read").next_offset.0, 20);
    let bytes = replace(node, &mut claim, 0..20, LARGE).expect("is swapped in");
    assert_eq!(
        node.log().partitions().get("t").expect("is there").chain().segments[0]
            .segment
            .as_ref()
            .map(walrus_store::Segment::size_bytes),
        Some(bytes)
    );
    replace(node, &mut claim, 20..30, 3).expect("is swapped in");
    cluster.expect_new_below(30);
    let unfinished = write(node, &mut claim, 30..40, LARGE).expect("is written");
    let uid = info(node).compaction.output().expect("is open").uid(claim.info.id);
    let name = format!("segments/{:016x}-0000000004-{}.seg", uid.partition_id, uid.rewrite());
    assert!(cluster.dir(node).path().join(name).exists());
    node.context().metadata.shutdown();
    drop((unfinished, claim));
    cluster.nodes.clear();
    cluster.restart(1);
    cluster.wait_tidy();
    cluster.expect_new_below(30);
}

/// If passes are frequent, the repair job never gets to verify an output before it is replaced.
#[test]
fn a_node_leaves_an_output_that_the_repair_job_has_not_verified() {
    let cluster = Cluster::start(3, 3);
    cluster.wait_tidy();
    cluster.nodes.iter().for_each(|node| node.context().jobs.inject_fault(JobKind::Repair, true));
    let node = &cluster.nodes[0];
    let mut claim = claim(node);
    eventually("all is durable", || node.runtime.block_on(claim.confirmed_end(Offset(END))).0 == END);
    replace(node, &mut claim, 0..END, 3).expect("is swapped in");
    node.runtime.block_on(node.broker().decommission(NodeId(3), false)).expect("is accepted");
    eventually("the node has left the output", || {
        info(node).segments.by_number(1).expect("exists").replicas.len() == 2
    });
    assert_eq!(read_all(node), [true; END as usize]);
}

#[test]
fn an_output_that_the_disk_has_damaged_does_not_replace_its_inputs() {
    let cluster = Cluster::start(1, 1);
    let node = &cluster.nodes[0];
    let mut claim = claim(node);
    let output = write(node, &mut claim, 0..RECORDS, LARGE).expect("is written");
    let uid = info(node).compaction.output().expect("is open").uid(claim.info.id);
    let name = format!("segments/{:016x}-0000000001-{}.seg", uid.partition_id, uid.rewrite());
    let file = std::fs::File::options().write(true).open(cluster.dir(node).path().join(name)).expect("exists");
    std::os::unix::fs::FileExt::write_all_at(&file, b"damage", LARGE as u64 / 2).expect("is written");

    let error = node.runtime.block_on(claim.swap(output)).expect_err("is read back");
    assert!(error.to_string().contains("damaged"), "{error}");
    cluster.expect_new_below(0);
}

#[test]
fn a_node_stays_in_an_output_while_the_deciding_replica_is_incomplete() {
    let cluster = Cluster::start(3, 3);
    cluster.wait_tidy();
    cluster.nodes.iter().for_each(|node| node.context().jobs.inject_fault(JobKind::Repair, true));
    // Of the remaining replicas, the one with the lowest id decides.
    let node = &cluster.nodes[0];
    let replicas_of = |number| info(node).segments.by_number(number).expect("exists").replicas.len();
    let mut claim = claim(node);
    eventually("all is durable", || node.runtime.block_on(claim.confirmed_end(Offset(END))).0 == END);
    replace(node, &mut claim, 0..RECORDS, LARGE).expect("is swapped in");
    replace(node, &mut claim, RECORDS..END, 3).expect("is swapped in");

    let partition = node.log().partitions().get("t").expect("is there");
    let first = partition.segment(info(node).segments[0].uid(partition.id)).expect("is here");
    eventually("the footer is written", || !first.is_being_finished());
    let files = segment_files(cluster.dir(node).path());
    let largest = files.iter().max_by_key(|path| path.metadata().map_or(0, |it| it.len())).expect("a file");
    std::fs::File::options().write(true).open(largest).and_then(|file| file.set_len(LARGE as u64)).expect("is cut");
    assert!(!first.is_complete().expect("is inspected"));

    node.runtime.block_on(node.broker().decommission(NodeId(3), false)).expect("is accepted");
    eventually("the node has left the intact output", || replicas_of(2) == 2);
    eventually("the other has failed its check", || node.context().jobs.errors(JobKind::Decommission) > 0);
    assert_eq!(replicas_of(1), 3);
}

#[test]
fn every_node_reads_each_offset_once_during_swaps() {
    let cluster = Cluster::start(3, 2);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            let is_done = &is_done;
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    read_all(node);
                }
            });
        }
        let passes = scope.spawn(|| {
            // Each node runs a pass, so that some outputs have no replica on the node that writes them.
            for (node, length) in cluster.nodes.iter().zip([10, 20, 40]) {
                let mut claim = claim(node);
                eventually("all is durable", || node.runtime.block_on(claim.confirmed_end(Offset(END))).0 == END);
                for start in (0..END).step_by(length) {
                    replace(node, &mut claim, start..start + length as u64, 3).expect("is swapped in");
                }
                node.runtime.block_on(claim.finish(Offset(END), Vec::new())).expect("is recorded");
            }
        });
        let passed = passes.join();
        is_done.store(true, Ordering::Relaxed);
        passed.expect("the passes succeed");
    });
    cluster.wait_tidy();
    cluster.expect_new_below(END);

    // A node with an older chain would pair these records with its own transaction indexes.
    let (node, info) = (&cluster.nodes[0], info(&cluster.nodes[0]));
    let is_served = |swaps| {
        let (offset, format) = (Offset(0), RecordFormat::Kafka);
        let limits = Limits { offset, max_records: 1, max_bytes: 1, reply_bytes_max: 1 << 20, format };
        let (request, nothing) =
            (ReplicaRequest::Records { partition_id: info.id, limits, index: 0, swaps }, Bytes::new());
        let response = node.runtime.block_on(call(node.log(), info.segments[0].replicas[0].node_id, request, &nothing));
        matches!(response, Ok((ReplicaResponse::Records { .. }, _)))
    };
    assert_eq!([6, 7].map(is_served), [false, true]);
}

#[test]
fn the_output_of_a_failed_pass_is_deleted_and_cannot_be_written_again() {
    let mut cluster = Cluster::start_by(Running::start_failover_cluster, 3, 3);
    let mut first = claim(&cluster.nodes[0]);
    let output = write(&cluster.nodes[0], &mut first, 0..10, LARGE).expect("is written");
    drop(first);
    cluster.wait_tidy();
    assert!(cluster.nodes[0].runtime.block_on(output.complete()).is_err(), "a delayed write is rejected");
    cluster.wait_tidy();

    let mut second = claim(&cluster.nodes[2]);
    drop(write(&cluster.nodes[2], &mut second, 0..10, LARGE).expect("is written"));
    cluster.nodes.pop();
    cluster.wait_tidy();
    cluster.expect_new_below(0);
}

#[test]
fn a_replica_that_missed_a_swap_fetches_the_output_and_deletes_the_inputs() {
    let mut cluster = Cluster::start(3, 3);
    cluster.nodes.pop();
    let node = &cluster.nodes[0];
    eventually("the output is swapped in", || replace(node, &mut claim(node), 0..20, LARGE).ok());
    assert_eq!(info(node).segments[0].incomplete, [NodeId(3)]);
    cluster.restart(3);
    cluster.wait_tidy();
    cluster.expect_new_below(20);
}

#[test]
fn nothing_is_confirmed_or_replaced_without_a_quorum_of_replicas() {
    let mut cluster = Cluster::start(3, 2);
    let replica = info(&cluster.nodes[0]).segments[0].replicas[0].node_id;
    cluster.nodes.retain(|node| node.context().config.node_id != replica);
    let node = &cluster.nodes[0];
    let rejection = eventually("the metadata is available", || {
        let mut claim = claim(node);
        assert_eq!(node.runtime.block_on(claim.confirmed_end(Offset(END))), Offset(0));
        Some(replace(node, &mut claim, 0..10, 3).expect_err("one replica is too few"))
            .filter(|it| it.kind == ErrorKind::NotEnoughReplicas)
    });
    assert!(rejection.text.contains(&format!("node {replica}")), "{rejection}");
    assert_eq!(info(node).compaction.swaps, 0);
}

#[test]
fn a_pin_stops_a_pass_that_would_replace_its_segment_and_keeps_new_passes_away() {
    let cluster = Cluster::start(2, 2);
    let [compacting, copying] = &cluster.nodes[..] else { unreachable!("there are two nodes") };
    let mut pass = claim(compacting);
    let output = write(compacting, &mut pass, 10..20, LARGE).expect("is written");
    assert!(!pass.is_released());
    let first = pin(copying, 2);
    let holder = || Some(info(compacting).compaction.claim?.holder);
    eventually("the pin has the claim", || holder() == Some(incarnation(copying.log())));
    assert!(pass.is_released());
    assert!(compacting.runtime.block_on(pass.swap(output)).is_err());
    drop(pass);
    for node in &cluster.nodes {
        let partition = node.log().partitions().get("t").expect("is there");
        assert!(node.runtime.block_on(Claim::begin(node.log(), &partition)).is_err());
    }

    // A second node's pin waits for the claim, and takes it once the first copy has ended.
    let second = pin(compacting, 2);
    drop(first);
    eventually("the second pin has the claim", || holder() == Some(incarnation(compacting.log())));
    drop(second);
    cluster.wait_tidy();
    cluster.expect_new_below(0);
}

#[test]
fn a_pin_lets_a_pass_continue_beyond_its_segment() {
    let cluster = Cluster::start(1, 1);
    let node = &cluster.nodes[0];
    let mut pass = claim(node);
    replace(node, &mut pass, 0..10, 3).expect("is swapped in");
    let _pin = pin(node, 1);
    replace(node, &mut pass, 10..20, LARGE).expect("is swapped in");
    node.runtime.block_on(pass.finish(Offset(20), Vec::new())).expect("is recorded");
}

#[test]
fn a_swap_does_not_undo_a_change_of_the_replica_set() {
    let cluster = Cluster::start(3, 3);
    let node = &cluster.nodes[0];
    let mut pass = claim(node);
    let output = write(node, &mut pass, 0..10, 3).expect("is written");
    let info = info(node);
    let first = &info.segments[0];
    // Repair would reverse a change of the members, but leaves their order alone.
    let to = first.replicas.iter().rev().cloned().collect();
    let incarnation_id = node.context().metadata.incarnation_id();
    let change = Command::SetReplicas { incarnation_id, uid: first.uid(info.id), from: first.replicas.clone(), to };
    assert_ne!(node.runtime.block_on(node.context().metadata.propose(change)).expect("is applied"), Outcome::Stale);
    assert!(node.runtime.block_on(pass.swap(output)).is_err());
    assert!(pass.is_released());
    drop(pass);
    replace(node, &mut claim(node), 0..10, 3).expect("the next pass has the new replica set");
}
