//! The segments of one topic, and its rollover.
//!
//! Invariants:
//! - Segments are in offset order and do not overlap. Sealed ones are not empty.
//! - A segment opens only after its predecessor is completely written, so every record below the open segment's local
//!   end is acknowledged. A failed segment has no successor until the log is opened again.
//! - The manifest has reserved every offset that the open segment can assign.

use std::collections::VecDeque;
use std::ops::Range;

use walrus_common::types::{Epoch, SegmentUid};
use walrus_store::{Segment, SegmentSpec, Store};

use crate::manifest::{Entry, ManifestFile, RESERVED_OFFSETS};
use crate::options::SEGMENT_OFFSETS_MAX;
use crate::{Error, Options};

/// Returns the spec of a segment that starts at `base_offset`.
///
/// The store writes the epoch into every batch and footer, and a log without replicas has no other use for it. It
/// therefore carries the base offset, plus one because epoch 0 means none.
pub(crate) fn spec(uid: SegmentUid, base_offset: u64, options: &Options) -> SegmentSpec {
    SegmentSpec {
        uid,
        epoch: Epoch(base_offset + 1),
        durability: options.durability,
        segment_entries: options.segment_records,
        segment_bytes: options.segment_bytes,
    }
}

/// Returns the base offset that [`spec`] stored in `epoch`.
pub(crate) fn base_offset_of(epoch: Epoch) -> Option<u64> {
    epoch.0.checked_sub(1)
}

/// A segment and the offset of its first record.
#[derive(Debug, Clone)]
pub(crate) struct SegmentEntry {
    pub(crate) segment: Segment,
    pub(crate) base_offset: u64,
}

impl SegmentEntry {
    pub(crate) fn uid(&self) -> SegmentUid {
        self.segment.spec().uid
    }

    /// Returns the offset after the last acknowledged record.
    #[inline]
    pub(crate) fn end_offset(&self) -> u64 {
        self.base_offset + self.segment.local_end()
    }

    /// Waits until all records that the segment has accepted so far are acknowledged.
    pub(crate) fn drain(&self) -> Result<(), Error> {
        self.segment.wait_local_end_blocking(self.segment.next_index()).map_err(Error::from_store)?;
        // A failure discards the pending records, so the wait alone would succeed.
        self.segment.failure().map_or(Ok(()), |error| Err(Error::from_store(error)))
    }
}

/// A segment that accepts no more records.
#[derive(Debug, Clone)]
pub(crate) struct Sealed {
    pub(crate) entry: SegmentEntry,
    pub(crate) bytes: u64,
    /// When its last record was written, in milliseconds since the Unix epoch.
    pub(crate) written_ms: u64,
}

#[derive(Debug)]
enum Status {
    /// Only an open chain holds the store, so that a leftover handle does not keep the directory locked.
    Open(Store),
    Closed,
    Deleted,
}

#[derive(Debug)]
pub(crate) struct Chain {
    status: Status,
    options: Options,
    pub(crate) start_offset: u64,
    offset_limit: u64,
    sealed: VecDeque<Sealed>,
    sealed_bytes: u64,
    pub(crate) open: SegmentEntry,
    /// When retention first saw a record in the open segment, in milliseconds since the Unix epoch.
    pub(crate) in_use_since_ms: Option<u64>,
    /// The segments below this number are known to be fsynced.
    pub(crate) synced_below: u64,
}

impl Chain {
    /// Opens a new segment after the recovered ones. The manifest must already hold `entry`.
    pub(crate) fn new(store: &Store, options: Options, entry: Entry, sealed: Vec<Sealed>) -> Self {
        let uid = SegmentUid { partition_id: entry.id, number: entry.open_segment };
        let base_offset = entry.end_offset;
        Chain {
            status: Status::Open(store.clone()),
            options,
            start_offset: entry.start_offset,
            offset_limit: entry.offset_limit,
            sealed_bytes: sealed.iter().map(|sealed| sealed.bytes).sum(),
            sealed: sealed.into(),
            open: SegmentEntry { segment: store.create(spec(uid, base_offset, &options)), base_offset },
            in_use_since_ms: None,
            synced_below: uid.number,
        }
    }

    /// Returns the store, or fails if the topic can no longer be used.
    pub(crate) fn store(&self) -> Result<&Store, Error> {
        match &self.status {
            Status::Open(store) => Ok(store),
            Status::Closed => Err(Error::Closed),
            Status::Deleted => Err(Error::Deleted),
        }
    }

