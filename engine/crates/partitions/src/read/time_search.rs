//! Searches a partition by record timestamp.
//!
//! Producers choose the timestamps, so they are in no particular order. The metadata bounds them for each segment, and
//! a segment's [summary](walrus_store::Summary) for each block of it. A search always examines the most promising range
//! of offsets next, and ends when no range can beat the best record so far:
//!
//! ```text
//!  segments   │ ≤ 40 │ ≤ 90               │ unknown │      first record at or after 70
//!  blocks            │ ≤ 50 │ ≤ 80 │ ≤ 90 │
//!                             read
//! ```

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use walrus_common::counts::records_between;
use walrus_common::platform::exec;
use walrus_common::records::kafka;
use walrus_common::types::{Offset, SegmentUid};
use walrus_context::error::BrokerError;
use walrus_context::memory::decompression::DecoderPermit;
use walrus_metadata::state::{Offloaded, Phase};

use super::peer::{Needs, summary_anywhere};
use super::{ReadRequest, Records, bucket};
use crate::Log;
use crate::partition::Partition;

/// Number of bytes per read.
const READ_BYTES: usize = 512 << 10;
/// Maximum number of reads that look for a record behind markers and empty batches.
const NEXT_RECORD_READS_MAX: usize = 64;

/// The timestamp and offset of a record. Timestamps are in milliseconds since the Unix epoch.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) type Found = (i64, Offset);

/// Returns the first record at or after `time_ms`. Call it on the leader.
pub async fn first_since(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    time_ms: i64,
) -> Result<Option<Found>, BrokerError> {
    search_here(log, partition, time_ms..=time_ms).await
}

/// Returns the first record with the partition's maximum timestamp. Call it on the leader.
pub(super) async fn max_timestamp(log: &Arc<Log>, partition: &Arc<Partition>) -> Result<Option<Found>, BrokerError> {
    search_here(log, partition, 0..=i64::MAX).await
}

/// Returns the timestamp of the first record at or after `offset`, or `None` if none is found. Call it on the leader.
///
/// An evicted record counts with the latest timestamp of its segment, because monitoring should not download records.
pub async fn next_timestamp(log: &Arc<Log>, partition: &Arc<Partition>, offset: Offset) -> Option<i64> {
    let mut offset = offset.max(partition.offsets().log_start_offset);
    for _ in 0..NEXT_RECORD_READS_MAX {
        let evicted = partition.chain().evicted_record(offset);
        if let Some(offset) = evicted {
            return Some(bucket::segment_at(log, partition, offset).await.ok()?.max_time_ms);
        }
        let read = log.read(partition, ReadRequest::batches(offset, 1, 1)).await.ok()?.records;
        let batches: Vec<_> = read.buffers().flat_map(|chunk| kafka::batches(chunk)).collect();
        for (head, batch) in batches.into_iter().filter(|(head, _)| head.visible_count() > 0) {
            let mut permit = DecoderPermit::default();
            if head.is_compressed() {
                log.decoders().upgrade(&mut permit).await;
            }
            if let Some(time_ms) = exec::block_in_place(|| first_timestamp(&head, batch, offset, permit.decoder())) {
                return Some(time_ms);
            }
        }
        if read.next_offset <= offset {
            return None;
        }
        offset = read.next_offset;
    }
    None
}

/// Returns the timestamp of a batch's first record at or after `offset`. If `decoder` is too small for the batch,
/// returns the one in its header.
fn first_timestamp(head: &kafka::Header, batch: &[u8], offset: Offset, decoder: &mut kafka::Decoder) -> Option<i64> {
    let mut records = kafka::RecordReader::new(head, batch, decoder);
    loop {
        match records.next_record() {
            Ok(Some(record)) if Offset(head.base_offset as u64) + record.delta < offset => {}
            Ok(record) => return record.map(|record| record.time_ms),
            Err(_) => return Some(head.times.about_ms()),
        }
    }
}

