//! Records the steps of the replication protocol as JSON lines. `make sim MODE=traces` passes them to TLC, which checks
//! that `tla/Replication.tla` and `tla/SegmentChain.tla` allow what the code did.
//!
//! The simulation has one thread, so the lines are in execution order. The scripts in `tla/tools` map each step
//! to an action of the specifications and depend on the serialized names.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde::Serialize;

use crate::types::{Epoch, NodeId, PartitionId, SegmentUid};

/// A protocol step. Lengths, counts and ranges are in records, relative to the start of the segment.
#[derive(Debug, Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step<'a> {
    /// The node's process starts.
    Start,
    /// A replica of a synced segment writes a batch without an fsync.
    Deferred,
    /// The node crashes.
    Crash {
        /// What is lost: `process`, `power` or `disk`.
        loss: &'a str,
    },
    /// The process has chosen its incarnation id.
    Run {
        /// The incarnation id.
        run: u64,
    },
    /// Metadata: the node is registered with this disk.
    Registered { disk: &'a str },
    /// Metadata: the segment is opened with this node as its leader.
    Open {
        /// The leader's incarnation.
        run: u64,
        /// The segment's initial epoch.
        epoch: Epoch,
        /// Offset of the segment's first record in the partition.
        base: u64,
        replicas: Vec<Holder<'a>>,
        /// Number of replicas that must store a record before it is acknowledged.
        write_quorum: u32,
        /// Whether a replica must fsync a record before it counts.
        synced: bool,
    },
    /// Metadata: recovery of the segment starts in a new epoch.
    BeginSeal {
        epoch: Epoch,
        /// The node that runs the recovery.
        recoverer: NodeId,
        /// That node's incarnation.
        run: u64,
    },
    /// Metadata: the segment is sealed.
    Sealed {
        /// The segment's latest epoch.
        epoch: Epoch,
        /// The final number of records.
        count: u64,
        /// Acknowledged records past `count` may have been lost.
        possible_loss: bool,
    },
    /// Metadata: no replica holds the end of a sealed segment.
    Lost {
        /// Number of records that remain.
        left: u64,
    },
    /// The leader sends the records `from..to` to all replicas.
    Send { from: u64, to: u64 },
    /// The leader advances the high watermark.
    Ack {
        /// The new high watermark.
        to: u64,
    },
    /// The leader notifies a suspect replica that it is complete again.
    Whole {
        /// The replica's node id.
        copy: NodeId,
    },
    /// The leader is about to propose sealing the segment.
    Close { count: u64 },
    /// A replica has stored the records `from..to` with the segment's durability.
    Store { from: u64, to: u64 },
    /// A node reopens its replica.
    Found {
        length: u64,
        /// The replica's fence epoch, or 0 if it was never fenced.
        epoch: Epoch,
    },
    /// A replica is fenced and reports its length.
    Fence {
        /// The recovery's epoch.
        epoch: Epoch,
        /// `None` if the replica is lost or the node's disk is not the one in the replica set.
        length: Option<u64>,
        /// The replica never acknowledged a record past `length`.
        exact: bool,
    },
    /// A replica has received missing records from a recovery.
    Copied {
        /// The recovery's epoch.
        epoch: Epoch,
        /// The first record that the replica was missing.
        from: u64,
    },
    /// The node has persisted a replica's fence entry.
    Noted {
        /// The entry has a clean marker.
        settled: bool,
    },
    /// A replica is no longer suspect.
    Cleared,
    /// A write or fsync of a replica has failed.
    Failed,
    /// The node applies the seal from its metadata and truncates its replica.
    End { count: u64 },
    /// The recovering node proposes to seal the segment.
    Propose {
        /// The recovery's epoch.
        epoch: Epoch,
        count: u64,
        /// Acknowledged records past `count` may have been lost.
        possible_loss: bool,
        /// The nodes that have a complete replica.
        holders: Vec<NodeId>,
    },
}

/// A member of a replica set.
#[derive(Debug, Serialize)]
pub struct Holder<'a> {
    pub node_id: NodeId,
    pub disk_id: &'a str,
}

#[derive(Serialize)]
struct Line<'a> {
    node: NodeId,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<PartitionId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    segment: Option<u64>,
    #[serde(flatten)]
    step: Step<'a>,
}

#[derive(Default)]
struct Steps {
    out: Option<BufWriter<File>>,
    /// Node ids by disk address.
    disks: BTreeMap<usize, NodeId>,
    /// The highest number of metadata commands that any node has applied.
    commands: u64,
}

thread_local! {
    static STEPS: RefCell<Steps> = RefCell::default();
}

/// Starts to record steps in the file at `path`.
pub fn write_to(path: &Path) -> io::Result<()> {
    let out = BufWriter::new(File::create(path)?);
    STEPS.with_borrow_mut(|steps| steps.out = Some(out));
    Ok(())
}

/// Flushes and closes the file.
pub fn finish() -> io::Result<()> {
    STEPS.with_borrow_mut(|steps| steps.out.take()).map_or(Ok(()), |mut out| out.flush())
}

/// Associates a disk address with a node.
pub fn plug_in(disk: usize, node: NodeId) {
    STEPS.with_borrow_mut(|steps| steps.disks.insert(disk, node));
}

/// Returns true if steps are being recorded and the caller is the first node to apply `commands` metadata commands.
pub fn is_first_to_apply(commands: u64) -> bool {
    STEPS.with_borrow_mut(|steps| {
        let first = steps.out.is_some() && commands > steps.commands;
        steps.commands = commands.max(steps.commands);
        first
    })
}

/// Records a step of a node.
pub fn node(node: NodeId, step: Step<'_>) {
    write(&Line { node, topic: None, segment: None, step });
}

/// Records a step of a node that concerns one segment.
pub fn segment(node: NodeId, uid: SegmentUid, step: Step<'_>) {
    // The output of a compaction is not written by the replication protocol.
    if uid.rewrite() == 0 {
        write(&Line { node, topic: Some(uid.partition_id), segment: Some(uid.number), step });
    }
}

/// Records a step of the replica on `disk`.
pub fn replica(disk: usize, uid: SegmentUid, step: Step<'_>) {
    let node = STEPS.with_borrow(|steps| steps.disks.get(&disk).copied());
    segment(node.unwrap_or(NodeId::NONE), uid, step);
}

fn write(line: &Line<'_>) {
    STEPS.with_borrow_mut(|steps| {
        let Some(out) = &mut steps.out else { return };
        let written = serde_json::to_writer(&mut *out, line).map_err(io::Error::from).and_then(|()| writeln!(out));
        written.expect("failed to write to the step trace file");
    });
}
