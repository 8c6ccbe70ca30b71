//! Appends to a mirror: a topic that holds the records of another log at their original offsets.
//!
//! **Invariant:** until the mirror is promoted, a copied batch is appended only if its base offset equals the
//! partition's end. A batch that is retried, delayed or sent by a second writer no longer matches the end, so nothing
//! is stored twice, and no producer state is needed. The only other way for the end to move is the gap after a data
//! loss, after which the mirror accepts no more copies. See `docs/decisions/029`.

use std::sync::Arc;

use walrus_common::records::kafka::RecordBatch;
use walrus_context::error::{BrokerError, ErrorKind};

use super::{Accepted, Blocked, NotReady, after_append, open_segment};
use crate::Log;
use crate::partition::Partition;

impl Log {
    /// Appends `copy` if its base offset is the partition's end, and otherwise appends nothing. In both cases, the
    /// returned range ends at the partition's end. The caller may report that end to the client once the range is
    /// committed.
    ///
    /// The topic's rules for sizes, keys and timestamps do not apply, because a log can be older than its rules.
    pub fn append_copy(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        copy: Option<RecordBatch<'_>>,
    ) -> Result<Accepted, Blocked> {
        // Hold this lock until the batch is appended. Otherwise two writers could both find that the partition ends at
        // their batch's offset, and both append it.
        let _appending = partition.producers();
        let target = open_segment(self, partition, true)?;
        if !target.rules.is_mirror {
            return Err(promoted(&partition.name).into());
        }
        // Check for losses after reading `target`. In the other order, a loss could be recorded in between, and
        // `target` would be a segment after the gap, whose end the mirror must not continue from.
        if partition.chain().losses > 0 {
            return Err(lost_records(&partition.name).into());
        }
        let assigned = target.segment.next_index();
        let Some(copy) = copy.filter(|copy| copy.base_offset() == target.base_offset + assigned) else {
            // Nothing is appended, so no commit will prove that this node still leads. Check that here: a deposed
            // leader would report an end below records that its successor has acknowledged.
            if !self.knows_high_watermark(partition) {
                return Err(Blocked::NotReady(NotReady::NoLease));
            }
            return Ok(target.accepted(0, assigned, None));
        };
        if !self.context.lease.is_valid() {
            return Err(Blocked::NotReady(NotReady::NoLease));
        }
        if self.context.owners.is_any_full() {
            self.context.owners.check_storage(partition.config().owner.as_deref())?;
        }
        let mut buffer = Vec::new();
        let copy = if copy.has_append_time() { copy } else { copy.with_max_time(&mut buffer) };
        let appended = target.segment.try_append_batch(copy, target.base_offset);
        let appended = after_append(self, partition, &target.segment, appended)?;
        assert_eq!(appended.first_index, assigned, "a mirror has no other writer");
        partition.produced.add(copy.records(), copy.total_bytes());
        Ok(target.accepted(assigned, appended.count, None))
    }
}

/// Returns the error for any other write to a mirror. Kafka's producers do not retry its code.
#[cold]
pub(super) fn read_only() -> BrokerError {
    let text = "the topic is a mirror, or is being restored; nothing was stored. Run `walrus-cli mirror promote`, or \
                let the restore finish";
    BrokerError::new(ErrorKind::InvalidRecord, text)
}

/// Returns the error for an attempt to continue a mirror after its promotion.
pub fn promoted(name: &str) -> BrokerError {
    let text = format!("{name} has been promoted and accepts no more copies; to copy it again, delete the topic");
    BrokerError::new(ErrorKind::PolicyViolation, text)
}

/// Returns the error for a mirror that has a gap. Offsets are never reused, so the gap cannot be filled.
pub fn lost_records(partition: &str) -> BrokerError {
    let text = format!("{partition} may have lost copied records; delete the topic, and copy it again");
    BrokerError::new(ErrorKind::PolicyViolation, text)
}