async fn search_here(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    times: RangeInclusive<i64>,
) -> Result<Option<Found>, BrokerError> {
    let mut search = Search::begin(log, partition, times, partition.offsets().high_watermark);
    while let Some(request) = search.next_read().await? {
        match log.read(partition, request).await {
            Ok(read) => search.scan(read.records).await,
            // The next read skips the records that were deleted meanwhile.
            Err(_) if request.offset < partition.offsets().log_start_offset => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(search.found())
}

/// Orders records from worst to best: by timestamp, and then the earlier offset wins.
type Rank = (i64, Reverse<Offset>);

/// A range of offsets that remains to be examined.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    /// An upper bound of the rank of any record in the range. Its offset is the start of the range.
    rank: Rank,
    end: Offset,
    kind: Kind,
}

/// What the search must load in order to narrow a range down.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Records,
    /// The range is an entire segment, whose summary has not been consulted yet.
    Segment(SegmentUid),
    /// The range has all evicted segments, which the manifest lists.
    Evicted,
}

/// A search whose caller reads the records, so that they can come from another node.
pub struct Search<'a> {
    log: &'a Arc<Log>,
    partition: &'a Partition,
    times: RangeInclusive<i64>,
    high_watermark: Offset,
    candidates: BinaryHeap<Candidate>,
    /// The manifest for [`Kind::Evicted`].
    evicted: Option<Offloaded>,
    best: Option<Found>,
    /// Holds a decoder only while a read that needed one is repeated.
    permit: DecoderPermit,
}

impl<'a> Search<'a> {
    /// Starts a search for the first record with the largest timestamp. Timestamps before `times` never match, and
    /// those after it count as its end. `high_watermark` must be committed.
    pub fn begin(
        log: &'a Arc<Log>,
        partition: &'a Partition,
        times: RangeInclusive<i64>,
        high_watermark: Offset,
    ) -> Self {
        let candidates = BinaryHeap::new();
        let permit = DecoderPermit::default();
        let mut search =
            Search { log, partition, times, high_watermark, candidates, evicted: None, best: None, permit };

        log.context.metadata.view(|state| {
            let Some(info) = state.partition_by_id(partition.id) else { return };
            if let Some(evicted) = info.evicted() {
                search.evicted = Some(*evicted);
                search.add(evicted.start..info.segments[0].base_offset, evicted.max_time_ms, Kind::Evicted);
            }
            for segment in &info.segments {
                let end = match segment.phase {
                    Phase::Sealed { count, .. } => high_watermark.min(segment.base_offset + count),
                    Phase::Open | Phase::Sealing { .. } => high_watermark,
                };
                search.add(segment.base_offset..end, segment.time_bound_ms(), Kind::Segment(segment.uid(info.id)));
            }
        });

        search
    }

