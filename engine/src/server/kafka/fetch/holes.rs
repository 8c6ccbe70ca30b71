//! Leaves the empty batches of compaction and mirrors out of a response.
//!
//! *Invariant:* a partition's part of a response has either no empty batch, or nothing but one. Some clients stall at
//! an empty batch between records, but every client needs one to get past removed offsets that no record follows.

use bytes::Bytes;
use walrus_common::records::kafka;
use walrus_store::RecordBytes;

use super::read::PartitionData;

impl PartitionData {
    /// Counts the holes, and removes the empty batches. If there are no others, keeps the last one and returns true.
    pub(super) fn omit_empty_batches(&mut self) -> bool {
        // The reader copies compacted and mirrored segments, so batches that are still in their files have records.
        let copied = self.records.iter().filter_map(RecordBytes::in_memory).flat_map(|bytes| kafka::batches(bytes));
        let mut has_empty = false;
        for (header, _) in copied {
            self.holes += header.span().saturating_sub(header.visible_count());
            has_empty |= header.is_empty();
        }
        if !has_empty {
            return false;
        }
        let mut last_empty = None;
        for chunk in std::mem::take(&mut self.records) {
            let RecordBytes::Memory(bytes) = chunk else {
                self.records.push(chunk);
                continue;
            };
            let (mut start, mut end) = (0, 0);
            for (header, batch) in kafka::batches(&bytes) {
                if header.is_empty() {
                    self.records.extend((start < end).then(|| bytes.slice(start..end).into()));
                    (start, last_empty) = (end + batch.len(), Some(bytes.slice_ref(batch)));
                }
                end += batch.len();
            }
            self.records.extend((start < end).then(|| bytes.slice(start..end).into()));
        }
        let Some(batch) = last_empty.filter(|_| self.records.is_empty()) else { return false };
        // The batch stays in memory until it is sent, so it must not keep the buffer of the whole read alive.
        (self.records, self.source) = (vec![Bytes::copy_from_slice(&batch).into()], None);
        true
    }
}
