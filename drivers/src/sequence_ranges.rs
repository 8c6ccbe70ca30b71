//! Collects the sequence numbers of records that are acknowledged together.

use crate::Ack;

/// Increasing sequence numbers, stored as `(first, count)` ranges.
#[derive(Debug, Default)]
pub(crate) struct SequenceRanges(Vec<(u64, u64)>);

impl SequenceRanges {
    pub(crate) fn push(&mut self, sequence_number: u64) {
        match self.0.last_mut() {
            Some((first, count)) if *first + *count == sequence_number => *count += 1,
            _ => self.0.push((sequence_number, 1)),
        }
    }

    #[cfg(any(feature = "rocksdb", feature = "upstream"))]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reports all ranges in `acks` and empties the list, keeping its memory.
    pub(crate) fn complete(&mut self, ok: bool, acks: &mut Vec<Ack>) {
        acks.extend(self.0.drain(..).map(|(first_sequence, count)| Ack { first_sequence, count, ok }));
    }
}