    /// Seals the open segment, which must have records, and opens the next one. It may be retried after an error.
    pub(crate) fn roll_over(&mut self, name: &str, manifest: &ManifestFile) -> Result<(), Error> {
        let store = self.store()?.clone();
        self.open.segment.close();
        self.open.drain()?;

        let uid = self.open.uid().next();
        let base_offset = self.open.end_offset();
        assert!(base_offset > self.open.base_offset, "an empty segment must not roll over");
        assert!(base_offset <= self.offset_limit, "guarantee 4: every assigned offset must be reserved");
        if base_offset + SEGMENT_OFFSETS_MAX > self.offset_limit {
            let limit = base_offset + RESERVED_OFFSETS;
            manifest.update(|manifest| {
                // The topic may be in the middle of its deletion.
                if let Some(entry) = manifest.topics.get_mut(name) {
                    entry.offset_limit = limit;
                }
            })?;
            self.offset_limit = limit;
        }

        let next = SegmentEntry { segment: store.create(spec(uid, base_offset, &self.options)), base_offset };
        let full = std::mem::replace(&mut self.open, next);
        let count = full.segment.local_end();
        let bytes = full.segment.size_bytes();
        let written_ms = written_ms(full.segment.max_time_ms(count));
        full.segment.end_at(count);
        self.sealed_bytes += bytes;
        self.sealed.push_back(Sealed { entry: full, bytes, written_ms });
        self.in_use_since_ms = None;
        Ok(())
    }

    /// Returns the segment that holds `offset`, or the one after the gap that it is in.
    pub(crate) fn find(&self, offset: u64) -> Result<&SegmentEntry, Error> {
        self.store()?;
        let start_offset = self.start_offset;
        let end_offset = self.open.end_offset();
        if !(start_offset..=end_offset).contains(&offset) {
            return Err(Error::OutOfRange { offset, start_offset, end_offset });
        }
        Ok(self.at(self.sealed.partition_point(|sealed| sealed.entry.end_offset() <= offset)))
    }

    /// Returns the gap that `offset` is in, if all its offsets have had records. The offsets that are skipped after a
    /// restart of the machine are no such gap: they are the unused part of a reservation, which is far longer.
    pub(crate) fn lost_at(&self, offset: u64) -> Option<Range<u64>> {
        let position = self.sealed.partition_point(|sealed| sealed.entry.end_offset() <= offset);
        let start = position.checked_sub(1).map_or(self.start_offset, |before| self.at(before).end_offset());
        let gap = start..self.at(position).base_offset;
        (gap.contains(&offset) && gap.end - gap.start < SEGMENT_OFFSETS_MAX / 2).then_some(gap)
    }

    /// Returns the segment at `position`, where the open one follows the sealed ones.
    pub(crate) fn at(&self, position: usize) -> &SegmentEntry {
        self.sealed.get(position).map_or(&self.open, |sealed| &sealed.entry)
    }

    fn entries(&self) -> impl DoubleEndedIterator<Item = &SegmentEntry> {
        self.sealed.iter().map(|sealed| &sealed.entry).chain([&self.open])
    }

    pub(crate) fn sealed(&self) -> impl Iterator<Item = &Sealed> {
        self.sealed.iter()
    }

    /// Returns the segments that may need an fsync.
    pub(crate) fn unsynced(&self) -> impl Iterator<Item = Segment> {
        let entries = self.entries().rev().take_while(|entry| entry.uid().number >= self.synced_below);
        entries.map(|entry| entry.segment.clone())
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.sealed_bytes + self.open.segment.size_bytes()
    }

    pub(crate) fn gaps(&self) -> Vec<Range<u64>> {
        let ends = [self.start_offset].into_iter().chain(self.entries().map(SegmentEntry::end_offset));
        ends.zip(self.entries()).map(|(end, next)| end..next.base_offset).filter(|gap| !gap.is_empty()).collect()
    }

    /// Forgets the first `count` sealed segments, and returns them so that the caller can remove their files.
    pub(crate) fn trim(&mut self, count: usize) -> Vec<SegmentUid> {
        self.start_offset = self.at(count).base_offset;
        self.sealed_bytes -= self.sealed.range(..count).map(|sealed| sealed.bytes).sum::<u64>();
        self.sealed.drain(..count).map(|sealed| sealed.entry.uid()).collect()
    }

    /// Writes the pending records, rejects further use and wakes the waiters. Returns the end offset.
    pub(crate) fn close(&mut self) -> u64 {
        self.status = Status::Closed;
        self.open.segment.close();
        if self.open.drain().is_ok() {
            self.open.segment.end_at(self.open.segment.local_end());
        }
        self.open.end_offset()
    }

    /// Like [`Chain::close`], for a deleted topic. Returns its segments so that the caller can remove their files.
    pub(crate) fn abandon(&mut self) -> Vec<SegmentUid> {
        self.status = Status::Deleted;
        self.open.segment.abandon();
        let mut segments = self.trim(self.sealed.len());
        segments.push(self.open.uid());
        segments
    }
}

/// Converts the newest timestamp of a segment's summary. A missing or future one counts as now, so that the segment
/// expires late rather than early or never.
pub(crate) fn written_ms(max_time_ms: i64) -> u64 {
    u64::try_from(max_time_ms).unwrap_or(u64::MAX).min(walrus_common::platform::clock::now_ms())
}
