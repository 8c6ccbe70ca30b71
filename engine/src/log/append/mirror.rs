//! Appends to a mirror: a topic that holds the records of another log at their original offsets.
//!
//! **Invariant:** until the promotion, a partition's end moves only by a copy that begins exactly there. Retries,
//! delayed requests and concurrent writers therefore store nothing twice, and need no producer state. The exception is
//! the gap after a data loss, which ends the mirror. See `docs/decisions/029`.

use std::sync::Arc;

use walrus_common::records::kafka::RecordBatch;

use super::{Accepted, Blocked, NotReady, after_append, open_segment};
use crate::error::{BrokerError, ErrorKind};
use crate::log::Log;
use crate::log::partition::Partition;

impl Log {
    /// Appends `copy` if the partition ends at its base offset. Either way, the result reaches up to the partition's
    /// end, which the caller may report once it is committed.
    ///
    /// The topic's rules for sizes, keys and timestamps do not apply, because a log can be older than its rules.
    pub fn append_copy(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        copy: Option<RecordBatch<'_>>,
    ) -> Result<Accepted, Blocked> {
        // Without the lock, two writers could both find the end at their batch's offset.
        let _appending = partition.producers();
        let target = open_segment(self, partition, true)?;
        if !target.rules.is_mirror {
            return Err(promoted(&partition.name).into());
        }
        // Checked after `target` was read. Otherwise its base offset could lie behind a gap that this check has missed.
        if partition.chain().losses > 0 {
            return Err(lost_records(&partition.name).into());
        }
        let assigned = target.segment.next_index();
        let Some(copy) = copy.filter(|copy| copy.base_offset() == target.base_offset + assigned) else {
            // A former leader would report an end below records that its successor has acknowledged.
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
