//! Reads the committed records of a partition from its objects, with several requests in flight.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use tokio::task::JoinHandle;
use walrus_bucket::{BucketError, Manifest, SegmentObject};
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{batches, from_payloads};
use walrus_common::types::Offset;
use walrus_store::sealed::{Defect, Extent, Trailer};
use walrus_store::{Summary, TransactionIndex};

use super::transactions::{Outcomes, Uncommitted};
use super::{RemoteTopic, ahead, unusable};
use crate::failure::Failure;
use crate::records::reader::{Chunk, ChunkDecoder};

/// Size of a request for batches. A larger batch is read whole.
const EXTENT_BYTES: u64 = 4 << 20;
/// Maximum number of requests for batches in flight.
const EXTENTS_AT_ONCE: usize = 4;
/// Maximum number of requests for trailers in flight.
const TRAILERS_AT_ONCE: usize = 4;
/// Size of a chunk, unless it is a single Kafka batch or record. This splits the text protocol's batches, which grow when
/// they are converted, and could otherwise be too large to restore.
const CHUNK_BYTES: usize = 1 << 20;

/// An extent, with all that is needed to read it.
struct Piece<'a> {
    segment: &'a SegmentObject,
    extent: Extent,
    uncommitted: Rc<Uncommitted>,
}

impl RemoteTopic {
    /// Calls `visit` with consecutive chunks of the committed records in `offsets`, until it returns false.
    ///
    /// # Errors
    ///
    /// Fails at the first record that is in a missing or corrupt object, after all records before it were visited.
    pub(in crate::records) fn read(
        &self,
        partition: i32,
        offsets: Range<i64>,
        mut visit: impl FnMut(Chunk) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let Some(manifest) = self.manifest(partition).filter(|_| !offsets.is_empty()) else { return Ok(()) };
        let wanted = manifest.log_start_offset.max(Offset(offsets.start as u64))..Offset(offsets.end as u64);
        let start_request = |piece: &Piece<'_>| self.folder.extent(manifest.partition_id, piece.segment, &piece.extent);
        let requests = self.pieces(manifest, &wanted).map(|piece| piece.map(|piece| (start_request(&piece), piece)));
        for request in ahead(requests, EXTENTS_AT_ONCE) {
            let (response, Piece { segment, extent, uncommitted }) = request?;
            let bytes = self.requests.run(response).map_err(|error| self.failed(manifest, segment, &error))?;
            let base = segment.base_offset;
            let mut next = wanted.start.max(base + extent.records.start);
            let end = wanted.end.min(base + extent.records.end);
            while next < end {
                let (batches, after) = committed(&extent, &bytes, base, next, &uncommitted).map_err(|defect| {
                    self.failed(manifest, segment, &self.folder.corrupt(manifest.partition_id, segment.name(), &defect))
                })?;
                if !visit(Chunk { partition, offsets: next.0 as i64..after.min(end).0 as i64, batches })? {
                    return Ok(());
                }
                next = after;
            }
        }
        Ok(())
    }

    /// Returns the offset of the first committed record at or after `time_ms`, or the end if there is none.
    pub(in crate::records) fn offset_at(&self, partition: i32, time_ms: i64) -> Result<i64, Failure> {
        let Some(manifest) = self.manifest(partition) else { return Ok(0) };
        let mut decoder = ChunkDecoder::new();
        let mut found = None;
        for segment in manifest.segments.iter().filter(|segment| segment.max_time_ms >= time_ms) {
            let summary = self.summary(manifest, segment)?;
            let Some((block, _)) = summary.time_blocks().find(|(_, max_ms)| *max_ms >= time_ms) else { continue };
            let offsets = (segment.base_offset + block.start).0 as i64..segment.offsets().end.0 as i64;
            self.read(partition, offsets, |chunk| {
                decoder.for_each(&chunk, |offset, record, _| {
                    found = found.or((record.time_ms >= time_ms).then_some(offset));
                    Ok(())
                })?;
                Ok(found.is_none())
            })?;
            if found.is_some() {
                break;
            }
        }
        Ok(found.unwrap_or(self.range(partition).end))
    }

    /// Fails if the listing of the bucket has shown that a read of the whole topic would.
    pub(in crate::records) fn require_objects(&self) -> Result<(), Failure> {
        let first = self.missing.iter().find_map(|(index, segment)| Some((self.manifest(*index)?, segment)));
        first.map_or(Ok(()), |(manifest, segment)| {
            let error = BucketError::NotFound(self.folder.key(manifest.partition_id, segment.name()));
            Err(self.failed(manifest, segment, &error))
        })
    }

