//! Scans a damaged copy of a sealed file for its intact batches, without relying on its trailer.

use std::ops::Range;

use walrus_common::records::{RecordFormat, kafka};
use walrus_common::types::{Epoch, SegmentUid};

use super::{SUMMARY_BYTES_MAX, Trailer, find_magic};
use crate::TransactionIndex;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, DATA_START, Footer};
use crate::segment::index::SparseIndex;
use crate::segment::summary::{Budget, Summarizer};

/// A scan whose caller fetches the bytes: it passes each range of [`Survey::wanted`] to [`Survey::add`].
pub struct Survey {
    uid: SegmentUid,
    count: u64,
    data_end: u64,
    request_bytes: u64,
    /// Empty once the scan is complete.
    wanted: Range<u64>,
    /// The record index and the position after the last intact batch.
    intact_end: (u64, u64),
    index: SparseIndex,
    summarizer: Summarizer,
    transactions: TransactionIndex,
    lost: Vec<LostRange>,
}

/// Consecutive records that a copy has lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostRange {
    pub records: Range<u64>,
    /// The position at which their batches ended.
    pub end_position: u64,
}

/// The result of a [`Survey`].
#[derive(Debug)]
pub struct Surveyed {
    /// Leads to every intact batch.
    pub trailer: Trailer,
    /// Covers the whole segment. Damage and placeholders abort the transactions that are open there.
    pub transactions: TransactionIndex,
    /// In order. Does not include the records that placeholders stand for.
    pub lost: Vec<LostRange>,
}

impl Survey {
    /// Starts the scan of a file with `count` records, whose batches end at `data_end`. It asks for `request_bytes` at
    /// a time, or for one larger batch.
    pub fn new(uid: SegmentUid, count: u64, data_end: u64, request_bytes: u64) -> Self {
        assert!(request_bytes > BATCH_HEADER_BYTES as u64);
        Survey {
            uid,
            count,
            data_end,
            request_bytes,
            wanted: DATA_START..data_end.min(DATA_START + request_bytes),
            intact_end: (0, DATA_START),
            index: SparseIndex::from_entries(vec![(0, DATA_START)]),
            summarizer: Summarizer::new(&Budget::new(SUMMARY_BYTES_MAX)),
            transactions: TransactionIndex::default(),
            lost: Vec::new(),
        }
    }

    /// Returns the bytes to fetch next, or `None` if the scan is complete.
    pub fn wanted(&self) -> Option<Range<u64>> {
        Some(self.wanted.clone()).filter(|wanted| !wanted.is_empty() && self.intact_end.0 < self.count)
    }

    /// Takes the bytes of [`Survey::wanted`], which are fewer if the copy ends there.
    pub fn add(&mut self, bytes: &[u8]) {
        let start = self.wanted.start;
        let has_more = start + bytes.len() as u64 == self.wanted.end && self.wanted.end < self.data_end;
        let mut at = 0;
        let mut next_bytes = self.request_bytes;
        while at + BATCH_HEADER_BYTES <= bytes.len() {
            let position = start + at as u64;
            let is_plausible = |header: &BatchHeader| {
                let records = self.intact_end.0..self.count;
                header.uid == self.uid
                    && records.contains(&header.base_index)
                    && position + header.total_bytes() <= self.data_end
            };
            match BatchHeader::decode(&bytes[at..]).ok().filter(is_plausible) {
                Some(header) if has_more && header.total_bytes() > (bytes.len() - at) as u64 => {
                    next_bytes = next_bytes.max(header.total_bytes());
                    break;
                }
                Some(header) if header.verify(&bytes[at..]).is_ok() => {
                    let batch = &bytes[at..at + header.total_bytes() as usize];
                    self.take(&header, position, batch);
                    at += batch.len();
                }
                // The next request repeats the last bytes, in which a header may begin.
                _ => at = find_magic(&bytes[at + 1..]).map_or(bytes.len() - BATCH_HEADER_BYTES + 1, |to| at + 1 + to),
            }
        }

        let next = start + at as u64;
        self.wanted = if has_more { next..self.data_end.min(next + next_bytes) } else { 0..0 };
    }

    fn take(&mut self, header: &BatchHeader, position: u64, batch: &[u8]) {
        if self.lose_until(header.base_index, position) {
            self.index.insert(header.base_index, position);
        }
        self.index.record(header.base_index, position);
        self.intact_end = (header.end_index(), position + header.total_bytes());
        self.summarizer.add([batch]);
        if header.is_placeholder() {
            self.transactions.add_gap(header.base_index);
        }
        let mut index = header.base_index;
        for (head, records) in kafka::batches(&batch[header.records()]).filter(|_| header.form == RecordFormat::Kafka) {
            self.transactions.add(index, &head, &records[kafka::HEADER_BYTES..]);
            index += head.span();
        }
    }

    /// Records that the records from the last intact batch up to `index` are lost. Returns false if there are none.
    fn lose_until(&mut self, index: u64, end_position: u64) -> bool {
        let records = self.intact_end.0..index;
        if records.is_empty() {
            return false;
        }
        self.transactions.add_gap(records.start);
        self.lost.push(LostRange { records, end_position });
        true
    }

    /// Ends the scan. What it has not found by now is lost.
    pub fn finish(mut self) -> Surveyed {
        self.lose_until(self.count, self.data_end);
        let Survey { uid, count, data_end, .. } = self;
        let footer = Footer { uid, epoch: Epoch::NONE, count, data_end, entries: 0, summary_bytes: 0, summary_crc: 0 };
        let summary = self.summarizer.summary(count).pruned().encode();
        let trailer = Trailer { footer, index: self.index.entries().to_vec(), summary };
        Surveyed { trailer, transactions: self.transactions, lost: self.lost }
    }
}
