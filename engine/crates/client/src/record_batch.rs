//! A batch of records for one `APPEND` request.

use walrus_common::records::put_record;

/// The records of one `APPEND`. They are encoded as they are pushed, so a large batch is sent without another copy.
#[derive(Debug, Default, Clone)]
pub struct RecordBatch {
    encoded: Vec<u8>,
    records: u64,
}

impl RecordBatch {
    /// Creates an empty batch with capacity for `bytes` encoded bytes (see [`RecordBatch::bytes`]). The memory is
    /// touched up front, so that pushing records causes no page faults.
    pub fn with_capacity(bytes: usize) -> Self {
        // Fill with a non-zero value, because zeroed pages are mapped lazily.
        let mut encoded = vec![1; bytes];
        encoded.clear();
        RecordBatch { encoded, records: 0 }
    }

    /// Copies a record into the batch.
    #[inline]
    pub fn push(&mut self, record: &[u8]) {
        put_record(&mut self.encoded, record);
        self.records += 1;
    }

    /// Returns the number of records.
    pub fn len(&self) -> u64 {
        self.records
    }

    /// Returns true if the batch has no records.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Returns the encoded size in bytes.
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Removes all records and keeps the allocation.
    pub fn clear(&mut self) {
        self.encoded.clear();
        self.records = 0;
    }

    /// Returns the records in wire format.
    pub(crate) fn encoded(&self) -> &[u8] {
        &self.encoded
    }
}