    /// Yields the extents that have records in `wanted`. An error takes the place of its segment's extents.
    fn pieces<'a>(
        &'a self,
        manifest: &'a Manifest,
        wanted: &'a Range<Offset>,
    ) -> impl Iterator<Item = Result<Piece<'a>, Failure>> {
        let segments = manifest.segments_from(wanted.start);
        let needed = segments.iter().take_while(|segment| segment.base_offset < wanted.end);
        let trailers = ahead(needed.map(move |segment| self.request_trailer(manifest, segment)), TRAILERS_AT_ONCE);
        let mut outcomes = Outcomes::default();
        let mut pieces_of = move |position: usize, request| -> Result<Vec<Piece<'a>>, Failure> {
            let segment = &segments[position];
            let (trailer, summary) = self.await_trailer(manifest, segment, request)?;
            let load = |later: &SegmentObject| -> Result<TransactionIndex, Failure> {
                Ok(self.summary(manifest, later)?.into_transactions())
            };
            let uncommitted = outcomes.of_segment(segment, summary.transactions(), &segments[position + 1..], load)?;
            let uncommitted = Rc::new(uncommitted);
            self.unfinished.lock().extend(outcomes.unfinished.iter().map(|id| (manifest.index as i32, *id)));
            let extents = trailer.extents(wanted.start.since(segment.base_offset), EXTENT_BYTES);
            let extents = extents.take_while(|extent| segment.base_offset + extent.records.start < wanted.end);
            Ok(extents.map(|extent| Piece { segment, extent, uncommitted: Rc::clone(&uncommitted) }).collect())
        };
        trailers.enumerate().flat_map(move |(position, request)| match pieces_of(position, request) {
            Ok(pieces) => pieces.into_iter().map(Ok).collect(),
            Err(failure) => vec![Err(failure)],
        })
    }

    fn summary(&self, manifest: &Manifest, segment: &SegmentObject) -> Result<Summary, Failure> {
        Ok(self.await_trailer(manifest, segment, self.request_trailer(manifest, segment))?.1)
    }

    fn request_trailer(
        &self,
        manifest: &Manifest,
        segment: &SegmentObject,
    ) -> JoinHandle<Result<Trailer, BucketError>> {
        let folder = self.folder.clone();
        let id = manifest.partition_id;
        let segment = *segment;
        self.requests.start(async move { folder.trailer(id, &segment).await })
    }

    fn await_trailer(
        &self,
        manifest: &Manifest,
        segment: &SegmentObject,
        request: JoinHandle<Result<Trailer, BucketError>>,
    ) -> Result<(Trailer, Summary), Failure> {
        let trailer = self.requests.wait(request).map_err(|error| self.failed(manifest, segment, &error))?;
        let summary = trailer.summary();
        // An incomplete transaction index would pass aborted records off as committed.
        if summary.end() != segment.count {
            let error = self.folder.corrupt(manifest.partition_id, segment.name(), &"its summary is incomplete");
            return Err(self.failed(manifest, segment, &error));
        }
        Ok((trailer, summary))
    }

    /// Explains the failure of a request for `segment`.
    fn failed(&self, manifest: &Manifest, segment: &SegmentObject, error: &BucketError) -> Failure {
        if !error.is_damage() {
            return unusable(&self.folder.url(), error);
        }
        let Range { start, end } = segment.offsets();
        let Manifest { topic, index, .. } = manifest;
        Failure::Refused(format!(
            "{error}; it holds offsets {start} to {} of {topic}/{index}. Put an intact copy back, or read the records \
             after it with `consume --remote` and `--partition {index} --offset {end}`",
            end.0 - 1
        ))
    }
}

/// Returns some committed Kafka batches, from the one with the offset `from` on, and the offset at which to continue.
/// `base` is the base offset of the extent's segment.
fn committed(
    extent: &Extent,
    bytes: &Bytes,
    base: Offset,
    from: Offset,
    uncommitted: &Uncommitted,
) -> Result<(Bytes, Offset), Defect> {
    let stored = extent.read(bytes, from - base, u64::MAX, CHUNK_BYTES)?;
    let mut kept = Vec::with_capacity(stored.iter().map(|batch| batch.records.len()).sum());
    let mut next = from;
    for batch in stored {
        let start = base + batch.base_index;
        match batch.form {
            RecordFormat::Plain => kept.extend(from_payloads(&batch.records, batch.count, start, batch.time_ms)),
            RecordFormat::Kafka => {
                let allowed = batches(&batch.records).filter(|(header, _)| uncommitted.allows(header));
                allowed.for_each(|(_, batch)| kept.extend_from_slice(batch));
            }
        }
        next = start + batch.count;
    }
    Ok((kept.into(), next))
}
