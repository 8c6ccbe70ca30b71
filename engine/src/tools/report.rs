//! The output that the tools have in common: partitions, offsets and findings.

use std::fmt;
use std::ops::Range;

use serde::Serialize;
use walrus_common::types::SegmentUid;
use walrus_metadata::state::{PartitionInfo, SegmentInfo, State};
use walrus_store::inspect::Finding;

/// Returns `topic/index`, with the index even for partition 0.
pub(super) fn name_of(partition: &PartitionInfo) -> String {
    format!("{}/{}", partition.topic, partition.index)
}

/// Returns the metadata of a segment and of its partition.
pub(super) fn locate(state: &State, uid: SegmentUid) -> Option<(&PartitionInfo, &SegmentInfo)> {
    let partition = state.partition_by_id(uid.partition_id)?;
    Some((partition, partition.segments.by_file(uid)?))
}

/// A range of offsets or record indices. `next` is the first one after it.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Span {
    pub(super) from: u64,
    pub(super) next: u64,
}

impl Span {
    pub(super) fn of(base: u64, range: &Range<u64>) -> Self {
        Span { from: base + range.start, next: base + range.end }
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.next > self.from { write!(f, "{} to {}", self.from, self.next - 1) } else { f.write_str("none") }
    }
}

/// A finding, with the partition and offsets that it affects as far as they are known.
#[derive(Debug, Serialize)]
pub(super) struct Problem {
    severity: &'static str,
    file: String,
    position: Option<u64>,
    partition: Option<String>,
    /// Indices within the segment.
    records: Option<Span>,
    offsets: Option<Span>,
    description: String,
}

impl Problem {
    pub(super) fn new(finding: Finding, segment: Option<(&PartitionInfo, &SegmentInfo)>) -> Self {
        let records = finding.records.as_ref();
        Problem {
            severity: if finding.is_damage { "damage" } else { "warning" },
            file: finding.file.display().to_string(),
            position: finding.position,
            partition: segment.map(|(partition, _)| name_of(partition)),
            records: records.map(|records| Span::of(0, records)),
            offsets: segment.zip(records).map(|((_, segment), records)| Span::of(segment.base_offset.0, records)),
            description: finding.problem,
        }
    }

    pub(super) fn is_damage(&self) -> bool {
        self.severity == "damage"
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.severity, self.file)?;
        if let Some(position) = self.position {
            write!(f, " at byte {position}")?;
        }
        write!(f, ": {}", self.description)?;
        match (&self.partition, self.offsets, self.records) {
            (Some(partition), Some(offsets), _) => write!(f, " ({partition}, offsets {offsets})"),
            (Some(partition), ..) => write!(f, " ({partition})"),
            (None, _, Some(records)) => write!(f, " (records {records} of the segment)"),
            (None, _, None) => Ok(()),
        }
    }
}
