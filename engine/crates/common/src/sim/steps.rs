//! The steps of the replication protocol, one JSON object a line, as `make trace-check` wants them: TLC
//! then decides whether `tla/Replication.tla` and `tla/SegmentChain.tla` allow what the code has done.
//!
//! There is one thread, so the lines stand in the order in which the steps were taken. What a step of
//! each kind is in the specifications say `scripts/tlc_tool/steps.py` (one segment) and `topics.py`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde::Serialize;

use crate::types::SegmentUid;

/// What happened. Lengths and counts are in records, from the first one of the segment.
#[derive(Debug, Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step<'a> {
    /// The node's process begins to run.
    Start,
    /// It ends without warning, and `loss` with it.
    Crash {
        /// `process`, `power` or `disk`.
        loss: &'a str,
    },
    /// That process has drawn this id.
    Run {
        /// Run id.
        run: u64,
    },
    /// Metadata: the node is a member, with this disk.
    Registered {
        /// Disk id.
        disk: &'a str,
    },
    /// Metadata: the segment is opened, for this node to lead it.
    Open {
        /// The run that leads.
        run: u64,
        /// Its first epoch.
        epoch: u64,
        /// Offset of its first record in the topic.
        base: u64,
        /// Its set.
        replicas: Vec<Holder<'a>>,
        /// Copies that hold every acknowledged record.
        write_quorum: u32,
        /// Does a copy count only once it is flushed?
        synced: bool,
    },
    /// Metadata: the segment is to be recovered, in this new epoch.
    BeginSeal {
        /// The recovery's.
        epoch: u64,
        /// Node that is to recover it.
        recoverer: u64,
        /// Run of that node.
        run: u64,
    },
    /// Metadata: the segment is closed.
    Sealed {
        /// The newest one.
        epoch: u64,
        /// Its final number of records.
        count: u64,
        /// Acknowledged records may be missing past it.
        possible_loss: bool,
    },
    /// Metadata: of a closed segment no copy holds more than the first records.
    Lost {
        /// Records that are left.
        left: u64,
    },
    /// The leader sends the records `from..to` to the whole set.
    Send {
        /// First record.
        from: u64,
        /// After the last one.
        to: u64,
    },
    /// The leader may acknowledge everything below this.
    Ack {
        /// The committed tail.
        to: u64,
    },
    /// The leader has found that a copy which was in doubt holds everything, and says so to it.
    Whole {
        /// Node of that copy.
        copy: u64,
    },
    /// The leader is about to propose that the segment ends here.
    Close {
        /// Records in it.
        count: u64,
    },
    /// A copy holds the records `from..to`, in the segment's tier.
    Store {
        /// First record.
        from: u64,
        /// After the last one.
        to: u64,
    },
    /// What a copy holds when a new run of its node looks at it.
    Found {
        /// Records.
        length: u64,
        /// The newest epoch that it has promised; 0 if none.
        epoch: u64,
    },
    /// A copy promises an epoch, and tells its length.
    Fence {
        /// The recovery's.
        epoch: u64,
        /// Records that it holds; `None` if it is another disk than the set names, or lost.
        length: Option<u64>,
        /// It never acknowledged more.
        exact: bool,
    },
    /// A copy has taken from a recovery what it had not before.
    Copied {
        /// The recovery's.
        epoch: u64,
        /// First record that it lacked.
        from: u64,
    },
    /// What the node has made durable about a copy.
    Noted {
        /// All of it is on the device, and nothing is being appended.
        settled: bool,
    },
    /// A copy is no longer in doubt.
    Cleared,
    /// A copy could not be written or flushed.
    Failed,
    /// The node's metadata show the end of the segment: its copy is cut there.
    End {
        /// Records in it.
        count: u64,
    },
    /// The recoverer proposes to close the segment.
    Propose {
        /// The recovery's.
        epoch: u64,
        /// Records in it.
        count: u64,
        /// Acknowledged records may be missing past it.
        possible_loss: bool,
        /// Nodes that hold all of it.
        holders: Vec<u64>,
    },
}

/// A node that holds a copy, and the disk that it is on.
#[derive(Debug, Serialize)]
pub struct Holder<'a> {
    /// Node id.
    pub node_id: u64,
    /// Disk id.
    pub disk_id: &'a str,
}

#[derive(Serialize)]
struct Line<'a> {
    node: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    segment: Option<u64>,
    #[serde(flatten)]
    step: Step<'a>,
}

#[derive(Default)]
struct Steps {
    out: Option<BufWriter<File>>,
    /// Whose disk is where.
    disks: BTreeMap<usize, u64>,
    /// Commands of the metadata that some node has applied.
    commands: u64,
}

thread_local! {
    static STEPS: RefCell<Steps> = RefCell::default();
}

/// From now on steps are written to this file.
pub fn write_to(path: &Path) -> io::Result<()> {
    let out = BufWriter::new(File::create(path)?);
    STEPS.with_borrow_mut(|steps| steps.out = Some(out));
    Ok(())
}

/// Nothing more is to come.
pub fn finish() -> io::Result<()> {
    STEPS.with_borrow_mut(|steps| steps.out.take()).map_or(Ok(()), |mut out| out.flush())
}

/// The disk with this address is in this node's machine.
pub fn plug_in(disk: usize, node: u64) {
    STEPS.with_borrow_mut(|steps| steps.disks.insert(disk, node));
}

/// Is this the first node to have applied so many commands of the metadata, and are steps wanted?
pub(crate) fn leads_to_news(commands: u64) -> bool {
    STEPS.with_borrow_mut(|steps| {
        let first = steps.out.is_some() && commands > steps.commands;
        steps.commands = commands.max(steps.commands);
        first
    })
}

/// A step of a whole node.
pub fn node(node: u64, step: Step<'_>) {
    write(&Line { node, topic: None, segment: None, step });
}

/// A step of a node with one segment.
pub(crate) fn segment(node: u64, uid: SegmentUid, step: Step<'_>) {
    write(&Line { node, topic: Some(uid.partition_id), segment: Some(uid.number), step });
}

/// A step of the copy on this disk.
pub(crate) fn copy(disk: usize, uid: SegmentUid, step: Step<'_>) {
    let node = STEPS.with_borrow(|steps| steps.disks.get(&disk).copied());
    segment(node.unwrap_or(0), uid, step);
}

fn write(line: &Line<'_>) {
    STEPS.with_borrow_mut(|steps| {
        let Some(out) = &mut steps.out else { return };
        let written = serde_json::to_writer(&mut *out, line).map_err(io::Error::from).and_then(|()| writeln!(out));
        written.expect("a line can be written to the file that was asked for");
    });
}
