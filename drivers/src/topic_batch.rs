//! Collects the records of one topic for a batch call.

use crate::Ack;

/// Records stored contiguously, with their sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct TopicBatch {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    sequences: SequenceRanges,
}

impl TopicBatch {
    pub(crate) fn push(&mut self, sequence_number: u64, record: &[u8]) {
        self.bytes.extend_from_slice(record);
        self.ends.push(self.bytes.len());
        self.sequences.push(sequence_number);
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, &end)| &self.bytes[start..end])
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Reports the batch's outcome in `acks` and empties it, keeping its memory.
    pub(crate) fn complete(&mut self, ok: bool, acks: &mut Vec<Ack>) {
        self.bytes.clear();
        self.ends.clear();
        self.sequences.complete(ok, acks);
    }
}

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

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reports all ranges in `acks` and empties the list, keeping its memory.
    pub(crate) fn complete(&mut self, ok: bool, acks: &mut Vec<Ack>) {
        acks.extend(self.0.drain(..).map(|(first_sequence, count)| Ack { first_sequence, count, ok }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_returns_its_records_and_acknowledges_them_as_ranges() {
        let mut batch = TopicBatch::default();
        for (sequence_number, record) in [(3, &b"a"[..]), (4, b""), (7, b"ccc")] {
            batch.push(sequence_number, record);
        }
        assert_eq!(batch.records().collect::<Vec<_>>(), [&b"a"[..], b"", b"ccc"]);
        let mut acks = Vec::new();
        batch.complete(true, &mut acks);
        let runs: Vec<_> = acks.iter().map(|ack| (ack.first_sequence, ack.count)).collect();
        assert_eq!(runs, [(3, 2), (7, 1)]);
        assert!(batch.is_empty());
    }
}