    /// Returns the next read, whose result must be passed to [`Search::scan`], or `None` if the search is complete.
    /// Fails with a retriable error if it needs the manifest, and the bucket does not return it.
    pub async fn next_read(&mut self) -> Result<Option<ReadRequest>, BrokerError> {
        while let Some(&Candidate { rank: (max_ms, Reverse(start)), end, kind }) = self.candidates.peek()
            && self.beats(self.best, (max_ms, start))
        {
            let log_start = self.partition.offsets().log_start_offset;
            if kind == Kind::Records && start >= log_start {
                return Ok(Some(ReadRequest::batches(start, end - start, READ_BYTES)));
            }
            self.candidates.pop();
            match kind {
                Kind::Records => self.add(log_start..end, max_ms, Kind::Records),
                Kind::Segment(uid) => {
                    let summary = summary_anywhere(self.log, self.partition, uid, end - start, Needs::Times).await;
                    for (block, max_ms) in summary.time_blocks() {
                        self.add(start + block.start..start + block.end, max_ms, Kind::Records);
                    }
                    self.add(start + summary.end()..end, max_ms, Kind::Records);
                }
                Kind::Evicted => {
                    let offloaded = self.evicted.expect("the candidate came with its manifest");
                    let manifest = bucket::listing(self.log, self.partition, &offloaded).await?;
                    for segment in manifest.segments_from(log_start).iter().take_while(|it| it.base_offset < end) {
                        self.add(segment.offsets(), segment.max_time_ms, Kind::Segment(segment.uid(self.partition.id)));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Examines the result of the read that [`Search::next_read`] returned.
    pub async fn scan(&mut self, read: Records) {
        let Some(&Candidate { rank: (max_ms, Reverse(start)), end, .. }) = self.candidates.peek() else { return };
        let mut permit = std::mem::take(&mut self.permit);
        let best = exec::block_in_place(|| self.best_in(&read, start, permit.decoder()));
        if permit.needs_upgrade() {
            // Free the records before waiting for a larger decoder, so that waiting searches use no memory. The
            // candidate stays in the heap, so the caller reads them again.
            drop(read);
            self.log.decoders().upgrade(&mut permit).await;
            self.permit = permit;
            return;
        }
        self.best = best;
        self.candidates.pop();
        if read.count > 0 {
            self.add(read.next_offset..end, max_ms, Kind::Records);
        }
    }

    /// Returns the result of a complete search.
    ///
    /// Lost records just before the first match may have matched too. Until their loss is accepted, the result is their
    /// last offset: a reader that starts there stops at the loss, and so does one that reads the rest of the gap up to it.
    pub fn found(&self) -> Option<Found> {
        let time_ms = *self.times.start();
        if time_ms != *self.times.end() {
            return self.best;
        }

        let next = self.best.map_or(self.high_watermark, |(_, offset)| offset);
        let last_lost = self.log.context.metadata.view(|state| {
            let info = state.partition_by_id(self.partition.id).filter(|info| info.has_open_loss())?;
            let end = info.lost.iter().rfind(|gap| gap.stops_readers() && gap.next <= next)?.next;
            let is_adjacent = records_between(end..next, &info.lost, &info.holes) == 0;
            (is_adjacent && end > info.log_start_offset).then(|| end - 1)
        });
        last_lost.map(|offset| (time_ms, offset)).or(self.best)
    }

    fn add(&mut self, offsets: Range<Offset>, max_ms: i64, kind: Kind) {
        if !offsets.is_empty() && max_ms >= *self.times.start() {
            self.candidates.push(Candidate { rank: self.rank((max_ms, offsets.start)), end: offsets.end, kind });
        }
    }

    fn rank(&self, (time_ms, offset): Found) -> Rank {
        (time_ms.min(*self.times.end()), Reverse(offset))
    }

    /// Returns true if `record` matches and is better than `best`.
    fn beats(&self, best: Option<Found>, record: Found) -> bool {
        record.0 >= *self.times.start() && best.is_none_or(|best| self.rank(record) > self.rank(best))
    }

    /// Returns the best record so far, including those of `read` from offset `start` on. A batch that cannot be
    /// decompressed counts as one record with the timestamp in its header.
    fn best_in(&self, read: &Records, start: Offset, decoder: &mut kafka::Decoder) -> Option<Found> {
        let mut best = self.best;
        for (head, batch) in read.buffers().flat_map(|chunk| kafka::batches(chunk)) {
            let base = Offset(head.base_offset as u64);
            let bound = (head.times.latest_ms().unwrap_or(i64::MAX), base.max(start));
            if !self.beats(best, bound) {
                continue;
            }
            let mut records = kafka::RecordReader::new(&head, batch, decoder);
            let mut is_readable = true;
            while is_readable && self.beats(best, bound) {
                let record = match records.next_record() {
                    Ok(Some(record)) => (record.time_ms, base + record.delta),
                    Ok(None) => break,
                    Err(_) => {
                        is_readable = false;
                        (head.times.about_ms(), bound.1)
                    }
                };
                if record.1 >= start && self.beats(best, record) {
                    best = Some(record);
                }
            }
        }
        best
    }
}
